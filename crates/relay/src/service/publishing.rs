//! One run of the relay: the preflight checks, the pipeline with its background tasks, and graceful shutdown.
//!
//! The run ends with an error if it finds a gap (events that may be missing from the stream), which the caller may
//! repair. The temporary relay of `waljet repair` has no background tasks, and stops when it has reached its target.

use std::panic::resume_unwind;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::field::display;
use tracing::{info, warn};
use waljet_fault::{Action, Fault, Finding, Hint, counted};
use waljet_jetstream::JetStreamSink;
use waljet_job::error::ABORTED;
use waljet_job::{Exit, Failure, Shutdown, halt};
use waljet_pipeline::diagnosis::gap::with_new_slot;
use waljet_pipeline::error::{NOT_DRAINED, SLOT_INVALIDATED, WAL_REMOVED};
use waljet_pipeline::restore::catch_up::Policy;
use waljet_pipeline::{Pipeline, Stopped};
use waljet_postgres::installation::backfill;

use super::repairing::LOCK_QUERY_TIMEOUT;
use super::{RelayService, with_heartbeat};
use crate::assemble::{Gap, StatusViews, assemble_following};
use crate::checkpoint::RelayCheckpointStore;
use crate::dead_letters::RelayDeadLetters;
use crate::live_tables::CurrentOptions;
use crate::preflight::Preflight;
use crate::source::RelaySource;
use crate::spans::Traces;
use crate::{RelayOptions, boundary, durables, journal, observe, retention, timers};

impl RelayService<'_> {
    /// Checks both servers, and publishes events.
    pub(super) async fn publish(
        &self,
        gap: Gap,
        traces: Option<&Traces>,
        shutdown: &mut Shutdown,
    ) -> Result<(), Failure> {
        let config = self.config;
        let mut relay = assemble_following(config, self.tables.as_ref(), gap, &self.process)?;
        if let Some(traces) = traces {
            relay = traces.follow(relay)?;
        }
        self.handle.set_current(&relay.views);
        info!(
            version = env!("CARGO_PKG_VERSION"),
            slot = config.source.slot,
            publication = (!config.polls()).then_some(&*config.source.publication),
            tables = config.table_names(),
            stream = config.stream.stream,
            subjects = config.stream.subject_space.to_string(),
            "starting"
        );
        let control = relay.pipeline.source().control();
        // `--catch-up` acts like the setting: the checks then report a lost slot as a gap even if the stream has never
        // had an event.
        let check_options =
            Box::new(RelayOptions { catches_up: self.flags().policy() == Policy::Any, ..config.clone() });
        let checks = async {
            let preflight = Preflight::make(&check_options, &control).await;
            // The relay of a repair is never a standby.
            if self.repair_target.is_none() {
                self.process.standby.record_preflight(&preflight);
            }
            let preflight_result = evaluate_preflight(preflight);
            // An unfinished backfill is reported instead of any other fault, because no other hint works until it is
            // finished. If this query fails, go on: the pipeline reports an unresponsive database.
            if let Ok(Ok(Some(fault))) =
                timeout(LOCK_QUERY_TIMEOUT, Box::pin(backfill::block_reason(&config.source, &control, None))).await
            {
                return Err(fault.into());
            }
            self.running_repair_fault(&control).await.map_or(preflight_result, |fault| Err(fault.into()))
        };
        tokio::select! {
            biased;
            () = shutdown.draining() => return Err(stopped_before_connecting()),
            preflight_result = with_heartbeat(&relay.views, checks) => preflight_result?,
        }
        if gap == Gap::Accept
            && let Err(fault) = Box::pin(journal::note_accepted(config, observe::gap(config))).await
        {
            warn!(code = %fault.code, error = fault.summary(), "could not record the accepted gap in the journal");
        }
        if let Some(repair_target) = &self.repair_target {
            let reached = Box::pin(repair_target.reached(config, &relay.views));
            return require_confirmed(Box::pin(run_pipeline(relay.pipeline, reached, shutdown)).await?, &relay.views);
        }
        let (current, views) = (CurrentOptions::new(config, self.tables.as_ref()), &relay.views);
        let timers = Box::pin(timers::until_stop(current.clone(), &control, views, shutdown.clone()));
        let shared = &relay.pipeline.source().shared_connection();
        let boundary = |config: Arc<RelayOptions>| async move { boundary::run(&config, shared.clone(), views).await };
        let boundary = Box::pin(current.clone().run(|_, _| true, boundary));
        let clean_up = current.run(|_, _| true, |config| async move { retention::run(&config, views).await });
        // Do not record while the stream has a hole (a lost message in its middle). Consumers skip the hole, and its
        // repair needs the positions that they had before.
        let is_complete = || views.is_reading() && views.sink.borrow().connected && views.holes().is_none();
        let complete_to = || views.checkpoint().stream_sequence.filter(|_| is_complete());
        let consumers =
            Box::pin(durables::recording::run(config, relay.pipeline.source().shared_connection(), complete_to));
        let replays = relay.pipeline.source().replays().clone();
        let handshake =
            replays.acknowledge_requests(&config.source, relay.views.sink.clone(), || relay.views.is_reading());
        tokio::select! {
            stopped = Box::pin(run_pipeline(relay.pipeline, timers, shutdown)) => {
                require_confirmed(stopped?, &relay.views)?;
                if !relay.views.snapshot().is_standby() {
                    Box::pin(record_first_consumers(config)).await;
                }
                Ok(())
            }
            never = boundary => match never {},
            never = consumers => match never {},
            never = Box::pin(handshake) => match never {},
            never = relay.views.count_nats_disconnects() => match never {},
            never = Box::pin(clean_up) => match never {},
        }
    }
}

/// Records the durable consumers of a relay that stops before it has ever done so. Without a record, a repair cannot
/// tell whether the stream had any. A failure must not hold up the stop, and the repair reports the missing record.
async fn record_first_consumers(config: &RelayOptions) {
    let record = async {
        if matches!(durables::recorded(config).await, Ok(None)) {
            durables::record_once(config).await.ok();
        }
    };
    timeout(LOCK_QUERY_TIMEOUT, record).await.ok();
}

/// Logs the checks of both servers. A fault that may be temporary is left to the pipeline, which retries. Any other
/// fault stops the start.
fn evaluate_preflight(preflight: Preflight) -> Result<(), Failure> {
    for (end, check) in preflight.checks() {
        match &check.finding {
            Finding::Good(found) => tracing::debug!(end, check = check.name, found, "check passed"),
            Finding::Warning { message, .. } => {
                warn!(
                    target: "waljet_checks",
                    end,
                    check = check.name,
                    found = message,
                    hint = check.advice.as_ref().map(Hint::printed).map(display),
                    "check warns"
                );
            }
            Finding::Fault(fault) if fault.action == Action::Retry => {
                let hint = fault.printed_hint().map(display);
                warn!(end, check = check.name, code = %fault.code, error = fault.summary(), hint, "waiting until this is fixed");
            }
            // Returned below, and printed together when the process exits.
            Finding::Fault(_) => {}
        }
    }
    let (faults, _) = preflight.into_faults();
    if faults.is_empty() {
        return Ok(());
    }
    let gap = faults.iter().any(|fault| fault.action == Action::Gap);
    Err(Failure { exit: if gap { Exit::Gap } else { Exit::CheckFault }, faults })
}

/// Runs the pipeline, and drains it when `until` completes: when a repair reaches its target, or when the first signal
/// has stopped the timers. A second signal aborts the pipeline.
async fn run_pipeline(
    pipeline: Pipeline<RelaySource, JetStreamSink, RelayCheckpointStore, RelayDeadLetters>,
    mut until: impl Future<Output = ()> + Unpin,
    aborting: &mut Shutdown,
) -> Result<Stopped, Failure> {
    let (stop, stopped) = watch::channel(false);
    // A separate task, so that its wake-ups do not poll the other futures of this process.
    let mut running = JoinSet::new();
    running.spawn(pipeline.run(stopped));
    loop {
        tokio::select! {
            biased;
            // 1. The second signal comes first, so that no other branch can delay it.
            () = aborting.aborting() => {
                let fault = halt(ABORTED, "aborted by a second signal before all events were acknowledged");
                return Err(fault.hint("nothing is lost: events that were not confirmed are read again at the next start").into());
            }
            // 2. Tell the pipeline to drain. The guard keeps `until` from being polled after it has completed.
            () = &mut until, if !*stop.borrow() => drop(stop.send_replace(true)),
            // 3. The pipeline has ended.
            Some(ended) = running.join_next() => {
                let ended = ended.unwrap_or_else(|error| resume_unwind(error.into_panic()));
                // The source only knows that the slot is unusable, and not how to repair that.
                let is_slot_lost = |fault: &Fault| [SLOT_INVALIDATED, WAL_REMOVED].contains(&fault.code);
                return ended.map_err(|fault| if is_slot_lost(&fault) { with_new_slot(fault) } else { fault }.into());
            }
        }
    }
}

/// Turns a shutdown into an error unless everything is confirmed. Only then is it safe to change the stream or the
/// subjects before the next start.
fn require_confirmed(stopped: Stopped, views: &StatusViews) -> Result<(), Failure> {
    let status = views.snapshot();
    if stopped.drained {
        // An empty pipeline proves nothing if the relay has never reached the database (it then knows no cluster and
        // timeline). A standby needs no proof, since the relay that has the slot is responsible for confirming.
        let is_confirmed = status.is_standby() || status.pipeline.source.history.is_some();
        return if is_confirmed { Ok(()) } else { Err(stopped_before_connecting()) };
    }
    let events = Some(status.pipeline.window.events).filter(|events| *events > 0);
    let events = events.map_or_else(|| "events".to_owned(), |events| counted(events, "event"));
    let position = stopped
        .confirmed
        .map_or_else(|| "none was confirmed".to_owned(), |lsn| format!("all before {lsn} are confirmed"));
    let fault = Fault::new(NOT_DRAINED, format!("stopped with {events} unconfirmed; {position}"));
    Err(fault.hint(NOTHING_LOST).into())
}

/// The hint after a stop with unconfirmed events.
const NOTHING_LOST: &str = "nothing is lost: the next start or repair publishes the events that the stream lacks; \
                            until then, do not change nats.stream or route.subject";

/// The error for a relay that was stopped before it read the position of the previous run from the database.
pub fn stopped_before_connecting() -> Failure {
    let what = "stopped before the database was reached: an earlier run may have left events unconfirmed";
    Fault::new(NOT_DRAINED, what).hint(NOTHING_LOST).into()
}
