//! Detects poison events (events that crash their worker) when a worker crashes together with its dispatcher.
//!
//! If both run in one container, no process survives to notice the missed heartbeats. The consumer's next owner
//! therefore reads the in-flight tasks from the *handover* (the state that each owner saves in the database), and
//! counts a crash for each task whose worker does not report back after the takeover (see [`RollCall`]). An event that
//! was running during a crash is a *suspect*.
//!
//! A killed process has no time to write that list, and writing it before every task would slow down all events. So
//! only an owner that takes over after such a crash *watches* tasks: it records them in the handover before it sends
//! them, like a write-ahead log. The poison event is still unfinished at that point, and is therefore among the first
//! events of its handler.

use std::collections::{BTreeMap, HashMap};
use std::mem::take;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::rules::Time;

use super::failure_history::{CrashCount, EventNumber, FailureHistory, event_number};
use super::handler::{HandlerId, stable_hash};
use super::roll_call::RollCall;
use super::tasks::WorkerTask;

/// After a crash, all tasks of a handler are watched for this long from its first task. Later, only suspects are.
const WATCH_PERIOD: Duration = Duration::from_secs(5);

/// The first event of a lane in an open task. Stored as JSON, which other versions of waljet read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct InFlightEvent {
    /// The hashes of the worker's address, and of the lane's key.
    worker: u64,
    key: u64,
    event: EventNumber,
    /// Whether a crash of the worker could be attributed to this event alone.
    is_only_suspect: bool,
}

#[derive(Debug, Default)]
pub(super) struct Crashes {
    /// The in-flight events that the previous owner recorded. Kept until the roll call is over.
    inherited: Vec<InFlightEvent>,
    /// Whether the previous owner ended without having been told to stop.
    has_owner_vanished: bool,
    /// Whether the previous owner crashed together with a worker.
    is_watching: bool,
    /// When each handler got its first task while watching.
    first_task_times: HashMap<HandlerId, Time>,
    /// Whether a task has started that the handover does not list, and that could also cause a crash.
    has_unwatched_task: bool,
    /// Whether [`Crashes::save`] has changed since [`Crashes::take_change`].
    has_changed: bool,
}

impl Crashes {
    pub(super) fn inherit(inherited: Vec<InFlightEvent>, has_owner_vanished: bool) -> Self {
        Self { inherited, has_owner_vanished, ..Self::default() }
    }

    /// Counts a crash for the events of workers that missed the roll call. Only the first call has an effect.
    pub(super) fn conclude(&mut self, roll_call: &RollCall, failure_history: &mut FailureHistory) {
        // Watch tasks from now on if the previous owner crashed, and one of its workers has disappeared with it.
        self.is_watching |= take(&mut self.has_owner_vanished) && !roll_call.has_found_all();
        for InFlightEvent { worker, key, event, is_only_suspect } in take(&mut self.inherited) {
            self.has_changed = true;
            if roll_call.misses(worker) {
                failure_history.note_crash(key, event, is_only_suspect);
            }
        }
    }

    /// Records the start of a task. Returns whether the task has to be written to the handover before it is sent.
    pub(super) fn note_start(&mut self, handler_id: HandlerId, crash_count: CrashCount, now: Time) -> bool {
        if !self.is_watching {
            return false;
        }
        let is_in_watch_period = now < *self.first_task_times.entry(handler_id).or_insert(now) + WATCH_PERIOD;
        let is_watched = is_in_watch_period || crash_count > CrashCount::None;
        // The first unwatched task also changes the handover: a watched event may then no longer be the only suspect.
        self.has_changed |= is_watched || !self.has_unwatched_task;
        self.has_unwatched_task |= !is_watched;
        is_watched
    }

    pub(super) fn note_end(&mut self, task: &WorkerTask) {
        self.has_changed |= task.is_watched;
    }

    /// Records that all open tasks are watched from now on, and that no further task will start.
    pub(super) fn note_all_watched(&mut self) {
        self.has_unwatched_task = false;
    }

    pub(super) fn take_change(&mut self) -> bool {
        take(&mut self.has_changed)
    }

    /// Returns the in-flight events that the next owner needs if the workers of these tasks crash.
    pub(super) fn save<'a>(&self, watched: impl Iterator<Item = &'a WorkerTask>) -> Vec<InFlightEvent> {
        let mut by_worker = BTreeMap::<u64, Vec<&WorkerTask>>::new();
        watched.for_each(|task| by_worker.entry(stable_hash(&task.address)).or_default().push(task));
        let mut saved = self.inherited.clone();
        // If a worker crashes, its task with the most earlier crashes is the likely cause. An event is the only suspect
        // if it is alone in that task, and no other task of the worker is just as likely.
        for (worker, tasks) in by_worker {
            let highest = tasks.iter().map(|task| task.crash_count).max().unwrap_or_default();
            // Unwatched tasks have no earlier crashes, so they are rivals only if the watched ones have none either.
            let has_rival = tasks.iter().filter(|task| task.crash_count == highest).count() > 1
                || (highest == CrashCount::None && self.has_unwatched_task);
            for task in tasks {
                let is_only_suspect = task.crash_count == highest && !has_rival && task.locations().count() == 1;
                saved.extend(task.first_events().map(|(key, location)| InFlightEvent {
                    worker,
                    key: stable_hash(key),
                    event: event_number(location),
                    is_only_suspect,
                }));
            }
        }
        saved
    }
}
