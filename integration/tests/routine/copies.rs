//! A new table with so many first rows that their copy takes several pages.

use anyhow::{Context, Result, bail, ensure};
use waljet_integration::routine::{Site, Table, Variant};
use waljet_integration::{LIMIT, broker, options, seed};
use waljet_testbed::{Pair, STREAM, wait_for};

use super::{POLLING, SLOT};

const FIRST_ROWS: u32 = 30_000;

/// Adds a tenant with many rows, and kills the relay when it has published at least `published` of them, but not all.
pub(super) async fn kill_during_a_copy(site: &mut Site, published: u32) -> Result<Table> {
    // On a busy machine, the kill can come too late.
    for _ in 0..3 {
        let table = site.migrate_tenant(FIRST_ROWS).await?;
        site.write(&table, 2).await?;
        site.until_received(&[(table.series, published)]).await?;
        site.kill_relay()?;
        let last = broker(&site.rig).await?.get_stream(STREAM).await?.cached_info().state.last_sequence;
        wait_for("the subscriber to read the stream", LIMIT, async || site.ledger.last_sequence() >= last).await?;
        let received = site.ledger.received(table.series);
        println!("the relay was killed after {received} of {FIRST_ROWS} first rows");
        if received < FIRST_ROWS {
            return Ok(table);
        }
        site.start_relay()?;
    }
    bail!("each copy was complete before the kill")
}

async fn a_large_copy_holds_up_no_other_table_and_survives_a_kill(variant: Variant) -> Result<()> {
    let seed = seed()?;
    println!("WALJET_SEED={seed}");
    let mut site = Site::start(options(&Pair::newest()?)?, variant, seed).await?;
    site.raise_load();
    let copied = async {
        let table = kill_during_a_copy(&mut site, FIRST_ROWS / 2).await?;
        ensure!(site.ledger.load_within(table.series) > 0, "no other event was published between the pages");
        site.write(&table, 2).await?;
        site.start_relay()?;
        site.settle().await?;
        site.write(&table, 2).await?;
        site.settle().await?;
        // The last events arrive before the catch-up ends.
        site.until_ready().await?;
        site.expect_exit(&["status"], 0).await?;
        ensure!(site.findings.is_empty(), "{}", site.findings.join("\n"));
        site.check_no_dead_letter().await
    };
    Box::pin(copied).await.with_context(|| site.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_copy_holds_up_no_other_table_and_survives_a_kill_with_a_slot() -> Result<()> {
    a_large_copy_holds_up_no_other_table_and_survives_a_kill(SLOT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_copy_holds_up_no_other_table_and_survives_a_kill_with_polling() -> Result<()> {
    a_large_copy_holds_up_no_other_table_and_survives_a_kill(POLLING).await
}
