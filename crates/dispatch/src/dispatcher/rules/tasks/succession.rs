//! The tasks that an owner leaves to its successor, and those that it takes over.

use waljet_engine::rules::{EventLocation, Retries};

use super::super::clock::Clock;
use super::super::handler::stable_hash;
use super::super::long_jobs::{EndedJob, JobTerms};
use super::super::request::{Answer, JobOutcome};
use super::super::workers::{SLOW, Workers};
use super::{Run, Task, Tasks};

impl Tasks {
    /// Lets the handover name all open tasks.
    pub(in super::super) fn watch_all(&mut self) {
        self.open.values_mut().for_each(|task| task.is_watched = true);
    }

    /// Returns the open tasks that can outlive this owner, each with the rows of its events.
    pub(in super::super) fn long_jobs(&self, workers: &Workers, clock: Clock) -> Vec<(&Task, Vec<i64>, JobTerms)> {
        let row = |location| if let EventLocation::Stored(row) = location { Some(row) } else { None };
        let slow = self.open.values().filter(|task| task.timeout > SLOW);
        slow.filter_map(|task| {
            let rows: Vec<_> = task.locations().map(row).collect::<Option<_>>()?;
            let worker = workers.get(&task.address)?;
            let mut pass = task.pass;
            // The next owner has trials of its own.
            pass.is_trial = false;
            let terms = JobTerms {
                worker: stable_hash(&task.address),
                events: rows.len(),
                pass,
                attempts: task.retries.attempts,
                retry_for: task.retries.retry_for,
                backoff: task.retries.backoff,
                on_dead: task.retries.on_dead,
                is_last_attempt: task.is_last_attempt,
                timeout: task.timeout,
                took: clock.now.saturating_sub(task.started),
                beats_left: task.last_beat(worker).saturating_sub(clock.beat),
                max_silence: worker.options().max_silence,
            };
            Some((task, rows, terms))
        })
        .collect()
    }

    /// Makes an ended task of a former owner's job, so that the database is asked about its events.
    pub(in super::super) fn adopt(&mut self, job: EndedJob, declared: Retries) {
        let EndedJob { terms, address, runs, outcome: JobOutcome { answer, stack }, .. } = job;
        let JobTerms { attempts, retry_for, backoff, on_dead, .. } = terms;
        let task = Task {
            address,
            pass: terms.pass,
            retries: Retries { attempts, retry_for, backoff, on_dead, ..declared },
            is_last_attempt: terms.is_last_attempt,
            runs: runs.into_iter().map(|(key, locations)| Run { key, locations, done: 0 }).collect(),
            stack,
            took: terms.took,
            ..Task::default()
        };
        // The failure of a batch must not count against the only one of its events that is loaded.
        let answer = if task.locations().count() == terms.events { answer } else { Answer::Lost };
        if !task.runs.is_empty() {
            self.ended.push((task, answer));
        }
    }
}
