//! What `check` and `init` do for a polling relay.

use anyhow::{Result, ensure};
use waljet_integration::{
    LIMIT, fails, found, found_warning, good, not_ready_for, run_cli, run_cli_with, run_ends, sql_on,
};

use super::{all_stored, count, done, events, init_for_role, polled, url};

#[tokio::test(flavor = "multi_thread")]
async fn check_suggests_polling_where_no_slot_can_be_read() -> Result<()> {
    let mut rig = polled().await?;
    rig.set("postgres.source", "wal")?;
    if waljet_testbed::Pair::newest()?.postgres_major()? < 19 {
        found_warning(&rig, "(wal_level: expected logical, found replica)", "postgres.source = \"poll\"").await?;
    }
    rig.postgres.set(&[("wal_level", "logical")]).await?;
    rig.postgres.restart().await?;
    ensure!(!run_cli(&rig, &["check"]).await?.out.contains("poll"));
    sql_on(&rig, "CREATE ROLE relay LOGIN").await?;
    rig.set("postgres.url", &url("relay", rig.postgres.port()))?;
    found_warning(&rig, "lacks the REPLICATION attribute)", "postgres.source = \"poll\"").await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_poller_cannot_see_is_refused_with_a_hint_that_fixes_it() -> Result<()> {
    let mut rig = polled().await?;
    let port = rig.postgres.port();
    init_for_role(&mut rig, port).await?;
    sql_on(&rig, "CREATE ROLE cleaners; GRANT DELETE ON outbox TO cleaners; GRANT cleaners TO relay").await?;
    good(&rig).await?;
    for (change, code) in [
        ("GRANT cleaners TO shop", "poll-delete"),
        ("GRANT DELETE ON outbox TO shop", "poll-delete"),
        ("GRANT TRUNCATE ON outbox TO PUBLIC", "poll-delete"),
        ("GRANT pg_write_all_data TO shop", "poll-delete"),
        ("ALTER TABLE outbox OWNER TO shop", "poll-delete"),
        ("ALTER TABLE outbox ALTER seq SET CACHE 20", "poll-sequence"),
        ("REVOKE SELECT ON outbox FROM relay", "postgres-privilege"),
        ("REVOKE DELETE ON waljet.round FROM relay", "postgres-privilege"),
        ("REVOKE ALL ON waljet.commit_order FROM relay", "postgres-privilege"),
    ] {
        sql_on(&rig, change).await?;
        run_ends(&mut rig, 3, code).await?;
        sql_on(&rig, &found(&rig, code).await?.hint).await?;
        good(&rig).await?;
    }
    for (variable, value, key) in [
        ("WALJET_OUTBOX__MESSAGE_PREFIX", "outbox", "outbox.message_prefix"),
        ("WALJET_CHECKPOINT__STORE", "nats", "checkpoint.store"),
        ("WALJET_REPLAY__WINDOW", "1h", "replay.window"),
        ("WALJET_OUTBOX__PRESET", "debezium", "outbox.columns.xid"),
    ] {
        let refused = run_cli_with(&rig, &[(variable, value)], &["run"]).await?;
        ensure!(refused.code == 2 && refused.err.contains(key), "{}", refused.err);
    }

    // A policy that shows all rows is allowed. When it begins to hide some, the relay waits.
    sql_on(&rig, "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY").await?;
    found(&rig, "postgres-row-security").await?;
    sql_on(&rig, &format!("CREATE POLICY seen ON outbox TO relay USING (true); {}", events("1", 1, 1))).await?;
    rig.start_relay()?;
    all_stored(&rig).await?;
    sql_on(&rig, &format!("ALTER POLICY seen ON outbox USING (false); {}", events("1", 2, 2))).await?;
    not_ready_for(&rig, "postgres-row-security").await?;
    sql_on(&rig, "ALTER POLICY seen ON outbox USING (true)").await?;
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_brings_its_own_transaction_id_is_published_or_reported() -> Result<()> {
    let mut rig = polled().await?;
    sql_on(&rig, &done(&rig, &["init", "--print"]).await?).await?;
    ensure!(done(&rig, &["init"]).await?.matches("created").count() == 1, "only the stream was missing");
    rig.up().await?;
    let by_hand = |xid: &str| {
        format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, xid) VALUES ('a', '{xid}', 'e', '{{}}', '{xid}')"
        )
    };
    sql_on(&rig, &format!("{}; SET session_replication_role = replica; {}", by_hand("99999999"), by_hand("5"))).await?;
    all_stored(&rig).await?;

    sql_on(&rig, &format!("DROP TRIGGER waljet_xid ON outbox; {}", by_hand("6"))).await?;
    not_ready_for(&rig, "poll-xid").await?;
    assert_eq!(run_cli(&rig, &["verify", "--since", "1h"]).await?.code, 3);
    rig.relay()?.terminate(LIMIT)?;
    run_ends(&mut rig, 3, "poll-xid").await?;
    done(&rig, &["init", "--backfill"]).await?;
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_prepares_a_table_that_has_rows_and_a_backfill_publishes_them() -> Result<()> {
    let mut rig = polled().await?;
    sql_on(&rig, include_str!("../../../migrations/0001_outbox.up.sql")).await?;
    // Large enough for CREATE INDEX CONCURRENTLY: one row on each page.
    let change = "ALTER TABLE outbox DROP xid, ALTER seq SET CACHE 20, ADD filler text DEFAULT repeat('x', 700), SET (fillfactor = 10)";
    sql_on(&rig, &format!("{change}; {}", events("1", 1, 4_200))).await?;
    fails(&rig, &["init"], 1, "poll-xid").await?.fix(&rig).await?;
    fails(&rig, &["init"], 2, "existing-rows").await?.hints(&["waljet init --backfill"]);
    done(&rig, &["init", "--backfill"]).await?;
    ensure!(good(&rig).await?.contains("has an index on xid"));
    assert_eq!(count(&rig, "pg_sequences WHERE cache_size > 1").await?, 0);
    all_stored(&rig).await?;

    sql_on(&rig, &format!("DELETE FROM waljet.checkpoint; {}", events("2", 1, 3))).await?;
    run_ends(&mut rig, 4, "checkpoint-missing").await?.hints(&["waljet init --backfill"]);
    done(&rig, &["init", "--backfill"]).await?;
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_the_page_need_no_superuser() -> Result<()> {
    let mut rig = polled().await?;
    let roles = "CREATE ROLE admin LOGIN; CREATE ROLE relay LOGIN; CREATE ROLE shop LOGIN; ALTER DATABASE postgres OWNER TO admin";
    sql_on(&rig, roles).await?;
    let page = include_str!("../../../docs/reference/polling.md");
    let commands: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("waljet ")?.split('#').next()).collect();
    assert_eq!(commands.len(), 3);
    for (command, role) in commands.into_iter().zip(["admin", "relay", "relay"]) {
        rig.set("postgres.url", &url(role, rig.postgres.port()))?;
        match command.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["run"] => rig.start_relay()?,
            // The owner of the tables can check them, too.
            args => drop((done(&rig, args).await?, good(&rig).await?)),
        }
    }
    sql_on(&rig, &format!("SET ROLE shop; {}", events("1", 1, 3))).await?;
    all_stored(&rig).await
}
