//! `waljet config detect`, and the commands that it prints.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::Config;
use serde_json::Value;
use waljet_integration::{
    CliOutput, LIMIT, broker, fails, messages_in, newest, run_cli, run_cli_with, sql_on, stream_config, until_true,
};
use waljet_testbed::{PortLease, Rig, wait_for};

use super::{header, output, subjects, text_of};

/// Returns servers with the stream of a team, with its tables, and with a role that may only read those.
pub(super) async fn team(tables: &str) -> Result<Rig> {
    let rig = newest().await?;
    let role = "CREATE ROLE reader LOGIN PASSWORD 'hunter2'; ALTER ROLE reader SET default_transaction_read_only = on;
        GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader";
    sql_on(&rig, &format!("{tables}; {role}")).await?;
    let subjects = ["orders.>", "payments.>", "others.>"].map(str::to_owned).to_vec();
    broker(&rig).await?.create_stream(Config { name: "TEAM".into(), subjects, ..stream_config("") }).await?;
    Ok(rig)
}

fn url_of_reader(rig: &Rig) -> String {
    format!("postgres://reader:hunter2@{}", rig.postgres.url().rsplit('@').next().unwrap_or_default())
}

/// Runs a command with the role that may only read.
pub(super) async fn as_reader(rig: &Rig, args: &[&str]) -> Result<CliOutput> {
    let (database, nats) = (url_of_reader(rig), rig.nats.url());
    run_cli_with(rig, &[("WALJET_POSTGRES__URL", &database), ("WALJET_NATS__URL", &nats)], args).await
}

/// Does what a shell does for `waljet config detect > waljet.toml`.
pub(super) async fn detect(rig: &Rig, flags: &[&str]) -> Result<CliOutput> {
    std::fs::write(rig.config(), "")?;
    let printed = as_reader(rig, &[&["config", "detect"], flags].concat()).await?;
    ensure!(printed.code == 0, "{}", printed.err);
    ensure!(!printed.out.contains("hunter2") && !printed.err.contains("hunter2"), "{}{}", printed.out, printed.err);
    std::fs::write(rig.config(), &printed.out)?;
    Ok(printed)
}

/// Pastes the printed `init` into a shell, starts the relay, and waits for this number of messages.
async fn move_over(rig: &Rig, printed: &CliOutput, count: usize) -> Result<Vec<async_nats::Message>> {
    let init = printed.err.lines().find_map(|line| line.strip_prefix("  waljet init")).context("init")?;
    let mut options = rig.program_options(&["-c", &format!("\"$0\" init{init} && exec \"$0\" run")]);
    options.args.push(std::mem::replace(&mut options.program, "sh".into()).into());
    let env = [("POSTGRES__URL", rig.postgres.url()), ("NATS__URL", rig.nats.url()), ("ADMIN__LISTEN", "off".into())];
    options.env.extend(env.map(|(key, value)| (format!("WALJET_{key}").into(), value.into())));
    let relay = waljet_testbed::Program::start(options)?;
    let has_all = async || anyhow::Ok(messages_in(rig, "TEAM").await?.len() >= count);
    wait_for("the events", LIMIT, has_all).await.with_context(|| relay.log())?;
    messages_in(rig, "TEAM").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_commands_publish_what_a_poller_has_left_in_a_partitioned_table_with_quoted_names() -> Result<()> {
    let rig = team(
        r#"CREATE TABLE "Bob's Outbox" (no bigserial, "eventId" text NOT NULL, "routingKey" text NOT NULL, "key" text,
            "Body" text, "metaData" bytea, "createdAt" timestamp NOT NULL DEFAULT now(), "availableAt" timestamp,
            "publishedAt" timestamp, PRIMARY KEY ("eventId", "createdAt")) PARTITION BY RANGE ("createdAt");
        CREATE SCHEMA hidden; CREATE TABLE hidden.outbox_rest PARTITION OF "Bob's Outbox" DEFAULT;
        INSERT INTO "Bob's Outbox" ("eventId", "routingKey", "key", "Body", "metaData", "publishedAt") VALUES
            ('a', 'orders.made', '7', 'hunter2', NULL, now()),
            ('b', 'orders.paid', '7', 'hunter2', '{"token": "hunter2"}', NULL),
            ('c', 'payments.taken', NULL, repeat('x', 5000), '[]', NULL)"#,
    )
    .await?;
    let printed = detect(&rig, &[]).await?;
    for part in
        ["orders.paid  id b  key 7", "not set \"publishedAt\"", "not wait for \"availableAt\"", "\"lanes\" mode"]
    {
        assert!(printed.err.contains(part), "{part}: {}", printed.err);
    }
    for part in ["shared = true", "allow_batched", "\"lanes\"", "others.>", "id_prefix"] {
        assert!(printed.out.contains(part), "{part}: {}", printed.out);
    }
    assert!(
        !printed.out.contains("\nid_prefix") && !printed.err.contains("Nats-Expected"),
        "{}{}",
        printed.out,
        printed.err
    );
    let mut stored = move_over(&rig, &printed, 2).await?;
    stored.sort_by_key(|message| message.subject.to_string());
    assert_eq!(subjects(&stored), ["orders.paid", "payments.taken"]);
    assert_eq!(["Nats-Msg-Id", "token"].map(|name| header(&stored[0], name)), [Some("b"), Some("hunter2")]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_configuration_has_the_zone_and_the_due_time_and_keeps_the_bytes_of_headers() -> Result<()> {
    let rig = team(
        r#"CREATE TABLE outbox (id uuid PRIMARY KEY, topic text NOT NULL, key text, shop text, payload jsonb, headers jsonb,
            created_at timestamp NOT NULL DEFAULT now(), available_at timestamp, sent_at timestamp);
        DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET TimeZone = %L', current_database(), 'America/Chicago'); END $$;
        SET TimeZone = 'America/Chicago';
        INSERT INTO outbox (id, topic, key, shop, payload, headers, sent_at) VALUES
            (gen_random_uuid(), 'orders.paid', '1', 'Nord', '{"n": 1}', '{"By": "Ann"}', now()),
            (gen_random_uuid(), 'orders.paid', 'Zoë', 'Café Nord', '{"n": 2}', '{"By": "Zoë"}', NULL)"#,
    )
    .await?;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Shop", "Nord");
    headers.insert("By", "Ann");
    broker(&rig).await?.publish_with_headers("orders.paid", headers, r#"{"n": 1}"#.into()).await?.await?;
    let printed = detect(&rig, &[]).await?;
    let stored = move_over(&rig, &printed, 2).await?;
    let sent = ["Shop", "By", "Aggregate-Id"].map(|name| header(&stored[1], name));
    assert_eq!(sent, ["Café Nord", "Zoë", "=?UTF-8?Q?Zo=C3=AB?="].map(Some), "{}", printed.out);
    for line in [r#"time_zone = "America/Chicago""#, r#"not_before = "available_at""#] {
        assert!(printed.out.contains(line), "{line}: {}", printed.out);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_is_only_proposed_unless_it_is_named_and_then_keeps_its_events() -> Result<()> {
    let rig = team("CREATE TABLE outbox (id serial PRIMARY KEY, subject text NOT NULL, data json)").await?;
    sql_on(&rig, "CREATE PUBLICATION theirs FOR TABLE outbox").await?;
    sql_on(&rig, "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')").await?;
    let proposed = detect(&rig, &[]).await?.out;
    assert!(proposed.contains("slot \"cdc\"") && !proposed.contains("\nslot ="), "{proposed}");

    // The table is empty, so the only stream gives the subjects.
    let printed = detect(&rig, &["--slot", "cdc"]).await?;
    sql_on(&rig, "INSERT INTO outbox (subject, data) VALUES ('payments.taken', '{}')").await?;
    assert_eq!(subjects(&move_over(&rig, &printed, 1).await?), ["payments.taken"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_exactly_one_outbox_it_lists_candidates_and_it_needs_no_nats() -> Result<()> {
    let mut rig =
        team("CREATE TABLE events (id uuid PRIMARY KEY, data json); CREATE TABLE users (id int UNIQUE)").await?;
    fails(&rig, &["config", "detect"], 1, "config-missing").await?.hints(&["--table public.events"]);
    fails(&rig, &["config", "detect", "--table", "Events"], 1, "table-missing").await?.says(&["public.events"]);
    fails(&rig, &["config", "detect", "--table", "users"], 1, "column-missing").await?.says(&["payload"]);
    sql_on(&rig, "CREATE TABLE a_outbox (LIKE events); CREATE TABLE b_outbox (LIKE events)").await?;
    let several = run_cli(&rig, &["config", "detect"]).await?;
    assert_eq!((several.code, several.out.as_str()), (1, ""));
    assert!(several.err.contains("public.a_outbox, public.b_outbox"), "{}", several.err);

    let (closed, url) = (PortLease::take()?, url_of_reader(&rig));
    rig.set("nats.url", &format!("nats://127.0.0.1:{}", closed.port()))?;
    rig.set("postgres.url", &url)?;
    let both = ["config", "detect", "--json", "--table", "events", "--table", "a_outbox"];
    let refused = fails(&rig, &both, 1, "postgres-privilege").await?;
    sql_on(&rig, &refused.hint).await?;
    let printed = output(&rig, &both).await?;
    assert!(!printed.contains("hunter2") && printed.contains("NATS could not be queried"), "{printed}");
    let report: Value = serde_json::from_str(&printed)?;
    assert_eq!(report["tables"][1]["table"], "public.a_outbox");
    std::fs::write(rig.config(), report["config"].as_str().context("config")?)?;
    let validated = as_reader(&rig, &["config", "validate"]).await?;
    assert_eq!(validated.code, 0, "{}", validated.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn it_reads_as_few_pages_of_a_large_table_as_of_a_small_one() -> Result<()> {
    // Each row has a page of its own. Only the newest one has the second subject.
    let table = |(name, rows)| {
        format!(
            "CREATE UNLOGGED TABLE {name} WITH (fillfactor = 10, autovacuum_enabled = false) AS
            SELECT id, CASE id WHEN {rows} THEN 'payments.x' ELSE 'orders.x' END AS topic, repeat('x', 500) AS body
            FROM generate_series(1, {rows}) id"
        )
    };
    let rig = team(&[("small", 300), ("large", 3000)].map(table).join(";")).await?;
    let mut pages = Vec::new();
    for name in ["small", "large"] {
        // A session reports its counts at the latest when it ends.
        let count = async || {
            let others = "backend_type = 'client backend' AND pid <> pg_backend_pid()";
            until_true(&rig, &format!("NOT EXISTS (SELECT FROM pg_stat_activity WHERE {others})")).await?;
            let sql = format!("SELECT pg_stat_get_blocks_fetched('{name}'::regclass)::text");
            anyhow::Ok(text_of(&rig, &sql).await?.parse::<u64>()?)
        };
        let before = count().await?;
        let printed = detect(&rig, &["--table", name]).await?.out;
        assert!(printed.contains(r#"subjects = ["orders.>", "payments.>"]"#), "{printed}");
        pages.push(count().await? - before);
    }
    assert!(pages[0] > 0 && pages[1] <= 2 * pages[0], "{pages:?}");
    Ok(())
}
