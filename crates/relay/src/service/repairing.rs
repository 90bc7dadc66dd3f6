//! The temporary relay that `waljet repair` runs, and the logic by which other relays stand by during a repair.
//!
//! That relay closes a gap (events that may be missing from the stream) as any relay does: a refill restores what NATS
//! has lost, and a catch-up publishes the rest from the outbox table. But it ends once everything committed before its
//! start is stored, and gives up instead of retrying forever.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::info;
use waljet_event::Lsn;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault};
use waljet_job::{Exit, Failure, Job, Reporter, Shutdown, Trigger, halt};
use waljet_pipeline::ConnectionState;
use waljet_pipeline::error::{NOT_DRAINED, SLOT_ACTIVE};
use waljet_postgres::{PolledDatabase, RepairLock, SharedControlConnection, SqlSession};

use super::{OnGap, RelayService, has_other_tables, with_heartbeat};
use crate::assemble::{Gap, StatusViews, assemble};
use crate::process_state::{ProcessState, Restored};
use crate::{RelayOptions, checkpoint, coverage};

/// How often to poll the progress of a repair.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a standby relay polls the repair lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for one lock query. The pipeline reports an unresponsive database.
pub(super) const LOCK_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a repair tolerates a fault without progress. A normal relay would wait indefinitely.
const STUCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How many times a repair attempts a refill or a catch-up.
pub(super) const MAX_ATTEMPTS: u32 = 10;

/// The point that a repair must reach: everything that was committed when it started.
#[derive(Clone)]
pub(super) enum RepairTarget {
    /// A PostgreSQL snapshot as text, for a relay that polls.
    Snapshot(String),
    /// For a relay that reads the WAL.
    Position(Lsn),
}

/// Runs a relay, without timers and cleanup, until everything committed so far is stored. The caller must hold the
/// [`RepairLock`]. If the job is dropped, a gap that is not closed yet stays pending. With `keeps_sequences`, it
/// stops rather than give lost events new sequences.
pub fn repair<'a>(
    config: &'a RelayOptions,
    on_gap: OnGap,
    keeps_sequences: bool,
    reporter: &'a dyn Reporter,
) -> Job<'a, Restored> {
    Box::pin(async move {
        let (target, process) = (RepairTarget::read(config).await?, ProcessState::default());
        let (mut config, mut attempts) = (Box::new(config.clone()), 1);
        loop {
            let service = RelayService {
                repair_target: Some(target.clone()),
                keeps_sequences,
                ..RelayService::of_process(&config, on_gap, process.clone())?
            };
            // A shutdown signal that never fires: the caller stops a repair by dropping it.
            let (_, mut never) = Trigger::new();
            let ended = tokio::select! {
                ended = service.publish_and_catch_up(&mut never, None, reporter) => ended,
                fault = service.until_stuck() => Err(fault.into()),
            };
            let Err(failure) = ended else { return Ok(process.restored().clone()) };
            drop(service);
            // Tenants may come and go during a repair.
            let now = if config.outbox.has_patterns() { coverage::narrow(&config).await.ok() } else { None };
            let is_other = |now: &RelayOptions| now.source.patterns.matched != config.source.patterns.matched;
            match now.filter(|now| has_other_tables(&failure) || is_other(now)) {
                Some(now) if attempts < MAX_ATTEMPTS => (*config, attempts) = (now, attempts + 1),
                _ => return Err(failure),
            }
        }
    })
}

impl RepairTarget {
    async fn read(config: &RelayOptions) -> Result<Self, Fault> {
        const CONTEXT: &str = "note what is committed now";
        let session = SqlSession::read_only(&config.source.connect).await?;
        if config.polls() {
            return Ok(Self::Snapshot(session.first_column(CONTEXT, "SELECT pg_current_snapshot()").await?.concat()));
        }
        let query = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
                     ELSE pg_current_wal_flush_lsn() END";
        let position = session.first_column(CONTEXT, query).await?.concat().parse();
        position.map(Self::Position).map_err(|error| halt(NOT_DRAINED, format!("could not {CONTEXT}")).cause(error))
    }

    /// Waits until the relay has opened its source and its sink, and has stored all events up to this target.
    pub(super) async fn reached(&self, config: &RelayOptions, views: &StatusViews) {
        loop {
            sleep(PROGRESS_POLL_INTERVAL).await;
            let status = views.snapshot().pipeline;
            let is_reached = match self {
                _ if [status.source.state, status.sink.state] != [ConnectionState::Open; 2] => false,
                Self::Position(position) => status.source.confirmed_lsn >= Some(*position),
                // A failed query counts as "not yet". The relay itself reports an unresponsive database.
                Self::Snapshot(snapshot) => has_polled(config, snapshot).await.unwrap_or(false),
            };
            if is_reached {
                return;
            }
        }
    }
}

/// Returns whether the saved position of a polling relay covers all rows that are visible in `snapshot`.
async fn has_polled(config: &RelayOptions, snapshot: &str) -> Result<bool, Fault> {
    let Some(stored) = checkpoint::load(config).await?.and_then(|stored| stored.visible) else { return Ok(false) };
    Ok(!PolledDatabase::new(config.source.clone()).has_rows_between(&stored.snapshot, snapshot).await?)
}

impl RelayService<'_> {
    /// Waits until a fault has kept the pipeline from storing anything for too long.
    async fn until_stuck(&self) -> Fault {
        let (mut settled, mut progress_at) = (0, Instant::now());
        loop {
            sleep(PROGRESS_POLL_INTERVAL).await;
            let status = self.handle.views().snapshot().pipeline;
            let settled_before = std::mem::replace(&mut settled, status.events.settled());
            let has_moved = settled != settled_before;
            // A refill, the preparation of a catch-up and the opening of a large stream store nothing for a long time
            // although all is well. So the relay is stuck only if it has a fault, or has both ends open already.
            let has_fault = status.source.fault.is_some() || status.sink.fault.is_some();
            let is_open = [status.source.state, status.sink.state] == [ConnectionState::Open; 2];
            // `reason` says why the relay is not ready. Without one, or after progress, the clock starts again.
            match status.reason.filter(|_| (has_fault || is_open) && !has_moved) {
                None => progress_at = Instant::now(),
                Some(reason) if progress_at.elapsed() >= STUCK_TIMEOUT => {
                    let fault = halt(NOT_DRAINED, format!("the repair cannot continue: {reason}"));
                    return fault.hint(status.hint.unwrap_or_else(|| command("check")));
                }
                Some(_) => {}
            }
        }
    }

    /// Returns the fault with which this relay stands by while another process holds the repair lock. `None` if
    /// nobody holds it, if the query fails, or if this relay is itself the repair.
    pub(super) async fn running_repair_fault(&self, control: &SharedControlConnection) -> Option<Fault> {
        if self.repair_target.is_some() {
            return None;
        }
        let holder = timeout(LOCK_QUERY_TIMEOUT, Box::pin(RepairLock::holder(&self.config.source, control)))
            .await
            .ok()?
            .ok()??;
        let fault = Fault::new(SLOT_ACTIVE, format!("a repair is running: {holder}"));
        Some(fault.hint("no action is needed: this relay stands by, and starts when the repair has ended"))
    }

    /// If a repair is running, which may remove the cause of `failure`, waits until it ends or a shutdown begins.
    /// Returns whether it has waited. In that case the caller ignores the failure.
    pub(super) async fn wait_for_other_repair(
        &self,
        failure: &Failure,
        shutdown: &mut Shutdown,
    ) -> Result<bool, Fault> {
        let control = SharedControlConnection::default();
        let repair_after_gap = if failure.exit == Exit::Gap { self.running_repair_fault(&control).await } else { None };
        // `publish` returns this fault if it finds a repair running before it starts.
        let repair_at_start =
            failure.faults.first().filter(|fault| (fault.code, fault.action) == (SLOT_ACTIVE, Action::Retry));
        let Some(fault) = repair_after_gap.as_ref().or(repair_at_start) else { return Ok(false) };
        info!(code = %fault.code, reason = fault.message, "standing by");
        let views = assemble(self.config, Gap::Refuse, &self.process)?.views;
        views.set_start_fault(fault);
        self.handle.set_current(&views);
        let is_held = async || matches!(RepairLock::holder(&self.config.source, &control).await, Ok(Some(_)));
        // Poll the lock. The timeout is the pause between two polls, which a shutdown cuts short.
        let wait =
            async { while timeout(LOCK_POLL_INTERVAL, shutdown.draining()).await.is_err() && is_held().await {} };
        with_heartbeat(&views, wait).await;
        Ok(true)
    }
}
