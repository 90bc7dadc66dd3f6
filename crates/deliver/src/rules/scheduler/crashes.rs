//! Poison message detection: finds an event that crashes the process, without blaming any other event.
//!
//! The deliverer saves its state to the database periodically. Requests normally do not wait for a save, so a crash
//! repeats the requests since the last save. But an event that crashes the process would then never be saved as being
//! sent. So for a moment after a crash, each request is saved before it is sent.
//!
//! An event that was being sent during a crash is a *suspect*. Most crashes have another cause, so the first crash
//! changes nothing else. After the next crash, one suspect is sent alone and the others at different times, so that
//! fewer remain each time. A crash counts against an event only if the event was alone. The first crash may count
//! wrongly, because quick requests have rows only while there are suspects.

use std::mem::take;
use std::time::Duration;

use super::Scheduler;
use crate::rules::lanes::Stage;
use crate::rules::outcome::{FailureReason, Notice};
use crate::rules::retry::RetryState;
use crate::rules::target::ScheduledRequest;
use crate::rules::{Sequence, TargetId, Time};

/// An event that was alone at this many crashes in a row becomes a dead letter.
const MAX_CRASHES: u8 = 3;
/// For how long after a crash all requests wait for a save.
const SAVE_BEFORE_SEND_PERIOD: Duration = Duration::from_secs(1);
/// The maximum time for which all targets wait for the response to one suspect.
const ISOLATION_PERIOD: Duration = Duration::from_secs(3);
/// The average interval between the other suspects.
const SUSPECT_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum time over which the other suspects are spread.
const MAX_SUSPECT_SPREAD: Duration = Duration::from_secs(30);

/// How the last owner (the deliverer that held the lease) has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handover {
    /// The owner released its lease, or there was no owner.
    Clean,
    /// The owner's lease expired.
    Crash,
}

/// An event that the last owner was sending.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interruption {
    pub(super) target: TargetId,
    pub(super) sequence: Sequence,
    pub(super) retry_state: RetryState,
}

#[derive(Debug)]
pub(super) struct Crashes {
    handover: Handover,
    /// The events that the last owner was sending. Entries are removed from the end when they are no longer suspects.
    pub(super) interruptions: Vec<Interruption>,
    /// The suspect that is sent first and alone, until its request starts.
    first: Option<Interruption>,
    /// Until when all other requests wait for that suspect's response.
    alone_until: Time,
    /// When `SAVE_BEFORE_SEND_PERIOD` began: at the first request after the crash that was not for a suspect.
    save_first_since: Option<Time>,
}

impl Crashes {
    pub(super) fn new(handover: Handover) -> Self {
        Self { handover, interruptions: Vec::new(), first: None, alone_until: Time::default(), save_first_since: None }
    }

    /// Returns whether a request has to wait for a save. After a crash, the first call for an event that is not a
    /// suspect also starts `SAVE_BEFORE_SEND_PERIOD`.
    pub(super) fn needs_save<B>(&mut self, request: &ScheduledRequest<B>, now: Time) -> bool {
        request.is_suspect
            || self.handover == Handover::Crash
                && now.since(*self.save_first_since.get_or_insert(now)) < SAVE_BEFORE_SEND_PERIOD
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
    /// Decides about the events that were being sent, once all rows are restored. Each becomes a dead letter, is sent
    /// first and alone, is delayed by a random time, or is simply sent again.
    pub(crate) fn restored(&mut self) {
        let mut interruptions = take(&mut self.crashes.interruptions);
        let is_crash = self.crashes.handover == Handover::Crash;
        let was_alone = interruptions.len() == 1;
        // Whether the event was also in flight at an earlier crash, with no result since.
        let is_suspect_again = |retry_state: &RetryState| is_crash && (retry_state.suspect || retry_state.crashes > 0);
        let suspects_again = interruptions.iter().filter(|event| is_suspect_again(&event.retry_state)).count();
        let spread = SUSPECT_INTERVAL.saturating_mul(suspects_again as u32).min(MAX_SUSPECT_SPREAD);
        // The events with the most crashes come first, and ties are in random order.
        self.shared.random.shuffle(&mut interruptions);
        interruptions.sort_by_key(|event| std::cmp::Reverse(event.retry_state.crashes));
        for event @ Interruption { target: id, sequence, retry_state } in interruptions.iter().copied() {
            let crashes = if is_crash { retry_state.crashes.saturating_add(was_alone.into()) } else { 0 };
            let is_first = is_suspect_again(&retry_state) && crashes < MAX_CRASHES && self.crashes.first.is_none();
            if is_first {
                self.crashes.first = Some(event);
            }
            self.update(id, |target, shared| {
                let Some(entry) = target.lanes_of(sequence).get_mut(sequence) else { return };
                entry.retry_state.crashes = crashes;
                entry.retry_state.suspect = is_crash;
                if crashes >= MAX_CRASHES {
                    entry.retry_state.reason = Some(FailureReason::Crashes);
                    entry.retry_state.status = None;
                    target.make_dead_letter(sequence, &shared.limits);
                    shared.notices.push((id, Notice::DeadLetter(sequence, FailureReason::Crashes.into())));
                } else if is_suspect_again(&retry_state) && !is_first {
                    let due = shared.now + ISOLATION_PERIOD + spread.mul_f64(shared.random.f64());
                    target.lanes_of(sequence).retry_at(sequence, due);
                } else {
                    target.lanes_of(sequence).release(sequence);
                }
            });
        }
        self.crashes.interruptions = interruptions;
    }

    /// Returns whether any event from the last crash has had no response since.
    pub(super) fn has_suspects(&mut self) -> bool {
        while let Some(Interruption { target, sequence, .. }) = self.crashes.interruptions.last() {
            let entry =
                self.targets.get_mut(target).and_then(|slot| slot.target.lanes_of(*sequence).get_mut(*sequence));
            if entry.is_some_and(|entry| entry.retry_state.suspect && entry.stage != Stage::Dead) {
                return true;
            }
            self.crashes.interruptions.pop();
        }
        false
    }

    /// Starts the suspect that is sent alone, if there is one and its target takes a request.
    pub(super) fn start_suspect(&mut self) -> Option<ScheduledRequest<B>> {
        let Interruption { target: id, sequence, .. } = self.crashes.first.take()?;
        let request = self.update(id, |target, shared| target.start_event(sequence, shared))??;
        self.crashes.alone_until = self.shared.now + ISOLATION_PERIOD;
        Some(request)
    }
}
