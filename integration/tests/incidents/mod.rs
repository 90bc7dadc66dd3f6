//! The table of incidents. Each row is an [`Incident`], and each column is a kind of stream on some servers.
//!
//! In every cell, `check`, `status`, the dry run of `repair` and `run` reach the same verdict, and `repair --yes` does
//! what its dry run said. A durable subscriber then has every event in the order of its aggregate, and repeats none
//! that it had acknowledged in time for the record. Where that is impossible, the exit code is not 0.

mod commands;
mod incident;
mod site;
mod subscriber;

use anyhow::{Context, Result, ensure};

use self::commands::{Report, verdict};
use self::incident::{Incident, Outcome};
use self::site::{Servers, Site, StreamKind};

async fn cell(incident: Incident, servers: Servers, kind: StreamKind) -> Result<()> {
    let mut site = Site::start(servers, incident.layout(kind)).await?;
    let result = Box::pin(recover(&mut site, incident)).await;
    result.with_context(|| format!("the relay's log:\n{}", site.rig.log()))
}

async fn recover(site: &mut Site, incident: Incident) -> Result<()> {
    Box::pin(incident.happen(site)).await?;
    let (continues, plan) = Box::pin(verdict(site)).await?;
    let outcome = incident.outcome(site);
    ensure!(continues || outcome != Outcome::Unharmed, "the relay has stopped: {plan}");

    let (mut done, mut is_replayed) = (None, false);
    if plan.asks_for_replay() {
        is_replayed = plan.replay_and_accept(site).await?;
    } else if plan.has_steps() {
        done.insert(Report::of_repair(site, &plan).await?).check_follows(&plan)?;
    }
    let is_success = match &done {
        Some(done) => done.code == 0 && !plan.needs("--accept-gap"),
        None => continues,
    };
    ensure!(is_success || outcome == Outcome::MayBeIncomplete, "nothing had to be given up: {plan}\n{done:?}");
    println!("{incident:?}: the relay continues: {continues}; the result is complete: {is_success}");

    // Whatever was given up, the relay has to continue, and a second look finds nothing left to do.
    site.start_relay().await?;
    site.commit(3).await?;
    site.until_published().await?;
    if is_success {
        site.subscriber.drain().await?;
        site.subscriber.check(&site.committed)?;
    } else if is_replayed {
        site.subscriber.drain().await?;
        site.subscriber.check_has_all(&site.committed)?;
    }
    let again = Report::of_dry_run(site).await?;
    ensure!(!again.has_steps(), "there is still something to repair: {again}");
    Ok(())
}

/// Defines one test for each cell, as `ROW::COLUMN`.
macro_rules! table {
    (rows: { $($row:ident: $incident:ident,)+ }, columns: $columns:tt, long: $long:tt) => {
        $(table!(@row $row, $incident, $columns);)+
        mod long {
            use super::*;
            $(table!(@row $row, $incident, $long);)+
        }
    };
    (@row $row:ident, $incident:ident, { $($column:ident: ($servers:ident, $kind:ident),)+ }) => {
        mod $row {
            use super::*;
            $(
                #[tokio::test(flavor = "multi_thread")]
                async fn $column() -> Result<()> {
                    Box::pin(cell(Incident::$incident, Servers::$servers, StreamKind::$kind)).await
                }
            )+
        }
    };
}

table! {
    rows: {
        both_servers_crash: BothServersCrash,
        event_becomes_a_dead_letter: DeadLetter,
        batches_are_toggled_after_a_crash: BatchesToggled,
        slot_is_dropped: SlotDropped,
        slot_is_invalidated: SlotInvalidated,
        slot_is_moved: SlotMoved,
        stream_is_lost: StreamLost,
        stream_is_lost_with_catch_up_allowed: StreamLostWithCatchUp,
        stream_is_lost_after_rows_were_deleted: StreamLostWithoutRows,
        stream_is_lost_and_declared_again: StreamDeclaredAgain,
        stream_is_lost_and_used_by_another_publisher: StreamUsedByAnotherPublisher,
        stream_is_lost_near_its_size_limit: FullStreamLost,
        interest_stream_is_lost: InterestStreamLost,
        stream_and_slot_are_lost: StreamAndSlotLost,
        nats_is_restored_from_a_backup: NatsRestored,
        mirror_that_is_behind_is_promoted: MirrorPromoted,
        stream_has_a_hole: Hole,
        database_is_restored_from_a_dump: DumpRestored,
        database_is_restored_from_a_disk_snapshot: DiskSnapshotRestored,
    },
    columns: {
        own_stream: (Newest, Own),
        shared_stream_without_batches: (Newest, SharedWithoutBatches),
    },
    long: {
        shared_stream_with_batches: (Newest, SharedWithBatches),
        own_stream_on_an_old_server: (Old, Own),
        shared_stream_on_an_old_server: (Old, SharedWithoutBatches),
        own_stream_on_a_cluster: (Cluster, Own),
        shared_stream_on_a_cluster: (Cluster, SharedWithBatches),
        work_queue: (Newest, WorkQueue),
    }
}
