//! A restricted view of the scheduler, which decides only when an event starts and where it waits until then. Events
//! wait in *lanes*, one FIFO queue for each key (an aggregate), and a lane can be *spilled* to the database.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use waljet_schema::waiting::{is_no_handler_reason, no_handler_reason};

use super::super::lane::{Item, LaneState};
use super::super::{QueueId, Time};
use super::{EarlyRetry, KeyedScheduler, MemoryUsage, StorageCommand, Work, passed_aggregate};

/// How long an event without a handler waits before it is checked again, unless a new worker wakes it.
const NO_HANDLER_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// A view of the scheduler for code that must not finish or discard an event.
///
/// The view can read all of the scheduler's state. It can start an event, retry it early, and move it between memory
/// and the database. So a bug in the calling code can delay an event, but cannot lose one or advance the position past
/// it. The methods about queues are in the `backlog` module.
#[derive(Debug)]
pub struct SchedulerView<'a, M> {
    pub(super) scheduler: &'a mut KeyedScheduler<M>,
}

// There is no `DerefMut`, on purpose.
impl<M> Deref for SchedulerView<'_, M> {
    type Target = KeyedScheduler<M>;

    fn deref(&self) -> &KeyedScheduler<M> {
        self.scheduler
    }
}

/// When an event starts.
impl<M> SchedulerView<'_, M> {
    /// Requeues the lanes whose pause has expired.
    pub fn resume(&mut self, now: Time) {
        while let Some(key) = self.paused.first().filter(|(at, _)| *at <= now).map(|(_, key)| key.clone()) {
            self.scheduler.end_pause(&key);
        }
    }

    /// Starts the first `events` events of a lane, for one transaction. Starts nothing unless the lane is ready.
    pub fn start_run(&mut self, key: &Arc<str>, events: usize) -> Vec<Work<M>> {
        // If a running lane started again, two tasks would have the same first event. Each success removes the lane's
        // first event, so the second success would remove one that has never run.
        if self.lanes.get(key).is_none_or(|lane| lane.state != LaneState::Ready) {
            return Vec::new();
        }
        self.scheduler.note_start(key);
        let retries = self.limits.retries;
        let Some(lane) = self.scheduler.make_idle(key) else { return Vec::new() };
        let work = |item: &Item<M>| Work {
            key: key.clone(),
            location: item.location,
            kind: item.kind.clone(),
            attempt: item.tries.record.attempts + 1,
            is_last_attempt: item.tries.record.is_next_try_last(retries, false),
            message: item.message.clone(),
        };
        let run: Vec<_> = lane.events.iter().take(events).map(work).collect();
        lane.state = LaneState::Running(run.len());
        let started = MemoryUsage::of_stored(lane.events.iter().take(events));
        self.scheduler.loaded -= started;
        self.scheduler.running += run.len();
        self.scheduler.retrying_aggregates.extend(passed_aggregate(key).map(str::to_owned));
        run
    }

    /// Retries failed events early, both in memory and in the database. The early retry does not count as an attempt.
    pub fn retry_early(&mut self, early_retry: EarlyRetry) {
        for (_, key) in self.paused.clone() {
            let first = self.scheduler.first_mut(&key).filter(|first| early_retry.includes(&first.kind));
            if first.is_some_and(|first| first.tries.record.bring_forward(early_retry.is_after_outage)) {
                self.scheduler.end_pause(&key);
            }
        }
        if self.has_stored() {
            self.scheduler.commands.push_back(StorageCommand::RetryEarly(early_retry));
        }
    }

    /// Sets whether the current or next run of a lane's first event is an early retry, which uses no attempt.
    pub fn set_early(&mut self, key: &str, is_early: bool) {
        if let Some(first) = self.scheduler.first_mut(key) {
            first.tries.record.is_early = is_early;
        }
    }
}

/// Where an event waits.
impl<M> SchedulerView<'_, M> {
    /// Lets the ready lanes of a queue wait in the database until [`SchedulerView::wake`].
    pub fn wait_for_handler(&mut self, queue: &QueueId) {
        let keys: Vec<_> = self.ready_lanes_of(queue, |_| true).cloned().collect();
        for key in &keys {
            if let Some(first) = self.scheduler.first_mut(key) {
                first.reason = Some(no_handler_reason(&first.kind));
            }
            self.scheduler.spill_lane(key, Some(NO_HANDLER_RETRY_DELAY));
        }
    }

    /// Makes the events that wait for a handler due, because a handler may now exist.
    pub fn wake(&mut self) {
        // The `Wake` command changes only existing rows, and may run before the events in `to_store` are written. So
        // those are made due here.
        for tried in self.scheduler.to_store.iter_mut().filter_map(|event| event.tried.as_mut()) {
            if tried.reason.as_deref().is_some_and(is_no_handler_reason) {
                tried.next = tried.next.map(|_| Duration::ZERO);
            }
        }
        self.scheduler.commands.push_back(StorageCommand::Wake);
    }

    /// Spills the lanes that come from the stream to the database, so that later messages can be read. Stops when the
    /// database has `max_stored` events. A running lane is spilled when its handler has finished.
    pub fn spill_stream_lanes(&mut self, now: Time, max_stored: usize) {
        let scheduler = &mut *self.scheduler;
        let from_stream = scheduler.lanes.iter().filter(|(_, lane)| !lane.is_loaded());
        let mut lanes: Vec<_> = from_stream.map(|(key, lane)| (lane.turn, lane.state, key.clone())).collect();
        // Insert the rows in queue order, so that the next owner serves them in the same order.
        lanes.sort_unstable_by_key(|(turn, ..)| *turn);
        for (_, state, key) in lanes {
            match state {
                _ if scheduler.stored_events >= max_stored => return,
                // A running lane is only flagged. If its event fails, that event must be stored before the later ones.
                LaneState::Running(_) => {
                    scheduler.lanes.get_mut(&key).into_iter().for_each(|lane| lane.must_spill = true);
                }
                LaneState::Paused(pause_ends) => scheduler.spill_lane(&key, Some(pause_ends.saturating_sub(now))),
                LaneState::Ready | LaneState::Idle => scheduler.move_to_backlog(&key),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{Arrived, Opened, Position, Retries, SchedulerLimits};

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
        // An older version has stored an event under the truncated key `old`. The new event of that aggregate is stored
        // behind it, while the two keys without stored events each get a lane.
        let (old, other) = ("a".repeat(500), "b".repeat(500));
        let opened = Opened { held: vec![old.as_str().into()], ..Opened::default() };
        let mut scheduler = KeyedScheduler::new(opened, SchedulerLimits::new(usize::MAX, Retries::default()));
        for (sequence, key) in (1..).zip([format!("{old}#1"), format!("{other}#1"), format!("{other}#2")]) {
            scheduler.accept_message(arrived(sequence, &key));
        }
        assert_eq!((scheduler.stored_events(), scheduler.ready_lanes()), (2, 2));
    }

    #[test]
    fn a_lane_that_runs_cannot_be_started_again() {
        let mut scheduler =
            KeyedScheduler::new(Opened::default(), SchedulerLimits::new(usize::MAX, Retries::default()));
        let key = Arc::<str>::from("order");
        scheduler.accept_message(arrived(1, &key));
        assert_eq!(scheduler.schedule().start_run(&key, 1).len(), 1);
        assert_eq!(scheduler.schedule().start_run(&key, 1).len(), 0);
    }
}
