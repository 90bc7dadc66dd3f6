//! Retries a refill (restoring the messages that NATS has lost) until it completes or proves impossible.
//!
//! A refill needs the journal, PostgreSQL's index of published events. If it is impossible, the caller may fall back to
//! a catch-up, which publishes the missing events from the outbox table.

use std::time::Duration;

use tracing::{debug, info};
use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_job::{Reporter, Shutdown};
use waljet_pipeline::error::{CATCH_UP_BLIND, REFILL, REFILL_REFUSED, SLOT_ACTIVE};
use waljet_pipeline::journal::{RefillBlockReason, RefillPolicy, RefillProgress};
use waljet_pipeline::recovery::Policy;
use waljet_pipeline::{RelayComponent, log_fault};

use super::{RelayService, with_heartbeat};
use crate::assemble::{Gap, Refilling, StatusViews, assemble};
use crate::journal::refill::refill;

/// The pause between a failed refill and the next one.
const REFILL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How a refill has ended.
pub(super) enum RefillOutcome {
    /// The stream again has every message that the checkpoint (the relay's saved position) counts as stored.
    Complete,
    /// Another relay is doing the refill, or has done it.
    ByAnotherRelay,
    /// The refill is impossible. The fault says why, and is `None` if the relay has no journal at all.
    Impossible(Option<Fault>),
    /// Only the operator can say which events are lost, so no catch-up may follow.
    Undecidable(Fault),
    /// The process is stopping.
    Stopped,
}

impl RelayService<'_> {
    /// Stores the messages again that the stream has lost, and retries as often as necessary.
    pub(super) async fn refill(
        &self,
        shutdown: &mut Shutdown,
        reporter: &dyn Reporter,
    ) -> Result<RefillOutcome, Fault> {
        let views = assemble(self.config, Gap::Refuse, &self.process)?.views;
        views.set_refilling(Refilling::default());
        self.handle.set_current(&views);
        tokio::select! {
            biased;
            () = shutdown.draining() => Ok(RefillOutcome::Stopped),
            refilled = with_heartbeat(&views, self.refill_until_done(&views, reporter)) => refilled,
        }
    }

    /// Repeats the refill after temporary faults. Returns an error only if `waljet repair` has used up its attempts.
    async fn refill_until_done(&self, views: &StatusViews, reporter: &dyn Reporter) -> Result<RefillOutcome, Fault> {
        let (mut last_logged_code, mut attempts) = (None, 0);
        loop {
            attempts += 1;
            let fault = match Box::pin(self.refill_once(views, reporter)).await {
                Ok(Ok(())) => return Ok(RefillOutcome::Complete),
                Ok(Err(RefillBlockReason::NoJournal)) => return Ok(RefillOutcome::Impossible(None)),
                Ok(Err(block_reason)) => return Ok(RefillOutcome::Impossible(Some(self.refusal_fault(block_reason)))),
                Err(fault) if fault.code == SLOT_ACTIVE => {
                    info!(code = %fault.code, error = fault.summary(), "the repair waits for another relay");
                    self.stand_by(views, Some(&fault)).await;
                    return Ok(RefillOutcome::ByAnotherRelay);
                }
                Err(fault) if fault.code == CATCH_UP_BLIND => return Ok(RefillOutcome::Undecidable(fault)),
                Err(fault) if fault.action == Action::Retry => fault,
                Err(fault) => return Ok(RefillOutcome::Impossible(Some(self.failure_fault(fault)))),
            };
            if self.gives_up(attempts) {
                return Err(fault);
            }
            // Some faults last until an operator fixes them, so do not repeat the warning.
            if last_logged_code.replace(fault.code) == Some(fault.code) {
                debug!(code = %fault.code, error = fault.summary(), "the refill starts again");
            } else {
                log_fault!(warn, fault, "the refill starts again");
            }
            let last_fault = Some((fault.code, fault.summary()));
            views.set_refilling(Refilling { last_fault, hint: fault.advice, ..Refilling::default() });
            tokio::time::sleep(REFILL_RETRY_DELAY).await;
        }
    }

    /// Makes one attempt, and reports its progress. The inner error says why a refill is impossible or not allowed.
    async fn refill_once(
        &self,
        views: &StatusViews,
        reporter: &dyn Reporter,
    ) -> Result<Result<(), RefillBlockReason>, Fault> {
        let mut progress_bar = None;
        let mut show = |progress: RefillProgress| {
            let begin = || {
                let (stream, what) = (&self.config.stream.stream, "the stream has lost messages: refilling it");
                info!(code = %REFILL, stream, messages = progress.total, "{what} from the journal");
                self.process.changes.note(RelayComponent::Relay, Some(REFILL.name()), what);
                reporter.begin("refilling the stream")
            };
            progress_bar.get_or_insert_with(begin).show(progress.done, progress.total);
            views.set_refilling(Refilling { progress, ..Refilling::default() });
        };
        let refill_policy = match self.policy() {
            _ if self.config.has_own_broker => RefillPolicy::OwnBroker,
            Policy::Any => RefillPolicy::Given,
            Policy::Publication => RefillPolicy::None,
        };
        refill(self.config, refill_policy, &self.process, &mut show).await
    }

    /// Returns the fault for a refill that is impossible or not allowed, with a hint that fits the reason.
    fn refusal_fault(&self, block_reason: RefillBlockReason) -> Fault {
        let hint = match block_reason {
            RefillBlockReason::NewStream => {
                hint!(
                    "if this is the right server, {} refills the stream with the lost messages, and {} shows which \
                     durable consumers it can restore; postgres.on_gap = \"catch-up\" allows that in advance",
                    CatchUp,
                    command("repair")
                )
            }
            RefillBlockReason::MissingRows(_) => {
                hint!(
                    "restore the rows and start the relay again; or {} refills the stream without them, and \
                     a reader that has not processed those events stops",
                    CatchUp
                )
            }
            _ if block_reason.allows_new_sequences() => {
                hint!("{} publishes the lost events again, in their order and at new sequences", CatchUp)
            }
            _ => hint!("{} publishes the lost events from the table, with new sequences", CatchUp),
        };
        Fault::new(REFILL_REFUSED, format!("stream {:?} is not refilled: {block_reason}", self.config.stream.stream))
            .hint(hint)
    }

    /// Returns the fault for a refill that has failed, and that a retry cannot help.
    fn failure_fault(&self, cause: Fault) -> Fault {
        let fault = Fault::new(REFILL_REFUSED, format!("stream {:?} could not be refilled", self.config.stream.stream));
        fault.with_advice(cause.advice.clone()).cause(cause)
    }
}
