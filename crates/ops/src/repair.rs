//! `waljet repair`: diagnoses a damaged installation, and plans the repair steps. Each fault needs a [`Remedy`], and
//! the flags determine which remedies are allowed. The supervisor crate runs the steps, because one needs a relay.
//!
//! A gap means that events may be missing, and a hole is a message that NATS has lost from the middle of the stream.
//! In a refill, the relay stores lost events again at their old sequences. In a catch-up, it reads the outbox table,
//! and publishes the events that the stream lacks. Accepting a gap means continuing without its events.

mod diagnosis;
mod durables;
mod names;
mod readers;
mod servers;

use serde::{Serialize, Serializer};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, Remedy, hint};
use waljet_jetstream::{ConsumerReport, Copier};
use waljet_job::Exit;
use waljet_pipeline::error::STREAM_AHEAD;
use waljet_pipeline::restore::catch_up::Missing;

pub use self::diagnosis::diagnose;
pub use self::readers::repair_readers;
pub use self::servers::{create_stream, delete_stream, lock, replace_lost_slot, require_no_relay};
use crate::{Effect, OperationOutcome};

/// The note for an operator who confirms that a restored database is the original.
pub const AFTER_RESTORE: &str = "after a restore, check what the backup lacks: repeat each later rename of a consumer \
    before its workers start, or they process the retained events again; a later consumer with start=\"new\" skips \
    the events until its workers start";

/// The note for an operator whose timers may fire a second time.
const TIMERS_AFTER_RESTORE: &str = "if the database was restored, the timers that have fired since the backup fire \
    again, and the stream still has their first events: set the option inbox before the workers start, or these timers \
    take effect twice";

/// What the operator allows.
#[derive(Clone, Copy, Debug)]
pub struct RepairRequest {
    /// Whether anything may change.
    pub effect: Effect,
    /// A stream with a hole may be deleted, and created again.
    pub replaces_stream: bool,
    /// What cannot be repaired may be given up.
    pub accepts_gap: bool,
    /// The operator confirms that the database is not a copy.
    pub is_original: bool,
}

impl RepairRequest {
    fn allows(self, remedy: Remedy) -> bool {
        match remedy {
            Remedy::CatchUp => true,
            Remedy::ReplaceStream => self.replaces_stream,
            Remedy::AcceptGap | Remedy::AcceptWebhookGap => self.accepts_gap,
            Remedy::ConfirmOriginal => self.is_original,
            _ => false,
        }
    }
}

/// The kinds of steps, in their order. Scripts rely on the serialized names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepKind {
    /// Stores that the database is the original. The service keeps or stores its own address.
    ConfirmOriginal,
    /// Deletes a stream that has holes.
    DeleteStream,
    /// Gives up the events of these holes instead.
    AcceptHoles,
    /// Creates the stream, and the relay's buckets.
    CreateStream,
    /// Runs `waljet init`, without touching the slot.
    CreatePublication,
    /// Runs a relay, which refills the stream and catches up as far as that is needed.
    CatchUp,
    /// Lets a consumer continue after its gap.
    ContinueConsumer,
    /// Lets the webhooks continue after their gap.
    ContinueWebhooks,
}

/// One step. Scripts rely on the member names.
#[derive(Debug, Serialize)]
pub struct RepairStep {
    /// The kind of step.
    pub kind: StepKind,
    /// A description of the step.
    pub what: String,
    /// Whether the step has been carried out.
    pub done: bool,
}

/// The plan of a repair, and how far it has come. Scripts rely on the member names.
#[derive(Debug, Default, Serialize)]
pub struct Repair {
    /// The damage that was found.
    #[serde(serialize_with = "faults")]
    pub found: Vec<Fault>,
    /// The steps that repair the damage.
    pub steps: Vec<RepairStep>,
    /// What the catch-up will publish from the tables. Only a dry run counts that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<Missing>,
    /// What the steps delete, or cannot bring back.
    #[serde(flatten)]
    pub losses: Losses,
    /// The streams or subscribers that may get the events of a refill a second time.
    pub copiers: Vec<Copier>,
    /// Which events may be published a second time, and which readers that concerns.
    pub repeats: Vec<Hint>,
    /// What happens to each recorded durable consumer of a rebuilt stream.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub durable_consumers: Vec<ConsumerReport>,
    /// How many events are dead letters, or wait behind one. No repair publishes them.
    pub dead_letters: u64,
    /// The process that has to stop first.
    pub in_the_way: Option<String>,
    /// What could not be examined, and why.
    pub unchecked: Vec<Hint>,
    /// Whether nothing else was examined, because `waljet init` does nothing before the database is confirmed.
    #[serde(skip)]
    pub only_confirms: bool,
    /// Whether a refill is pending, so that the gaps of consumers and webhooks cannot be assessed yet.
    #[serde(skip)]
    pub awaits_refill: bool,
    /// What the plan says about the lost events of the stream.
    #[serde(skip)]
    pub announced: Announced,
    /// Whether the lost events are restored at different sequences than before.
    #[serde(skip)]
    uses_new_sequences: bool,
    /// Whether a database restore may have brought back timers whose events are already in the stream.
    #[serde(skip)]
    may_repeat_timers: bool,
    /// Whether the stream may have had durable consumers that are not in that record.
    #[serde(skip)]
    loses_consumers: bool,
}

/// What a plan says about the lost events of a stream. The steps must do just that.
#[derive(Clone, Copy, Debug, Default)]
pub struct Announced {
    /// Whether they get their old sequences.
    pub keeps_sequences: bool,
    /// Whether they are left to a replay, because the stream also removes consumed messages.
    pub needs_replay: bool,
}

/// What the steps of a repair delete, or cannot bring back. Scripts rely on the serialized names.
#[derive(Debug, Default, Serialize)]
pub struct Losses {
    /// All losses, including those that are only possible.
    #[serde(rename = "losses")]
    pub all: Vec<Hint>,
    /// Whether some events are known not to come back, or a gap has to be accepted.
    pub loses_events: bool,
    /// The dropped tables that `all` names.
    #[serde(skip)]
    dropped_tables: Vec<String>,
    /// What the steps have done with the recorded consumers, if they have come to them.
    #[serde(skip)]
    consumers: Option<Vec<ConsumerReport>>,
}

impl Losses {
    /// Adds events that are known not to come back.
    pub fn push_certain(&mut self, events: Hint) {
        self.all.push(events);
        self.loses_events = true;
    }

    /// Adds tables that were dropped before the relay had passed their last rows. Nobody can tell any more whether
    /// there were such rows, so the result is incomplete.
    fn add_dropped(&mut self, tables: &[String]) {
        for table in tables {
            if !self.dropped_tables.contains(table) {
                self.dropped_tables.push(table.clone());
                self.push_certain(hint!("the events that were unpublished when table {table} was dropped, if any"));
            }
        }
    }
}

/// Serializes each fault with the flag that its remedy needs.
fn faults<S: Serializer>(faults: &[Fault], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(faults.iter().map(|fault| {
        let needs = fault.remedy.repair_flag();
        serde_json::json!({ "code": fault.code, "message": fault.summary(), "hint": fault.advice, "needs": needs })
    }))
}

impl Repair {
    /// Returns whether a request allows the remedies of all that was found so far.
    #[must_use]
    pub fn is_allowed_by(&self, request: RepairRequest) -> bool {
        self.found.iter().all(|fault| request.allows(fault.remedy))
    }

    /// Returns whether the lost events are restored at different sequences than before.
    #[must_use]
    pub fn uses_new_sequences(&self) -> bool {
        self.uses_new_sequences
    }

    fn needs_service_changes(&self) -> bool {
        self.durable_consumers.iter().any(|consumer| consumer.obstacle.is_some())
    }

    /// Says why the result is incomplete, if it is.
    #[must_use]
    pub fn why_incomplete(&self) -> Option<String> {
        let done = self.steps.iter().filter(|step| step.done).count();
        let reasons = [
            (1..self.steps.len()).contains(&done).then_some("some steps are left"),
            self.losses.loses_events.then_some("some events are lost or given up"),
            self.needs_service_changes().then_some("some durable consumers need a change in their service"),
            self.loses_consumers.then_some("durable consumers without a record are not restored"),
            (self.dead_letters > 0).then_some("dead letters hold back some events"),
            (!self.unchecked.is_empty()).then_some("not everything could be checked"),
        ];
        let reasons: Vec<&str> = reasons.into_iter().flatten().collect();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// Builds the outcome: the exit code, the faults whose remedies the request does not allow, and the next command.
    #[must_use]
    pub fn into_outcome(mut self, request: RepairRequest) -> OperationOutcome<Self> {
        let may_accept = request.accepts_gap
            || self.found.iter().any(|fault| matches!(fault.remedy, Remedy::AcceptGap | Remedy::AcceptWebhookGap));
        if may_accept && self.steps.iter().any(|step| step.kind == StepKind::CatchUp && !step.done) {
            self.losses.all.push(hint!(
                "with --accept-gap, also all unpublished events if the catch-up is rejected; to find that \
                 out first: {}",
                Remedy::CatchUp
            ));
        }
        let unresolved = self.found.iter().filter(|fault| !request.allows(fault.remedy));
        let faults: Vec<Fault> =
            unresolved.map(|fault| Fault::new(fault.code, fault.summary()).with_advice(fault.advice.clone())).collect();
        let has_steps_left = self.steps.iter().any(|step| !step.done);
        // The stream may belong to another database. Suggest no next command, because accepting that gap would stop the
        // other database's relay.
        let may_be_foreign_stream =
            self.found.iter().any(|fault| fault.code == STREAM_AHEAD && !request.allows(fault.remedy));
        let next = if may_be_foreign_stream {
            None
        } else if has_steps_left {
            let mut flags: Vec<&str> = self.found.iter().filter_map(|fault| fault.remedy.repair_flag()).collect();
            flags.sort_unstable();
            flags.dedup();
            Some(hint!("to run the steps that are left: {}", command(format!("repair --yes {}", flags.join(" ")))))
        } else {
            let is_repaired = faults.is_empty() && !self.steps.is_empty();
            let then = (!self.unchecked.is_empty())
                .then(|| hint!("; then look at what was not checked: {}", command("status")));
            is_repaired.then(|| {
                let result =
                    self.why_incomplete().map_or_else(|| "repaired".into(), |why| format!("incomplete ({why})"));
                let first = if self.needs_service_changes() { "make the changes that are listed, and " } else { "" };
                hint!(
                    "{result}: {first}start the service as usual, without any further flag{}",
                    then.unwrap_or_default()
                )
            })
        };
        let has_harmed = self.losses.loses_events || self.needs_service_changes() || self.loses_consumers;
        let exit = if has_steps_left || !faults.is_empty() {
            Exit::Gap
        } else if has_harmed && request.effect.is_confirmed() && !request.accepts_gap {
            Exit::CheckFault
        } else {
            Exit::Done
        };
        let notes =
            [request.is_original.then_some(AFTER_RESTORE), self.may_repeat_timers.then_some(TIMERS_AFTER_RESTORE)];
        OperationOutcome {
            report: self,
            remarks: notes.into_iter().flatten().map(Hint::from).chain(next).collect(),
            exit,
            faults,
        }
    }

    /// Appends a step to the plan.
    fn plan(&mut self, kind: StepKind, what: impl Into<String>) {
        self.steps.push(RepairStep { kind, what: what.into(), done: false });
    }
}
