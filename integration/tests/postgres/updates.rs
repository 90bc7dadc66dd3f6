//! An event has the values that its transaction has committed, and publishing updates makes no `UPDATE` fail.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use waljet_integration::{
    LIMIT, fails, messages, newest, oldest, rig, run_cli, seed, settings, slot_free, sql_on, stored, until_true,
    wal_end,
};
use waljet_testbed::{Rig, connect, wait_for};

use crate::common::dead_letters::list;

const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)";
/// A value that PostgreSQL stores out of line, and omits from an update that does not change it.
const LONG: &str =
    "(SELECT jsonb_build_object('long', string_agg(md5(random()::text), '')) FROM generate_series(1, 300))";
const PARTITION: &str = "CREATE TABLE older PARTITION OF outbox FOR VALUES FROM (MINVALUE) TO ('2001-01-01')";
const SENDS_UPDATES: &str = "SELECT pubupdate FROM pg_publication WHERE pubname = 'waljet'";
const DEBEZIUM: &str =
    "aggregatetype text DEFAULT 'a', aggregateid text DEFAULT '1', type text DEFAULT 'e', payload text";

async fn succeeds(rig: &Rig, args: &[&str]) -> Result<String> {
    let output = run_cli(rig, args).await?;
    ensure!(output.code == 0, "{args:?}: {}{}", output.out, output.err);
    Ok(output.out)
}

async fn sends_updates(rig: &Rig) -> Result<bool> {
    Ok(connect(&rig.postgres.url()).await?.query_one(SENDS_UPDATES, &[]).await?.get(0))
}

/// What a message has from its row: subject, payload and headers.
type Contents = (String, Vec<u8>, BTreeSet<String>);

/// Returns the contents of the messages after the first `skip`, by the id of their event.
async fn contents(rig: &Rig, skip: usize) -> Result<BTreeMap<String, Contents>> {
    const OF_PUBLICATION: [&str; 5] = ["Nats-", "Waljet-Replay", "Waljet-Position", "Waljet-Commit", "Waljet-Row"];
    let mut all = BTreeMap::new();
    for message in messages(rig).await?.into_iter().skip(skip) {
        let headers = message.headers.context("headers")?;
        let id = headers.get("Waljet-Replay-Id").or(headers.get("Nats-Msg-Id")).context("an id")?.to_string();
        let lines = headers.iter().map(|(name, values)| format!("{name}: {values:?}"));
        let lines = lines.filter(|line| !OF_PUBLICATION.iter().any(|prefix| line.starts_with(prefix))).collect();
        ensure!(
            all.insert(id, (message.subject.to_string(), message.payload.to_vec(), lines)).is_none(),
            "a duplicate"
        );
    }
    Ok(all)
}

fn random_transaction(random: &mut Rng) -> String {
    let (mut sql, mut savepoints) = (vec!["BEGIN".to_owned()], 0);
    for _ in 0..random.usize(1..25) {
        let (n, own) = (random.u32(..1000), format!("xid = pg_current_xact_id() AND seq % 3 <> {}", random.u8(..4)));
        let payload = if random.u8(..3) == 0 { LONG.to_owned() } else { format!("'{{\"n\": {n}}}'::jsonb") };
        sql.push(match random.u8(..15) {
            0..=3 => format!("{INSERT} SELECT 'order', n, 'made', {payload} FROM generate_series(0, {}) n", n % 3),
            4 | 5 => format!("UPDATE outbox SET payload = {payload} WHERE {own}"),
            6 => format!("UPDATE outbox SET event_type = 'e{n}', headers = '{{\"n\": \"{n}\"}}' WHERE {own}"),
            7 => format!("UPDATE outbox SET aggregate_id = '{n}', tenant_id = nullif({n} % 2, 0) WHERE {own}"),
            8 => format!("UPDATE outbox SET id = gen_random_uuid() WHERE {own}"),
            9 => format!("UPDATE outbox SET sent_at = now() WHERE seq % 20 = {}", n % 20),
            10 => format!(
                "WITH gone AS (DELETE FROM outbox WHERE {own} AND seq % 2 = 0 RETURNING id, payload) \
                 INSERT INTO deleted TABLE gone"
            ),
            // In the partitioned table, this moves the rows.
            13 => format!("UPDATE outbox SET created_at = '2000-06-01', event_type = 'moved{n}' WHERE {own}"),
            11 | 12 if savepoints > 0 => {
                savepoints -= 1;
                if random.bool() { "RELEASE s" } else { "ROLLBACK TO s; RELEASE s" }.to_owned()
            }
            _ => {
                savepoints += 1;
                "SAVEPOINT s".to_owned()
            }
        });
    }
    sql.push(if random.u8(..8) == 0 { "ROLLBACK" } else { "COMMIT" }.to_owned());
    sql.join("; ")
}

async fn live_messages_equal_their_replays(mut rig: Rig, init: &[&str], schema: &str, random: &mut Rng) -> Result<()> {
    rig.set("replay.window", "10m")?;
    succeeds(&rig, init).await?;
    let client = connect(&rig.postgres.url()).await?;
    let tables = "ALTER TABLE outbox ADD sent_at timestamptz; CREATE TABLE deleted (id uuid, payload jsonb)";
    client.batch_execute(&format!("{tables}; {schema}")).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let start = wal_end(&rig).await?;
    for round in 0..60 {
        let sql = random_transaction(random);
        client.batch_execute(&sql).await.context(sql)?;
        if round % 25 == 24 {
            rig.relay()?.start_again()?;
        }
    }
    let rows = "SELECT id::text, payload::text FROM outbox UNION ALL SELECT id::text, payload::text FROM deleted";
    let rows = client.query(rows, &[]).await?;
    stored(&rig, rows.len() as u64).await?;
    let live = contents(&rig, 0).await?;
    for row in &rows {
        let (id, payload): (&str, &str) = (row.get(0), row.get(1));
        ensure!(live.get(id).is_some_and(|message| message.1 == payload.as_bytes()), "{id} has not its last payload");
    }

    succeeds(&rig, &["replay", "--from", "wal", "--from-lsn", &start, "--yes"]).await?;
    ensure!(contents(&rig, live.len()).await? == live, "the replay from the WAL differs");
    // The exit code is 3 if rows were deleted.
    let replay = run_cli(&rig, &["replay", "--from", "table", "--since", "2000-01-01T00:00:00Z", "--yes"]).await?;
    ensure!(matches!(replay.code, 0 | 3), "{}{}", replay.out, replay.err);
    let copies = contents(&rig, 2 * live.len()).await?;
    until_true(&rig, &format!("(SELECT count(*) FROM outbox) = {}", copies.len())).await?;
    for (id, copy) in copies {
        ensure!(live[&id] == copy, "{id}: {:?} was replayed as {:?}", live[&id].2, copy.2);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_message_has_the_same_bytes_as_its_replay_whatever_its_transaction_did() -> Result<()> {
    let seed = seed()?;
    let random = &mut Rng::with_seed(seed);
    let streaming = rig(|options| settings(options, &[("logical_decoding_work_mem", "64kB")])).await?;
    for (rig, init, schema) in [
        (streaming, &["init"][..], ""),
        (oldest().await?, &["init", "--partitioned"], PARTITION),
        (newest().await?, &["init"], "ALTER TABLE outbox REPLICA IDENTITY FULL"),
    ] {
        let result = Box::pin(live_messages_equal_their_replays(rig, init, schema, random)).await;
        result.with_context(|| format!("WALJET_SEED={seed}: {init:?} {schema}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_row_whose_message_changes_after_it_has_left_becomes_a_dead_letter_also_after_a_restart() -> Result<()> {
    const EVENTS: u64 = 6_000;
    let mut rig = newest().await?;
    rig.set_raw("route.rules", "[{ aggregate_type = 'noise', drop = true }]")?;
    rig.init().await?;
    sql_on(&rig, "ALTER TABLE outbox ADD import_id int").await?;
    rig.up().await?;
    // The relay is killed while the stream has only the beginning of the transaction.
    crate::catch_up::room_for(&rig, Some(100)).await?;
    let sql = format!(
        "{INSERT} SELECT CASE n WHEN 0 THEN 'noise' ELSE 'order' END, n, 'made', CASE n WHEN 2 THEN {LONG} ELSE '0' END
             FROM generate_series(0, {EVENTS}) n;
         UPDATE outbox SET payload = '1' WHERE aggregate_id IN ('0', '1', '{EVENTS}');
         UPDATE outbox SET payload = '2' WHERE aggregate_id = '1';
         UPDATE outbox SET import_id = 1"
    );
    sql_on(&rig, &sql).await?;
    stored(&rig, 100).await?;
    rig.relay()?.start_again()?;
    crate::catch_up::room_for(&rig, None).await?;
    stored(&rig, EVENTS).await?;
    let letters = wait_for("a dead letter", LIMIT, async || list(&rig, &[]).await.map(|all| all.first().cloned()));
    let letter = letters.await?;
    ensure!(letter["reason"] == "row-updated-late", "{letter}");
    until_true(&rig, "(SELECT array_agg(data) FROM waljet.dead_letter_payload) = ARRAY['2'::bytea]").await?;
    ensure!(messages(&rig).await?.pop().context("a message")?.payload == "1");
    rig.relay()?.start_again()?;
    rig.ready().await?;
    ensure!(list(&rig, &[]).await?.len() == 1);

    // The hint's repair.
    let id: String = {
        let client = connect(&rig.postgres.url()).await?;
        client.query_one("SELECT id::text FROM outbox WHERE aggregate_id = '1'", &[]).await?.get(0)
    };
    succeeds(&rig, &["replay", "--id", &id, "--yes"]).await?;
    ensure!(messages(&rig).await?.pop().context("a copy")?.payload == "2");
    succeeds(&rig, &["dead-letters", "discard", &letter["letter"].to_string(), "--reason", "replayed"]).await?;
    wait_for("the decision", LIMIT, async || list(&rig, &[]).await.map(|all| all.is_empty())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_publishes_updates_only_where_no_update_can_fail() -> Result<()> {
    const BY_LIST: &str = "PARTITION BY LIST (part); CREATE TABLE first PARTITION OF outbox FOR VALUES IN (1)";
    const LATER: &str = "CREATE TABLE later PARTITION OF outbox FOR VALUES IN (2)";
    for mut rig in [newest().await?, oldest().await?] {
        rig.set("outbox.preset", "debezium")?;
        for (key, rest, afterwards, expected) in [
            (", PRIMARY KEY (id)", String::new(), "", true),
            ("", "; ALTER TABLE outbox REPLICA IDENTITY FULL".into(), "", true),
            (
                "",
                "; CREATE UNIQUE INDEX u ON outbox (id); ALTER TABLE outbox REPLICA IDENTITY USING INDEX u".into(),
                "",
                true,
            ),
            (", PRIMARY KEY (id, part)", BY_LIST.into(), LATER, true),
            ("", String::new(), "", false),
            (", PRIMARY KEY (id) DEFERRABLE", String::new(), "", false),
            (", PRIMARY KEY (id)", "; ALTER TABLE outbox REPLICA IDENTITY NOTHING".into(), "", false),
            (", PRIMARY KEY (id)", "; CREATE TABLE child () INHERITS (outbox)".into(), "", false),
            (
                ", g int GENERATED ALWAYS AS (part) STORED",
                "; ALTER TABLE outbox REPLICA IDENTITY FULL".into(),
                "",
                false,
            ),
            ("", format!("{BY_LIST}; ALTER TABLE first ADD PRIMARY KEY (id)"), LATER, false),
            (
                "",
                format!("{BY_LIST}; ALTER TABLE outbox REPLICA IDENTITY FULL; ALTER TABLE first REPLICA IDENTITY FULL"),
                LATER,
                false,
            ),
            (", PRIMARY KEY (id, part)", format!("{BY_LIST}; ALTER TABLE first REPLICA IDENTITY NOTHING"), "", false),
        ] {
            let table = format!("CREATE TABLE outbox (id uuid NOT NULL, part int, {DEBEZIUM}{key}) {rest}");
            sql_on(&rig, &format!("DROP TABLE IF EXISTS outbox CASCADE; DROP PUBLICATION IF EXISTS waljet; {table}"))
                .await?;
            // The printed plan has the statements that `init` runs.
            let plan = succeeds(&rig, &["init", "--print"]).await?;
            let step = plan.split("\n\n").find(|step| step.contains("CREATE PUBLICATION")).context("the step")?;
            sql_on(&rig, step).await?;
            ensure!(sends_updates(&rig).await? == expected, "{table}");
            sql_on(&rig, &format!("{afterwards}; UPDATE outbox SET payload = ''")).await.context(table)?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_follows_the_replica_identity_in_its_own_publication_without_a_catch_up() -> Result<()> {
    const ADD_KEY: &str = "ALTER TABLE outbox ADD PRIMARY KEY (id)";
    const UPDATE: &str = "UPDATE outbox SET payload = 'final'";
    let mut rig = newest().await?;
    // This layout has no sequence column, so the relay would stop if the publication seemed to have skipped rows.
    rig.set("outbox.preset", "debezium")?;
    sql_on(&rig, &format!("CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), {DEBEZIUM})")).await?;
    // This keeps the relay from taking the lock by which `init` tells it from an older one.
    let older = connect(&rig.postgres.url()).await?;
    older.batch_execute(&format!("SELECT pg_advisory_lock({}, 0)", i32::from_be_bytes(*b"wjup"))).await?;
    rig.up().await?;
    sql_on(&rig, &format!("INSERT INTO outbox (payload) VALUES ('first'); {ADD_KEY}")).await?;
    stored(&rig, 1).await?;
    for command in ["init", "check"] {
        let output = run_cli(&rig, &[command]).await?;
        ensure!(output.code == 0 && (output.out + &output.err).contains("does not publish updates"), "{command}");
    }
    ensure!(!sends_updates(&rig).await?, "the publication of an older relay was changed");
    drop(older);

    let mut events = 1;
    let mut write = async |rig: &Rig, expected: &str| {
        sql_on(rig, &format!("INSERT INTO outbox (payload) VALUES ('draft'); {UPDATE}")).await?;
        events += 1;
        stored(rig, events).await?;
        ensure!(messages(rig).await?.pop().context("a message")?.payload == expected);
        succeeds(rig, &["wait"]).await.map(drop)
    };
    let restart = async |rig: &mut Rig, with_init: bool| {
        rig.relay()?.terminate(LIMIT)?;
        slot_free(rig).await?;
        if with_init {
            rig.init().await?;
        }
        rig.start_relay()?;
        rig.ready().await
    };
    restart(&mut rig, true).await?;
    write(&rig, "final").await?;

    // In both directions while the relay runs.
    for (migration, expected) in [("ALTER TABLE outbox DROP CONSTRAINT outbox_pkey", "draft"), (ADD_KEY, "final")] {
        sql_on(&rig, migration).await?;
        // Nothing else is wrong while the relay runs.
        ensure!(run_cli(&rig, &["status"]).await?.code == if expected == "draft" { 3 } else { 0 });
        rig.init().await?;
        write(&rig, expected).await?;
    }
    // Without a relay, `init` restores the comment that the previous release knows.
    for with_init in [false, true] {
        restart(&mut rig, with_init).await?;
        write(&rig, "final").await?;
        until_true(&rig, &format!("SELECT (obj_description(oid) NOT LIKE '%;%') = {with_init} FROM pg_publication"))
            .await?;
    }
    ensure!(!rig.log().contains("publication-changed"), "{}", rig.log());
    rig.relay()?.terminate(LIMIT)?;

    // The hint for another table without a key keeps its updates working, and those of the first table published.
    slot_free(&rig).await?;
    sql_on(&rig, "CREATE TABLE second (LIKE outbox)").await?;
    rig.init().await?;
    ensure!(sends_updates(&rig).await?);
    rig.set("outbox.table", "second")?;
    fails(&rig, &["init"], 1, "publication-table").await?.fix(&rig).await?;
    sql_on(&rig, "ALTER PUBLICATION waljet ADD TABLE second; UPDATE second SET payload = ''").await?;
    ensure!(sends_updates(&rig).await?);
    rig.set("outbox.table", "outbox")?;

    // Another owner leaves the options to `init`, but a change of the options is respected.
    sql_on(&rig, "CREATE ROLE migrator; ALTER PUBLICATION waljet OWNER TO migrator").await?;
    for (identity, has_updates) in [("NOTHING", false), ("FULL", true)] {
        sql_on(&rig, &format!("ALTER TABLE second REPLICA IDENTITY {identity}")).await?;
        rig.init().await?;
        ensure!(sends_updates(&rig).await? == has_updates, "{identity}");
    }
    sql_on(&rig, "ALTER PUBLICATION waljet SET (publish = 'insert')").await?;
    rig.init().await?;
    ensure!(!sends_updates(&rig).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_change_of_the_publication_is_a_gap_also_after_init_has_added_updates() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, &(succeeds(&rig, &["schema", "outbox"]).await? + "ALTER TABLE outbox REPLICA IDENTITY NOTHING"))
        .await?;
    rig.up().await?;
    sql_on(&rig, "ALTER TABLE outbox REPLICA IDENTITY DEFAULT").await?;
    rig.init().await?;
    ensure!(sends_updates(&rig).await?);
    let skipped = format!(
        "ALTER PUBLICATION waljet SET (publish = 'update'); {INSERT} VALUES ('order', '1', 'made', '1');
         ALTER PUBLICATION waljet SET (publish = 'insert, update')"
    );
    sql_on(&rig, &skipped).await?;
    stored(&rig, 1).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_each_table_whose_update_fails_and_both_remedies_work() -> Result<()> {
    const NO_KEY: &str = "ALTER TABLE outbox DROP CONSTRAINT outbox_pkey";
    const FULL: &str = "ALTER TABLE outbox REPLICA IDENTITY FULL";
    const GENERATED: &str = "ALTER TABLE outbox ADD g int GENERATED ALWAYS AS (1) STORED";
    const REPLACE: &str = "ALTER TABLE outbox RENAME TO old; CREATE TABLE outbox (LIKE old INCLUDING DEFAULTS)";
    const ADD: &str = "ALTER PUBLICATION waljet ADD TABLE outbox";
    const SET: &str = "ALTER PUBLICATION waljet SET TABLE outbox";
    const COLUMNS: &str = "aggregatetype, aggregateid, type, payload";
    let mut rig = newest().await?;
    rig.set("outbox.preset", "debezium")?;
    for migration in [
        NO_KEY.to_owned(),
        format!("{NO_KEY}; {FULL}"),
        "CREATE UNIQUE INDEX u ON outbox (id); ALTER TABLE outbox REPLICA IDENTITY USING INDEX u; DROP INDEX u".into(),
        format!("{REPLACE}; {ADD}"),
        format!("{REPLACE} PARTITION BY LIST (type); CREATE TABLE rest PARTITION OF outbox DEFAULT; {ADD}"),
        GENERATED.to_owned(),
        format!("{FULL}; {GENERATED}"),
        format!("{SET} WHERE (type <> 'x')"),
        format!("{SET} WHERE (id IS NOT NULL)"),
        format!("{SET} (id, {COLUMNS})"),
        format!("{FULL}; {SET} (id, {COLUMNS})"),
    ] {
        let reset = format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots; DROP PUBLICATION IF EXISTS waljet;
             DROP TABLE IF EXISTS outbox, old; CREATE TABLE outbox (id uuid PRIMARY KEY, {DEBEZIUM})"
        );
        sql_on(&rig, &reset).await?;
        rig.init().await?;
        sql_on(&rig, &migration).await?;
        let update = async || {
            sql_on(
                &rig,
                "INSERT INTO outbox VALUES (gen_random_uuid()); UPDATE outbox SET payload = ''; DELETE FROM outbox",
            )
            .await
        };
        let status = run_cli(&rig, &["status"]).await?;
        let is_reported = status.code == 3 && status.out.contains("rejects every UPDATE");
        ensure!(update().await.is_err() == is_reported, "{migration}: {}", status.out);
        if !is_reported {
            continue;
        }
        ensure!(status.out.contains("waljet init"), "{}", status.out);
        let statement = status.out.find("ALTER TABLE").and_then(|at| status.out[at..].split_once(';'));
        let statement = statement.context("a statement")?.0;
        if migration == NO_KEY {
            ensure!(run_cli(&rig, &["check"]).await?.out.contains(statement));
            rig.init().await?;
        } else {
            sql_on(&rig, statement).await?;
        }
        update().await.context(migration)?;
    }
    Ok(())
}
