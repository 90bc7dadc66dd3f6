//! Which events were running when a worker died together with its dispatcher.
//!
//! In one container, nobody survives to notice the worker's silence. So the next owner does that: it reads the open
//! tasks in the handover, and blames those of the workers that miss its roll call.
//!
//! A kill leaves no time to write that list, and writing it before each task would slow all events down. So only an
//! owner that follows such a crash *watches* tasks: it writes them down before it sends them. A poison event is
//! unfinished then, and thus among the first events of its handler.

use std::collections::{BTreeMap, HashMap};
use std::mem::take;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::rules::Time;

use super::blame::{Blame, EventNumber, Suspicion, event_number};
use super::handler::{GateId, stable_hash};
use super::roll_call::RollCall;
use super::tasks::Task;

/// After a crash, a handler's tasks are watched for so long from its first one. Later, only suspects are.
const WATCHED_FOR: Duration = Duration::from_secs(5);

/// The first event of a lane in an open task. It is stored as JSON, which other versions of the program read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct InFlight {
    /// The hashes of the worker's address, and of the lane's key.
    worker: u64,
    key: u64,
    event: EventNumber,
    is_only_suspect: bool,
}

#[derive(Debug, Default)]
pub(super) struct Crashes {
    /// What the last owner has left, until the roll call is over.
    inherited: Vec<InFlight>,
    has_owner_vanished: bool,
    /// Whether the last owner has vanished together with a worker.
    is_watching: bool,
    first_tasks: HashMap<GateId, Time>,
    has_unwatched_task: bool,
    /// Whether [`Crashes::save`] has changed since [`Crashes::take_change`].
    has_changed: bool,
}

impl Crashes {
    pub(super) fn inherit(inherited: Vec<InFlight>, has_owner_vanished: bool) -> Self {
        Self { inherited, has_owner_vanished, ..Self::default() }
    }

    /// Takes the result of the roll call. Only the first call has an effect.
    pub(super) fn conclude(&mut self, roll_call: &RollCall, blame: &mut Blame) {
        self.is_watching |= take(&mut self.has_owner_vanished) && !roll_call.has_found_all();
        for InFlight { worker, key, event, is_only_suspect } in take(&mut self.inherited) {
            self.has_changed = true;
            if roll_call.misses(worker) {
                blame.note_crash(key, event, is_only_suspect);
            }
        }
    }

    /// A task starts. Returns whether it is watched.
    pub(super) fn note_start(&mut self, gate: GateId, suspicion: Suspicion, now: Time) -> bool {
        if !self.is_watching {
            return false;
        }
        let is_early = now < *self.first_tasks.entry(gate).or_insert(now) + WATCHED_FOR;
        let is_watched = is_early || suspicion > Suspicion::None;
        self.has_changed |= is_watched || !self.has_unwatched_task;
        self.has_unwatched_task |= !is_watched;
        is_watched
    }

    pub(super) fn note_end(&mut self, task: &Task) {
        self.has_changed |= task.is_watched;
    }

    /// All open tasks are watched from now on, and no further one starts.
    pub(super) fn note_all_watched(&mut self) {
        self.has_unwatched_task = false;
    }

    pub(super) fn take_change(&mut self) -> bool {
        take(&mut self.has_changed)
    }

    /// Returns what a successor has to know if the workers of these tasks die.
    pub(super) fn save<'a>(&self, watched: impl Iterator<Item = &'a Task>) -> Vec<InFlight> {
        let mut by_worker = BTreeMap::<u64, Vec<&Task>>::new();
        watched.for_each(|task| by_worker.entry(stable_hash(&task.address)).or_default().push(task));
        let mut saved = self.inherited.clone();
        for (worker, tasks) in by_worker {
            let highest = tasks.iter().map(|task| task.suspicion).max().unwrap_or_default();
            let has_rival = tasks.iter().filter(|task| task.suspicion == highest).count() > 1
                || (highest == Suspicion::None && self.has_unwatched_task);
            for task in tasks {
                let is_only_suspect = task.suspicion == highest && !has_rival && task.locations().count() == 1;
                saved.extend(task.first_events().map(|(key, location)| InFlight {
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
