//! The two outbox tables that most teams have. Neither has a column for the type of the aggregate.

mod detect;
mod present_relay;

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, PrintedFault, Readers, good, keep_streams, messages, newest, run_cli, sql_on, take_streams_back, until_true,
};
use waljet_testbed::{Rig, connect, wait_for};

use super::{events, header, subjects};

const WITH_SENT_AT: &str =
    "CREATE TABLE outbox (id uuid PRIMARY KEY, aggregate_id text NOT NULL, payload jsonb NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(), sent_at timestamptz)";
const WITH_STATUS: &str = "CREATE TABLE outbox (id bigserial PRIMARY KEY, topic text NOT NULL, aggregate_id text NOT NULL,
    payload jsonb NOT NULL, schema_version int NOT NULL DEFAULT 1, created_at timestamptz NOT NULL DEFAULT now(),
    tenant_id text, status text NOT NULL DEFAULT 'pending', attempts int NOT NULL DEFAULT 0, last_attempt_at timestamptz,
    next_attempt_at timestamptz, error text)";

const ALL_PARTS: [&str; 2] = ["--with", "dispatch,deliver"];

async fn with_table(table: &str, event_type: &str) -> Result<Rig> {
    let mut rig = newest().await?;
    sql_on(&rig, table).await?;
    rig.set("outbox.columns.aggregate_type", "")?;
    rig.set("outbox.columns.event_type", event_type)?;
    Ok(rig)
}

/// Runs a command that has to succeed, and returns its output.
async fn output(rig: &Rig, args: &[&str]) -> Result<String> {
    let printed = run_cli(rig, args).await?;
    ensure!(printed.code == 0, "{args:?}: {}{}", printed.out, printed.err);
    Ok(printed.out)
}

async fn start_all_parts(rig: &mut Rig) -> Result<Readers> {
    rig.allow_webhooks()?;
    output(rig, &[&["init"], &ALL_PARTS[..]].concat()).await?;
    let readers = Readers::declare(rig).await?;
    rig.start_relay_with(&[&["run"], &ALL_PARTS[..]].concat())?;
    rig.ready().await?;
    Ok(readers)
}

async fn text_of(rig: &Rig, query: &str) -> Result<String> {
    Ok(connect(&rig.postgres.url()).await?.query_one(query, &[]).await?.try_get(0)?)
}

/// Returns the settings of the section that a command has proposed.
fn proposal(printed: &str) -> Vec<(&str, &str)> {
    let lines = printed.lines().skip_while(|line| *line != "[outbox.columns]").skip(1);
    lines.filter(|line| !line.starts_with('#')).map_while(|line| line.split_once(" = ")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_whole_type_reaches_handlers_webhooks_and_commands_unchanged_also_from_a_timer() -> Result<()> {
    let mut rig = with_table(WITH_STATUS, "topic").await?;
    // With these, nothing but the event itself says its type.
    rig.set("route.subject", "outbox.v1.{aggregate_type}.{event_type}")?;
    rig.set_raw("headers.event_type", "false")?;
    let readers = start_all_parts(&mut rig).await?;
    let (nats, database) = (rig.nats.url(), rig.postgres.url());
    Readers::with_worker(&nats, &database, async {
        let types = ["email.sign_up", "OrderCreated", "order.line.added"];
        let insert =
            format!("INSERT INTO outbox (topic, aggregate_id, payload) SELECT unnest(ARRAY{types:?}), '7', '{{}}'");
        sql_on(&rig, &insert.replace('"', "'")).await?;
        assert_eq!(readers.have_all_rows(&rig).await?, types);
        assert_eq!(text_of(&rig, "SELECT string_agg(type, ' ' ORDER BY n) FROM seen").await?, types.join(" "));
        let stored = messages(&rig).await?;
        assert_eq!(subjects(&stored), types.map(|kind| format!("outbox.v1.{kind}")));
        assert!(stored.iter().all(|message| header(message, "Aggregate-Type").is_none()));

        let traced = output(&rig, &["trace", "1"]).await?;
        assert!(traced.contains(" email.sign_up, of 7"), "{traced}");
        let listed = output(&rig, &["trace", "--aggregate", "7"]).await?;
        assert!(types.iter().all(|kind| listed.contains(&format!(" {kind}, id"))), "{listed}");
        for pasted in ["7", "email/7", "order/7"] {
            let listed = output(&rig, &["trace", pasted]).await?;
            let found = types.map(|kind| listed.contains(&format!(" {kind}")));
            assert_eq!(found, [pasted != "order/7", pasted != "email/7", pasted != "email/7"], "{listed}");
        }
        let tailed =
            output(&rig, &["tail", "--last", "3", "--count", "1", "--type", "order.*", "--aggregate", "7"]).await?;
        assert!(tailed.contains("order.line.added"), "{tailed}");
        output(&rig, &["verify"]).await?;

        sql_on(&rig, "SELECT waljet.schedule('email.reminder.first', 7, now())").await?;
        until_true(&rig, "EXISTS (SELECT FROM seen WHERE (id, type) = ('4', 'email.reminder.first'))").await?;
        assert_eq!(readers.have_all_rows(&rig).await?[3], "email.reminder.first");
        assert_eq!(text_of(&rig, "SELECT string_agg(DISTINCT status, ' ') FROM outbox").await?, "pending");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_without_any_type_gets_one_from_the_configuration() -> Result<()> {
    let mut rig = with_table(WITH_SENT_AT, "=email.send").await?;
    let readers = start_all_parts(&mut rig).await?;
    let (nats, database) = (rig.nats.url(), rig.postgres.url());
    Readers::with_worker(&nats, &database, async {
        sql_on(&rig, "INSERT INTO outbox VALUES (gen_random_uuid(), '7', '{}')").await?;
        assert_eq!(readers.have_all_rows(&rig).await?, ["email.send"]);
        assert_eq!(text_of(&rig, "SELECT type FROM seen").await?, "email.send");
        let traced = output(&rig, &["trace", &text_of(&rig, "SELECT id::text FROM outbox").await?]).await?;
        assert!(traced.contains(" email.send, of 7"), "{traced}");

        sql_on(&rig, "SELECT waljet.schedule('email.send', 8, now()), waljet.schedule('email.other', 8, now())")
            .await?;
        until_true(&rig, "(SELECT count(*) = 2 FROM seen)").await?;
        until_true(&rig, "EXISTS (SELECT FROM waljet.timer WHERE refusal LIKE '%every event the event_type%')").await?;
        assert_eq!(readers.have_all_rows(&rig).await?, ["email.send"; 2]);
        Ok(())
    })
    .await
}

/// Lets NATS lose all events of a table. `insert` writes one event.
async fn is_refilled(table: &str, event_type: &str, insert: &str) -> Result<()> {
    let mut rig = with_table(table, event_type).await?;
    rig.init().await?;
    let empty = keep_streams(&rig).await?;
    let readers = start_all_parts(&mut rig).await?;
    let identities = async |rig: &Rig| {
        let identity = |message: &async_nats::Message| {
            let headers = ["Nats-Msg-Id", "Waljet-Position", "Waljet-Type"].map(|name| header(message, name));
            format!("{} {headers:?}", message.subject)
        };
        anyhow::Ok(messages(rig).await?.iter().map(identity).collect::<Vec<_>>())
    };
    let (nats, database) = (rig.nats.url(), rig.postgres.url());
    Readers::with_worker(&nats, &database, async {
        sql_on(&rig, &[insert; 5].join(";")).await?;
        readers.have_all_rows(&rig).await?;
        until_true(&rig, "(SELECT stream_sequence = 5 FROM waljet.checkpoint)").await?;
        let before = identities(&rig).await?;

        take_streams_back(&rig, &empty).await?;
        sql_on(&rig, insert).await?;
        assert_eq!(readers.have_all_rows(&rig).await?, ["email.send"; 6]);
        assert_eq!(identities(&rig).await?[..5], before);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_is_refilled_from_a_table_with_numbers_and_a_whole_type() -> Result<()> {
    is_refilled(
        WITH_STATUS,
        "topic",
        "INSERT INTO outbox (topic, aggregate_id, payload) VALUES ('email.send', '7', '{}')",
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_an_aggregate_type_a_dead_letter_holds_up_the_events_with_its_aggregate_id() -> Result<()> {
    let mut rig = with_table(WITH_STATUS, "topic").await?;
    rig.up().await?;
    let rows = "(E'bad\\n', '7', '{}'), ('order.paid', '7', '{}'), ('order.paid', '8', '{}')";
    sql_on(&rig, &format!("INSERT INTO outbox (topic, aggregate_id, payload) VALUES {rows}")).await?;
    until_true(&rig, "(SELECT count(*) = 2 FROM waljet.dead_letter)").await?;
    assert_eq!(header(&events(&rig, 1).await?[0], "Aggregate-Id"), Some("8"));
    // A new relay knows the key only from the stored letters.
    rig.relay()?.kill()?;
    rig.start_relay()?;
    sql_on(&rig, "INSERT INTO outbox (topic, aggregate_id, payload) VALUES ('email.sent', '7', '{}')").await?;
    until_true(&rig, "(SELECT count(*) = 3 FROM waljet.dead_letter)").await?;
    let listed = output(&rig, &["dead-letters", "list", "--aggregate", "7"]).await?;
    assert!(listed.contains("bad"), "{listed}");

    output(&rig, &["dead-letters", "edit", "1", "--set", "event_type=order.created", "--reason", "a typo"]).await?;
    output(&rig, &["dead-letters", "retry", "1", "--yes"]).await?;
    let all = events(&rig, 4).await?;
    assert_eq!(subjects(&all[1..]), ["outbox.order.created", "outbox.order.paid", "outbox.email.sent"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_and_check_propose_columns_that_work_and_apply_none() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, WITH_STATUS).await?;
    let (init, check) = (run_cli(&rig, &["init"]).await?, run_cli(&rig, &["check"]).await?);
    assert_eq!((init.code, check.code), (1, 3), "{}{}", init.err, check.out);
    assert_eq!(proposal(&init.err), proposal(&check.out));
    for (key, value) in proposal(&check.out) {
        rig.set_raw(&format!("outbox.columns.{key}"), value)?;
    }
    rig.init().await?;
    let checked = good(&rig).await?;
    assert!(!checked.contains("which the preset uses"), "{checked}");
    rig.start_relay()?;
    sql_on(&rig, "INSERT INTO outbox (topic, aggregate_id, payload) VALUES ('email.sign_up', '7', '{}')").await?;
    assert_eq!(subjects(&events(&rig, 1).await?), ["outbox.email.sign_up"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_proposes_columns_too() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, WITH_STATUS).await?;
    rig.set("postgres.slot", "waljet_dev")?;
    rig.start_relay_with(&["dev"])?;
    let is_proposed = async || proposal(&rig.log()).contains(&("event_type", "\"topic\""));
    wait_for("the proposal", LIMIT, is_proposed).await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn for_polling_init_prints_the_statements_that_add_what_the_table_lacks() -> Result<()> {
    let mut rig = with_table(WITH_SENT_AT, "=email.send").await?;
    rig.set("postgres.source", "poll")?;
    let refused = run_cli(&rig, &["init"]).await?;
    for code in ["poll-xid", "poll-sequence"] {
        PrintedFault::find(&refused.err, code)?.fix(&rig).await.context(code)?;
    }
    rig.up().await?;
    sql_on(&rig, "INSERT INTO outbox VALUES (gen_random_uuid(), '7', '{}')").await?;
    assert_eq!(subjects(&events(&rig, 1).await?), ["outbox.email.send"]);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stream_is_refilled_from_a_table_without_any_type() -> Result<()> {
        is_refilled(WITH_SENT_AT, "=email.send", "INSERT INTO outbox VALUES (gen_random_uuid(), '7', '{}')").await
    }
}
