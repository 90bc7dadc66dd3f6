//! The part of a flow that decides only when an event starts, and where it waits until then.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use waljet_schema::waiting::{is_no_handler_reason, no_handler_reason};

use super::super::lane::{Item, State};
use super::super::{Queue, Time};
use super::{Amount, Command, EarlyRetry, Flow, Work, passed_aggregate};

/// The pause of an event that waits for a worker, unless it is woken.
const WITHOUT_HANDLER: Duration = Duration::from_secs(3600);

/// A flow, for code that must not finish or discard an event.
///
/// It can read the whole flow. It can start an event, bring its next try forward, and move it between the memory and the
/// database. So a mistake in such code can delay an event, but it cannot lose one or move the stream's position past it.
/// Its methods about queues and turns are in the module `backlog`.
#[derive(Debug)]
pub struct Schedule<'a, M> {
    pub(super) flow: &'a mut Flow<M>,
}

// There is no `DerefMut`, on purpose.
impl<M> Deref for Schedule<'_, M> {
    type Target = Flow<M>;

    fn deref(&self) -> &Flow<M> {
        self.flow
    }
}

/// When an event starts.
impl<M> Schedule<'_, M> {
    /// Ends the pauses whose time is over.
    pub fn resume(&mut self, now: Time) {
        while let Some(key) = self.paused.first().filter(|(at, _)| *at <= now).map(|(_, key)| key.clone()) {
            self.flow.end_pause(&key);
        }
    }

    /// Starts the first events of a lane, for one transaction. It starts none unless the lane is ready.
    pub fn start_run(&mut self, key: &Arc<str>, events: usize) -> Vec<Work<M>> {
        // With two tasks for one event, the second success would finish the event after it.
        if self.lanes.get(key).is_none_or(|lane| lane.state != State::Ready) {
            return Vec::new();
        }
        self.flow.note_start(key);
        let retries = self.limits.retries;
        let Some(lane) = self.flow.make_idle(key) else { return Vec::new() };
        let work = |item: &Item<M>| Work {
            key: key.clone(),
            location: item.location,
            kind: item.kind.clone(),
            attempt: item.tries.record.attempts + 1,
            is_last_attempt: item.tries.record.is_next_try_last(retries, false),
            message: item.message.clone(),
        };
        let run: Vec<_> = lane.events.iter().take(events).map(work).collect();
        lane.state = State::Running(run.len());
        let started = Amount::of_stored(lane.events.iter().take(events));
        self.flow.loaded -= started;
        self.flow.running += run.len();
        self.flow.retrying_aggregates.extend(passed_aggregate(key).map(str::to_owned));
        run
    }

    /// Ends the pauses of failed events, in memory and in the database. Their next try is no attempt.
    pub fn retry_early(&mut self, early_retry: EarlyRetry) {
        for (_, key) in self.paused.clone() {
            let first = self.flow.first_mut(&key).filter(|first| early_retry.includes(&first.kind));
            if first.is_some_and(|first| first.tries.record.bring_forward(early_retry.is_after_outage)) {
                self.flow.end_pause(&key);
            }
        }
        if self.has_stored() {
            self.flow.commands.push_back(Command::RetryEarly(early_retry));
        }
    }

    /// Decides whether the current or next try of a lane's first event is one that was brought forward.
    pub fn set_early(&mut self, key: &str, is_early: bool) {
        if let Some(first) = self.flow.first_mut(key) {
            first.tries.record.is_early = is_early;
        }
    }
}

/// Where an event waits.
impl<M> Schedule<'_, M> {
    /// Lets the ready lanes of a queue wait in the database until [`Schedule::wake`].
    pub fn wait_for_handler(&mut self, queue: &Queue) {
        let keys: Vec<_> = self.ready_lanes_of(queue, |_| true).cloned().collect();
        for key in &keys {
            if let Some(first) = self.flow.first_mut(key) {
                first.reason = Some(no_handler_reason(&first.kind));
            }
            self.flow.set_aside(key, Some(WITHOUT_HANDLER));
        }
    }

    /// There may be a handler now for the events that wait for one.
    pub fn wake(&mut self) {
        // The command may overtake these.
        for tried in self.flow.to_store.iter_mut().filter_map(|event| event.tried.as_mut()) {
            if tried.reason.as_deref().is_some_and(is_no_handler_reason) {
                tried.next = tried.next.map(|_| Duration::ZERO);
            }
        }
        self.flow.commands.push_back(Command::Wake);
    }

    /// Stores the lanes that come from the stream, so that later messages can be read. It stops when the database has
    /// `most` events. A running lane follows when its handler has ended.
    pub fn clear_the_way(&mut self, now: Time, most: usize) {
        let flow = &mut *self.flow;
        let from_stream = flow.lanes.iter().filter(|(_, lane)| !lane.is_loaded());
        let mut lanes: Vec<_> = from_stream.map(|(key, lane)| (lane.turn, lane.state, key.clone())).collect();
        // The rows then have the order of the turns, which the next owner can follow.
        lanes.sort_unstable_by_key(|(turn, ..)| *turn);
        for (_, state, key) in lanes {
            match state {
                _ if flow.stored_events >= most => return,
                // If the running event fails, it has to be stored before the others.
                State::Running(_) => flow.lanes.get_mut(&key).into_iter().for_each(|lane| lane.is_in_the_way = true),
                State::Paused(pause_ends) => flow.set_aside(&key, Some(pause_ends.saturating_sub(now))),
                State::Ready | State::Idle => flow.move_to_backlog(&key),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{Arrived, Limits, Opened, Position, Retries};

    fn arrived(sequence: u64, key: &str) -> Arrived<()> {
        Arrived {
            position: Position { sequence, ..Position::default() },
            id: sequence.to_string().into(),
            key: key.into(),
            short_key: None,
            kind: "order.paid".into(),
            tenant: None,
            ignored: false,
            size: 1,
            message: Arc::new(()),
        }
    }

    #[test]
    fn events_that_wait_under_a_key_which_was_cut_off_hold_back_their_aggregate() {
        let (old, other) = ("a".repeat(500), "b".repeat(500));
        let opened = Opened { held: vec![old.as_str().into()], ..Opened::default() };
        let mut flow = Flow::new(opened, Limits::new(usize::MAX, Retries::default()));
        for (sequence, key) in (1..).zip([format!("{old}#1"), format!("{other}#1"), format!("{other}#2")]) {
            flow.read(arrived(sequence, &key));
        }
        assert_eq!((flow.stored_events(), flow.ready_lanes()), (2, 2));
    }

    #[test]
    fn a_lane_that_runs_cannot_be_started_again() {
        let mut flow = Flow::new(Opened::default(), Limits::new(usize::MAX, Retries::default()));
        let key = Arc::<str>::from("order");
        flow.read(arrived(1, &key));
        assert_eq!(flow.schedule().start_run(&key, 1).len(), 1);
        assert_eq!(flow.schedule().start_run(&key, 1).len(), 0);
    }
}
