//! The tasks that a stopping dispatcher (the consumer's *owner*) leaves to its successor, and those that it takes over.
//!
//! Only *long jobs* change owners: tasks with a long timeout, whose events are all stored in the database.

use waljet_engine::rules::{EventLocation, Retries};

use super::super::clock::Clock;
use super::super::handler::stable_hash;
use super::super::long_jobs::{EndedJob, LongJobOptions};
use super::super::request::{JobOutcome, TaskResponse};
use super::super::workers::{LONG_JOB_THRESHOLD, Workers};
use super::{LaneRun, Tasks, WorkerTask};

impl Tasks {
    /// Marks all open tasks as watched, so that they are saved for the next owner as possible causes of a crash.
    pub(in super::super) fn watch_all(&mut self) {
        self.open.values_mut().for_each(|task| task.is_watched = true);
    }

    /// Returns the open tasks that can outlive this owner, each with the rows of its events.
    pub(in super::super) fn long_jobs(
        &self,
        workers: &Workers,
        clock: Clock,
    ) -> Vec<(&WorkerTask, Vec<i64>, LongJobOptions)> {
        let row = |location| if let EventLocation::Stored(row) = location { Some(row) } else { None };
        let long_running = self.open.values().filter(|task| task.timeout > LONG_JOB_THRESHOLD);
        long_running
            .filter_map(|task| {
                // Leave out a task if any of its events has no row.
                let rows: Vec<_> = task.locations().map(row).collect::<Option<_>>()?;
                let worker = workers.get(&task.address)?;
                let mut permit = task.permit;
                // The next owner runs its own half-open probes.
                permit.is_probe = false;
                let options = LongJobOptions {
                    worker: stable_hash(&task.address),
                    events: rows.len(),
                    permit,
                    attempts: task.retries.attempts,
                    retry_for: task.retries.retry_for,
                    backoff: task.retries.backoff,
                    on_dead: task.retries.on_dead,
                    is_last_attempt: task.is_last_attempt,
                    timeout: task.timeout,
                    took: clock.now.saturating_sub(task.started),
                    ticks_left: task.last_tick(worker).saturating_sub(clock.tick),
                    max_silence: worker.options().max_silence,
                };
                Some((task, rows, options))
            })
            .collect()
    }

    /// Converts a former owner's job into an ended task, so that its events get a commit check.
    pub(in super::super) fn adopt(&mut self, job: EndedJob, declared: Retries) {
        let EndedJob { options, address, runs, outcome: JobOutcome { response, stack }, .. } = job;
        let LongJobOptions { attempts, retry_for, backoff, on_dead, .. } = options;
        let task = WorkerTask {
            address,
            permit: options.permit,
            retries: Retries { attempts, retry_for, backoff, on_dead, ..declared },
            is_last_attempt: options.is_last_attempt,
            runs: runs.into_iter().map(|(key, locations)| LaneRun { key, locations, done: 0 }).collect(),
            stack,
            took: options.took,
            ..WorkerTask::default()
        };
        // If only some of the job's events are loaded, treat it as lost. Otherwise the failure of a whole batch could
        // count against the one event that is in memory.
        let response = if task.locations().count() == options.events { response } else { TaskResponse::Lost };
        if !task.runs.is_empty() {
            self.ended.push((task, response));
        }
    }
}
