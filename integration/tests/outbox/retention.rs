//! Cleanup: what is stored goes, and nothing else does.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, messages, nap, newest, oldest, run_cli, sql_on};
use waljet_testbed::{Pair, Rig, connect, wait_for};

use super::header;

async fn rows(client: &Client, table: &str) -> Result<i64> {
    Ok(client.query_one(&format!("SELECT count(*) FROM {table}"), &[]).await?.get(0))
}

/// Waits until a table has so many rows.
async fn left(rig: &Rig, client: &Client, table: &str, wanted: i64) -> Result<()> {
    let found = async || {
        let rows = rows(client, table).await?;
        ensure!(rows == wanted, "{rows} rows are left, expected {wanted}");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for("the outbox to be cleaned up", LIMIT * 3, found).await.with_context(|| rig.log())
}

/// Commits so many events of one aggregate each, from this number on.
async fn commit(client: &Client, from: u32, count: u32) -> Result<()> {
    let sql = format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
         SELECT lpad(to_hex(n), 32, '0')::uuid, 'a', (n % 100)::text, 'e', to_jsonb(n) FROM generate_series({from}, {}) n",
        from + count - 1
    );
    Ok(client.batch_execute(&sql).await?)
}

/// Makes sure that the stream has every number once.
async fn all_stored(rig: &Rig, count: usize) -> Result<()> {
    let ids: Vec<String> =
        messages(rig).await?.iter().filter_map(|m| header(m, "Nats-Msg-Id").map(str::to_owned)).collect();
    let different = ids.iter().collect::<HashSet<_>>().len();
    ensure!(different == count && ids.len() == count, "{} messages of {different} events, expected {count}", ids.len());
    Ok(())
}

/// Lets the relay delete rows that are so old, several times a second.
fn clean_up_after(rig: &mut Rig, keep: &str) -> Result<()> {
    rig.set("retention.mode", "delete")?;
    rig.set("retention.keep", keep)?;
    rig.set("retention.interval", "200ms")
}

async fn only_what_is_stored(mut rig: Rig) -> Result<()> {
    clean_up_after(&mut rig, "0s")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit(&client, 1, 20_000).await?;
    left(&rig, &client, "outbox", 0).await?;

    // Rows that a broker which is away has not got stay, and so does a dead letter with what waits behind it.
    rig.nats.kill().await?;
    commit(&client, 20_001, 5_000).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    ensure!(rows(&client, "outbox").await? == 5_000, "rows went that are not stored");
    rig.nats.start_again().await?;
    left(&rig, &client, "outbox", 0).await?;
    sql_on(
        &rig,
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers) VALUES ('bad', '1', 'e', '{\"Nats-X\": \"1\"}');
         INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('bad', '1', 'e')",
    )
    .await?;
    commit(&client, 25_001, 5_000).await?;
    left(&rig, &client, "outbox", 2).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    left(&rig, &client, "outbox", 2).await?;
    all_stored(&rig, 30_000).await?;

    // A long transaction that began before all is not overtaken by its numbers.
    let mut other = connect(&rig.postgres.url()).await?;
    let open = other.transaction().await?;
    open.batch_execute("INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type) VALUES (gen_random_uuid(), 'slow', '1', 'e')")
        .await?;
    commit(&client, 30_001, 1_000).await?;
    left(&rig, &client, "outbox", 2).await?;
    open.commit().await?;
    left(&rig, &client, "outbox", 2).await?;
    all_stored(&rig, 31_001).await?;
    // Rows are counted a moment after they went.
    let metrics = wait_for("all deletions to be counted", LIMIT, async || {
        let metrics = rig.get("/metrics").await?.body;
        ensure!(metrics.contains("waljet_outbox_deleted_total 31001"), "{metrics}");
        Ok::<_, anyhow::Error>(Some(metrics))
    })
    .await?;
    // Deletes are no work for the relay.
    ensure!(metrics.contains("waljet_ignored_total{operation=\"delete\"} 0"), "{metrics}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_stored_is_deleted_and_nothing_else_on_the_newest_servers() -> Result<()> {
    only_what_is_stored(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_table_that_is_kept_for_a_week_is_not_read_in_each_round() -> Result<()> {
    let mut rig = newest().await?;
    clean_up_after(&mut rig, "7d")?;
    assert_eq!(run_cli(&rig, &["init"]).await?.code, 0);
    let client = connect(&rig.postgres.url()).await?;
    // The trigger also runs for a statement that finds no row.
    let recorded = "CREATE TABLE walks (pid integer);
        CREATE FUNCTION note_walk() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
            INSERT INTO public.walks SELECT pg_backend_pid() WHERE current_query() LIKE '%''(0,0)''%'; RETURN NULL; END $$;
        CREATE TRIGGER note_walk AFTER DELETE ON outbox EXECUTE FUNCTION note_walk();
        INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
        SELECT 'a', '1', 'e', to_jsonb(repeat('x', 1500)) FROM generate_series(1, 500)";
    client.batch_execute(recorded).await?;
    rig.start_relay()?;
    left(&rig, &client, "walks", 1).await?;
    // Each round asks for the size of the table, on the same connection.
    let last_look = "SELECT query_start::text FROM pg_stat_activity WHERE pid IN (TABLE walks)";
    let mut rounds = HashSet::new();
    let five_rounds = async || {
        rounds.insert(client.query_one(last_look, &[]).await?.get::<_, String>(0));
        anyhow::Ok(rounds.len() > 5)
    };
    wait_for("five more rounds", LIMIT * 3, five_rounds).await.with_context(|| rig.log())?;
    assert_eq!(rows(&client, "walks").await?, 1);
    Ok(())
}

/// The last rows to go are in few pages at the end of a long file, which VACUUM by itself leaves for later.
async fn gives_back_its_room(mut rig: Rig) -> Result<()> {
    clean_up_after(&mut rig, "1s")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let insert = |count: u32, created_at: &str| {
        format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, created_at)
             SELECT 'a', '1', 'e', jsonb_build_object('filler', repeat('x', 300)), {created_at} FROM generate_series(1, {count})"
        )
    };
    client.batch_execute(&insert(50_000, "now() - interval '1 hour'")).await?;
    client.batch_execute(&insert(100, "'infinity'")).await?;
    let size = async || -> Result<i64> { Ok(client.query_one("SELECT pg_relation_size('outbox')", &[]).await?.get(0)) };
    left(&rig, &client, "outbox", 100).await?;
    ensure!(size().await? > 10_000_000, "nothing is in the way of giving back the room: {} bytes", size().await?);
    client.batch_execute("UPDATE outbox SET created_at = now() - interval '1 hour'").await?;
    left(&rig, &client, "outbox", 0).await?;
    let small = async || {
        let size = size().await?;
        ensure!(size < 1_000_000, "an empty table takes {size} bytes");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for("the room to be given back", LIMIT, small).await.with_context(|| rig.log())
}

/// A relay that cleans up a table which tells neither time nor transaction.
async fn with_bare_table(keep: &str) -> Result<Rig> {
    bare_table(newest().await?, keep).await
}

async fn bare_table(mut rig: Rig, keep: &str) -> Result<Rig> {
    sql_on(
        &rig,
        "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text, aggregateid text, type text, payload text)",
    )
    .await?;
    rig.set("outbox.preset", "debezium")?;
    if rig.polls() {
        sql_on(&rig, "ALTER TABLE outbox ADD seq bigserial, ADD xid xid8 DEFAULT pg_current_xact_id()").await?;
        rig.set_raw("outbox.columns", r#"{ sequence = "seq", xid = "xid" }"#)?;
    }
    clean_up_after(&mut rig, keep)?;
    rig.up().await?;
    Ok(rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_tells_neither_time_nor_transaction_is_cleaned_up_too() -> Result<()> {
    let rig = with_bare_table("3s").await?;
    let client = connect(&rig.postgres.url()).await?;
    let insert = "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) SELECT 'a', n::text, 'e', n FROM generate_series(1, 3000) n";
    let began = Instant::now();
    client.batch_execute(insert).await?;
    left(&rig, &client, "outbox", 0).await?;
    ensure!(began.elapsed() >= Duration::from_secs(3), "they went after {:?}", began.elapsed());
    Ok(())
}

/// The row then bears the id of a subtransaction, which no snapshot lists as open.
#[tokio::test(flavor = "multi_thread")]
async fn a_row_behind_a_savepoint_stays_until_it_is_stored() -> Result<()> {
    let rig = with_bare_table("0s").await?;
    let (late, client) = (connect(&rig.postgres.url()).await?, connect(&rig.postgres.url()).await?);
    let insert = "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES ('a', '1', 'e', 'late')";
    late.batch_execute(&format!("BEGIN; SELECT pg_current_xact_id(); SAVEPOINT s; {insert}")).await?;
    let insert = "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('a', '1', 'e') RETURNING xmin::text";
    let xid: String = client.query_one(insert, &[]).await?.get(0);
    let shown =
        format!("SELECT pg_snapshot_xmax(snapshot::pg_snapshot) > '{xid}'::xid8 IS TRUE FROM waljet.checkpoint");
    wait_for("a checkpoint that shows the other row", LIMIT, async || {
        let rows = client.query(&shown, &[]).await?;
        Ok::<_, anyhow::Error>(rows.first().is_some_and(|row| row.get(0)))
    })
    .await
    .with_context(|| rig.log())?;
    rig.nats.freeze().await?;
    late.batch_execute("COMMIT").await?;
    nap(2_000).await;
    let late: i64 = client.query_one("SELECT count(*) FROM outbox WHERE payload = 'late'", &[]).await?.get(0);
    ensure!(late == 1, "a row went that is not stored:\n{}", rig.log());
    rig.nats.thaw().await?;
    left(&rig, &client, "outbox", 0).await?;
    ensure!(rig.stored().await? == 2, "{} events are stored", rig.stored().await?);
    Ok(())
}

/// A row has the last 32 bits of its transaction's number, and old clusters have longer ones.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_written_during_a_clean_up_stays_after_four_billion_transactions_too() -> Result<()> {
    let pair = Pair::newest()?;
    let rig = newest().await?;
    rig.postgres.stop_fast().await?;
    let data = rig.postgres.data_dir();
    let owner = data.metadata()?;
    let mut reset = Command::new(pair.postgres.join("pg_resetwal"));
    // So many transactions write gigabytes of WAL, and polling relies on that.
    let arguments = ["--epoch=1", "--next-wal-file=000000010000001000000000", "-D"];
    let reset = reset.args(arguments).arg(data).current_dir("/").uid(owner.uid()).gid(owner.gid()).output()?;
    ensure!(reset.status.success(), "{}", String::from_utf8_lossy(&reset.stderr));
    rig.postgres.start_again().await?;
    let rig = bare_table(rig, "0s").await?;
    let client = connect(&rig.postgres.url()).await?;
    let insert = "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES ('a', '1', 'e', '1')";
    client.batch_execute(insert).await?;
    left(&rig, &client, "outbox", 0).await?;

    // Nothing that comes now is stored. A page for each row makes the cleanup take a while.
    rig.nats.freeze().await?;
    client
        .batch_execute(
            "ALTER TABLE outbox ALTER payload SET STORAGE PLAIN;
             INSERT INTO outbox (aggregatetype, aggregateid, type, payload) SELECT 'a', '1', 'e', repeat('x', 7000) FROM generate_series(1, 4000)",
        )
        .await?;
    let (mut rows_written, until) = (4_000, Instant::now() + Duration::from_secs(2));
    while Instant::now() < until {
        client.batch_execute(insert).await?;
        rows_written += 1;
    }
    let found = rows(&client, "outbox").await?;
    ensure!(found == rows_written, "{} rows went that are not stored", rows_written - found);
    rig.nats.thaw().await?;
    left(&rig, &client, "outbox", 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_are_made_ahead_and_go_whole_once_all_in_them_is_stored() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.mode", "partitions")?;
    rig.set("retention.keep", "1h")?;
    rig.set("retention.interval", "300ms")?;
    rig.set("retention.partition", "1h")?;
    let output = rig.waljet(&["init", "--partitioned"]).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let client = connect(&rig.postgres.url()).await?;
    client
        .batch_execute(
            "CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO ('2020-02-01');
             CREATE TABLE outbox_held PARTITION OF outbox FOR VALUES FROM ('2020-02-01') TO ('2020-03-01')",
        )
        .await?;
    rig.start_relay()?;
    rig.ready().await?;
    client
        .batch_execute(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at) SELECT 'a', '1', 'e', '2020-01-05' FROM generate_series(1, 500);
             INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at, headers) VALUES ('a', '2', 'e', '2020-02-05', '{\"Nats-X\": \"1\"}');
             INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '3', 'e')",
        )
        .await?;
    let partitions = "SELECT string_agg(relid::regclass::text, ' ' ORDER BY relid::regclass::text) FROM pg_partition_tree('outbox') WHERE isleaf";
    wait_for("the old partition to go", LIMIT, async || {
        let there: String = client.query_one(partitions, &[]).await?.get(0);
        ensure!(
            !there.contains("outbox_old") && there.contains("outbox_held") && there.matches("outbox_p20").count() >= 2,
            "{there}"
        );
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .with_context(|| rig.log())?;
    ensure!(
        rows(&client, "outbox").await? == 2 && rig.stored().await? == 501,
        "{} rows are left",
        rows(&client, "outbox").await?
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_detached_partition_keeps_its_rows_and_the_relay_continues() -> Result<()> {
    let mut rig = oldest().await?;
    rig.set_raw("retention.detach", "true")?;
    assert_eq!(run_cli(&rig, &["config", "validate"]).await?.code, 2, "it needs the mode");
    rig.set("retention.mode", "partitions")?;
    rig.set("retention.interval", "300ms")?;
    assert_eq!(run_cli(&rig, &["init", "--partitioned"]).await?.code, 0);
    let client = connect(&rig.postgres.url()).await?;
    client
        .batch_execute(
            "CREATE TABLE outbox_held PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO ('2020-02-01');
             CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES FROM ('2020-02-01') TO ('2020-03-01');
             INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at) SELECT 'a', '1', 'e', '2020-02-05' FROM generate_series(1, 50);
             INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at, headers)
             VALUES ('dead', '2', 'e', '2020-01-05', '{\"Nats-X\": \"1\"}'), ('a', '3', 'e', '2019-01-05', '{}')",
        )
        .await?;
    rig.start_relay()?;
    left(&rig, &client, "outbox", 2).await?;
    commit(&client, 1, 10).await?;
    super::events(&rig, 61).await?;
    wait_for("the log to name the partition", LIMIT, async || rig.log().contains("\"detached\":\"outbox_old\""))
        .await?;
    assert_eq!((rows(&client, "outbox_old").await?, rows(&client, "outbox").await?), (50, 12));
    let verified = run_cli(&rig, &["verify"]).await?;
    ensure!(verified.code == 3 && verified.out.contains("12: 11 stored, 1 dead"), "{}{}", verified.out, verified.err);
    Ok(())
}

/// As of rows that were there before the column.
#[tokio::test(flavor = "multi_thread")]
async fn a_partition_with_a_row_of_an_unknown_transaction_stays() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.mode", "partitions")?;
    rig.set("retention.keep", "1h")?;
    rig.set("retention.interval", "300ms")?;
    let output = rig.waljet(&["init", "--partitioned"]).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let client = connect(&rig.postgres.url()).await?;
    client
        .batch_execute(
            "ALTER TABLE outbox ALTER xid DROP NOT NULL;
             CREATE TABLE outbox_unknown PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO ('2020-02-01');
             CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES FROM ('2020-02-01') TO ('2020-03-01');
             INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at, xid) VALUES ('a', '1', 'e', '2020-01-05', NULL);
             INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at) VALUES ('a', '2', 'e', '2020-02-05')",
        )
        .await?;
    rig.start_relay()?;
    let there = "SELECT to_regclass('outbox_old') IS NULL AS gone, to_regclass('outbox_unknown') IS NOT NULL AS there";
    let gone = async || Ok::<_, anyhow::Error>(client.query_one(there, &[]).await?.get::<_, bool>("gone"));
    wait_for("the old partition to go", LIMIT, gone).await.with_context(|| rig.log())?;
    ensure!(client.query_one(there, &[]).await?.get::<_, bool>("there"), "the other one went, too");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_look_at_what_may_go_removes_nothing() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.keep", "0s")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit(&client, 1, 300).await?;
    rig.settle(LIMIT).await?;
    let due = wait_for("a checkpoint that tells what is stored", LIMIT, async || {
        let printed = run_cli(&rig, &["retention", "--json"]).await?;
        ensure!(printed.code == 0, "{}", printed.err);
        let report: serde_json::Value = serde_json::from_str(&printed.out)?;
        ensure!(report[0]["due"] == 300, "{report}");
        Ok::<_, anyhow::Error>(Some(report))
    })
    .await?;
    ensure!(due[0]["deleted"] == 0 && rows(&client, "outbox").await? == 300);
    let done = run_cli(&rig, &["retention", "--yes"]).await?;
    ensure!(done.code == 0 && done.out.contains("300"), "{}{}", done.out, done.err);
    ensure!(rows(&client, "outbox").await? == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_may_take_longer_to_read_than_other_requests() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("retention.keep", "0s")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    client
        .batch_execute(
            "CREATE TYPE slow AS (at timestamptz);
             CREATE FUNCTION is_before(slow, timestamptz) RETURNS boolean LANGUAGE sql AS 'SELECT pg_sleep(11) IS NOT NULL AND $1.at < $2';
             CREATE OPERATOR < (LEFTARG = slow, RIGHTARG = timestamptz, FUNCTION = is_before);
             ALTER TABLE outbox ALTER created_at DROP DEFAULT, ALTER created_at TYPE slow USING ROW(created_at)::slow,
                 ALTER created_at SET DEFAULT ROW(now())::slow",
        )
        .await?;
    commit(&client, 1, 1).await?;
    rig.settle(LIMIT).await?;
    // It is compared with the time only once the checkpoint says that it is stored.
    wait_for("the row to be looked at", LIMIT, async || {
        let printed = run_cli(&rig, &["retention", "--json"]).await?;
        ensure!(printed.code == 0 || printed.err.contains("no stored checkpoint"), "{}{}", printed.out, printed.err);
        Ok::<_, anyhow::Error>(printed.out.replace(' ', "").contains("\"due\":1"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_deleted_in_its_own_transaction_is_an_event_all_the_same() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    for n in 0..50 {
        let id = "SELECT id FROM outbox";
        let sql = format!(
            "BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', '1', 'e', '{n}');
             DELETE FROM outbox WHERE id IN ({id}); COMMIT"
        );
        client.batch_execute(&sql).await?;
    }
    let all = super::events(&rig, 50).await?;
    ensure!(all.iter().enumerate().all(|(n, message)| message.payload == n.to_string().as_bytes()));
    ensure!(rows(&client, "outbox").await? == 0);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn what_is_stored_is_deleted_and_nothing_else_on_the_oldest_servers() -> Result<()> {
        only_what_is_stored(oldest().await?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_emptied_table_gives_back_its_room_on_the_newest_and_the_oldest_servers() -> Result<()> {
        gives_back_its_room(newest().await?).await?;
        gives_back_its_room(oldest().await?).await
    }
}
