//! Finds an event that crashes the process, and blames no other.
//!
//! Requests do not wait for a save, so a crash repeats those since the last one. But an event that crashes the process
//! would never be saved as being sent. So for a moment after a crash, the save comes before the request.
//!
//! An event that was being sent at a crash is a suspect. Most crashes have another reason, so the first one changes
//! nothing else. After the next one, one suspect is sent alone, and the others at different times, so that fewer are
//! left each time. Only a crash at which an event was alone counts against it. The first one may count wrongly, since
//! quick requests have rows only while there are suspects.

use std::mem::take;
use std::time::Duration;

use super::Scheduler;
use crate::rules::lanes::Stage;
use crate::rules::outcome::{Notice, Reason};
use crate::rules::target::Request;
use crate::rules::tries::Tries;
use crate::rules::{Sequence, TargetId, Time};

/// An event that was alone at this many crashes in a row becomes a dead letter.
const CRASHES: u8 = 3;
/// For how long after a crash all requests wait for a save.
const CAREFUL: Duration = Duration::from_secs(1);
/// The longest time in which all targets wait for the answer to one suspect.
const ALONE: Duration = Duration::from_secs(3);
/// The average time between two of the other suspects, and the longest for all of them.
const APART: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// How the last owner has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handover {
    /// It has given up its lease, or there was none.
    Clean,
    /// Its lease has ended.
    Crash,
}

/// An event that the last owner was sending.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interruption {
    pub(super) target: TargetId,
    pub(super) sequence: Sequence,
    pub(super) tries: Tries,
}

#[derive(Debug)]
pub(super) struct Crashes {
    handover: Handover,
    /// Those at the end are removed when they are no suspects any more.
    pub(super) interruptions: Vec<Interruption>,
    /// The suspect that is sent first, and until when it is alone.
    first: Option<Interruption>,
    alone_until: Time,
    /// When the first request was started that was not alone.
    careful_since: Option<Time>,
}

impl Crashes {
    pub(super) fn new(handover: Handover) -> Self {
        Self { handover, interruptions: Vec::new(), first: None, alone_until: Time::default(), careful_since: None }
    }

    /// Returns whether a request has to wait for a save.
    pub(super) fn needs_save<B>(&mut self, request: &Request<B>, now: Time) -> bool {
        request.is_suspect
            || self.handover == Handover::Crash && now.since(*self.careful_since.get_or_insert(now)) < CAREFUL
    }

    /// Returns until when no request may start.
    pub(super) fn alone_until(&self, now: Time) -> Option<Time> {
        Some(self.alone_until).filter(|until| *until > now)
    }

    pub(super) fn request_ended(&mut self) {
        self.alone_until = Time::default();
    }
}

impl<B: Clone> Scheduler<B> {
    /// Decides about the events that were being sent, once all rows are restored.
    pub(crate) fn restored(&mut self) {
        let mut all = take(&mut self.crashes.interruptions);
        let (is_crash, was_alone) = (self.crashes.handover == Handover::Crash, all.len() == 1);
        let is_repeated = |tries: &Tries| is_crash && (tries.suspect || tries.crashes > 0);
        let repeated = all.iter().filter(|event| is_repeated(&event.tries)).count();
        let spread = APART.0.saturating_mul(repeated as u32).min(APART.1);
        self.shared.random.shuffle(&mut all);
        all.sort_by_key(|event| std::cmp::Reverse(event.tries.crashes));
        for event @ Interruption { target: id, sequence, tries } in all.iter().copied() {
            let crashes = if is_crash { tries.crashes.saturating_add(was_alone.into()) } else { 0 };
            let is_first = is_repeated(&tries) && crashes < CRASHES && self.crashes.first.is_none();
            if is_first {
                self.crashes.first = Some(event);
            }
            self.update(id, |target, shared| {
                let Some(entry) = target.lanes_of(sequence).get_mut(sequence) else { return };
                (entry.tries.crashes, entry.tries.suspect) = (crashes, is_crash);
                if crashes >= CRASHES {
                    (entry.tries.reason, entry.tries.status) = (Some(Reason::Crashes), None);
                    target.make_dead_letter(sequence, &shared.limits);
                    shared.notices.push((id, Notice::DeadLetter(sequence, Reason::Crashes.into())));
                } else if is_repeated(&tries) && !is_first {
                    target
                        .lanes_of(sequence)
                        .retry_at(sequence, shared.now + ALONE + spread.mul_f64(shared.random.f64()));
                } else {
                    target.lanes_of(sequence).release(sequence);
                }
            });
        }
        self.crashes.interruptions = all;
    }

    /// Returns whether an event of the last crash has had no answer since.
    pub(super) fn has_suspects(&mut self) -> bool {
        while let Some(Interruption { target, sequence, .. }) = self.crashes.interruptions.last() {
            let entry =
                self.targets.get_mut(target).and_then(|slot| slot.target.lanes_of(*sequence).get_mut(*sequence));
            if entry.is_some_and(|entry| entry.tries.suspect && entry.stage != Stage::Dead) {
                return true;
            }
            self.crashes.interruptions.pop();
        }
        false
    }

    /// Starts the suspect that is sent alone, if there is one and its target takes a request.
    pub(super) fn start_suspect(&mut self) -> Option<Request<B>> {
        let Interruption { target: id, sequence, .. } = self.crashes.first.take()?;
        let request = self.update(id, |target, shared| target.start_event(sequence, shared))??;
        self.crashes.alone_until = self.shared.now + ALONE;
        Some(request)
    }
}
