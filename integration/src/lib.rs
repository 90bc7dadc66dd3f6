//! What the integration tests share: the relay's program, and rigs of servers around it.
//!
//! The tests use the relay as its users do: through its commands, its configuration, its admin endpoint, and the two servers.

mod browser;
mod cli;
mod database;
mod earlier;
pub mod formats;
mod pace;
mod readers;
pub mod routine;
mod scrape;
mod standby;
mod stream;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio_postgres::Client;
use waljet_testbed::{Pair, Rig, RigOptions, SLOT, connect, wait_for};

pub use browser::Browser;
pub use cli::{
    CliOutput, PrintedFault, fails, follow_hint, found, found_warning, good, not_ready, remedy, repair, run_cli,
    run_cli_with, run_ends,
};
pub use database::{
    CONFIRMED, END, as_printed, confirmed_at_most, confirmed_lsn, insert, load, position, sql_on, until_true, wal_end,
};
pub use earlier::{copy, keep_crashed_database, keep_database, keep_streams, take_database_back, take_streams_back};
pub use pace::{nap, next_phase, not_ready_for, pause, progress, seed, stored};
pub use readers::Readers;
pub use scrape::{Families, add_scrape, all_metrics, family, label_names};
pub use standby::make_standby;
pub use stream::{
    broker, change_creation_time, edit_stream, jetstream_at, leader_first, messages, messages_in, step_down,
    stream_config,
};

/// How long a test waits for an expected state before it fails. Only a busy machine needs more than a few seconds.
pub const LIMIT: Duration = Duration::from_secs(120);

/// Returns the relay's program: the one that `WALJET_PROGRAM` names. `./test` and `./bench` build it, and set that variable.
pub fn program() -> Result<PathBuf> {
    let named = std::env::var_os("WALJET_PROGRAM");
    named.map(PathBuf::from).context("WALJET_PROGRAM does not name the program waljet: run the tests with ./test")
}

/// Returns the usual options for a rig on a pair of servers. With `WALJET_SOURCE=poll`, the relay polls, and no slot is possible.
pub fn options(pair: &Pair) -> Result<RigOptions> {
    let mut options = RigOptions::new(program()?, pair);
    if std::env::var_os("WALJET_SOURCE").is_some_and(|source| source == "poll") {
        options.polls = true;
        options.postgres.settings.push(("wal_level".into(), "replica".into()));
    }
    Ok(options)
}

/// Starts a rig on the newest servers; the relay is not started yet.
pub async fn newest() -> Result<Rig> {
    Rig::start(options(&Pair::newest()?)?).await
}

/// Starts a rig on the oldest supported servers; the relay is not started yet.
pub async fn oldest() -> Result<Rig> {
    Rig::start(options(&Pair::oldest()?)?).await
}

/// Starts servers with other options than the usual ones; the relay is not started yet.
pub async fn rig(change: impl FnOnce(&mut RigOptions)) -> Result<Rig> {
    let mut options = options(&Pair::newest()?)?;
    change(&mut options);
    Rig::start(options).await
}

/// Returns the programs of a PostgreSQL that cannot decode with `wal_level = replica`: the newest, unless that is 19 or later.
pub fn postgres_before_19() -> Result<PathBuf> {
    let newest = Pair::newest()?;
    Ok(if newest.postgres_major()? < 19 { newest } else { Pair::oldest()? }.postgres)
}

/// Adds settings of PostgreSQL to the options.
pub fn settings(options: &mut RigOptions, settings: &[(&str, &str)]) {
    let owned = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    options.postgres.settings.extend(owned);
}

/// Asks the relay for its status.
pub async fn status(rig: &Rig) -> Result<Value> {
    serde_json::from_str(&rig.get("/status").await?.body).context("read /status")
}

/// Returns the slot's confirmed position, in bytes of WAL since the beginning.
pub async fn confirmed(client: &Client) -> Result<i64> {
    let sql = "SELECT (confirmed_flush_lsn - '0/0')::bigint FROM pg_replication_slots WHERE slot_name = $1";
    Ok(client.query_one(sql, &[&SLOT]).await.context("read the slot")?.try_get(0)?)
}

/// Returns the database's time, as commands take it.
pub async fn server_time(client: &Client) -> Result<String> {
    let sql = "SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
    Ok(client.query_one(sql, &[]).await?.try_get(0)?)
}

/// Returns the process id of the walsender that serves the slot.
pub async fn walsender(client: &Client) -> Result<u32> {
    let sql = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = $1";
    let pid: Option<i32> = client.query_one(sql, &[&SLOT]).await.context("read the slot")?.try_get(0)?;
    Ok(pid.context("nobody reads the slot")?.try_into()?)
}

/// Ends the walsender that serves the slot, if there is one.
///
/// With a full socket, a walsender survives the first signal: it waits until it can send its last error, and ignores
/// `wal_sender_timeout` meanwhile.
pub async fn end_walsender(rig: &Rig) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    let sql = "SELECT max(active_pid) FROM pg_replication_slots WHERE slot_name = $1";
    let pid: Option<i32> = client.query_one(sql, &[&SLOT]).await.context("read the slot")?.try_get(0)?;
    let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = $1";
    wait_for("the walsender to end", LIMIT, async || anyhow::Ok(client.execute(sql, &[&pid]).await? == 0)).await
}

/// Waits until nobody reads the slot. The walsender lives for a moment after its relay has ended, and the server neither moves nor drops a
/// slot that is in use.
pub async fn slot_free(rig: &Rig) -> Result<()> {
    if rig.polls() {
        return Ok(());
    }
    let client = connect(&rig.postgres.url()).await?;
    wait_for("the slot to be free", LIMIT, async || {
        let sql = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = $1";
        let reader: Option<i32> = client.query_one(sql, &[&SLOT]).await?.try_get(0)?;
        ensure!(reader.is_none(), "it is read by pid {reader:?}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

/// Prevents the server from saving the slot's confirmed position, so that a crash resets it.
///
/// A slot is saved at checkpoints, and whenever its `restart_lsn` moves. That needs a record which the background writer writes every 15 s.
pub async fn save_no_slot(rig: &Rig) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    let sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'background writer'";
    let pid: i32 = client.query_one(sql, &[]).await.context("find the background writer")?.try_get(0)?;
    rig.postgres.freeze_backend(pid.try_into()?).await
}

/// Runs a command that waits for a new slot, and ends that wait as its time limit would after two minutes.
pub async fn without_patience<T>(rig: &Rig, command: impl Future<Output = Result<T>>) -> Result<T> {
    let cancel = "SELECT bool_or(pg_cancel_backend(pid)) FROM pg_replication_slots JOIN pg_locks ON pid = active_pid
                  WHERE NOT granted";
    Ok(tokio::try_join!(command, until_true(rig, cancel))?.0)
}

/// Commits this many events, each in a transaction of its own, on 50 keys of their own.
pub async fn commit_singly(client: &Client, events: u32) -> Result<()> {
    // Versions continue from call to call, so that the comparison can check the order of each key.
    let sql = format!(
        "DO $$ DECLARE base bigint := (SELECT count(*) FROM outbox); BEGIN FOR n IN 1..{events} LOOP
             INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             VALUES ('single', 's' || n % 50, 'happened', jsonb_build_object('version', base + n));
             COMMIT;
         END LOOP; END $$"
    );
    client.batch_execute(&sql).await.context("commit events one by one")
}

/// Writes about this many megabytes of WAL without events.
pub async fn unrelated_wal(client: &Client, megabytes: u64) -> Result<()> {
    client.batch_execute("CREATE TABLE IF NOT EXISTS elsewhere (filler text)").await?;
    client.batch_execute("ALTER TABLE elsewhere ALTER COLUMN filler SET STORAGE PLAIN").await?;
    for _ in 0..megabytes {
        let sql = "INSERT INTO elsewhere SELECT repeat('x', 1000) FROM generate_series(1, 1000)";
        client.batch_execute(sql).await.context("write unrelated WAL")?;
        client.batch_execute("TRUNCATE elsewhere").await?;
    }
    Ok(())
}
