//! The relay's main loop: it publishes until it finds a *gap* (events may be missing from the stream), executes the
//! [plan] for that gap, and resumes. `waljet run`, `serve` and `repair` and the simulations all run this loop, and
//! supply its I/O through [`Relay`].

use std::future::Future;

use tracing::debug;
use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Action, Code, Fault, hint};

use crate::diagnosis::{Authority, Cause, Diagnosis, Facts, Flags, Plan, Step, diagnose, plan};
use crate::error::{CATCH_UP, CATCH_UP_BLIND, REFILL_REFUSED, SLOT_ACTIVE};
use crate::log_fault;
use crate::restore::RefillBlockReason;

/// The operations of one process. Each may end the loop instead of returning, as at a shutdown.
pub trait Relay {
    /// Why the loop ends.
    type End;

    /// Publishes events, and returns the faults of the gap at which the relay has stopped.
    fn publish(&mut self) -> impl Future<Output = Result<Vec<Fault>, Self::End>>;

    /// Reads the facts, with their [restoration](Facts::restoration) if the stream has lost messages.
    fn observe(&mut self) -> impl Future<Output = Result<Facts, Self::End>>;

    /// Makes one attempt to restore the lost messages from the journal. See [`Plan::may_republish`].
    fn refill(&mut self, may_republish: bool) -> impl Future<Output = Result<Refilled, Self::End>>;

    /// Makes one attempt to publish the missing events from the tables.
    fn catch_up(&mut self, gap: &[Fault]) -> impl Future<Output = Result<Result<(), Vec<Fault>>, Self::End>>;

    /// Pauses before a step is attempted again. Returns whether the work is left to another process instead.
    fn pause(&mut self, step: Step, fault: &Fault) -> impl Future<Output = Result<bool, Self::End>>;

    /// Waits until the relay that is repairing the gap, which `fault` names, has finished.
    fn stand_by(&mut self, step: Step, fault: &Fault) -> impl Future<Output = Result<(), Self::End>>;
}

/// The result of one attempt at a refill. The inner error says why a refill is impossible or not allowed.
pub type Refilled = Result<Result<(), RefillBlockReason>, Fault>;

/// The options of the main loop.
#[derive(Clone, Debug)]
pub struct LoopOptions {
    /// The name of the stream, for messages.
    pub stream: String,
    /// What the relay may repair.
    pub flags: Flags,
    /// Whether the settings allow a journal. Without one, there is no refill, and no record of consumers.
    pub has_journal: bool,
    /// How often a step is attempted. A relay never gives up, but a command does.
    pub max_attempts: u32,
}

/// Publishes and repairs until `relay` ends the loop, or until a gap needs an operator. Returns the faults of that gap.
///
/// # Errors
///
/// The reason for which `relay` has ended the loop.
pub async fn main_loop<R: Relay>(relay: &mut R, options: &LoopOptions) -> Result<Vec<Fault>, R::End> {
    let mut last_gap = Vec::new();
    loop {
        let mut gap = Box::pin(relay.publish()).await?;
        let mut repair = Repair { relay, options, gap: &gap, last_gap: &mut last_gap, last_logged: None };
        match Box::pin(repair.run()).await? {
            Outcome::Resume => {}
            Outcome::ByAnotherProcess => last_gap.clear(),
            Outcome::Stop(reasons) => {
                gap.extend(reasons);
                return Ok(gap);
            }
            Outcome::GiveUp(fault) => return Ok(vec![fault]),
        }
    }
}

/// How the repair of one gap has ended.
enum Outcome {
    Resume,
    ByAnotherProcess,
    /// The gap needs an operator, for these reasons.
    Stop(Vec<Fault>),
    /// A temporary fault has outlasted the attempts at a refill.
    GiveUp(Fault),
}

/// How the refill has ended.
enum AfterRefill {
    /// The stream has every message that the checkpoint counts as stored.
    Complete,
    /// A catch-up has to publish the lost events. The fault says why, unless the relay has no journal at all.
    FallBack(Option<Fault>),
    Ended(Outcome),
}

/// The repair of one gap.
struct Repair<'a, R> {
    relay: &'a mut R,
    options: &'a LoopOptions,
    gap: &'a [Fault],
    /// The messages of the gap for which this process last began a catch-up.
    last_gap: &'a mut Vec<String>,
    last_logged: Option<Code>,
}

impl<R: Relay> Repair<'_, R> {
    async fn run(&mut self) -> Result<Outcome, R::End> {
        let needed = self.plan(Diagnosis::default());
        if needed.steps.is_empty() {
            return Ok(Outcome::Stop(Vec::new()));
        }
        let mut refusal = match self.refill(&needed).await? {
            AfterRefill::Complete if !needed.has(Step::CatchUp) => return Ok(Outcome::Resume),
            AfterRefill::Complete => Vec::new(),
            AfterRefill::FallBack(why) => Vec::from_iter(why),
            AfterRefill::Ended(outcome) => return Ok(outcome),
        };
        // If the last catch-up was for the same gap, it has not helped, and more would be an endless loop.
        let before = std::mem::replace(self.last_gap, self.gap.iter().map(Fault::summary).collect());
        if before == *self.last_gap {
            return Ok(Outcome::Stop(refusal));
        }
        let mut attempts = 0;
        loop {
            attempts += 1;
            let Err(faults) = Box::pin(self.relay.catch_up(self.gap)).await? else { return Ok(Outcome::Resume) };
            if let Some(fault) = faults.iter().find(|fault| fault.code == SLOT_ACTIVE) {
                return self.relay.stand_by(Step::CatchUp, fault).await.map(|()| Outcome::ByAnotherProcess);
            }
            let may_repeat = attempts < self.options.max_attempts && faults.iter().all(is_transient);
            let Some(fault) = faults.first().filter(|_| may_repeat) else {
                refusal.extend(faults);
                return Ok(Outcome::Stop(refusal));
            };
            if self.pause(Step::CatchUp, fault).await? {
                return Ok(Outcome::ByAnotherProcess);
            }
            // NATS may have lost messages meanwhile.
            match self.refill(&needed).await? {
                AfterRefill::Ended(outcome) => return Ok(outcome),
                AfterRefill::Complete | AfterRefill::FallBack(_) => {}
            }
        }
    }

    /// Plans for the gap that the relay has reported, since it knows more than the facts show.
    fn plan(&self, diagnosis: Diagnosis) -> Plan {
        let causes = self.gap.iter().map(|fault| Cause::of(fault).unwrap_or(Cause::Other)).collect();
        plan(&Diagnosis { causes, ..diagnosis }, self.options.flags)
    }

    /// Runs the refill, and repeats it after temporary faults. Each attempt is planned from new facts.
    async fn refill(&mut self, needed: &Plan) -> Result<AfterRefill, R::End> {
        let stop = |why: Option<Fault>| AfterRefill::Ended(Outcome::Stop(Vec::from_iter(why)));
        if !self.options.has_journal {
            return Ok(if needed.may_fall_back { AfterRefill::FallBack(None) } else { stop(None) });
        }
        let mut attempts = 0;
        loop {
            attempts += 1;
            let (refilled, may_fall_back) = match self.current_plan().await? {
                Ok(Plan { refusal: Some(refusal), .. }) => return Ok(stop(Some(refusal))),
                Ok(plan) => (Box::pin(self.relay.refill(plan.may_republish)).await?, plan.may_fall_back),
                Err(fault) => (Err(fault), false),
            };
            let why = match refilled {
                Ok(Ok(())) => return Ok(AfterRefill::Complete),
                // The refill itself has succeeded, and the catch-up publishes only the lost dead letters.
                Ok(Err(reason @ RefillBlockReason::DeadLettersAreLost)) if needed.may_fall_back => {
                    return Ok(AfterRefill::FallBack(Some(self.refusal(reason))));
                }
                Ok(Err(RefillBlockReason::NoJournal)) => None,
                Ok(Err(reason)) => Some(self.refusal(reason)),
                Err(fault) if fault.code == SLOT_ACTIVE => {
                    self.relay.stand_by(Step::Refill, &fault).await?;
                    return Ok(AfterRefill::Ended(Outcome::ByAnotherProcess));
                }
                // Only the operator can say which events are lost, or let a consumer repeat some.
                Err(fault) if [CATCH_UP_BLIND, REFILL_REFUSED].contains(&fault.code) => return Ok(stop(Some(fault))),
                Err(fault) if fault.action != Action::Retry => {
                    let what = format!("stream {:?} could not be refilled", self.options.stream);
                    Some(Fault::new(REFILL_REFUSED, what).with_advice(fault.advice.clone()).cause(fault))
                }
                Err(fault) if attempts >= self.options.max_attempts => {
                    return Ok(AfterRefill::Ended(Outcome::GiveUp(fault)));
                }
                Err(fault) => {
                    self.pause(Step::Refill, &fault).await?;
                    continue;
                }
            };
            return Ok(if may_fall_back { AfterRefill::FallBack(why) } else { stop(why) });
        }
    }

    /// Plans from the current facts. The inner error says why it is unknown what a refill would do to consumers.
    async fn current_plan(&mut self) -> Result<Result<Plan, Fault>, R::End> {
        // This operator has allowed every way in which the events can come back.
        if self.options.flags.authority == Authority::Operator {
            return Ok(Ok(self.plan(Diagnosis::default())));
        }
        let facts = Box::pin(self.relay.observe()).await?;
        let diagnosis = diagnose(&facts);
        Ok(facts.restoration.into_result().map(|_| self.plan(diagnosis)))
    }

    async fn pause(&mut self, step: Step, fault: &Fault) -> Result<bool, R::End> {
        let name = if step == Step::Refill { "refill" } else { "catch-up" };
        // Some faults last until an operator fixes them, so do not repeat the warning.
        if self.last_logged.replace(fault.code) == Some(fault.code) {
            debug!(code = %fault.code, error = fault.summary(), "the {name} starts again");
        } else {
            log_fault!(warn, fault, "the {name} starts again");
        }
        self.relay.pause(step, fault).await
    }

    /// Returns the fault for a refill that is impossible or not allowed, with a hint that fits the reason.
    fn refusal(&self, reason: RefillBlockReason) -> Fault {
        let hint = match reason {
            // The next plan of `waljet repair` may promise the same again.
            _ if self.options.flags.authority == Authority::Repair => hint!(
                "nothing was published in another way than planned; {} shows the plan that is possible now, and {} \
                 publishes the lost events at new sequences if necessary",
                command("repair"),
                command("run --catch-up")
            ),
            RefillBlockReason::NewStream => hint!(
                "if this is the right server, {} refills the stream with the lost messages, and {} shows which \
                 durable consumers it can restore; postgres.on_gap = \"catch-up\" allows that in advance",
                CatchUp,
                command("repair")
            ),
            RefillBlockReason::MissingRows(_) => hint!(
                "restore the rows and start the relay again; or {} refills the stream without them, and a reader that \
                 has not processed those events stops",
                CatchUp
            ),
            _ if reason.allows_new_sequences() => {
                hint!("{} publishes the lost events again, in their order and at new sequences", CatchUp)
            }
            _ => hint!("{} publishes the lost events from the table, with new sequences", CatchUp),
        };
        Fault::new(REFILL_REFUSED, format!("stream {:?} is not refilled: {reason}", self.options.stream)).hint(hint)
    }
}

/// Returns whether a catch-up that has failed with this fault may succeed when it is repeated.
#[must_use]
pub fn is_transient(fault: &Fault) -> bool {
    fault.action == Action::Retry || fault.code == CATCH_UP && fault.action == Action::Gap
}
