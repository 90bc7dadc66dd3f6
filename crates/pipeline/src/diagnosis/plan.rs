//! Decides which steps close the gaps of a diagnosis, and whether they are allowed.

use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};

use super::catch_up::Policy;
use super::{Cause, Diagnosis, HoleFacts, Restoration, Verdict};
use crate::error::REFILL_REFUSED;

/// Who has decided that gaps are repaired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Authority {
    /// Nobody. The relay restores only the stream's newest messages, and the rows that a changed publication left out.
    #[default]
    Nobody,
    /// `postgres.on_gap` or `waljet serve`, in advance. No operator has seen this incident.
    Setting,
    /// An operator who has seen the plan of `waljet repair`.
    Repair,
    /// An operator, with `waljet run --catch-up`, which announces nothing.
    Operator,
}

/// What a repair may do, and what it has announced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub struct Flags {
    /// Who has allowed the repair.
    pub authority: Authority,
    /// Whether the database may have moved to another cluster. An operator must request this each time, because a test
    /// copy must never publish to the original's stream automatically.
    pub accepts_move: bool,
    /// Whether a stream with holes may be deleted.
    pub replaces_stream: bool,
    /// Whether the events of holes may be given up.
    pub accepts_gap: bool,
    /// Whether the operator was shown a plan in which the lost events get their old sequences.
    pub keeps_sequences: bool,
}

impl Flags {
    /// Returns which gaps a catch-up may close.
    #[must_use]
    pub fn policy(self) -> Policy {
        if self.authority == Authority::Nobody { Policy::Publication } else { Policy::Any }
    }

    fn allow_catch_up(self, causes: &[Cause]) -> bool {
        let is_allowed = |cause: &Cause| match cause {
            Cause::OtherCluster | Cause::Other => false,
            // An operator who repairs the publication has confirmed that its rows must be published.
            Cause::PublicationChanged | Cause::UnfinishedCatchUp { keeps_slot: true, .. } => true,
            _ => self.authority != Authority::Nobody,
        };
        causes.iter().all(is_allowed) || self.accepts_move && causes.contains(&Cause::OtherCluster)
    }
}

/// One step of a repair, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Deletes a stream that has holes, since NATS cannot store a message at a used sequence.
    DeleteStream,
    /// Gives up the events of the holes instead.
    AcceptHoles,
    /// Creates the stream.
    CreateStream,
    /// Restores the messages that NATS has lost, from the journal. Every catch-up begins with it, because the catch-up
    /// would give those events new sequences.
    Refill,
    /// Publishes the rows of the outbox tables that the stream lacks.
    CatchUp,
}

/// What a repair does.
#[derive(Debug, Default)]
pub struct Plan {
    /// The steps. A relay stops if there are none.
    pub steps: Vec<Step>,
    /// Whether the lost events may get new sequences if the refill cannot give them their old ones.
    pub may_republish: bool,
    /// Whether a catch-up may publish the lost events if the refill fails.
    pub may_fall_back: bool,
    /// Why there are no steps, if the gaps alone do not say so.
    pub refusal: Option<Fault>,
}

impl Plan {
    /// Returns whether the plan has a step.
    #[must_use]
    pub fn has(&self, step: Step) -> bool {
        self.steps.contains(&step)
    }
}

/// Plans the repair of a diagnosis.
#[must_use]
pub fn plan(diagnosis: &Diagnosis, flags: Flags) -> Plan {
    let causes = &diagnosis.causes;
    let needs_table = causes.iter().any(|cause| *cause != Cause::StreamWentBack);
    let may_catch_up = flags.allow_catch_up(causes);
    let mut steps = Vec::from_iter(diagnosis.holes.and_then(|holes| for_holes(holes, diagnosis, needs_table, flags)));
    if steps == [Step::DeleteStream] || matches!(diagnosis.stream, Verdict::StreamMissing) {
        steps.push(Step::CreateStream);
    }
    match (needs_table, may_catch_up) {
        (true, true) => steps.extend([Step::Refill, Step::CatchUp]),
        (false, _) if diagnosis.has_lost_messages() || steps.contains(&Step::CreateStream) => steps.push(Step::Refill),
        _ => {}
    }
    let Some(restoration) = diagnosis.restoration.as_ref().filter(|_| steps.contains(&Step::Refill)) else {
        return Plan { steps, may_republish: true, may_fall_back: may_catch_up, refusal: None };
    };
    if let Some(refusal) = refusal(restoration, flags) {
        return Plan { refusal: Some(refusal), ..Plan::default() };
    }
    let may_differ = match flags.authority {
        Authority::Nobody if restoration.needs_decision || !restoration.keeps_sequences => return Plan::default(),
        Authority::Setting => restoration.unpositioned_by_tables.is_empty(),
        // The tables may replace the journal only if that harms no consumer which the plan has promised to position.
        Authority::Repair => {
            !flags.keeps_sequences && restoration.unpositioned_by_tables.len() <= restoration.unpositioned.len()
        }
        Authority::Nobody | Authority::Operator => true,
    };
    let may_republish = may_differ || !restoration.keeps_sequences;
    Plan { steps, may_republish, may_fall_back: may_catch_up && may_differ, refusal: None }
}

fn for_holes(holes: HoleFacts, diagnosis: &Diagnosis, needs_table: bool, flags: Flags) -> Option<Step> {
    // A stream with the messages of others is never deleted. Repairing its lost end covers its holes, too.
    if holes.is_in_shared_stream {
        return (!diagnosis.has_lost_messages()).then_some(Step::AcceptHoles);
    }
    // Holes after the checkpoint cannot be accepted, because a catch-up would publish their events anyway.
    let would_repeat = needs_table && holes.last_sequence > diagnosis.confirmed_sequence;
    Some(if flags.accepts_gap && !flags.replaces_stream && !would_repeat {
        Step::AcceptHoles
    } else {
        Step::DeleteStream
    })
}

/// Returns why the lost events must not be published in the way that is possible now.
fn refusal(restoration: &Restoration, flags: Flags) -> Option<Fault> {
    match (flags.authority, &restoration.unpositioned[..]) {
        (Authority::Nobody | Authority::Setting, [first, others @ ..]) => Some(would_repeat(first, others.len())),
        _ if flags.keeps_sequences && !restoration.keeps_sequences => {
            Some(refused("the lost events can no longer get their old sequences, as the plan of this repair said"))
        }
        _ => None,
    }
}

/// Returns the fault at which a relay stops if it cannot position a durable `consumer`, and a number of `others`.
#[must_use]
pub fn would_repeat(consumer: &str, others: usize) -> Fault {
    let others = if others == 0 { String::new() } else { format!(" and {others} more") };
    refused(&format!(
        "the lost events are not published again: durable consumer {consumer:?}{others} cannot be positioned, and would \
         receive acknowledged events a second time"
    ))
}

fn refused(what: &str) -> Fault {
    let hint =
        hint!("stop the consuming services; this shows what a repair does to each consumer: {}", command("repair"));
    Fault::new(REFILL_REFUSED, what).hint(hint)
}
