//! Peers that disappear without closing the connection.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, commit_singly, newest, options, walsender};
use waljet_testbed::{Direction, Mode, Pair, Proxy, Rig, connect, wait_for};

/// Starts a rig whose server drops silent clients after two seconds. The relay derives its own timeout from that.
async fn impatient() -> Result<Rig> {
    let mut options = options(&Pair::newest()?)?;
    options.postgres.settings.push(("wal_sender_timeout".into(), "2s".into()));
    Rig::start(options).await
}

/// Waits until another walsender serves the slot.
async fn served_again(rig: &Rig, before: u32) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    wait_for("another walsender", LIMIT, async || {
        let now = walsender(&client).await?;
        ensure!(now != before, "it is still {now}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_walsender_is_noticed_and_left() -> Result<()> {
    let mut rig = impatient().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let frozen = walsender(&client).await?;
    rig.postgres.freeze_backend(frozen).await?;
    commit_singly(&client, 10).await?;
    let reason = rig.not_ready(LIMIT).await?;
    ensure!(reason.contains("postgres-silent") || reason.contains("slot-active"), "{reason}");
    // The frozen one holds the slot for as long as it is frozen; the relay says whom it waits for.
    let held = async || {
        let reason = rig.get("/readyz").await?.body;
        ensure!(reason.contains("slot-active") && reason.contains(&frozen.to_string()), "{reason}");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for("the reason", LIMIT, held).await?;
    rig.postgres.thaw_backend(frozen).await?;
    served_again(&rig, frozen).await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_walsender_that_was_terminated_is_replaced() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let gone = walsender(&client).await?;
    client.execute("SELECT pg_terminate_backend($1)", &[&(gone as i32)]).await?;
    served_again(&rig, gone).await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    rig.ready().await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_that_swallows_everything_is_noticed_from_both_sides() -> Result<()> {
    let mut rig = impatient().await?;
    let proxy = Proxy::start(rig.postgres.port())?;
    rig.set("postgres.url", &rig.postgres.url_at(proxy.port()))?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let before = walsender(&client).await?;

    proxy.set(Mode::Stall(Direction::Both))?;
    commit_singly(&client, 10).await?;
    let reason = rig.not_ready(LIMIT).await?;
    ensure!(reason.starts_with("source: "), "{reason}");
    proxy.set(Mode::Pass)?;
    served_again(&rig, before).await?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;

    // The server is left with a walsender that holds the slot, until it notices for itself.
    let before = walsender(&client).await?;
    proxy.strand_server()?;
    commit_singly(&client, 10).await?;
    served_again(&rig, before).await?;
    rig.settle(LIMIT).await?;
    rig.ready().await?;
    rig.compare().await?.check()
}

mod long {
    use super::*;

    /// PostgreSQL 14 and 15 say nothing while they decode a transaction that has nothing for the slot.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_that_decodes_a_large_refresh_or_rewrite_is_not_taken_for_dead() -> Result<()> {
        let mut options = options(&Pair::oldest()?)?;
        options.postgres.settings.push(("wal_sender_timeout".into(), "1s".into()));
        let mut rig = Rig::start(options).await?;
        let client = connect(&rig.postgres.url()).await?;
        let rows = "SELECT g AS id, repeat('x', 50) AS filler FROM generate_series(1, 1500000) g";
        client.batch_execute(&format!("CREATE TABLE rewritten AS {rows}")).await?;
        client.batch_execute(&format!("CREATE MATERIALIZED VIEW large AS {rows} WITH NO DATA")).await?;
        rig.up().await?;
        client.batch_execute("REFRESH MATERIALIZED VIEW large").await?;
        // A change of the type rewrites the table.
        client.batch_execute("ALTER TABLE rewritten ALTER COLUMN id TYPE bigint").await?;
        commit_singly(&client, 10).await?;
        rig.settle(LIMIT).await?;
        ensure!(!rig.log().contains("the server sent nothing for"), "{}", rig.log());
        rig.compare().await?.check()
    }
}
