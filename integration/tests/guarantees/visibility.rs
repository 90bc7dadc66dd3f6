//! PostgreSQL sends a commit before other sessions can see it. The relay must wait for that, but never make a commit wait.

use anyhow::{Context, Result, ensure};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::Client;
use waljet_integration::{
    LIMIT, confirmed, found_warning, not_ready_for, options, run_cli, run_cli_with, settings, sql_on, status, stored,
    until_true, walsender,
};
use waljet_testbed::{Pair, Rig, connect, wait_for};

const EVENT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'created')";
const NOT_WAITING: &str = "does not wait until transactions are visible";

/// Starts a relay whose role cannot read `pg_stat_replication`. Only the commits of [`StalledCommit`] wait for standbys.
async fn start(pair: &Pair, wait_until_visible: bool) -> Result<(Rig, Client)> {
    let mut options = options(pair)?;
    let changed =
        [("synchronous_commit", "local"), ("logical_decoding_work_mem", "64kB"), ("max_prepared_transactions", "1")];
    settings(&mut options, &changed);
    let mut rig = Rig::start(options).await?;
    rig.set("outbox.message_prefix", "outbox")?;
    rig.set_raw("postgres.wait_until_visible", &wait_until_visible.to_string())?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    let schema = "CREATE TABLE orders (note text); ALTER PUBLICATION waljet ADD TABLE orders;
        CREATE ROLE relay LOGIN REPLICATION IN ROLE pg_read_all_data, pg_write_all_data";
    client.batch_execute(schema).await?;
    rig.set("postgres.url", &rig.postgres.url().replace("//postgres@", "//relay@"))?;
    rig.start_relay()?;
    rig.ready().await?;
    Ok((rig, client))
}

async fn set_standby_names(rig: &Rig, names: &str) -> Result<()> {
    rig.postgres.set(&[("synchronous_standby_names", names)]).await?;
    until_true(rig, &format!("current_setting('synchronous_standby_names') = '{names}'")).await?;
    // Commits only wait once the checkpointer has read the setting.
    sql_on(rig, "CHECKPOINT").await
}

async fn logged(rig: &Rig, text: &str) -> Result<()> {
    wait_for(text, LIMIT, async || rig.log().contains(text)).await.with_context(|| rig.log())
}

/// A commit that is in the WAL, and waits for a synchronous standby that does not exist.
struct StalledCommit {
    xid: String,
    commit: JoinHandle<Result<(), tokio_postgres::Error>>,
}

impl StalledCommit {
    async fn new(rig: &Rig, statements: &str, is_prepared: bool) -> Result<Self> {
        set_standby_names(rig, "absent").await?;
        let session = connect(&rig.postgres.url()).await?;
        // `PREPARE TRANSACTION` would wait for the standby as well.
        let setting = if is_prepared { "local" } else { "on" };
        session.batch_execute(&format!("BEGIN; SET LOCAL synchronous_commit = {setting}; {statements}")).await?;
        let xid = session.query_one("SELECT pg_current_xact_id()::text", &[]).await?.get(0);
        if is_prepared {
            session.batch_execute("PREPARE TRANSACTION 'p'; SET synchronous_commit = on").await?;
        }
        let sql = if is_prepared { "COMMIT PREPARED 'p'" } else { "COMMIT" };
        let commit = tokio::spawn(async move { session.batch_execute(sql).await });
        until_true(rig, "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep')").await?;
        Ok(Self { xid, commit })
    }

    /// Waits until the relay names this transaction as the reason why it is not ready.
    async fn reported(&self, rig: &Rig) -> Result<()> {
        not_ready_for(rig, &format!("waiting for transaction {},", self.xid)).await.with_context(|| rig.log())
    }

    async fn finished(self) -> Result<()> {
        Ok(timeout(LIMIT, self.commit).await.context("the commit hangs")???)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_event_is_stored_or_confirmed_before_its_transaction_is_visible() -> Result<()> {
    let (mut rig, client) = start(&Pair::newest()?, true).await?;
    client.batch_execute(EVENT).await?;
    stored(&rig, 1).await?;
    let stalled = StalledCommit::new(&rig, EVENT, false).await?;
    let end: i64 = client.query_one("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint", &[]).await?.get(0);
    // This one is visible, and must not overtake. It also moves `xmax` past the stalled transaction.
    client.batch_execute(EVENT).await?;
    stalled.reported(&rig).await?;
    ensure!(rig.stored().await? == 1 && confirmed(&client).await? < end, "{}", rig.log());
    let named = format!("waiting for transaction {},", stalled.xid);
    let printed = run_cli(&rig, &["status"]).await?.out;
    ensure!(printed.contains(&named) && printed.contains("[transaction-not-visible]"), "{printed}");
    ensure!(status(&rig).await?["postgres"]["invisible_transaction"]["xid"] == stalled.xid.parse::<u32>()?);
    logged(&rig, &named).await?;

    // The relay still answers the server, and can be stopped.
    let replied: String = client.query_one("SELECT now()::text", &[]).await?.get(0);
    let pid = walsender(&client).await?;
    until_true(&rig, &format!("SELECT reply_time > '{replied}' FROM pg_stat_replication WHERE pid = {pid}")).await?;
    rig.relay()?.terminate(LIMIT)?;
    ensure!(rig.stored().await? == 1 && confirmed(&client).await? < end, "{}", rig.log());

    // A start commits something too. NATS is not to blame for that wait.
    rig.start_relay()?;
    not_ready_for(&rig, "synchronous_standby_names").await?;
    set_standby_names(&rig, "").await?;
    stalled.finished().await?;
    stored(&rig, 3).await?;
    rig.ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_and_prepared_transactions_and_logical_messages_wait_too() -> Result<()> {
    every_kind_of_transaction_waits(&Pair::newest()?).await
}

async fn every_kind_of_transaction_waits(pair: &Pair) -> Result<()> {
    let (rig, client) = start(pair, true).await?;
    let large = "INSERT INTO orders SELECT repeat('x', 1000) FROM generate_series(1, 200)";
    let streamed = format!("SAVEPOINT s; {EVENT}; RELEASE s; {large}");
    let emitted = "SELECT waljet.emit('order', '1', 'paid', '{}')";
    for (before, (statements, is_prepared)) in (0..).zip([(&*streamed, false), (EVENT, true), (emitted, false)]) {
        let stalled = StalledCommit::new(&rig, statements, is_prepared).await?;
        stalled.reported(&rig).await?;
        ensure!(rig.stored().await? == before, "{statements}");
        set_standby_names(&rig, "").await?;
        stalled.finished().await?;
        stored(&rig, before + 1).await?;
        rig.ready().await?;
    }
    until_true(&rig, "SELECT stream_txns > 0 FROM pg_stat_replication_slots").await?;

    // A transaction without events delays nothing.
    let _stalled = StalledCommit::new(&rig, "INSERT INTO orders VALUES ('')", false).await?;
    client.batch_execute(EVENT).await?;
    stored(&rig, 4).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_commit_hangs_if_the_relay_is_named_as_a_synchronous_standby() -> Result<()> {
    let (rig, client) = start(&Pair::newest()?, true).await?;
    let stalled = StalledCommit::new(&rig, EVENT, false).await?;
    stalled.reported(&rig).await?;
    set_standby_names(&rig, "waljet").await?;
    stalled.finished().await?;
    client.batch_execute("SET synchronous_commit = on").await?;
    for names in ["waljet, *", "FIRST 1 (absent, \"Waljet\")"] {
        set_standby_names(&rig, names).await?;
        timeout(LIMIT, client.batch_execute(EVENT)).await.context("the commit hangs")??;
    }
    stored(&rig, 3).await?;
    rig.ready().await?;

    logged(&rig, NOT_WAITING).await?;
    found_warning(&rig, NOT_WAITING, "set another application_name").await?;
    let printed = run_cli(&rig, &["status"]).await?.out;
    ensure!(printed.contains(NOT_WAITING), "{printed}");
    set_standby_names(&rig, "").await?;
    logged(&rig, "the relay waits until transactions are visible again").await?;
    ensure!(!run_cli(&rig, &["status"]).await?.out.contains(NOT_WAITING));
    Ok(())
}

/// As under Patroni in strict mode: commits wait for a lost standby, and then the setting becomes `*`.
#[tokio::test(flavor = "multi_thread")]
async fn the_relay_releases_no_commit_as_a_wildcard_standby_and_resumes_by_itself() -> Result<()> {
    const CODE: &str = "synchronous-standby-wildcard";
    const WAITING: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    for wait_until_visible in [true, false] {
        let (mut rig, client) = start(&Pair::newest()?, wait_until_visible).await?;
        let stalled = StalledCommit::new(&rig, "INSERT INTO orders VALUES ('')", false).await?;
        // The relay has confirmed the waiting commit, so any further status would release it.
        let end: i64 = client.query_one("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint", &[]).await?.get(0);
        client.batch_execute(EVENT).await?;
        wait_for("the confirmation", LIMIT, async || anyhow::Ok(confirmed(&client).await? > end)).await?;
        set_standby_names(&rig, "*").await?;
        client.batch_execute(EVENT).await?;
        not_ready_for(&rig, CODE).await.with_context(|| rig.log())?;
        until_true(&rig, "NOT EXISTS (SELECT FROM pg_replication_slots WHERE active)").await?;

        // Neither stopping nor starting sends a status, and a deployment's `init` passes.
        rig.relay()?.terminate(LIMIT)?;
        let checked = run_cli(&rig, &["check"]).await?;
        ensure!(checked.code == 3 && checked.out.contains(CODE), "{}", checked.out);
        let url = rig.postgres.url();
        let again = run_cli_with(&rig, &[("WALJET_POSTGRES__URL", url.as_str())], &["init"]).await?;
        ensure!(again.code == 0, "{}", again.err);
        rig.start_relay()?;
        not_ready_for(&rig, CODE).await.with_context(|| rig.log())?;
        client.batch_execute(EVENT).await?;
        ensure!(client.query_one(WAITING, &[]).await?.get::<_, i64>(0) == 1, "the commit was released");

        set_standby_names(&rig, "").await?;
        stalled.finished().await?;
        stored(&rig, 3).await?;
        rig.ready().await?;
    }
    Ok(())
}

/// The commit follows the change at once, before the relay's next periodic look at the setting.
#[tokio::test(flavor = "multi_thread")]
async fn the_relay_releases_no_commit_just_after_an_empty_setting_has_become_a_wildcard() -> Result<()> {
    const WAITING: &str = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let (rig, client) = start(&Pair::newest()?, false).await?;
    for events in 1..=3 {
        let session = connect(&rig.postgres.url()).await?;
        set_standby_names(&rig, "*").await?;
        let sql = format!("SET synchronous_commit = on; {EVENT}");
        let commit = tokio::spawn(async move { session.batch_execute(&sql).await });
        not_ready_for(&rig, "synchronous-standby-wildcard").await.with_context(|| rig.log())?;
        until_true(&rig, "NOT EXISTS (SELECT FROM pg_replication_slots WHERE active)").await?;
        let has_settled = async || anyhow::Ok(commit.is_finished() || client.query_opt(WAITING, &[]).await?.is_some());
        wait_for("the commit to wait", LIMIT, has_settled).await?;
        ensure!(!commit.is_finished(), "the commit was released");
        set_standby_names(&rig, "").await?;
        commit.await??;
        stored(&rig, events).await?;
        rig.ready().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wait_can_be_turned_off() -> Result<()> {
    let (rig, client) = start(&Pair::newest()?, false).await?;
    let _stalled = StalledCommit::new(&rig, EVENT, false).await?;
    stored(&rig, 1).await?;
    ensure!(client.query("SELECT FROM outbox", &[]).await?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_without_an_sql_connection_but_not_for_a_busy_one() -> Result<()> {
    const CONTROL: &str = "pg_stat_activity WHERE usename = 'relay' AND backend_type = 'client backend'";
    let (rig, client) = start(&Pair::newest()?, true).await?;
    client.batch_execute("ALTER ROLE relay NOLOGIN").await?;
    client.batch_execute(&format!("SELECT pg_terminate_backend(pid, 60000) FROM {CONTROL}")).await?;
    client.batch_execute(EVENT).await?;
    logged(&rig, "may not be visible yet").await?;
    rig.not_ready(LIMIT).await?;
    ensure!(rig.stored().await? == 0);
    client.batch_execute("ALTER ROLE relay LOGIN").await?;
    stored(&rig, 1).await?;
    rig.settle(LIMIT).await?;

    // The next checkpoint blocks the control connection.
    let locker = connect(&rig.postgres.url()).await?;
    locker.batch_execute("BEGIN; LOCK waljet.checkpoint IN SHARE MODE").await?;
    client.batch_execute(EVENT).await?;
    until_true(&rig, &format!("EXISTS (SELECT FROM {CONTROL} AND wait_event_type = 'Lock')")).await?;
    let blocked = format!("SELECT pid FROM {CONTROL} AND wait_event_type = 'Lock'");
    let pid = client.query_one(&blocked, &[]).await?.get::<_, i32>(0).try_into()?;
    // Frozen, it does not even end with its `lock_timeout`.
    rig.postgres.freeze_backend(pid).await?;
    client.batch_execute(EVENT).await?;
    stored(&rig, 3).await?;
    let log = rig.log();
    rig.postgres.thaw_backend(pid).await?;
    ensure!(!log.contains("checkpoint not stored"), "the event waited for the control connection to time out: {log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_does_not_hold_up_a_shutdown_of_the_server() -> Result<()> {
    let (rig, _) = start(&Pair::newest()?, true).await?;
    let _stalled = StalledCommit::new(&rig, EVENT, false).await?;
    rig.postgres.stop_fast().await?;
    rig.postgres.start_again().await?;
    stored(&rig, 1).await?;
    rig.ready().await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn every_kind_of_transaction_waits_on_the_oldest_servers() -> Result<()> {
        every_kind_of_transaction_waits(&Pair::oldest()?).await
    }
}
