//! The change of ownership: the steps of [`Dispatch`] for the handover, for long jobs, and for a graceful shutdown.
//!
//! The *owner* is the one dispatcher that serves a consumer. It saves its limits and workers in the database as a
//! *handover* for the next owner, including the *watched* tasks, which may crash their workers. *Long jobs* are tasks
//! that keep running under the next owner. A shutdown calls `stop`, waits for `is_drained`, and then calls `release`.
//!
//! A new owner normally begins with a *roll call*: it starts no task until the previous owner's workers have reported
//! what they still run. Those calls are *inherited*, and count against the new owner's concurrency limits.

use waljet_engine::database::{HandoverChange, JobChanges, JobTable};
use waljet_engine::protocol::DEFAULT_SILENCE_TIMEOUT;
use waljet_engine::rules::{KeyedScheduler, Time};

use super::clock::Clock;
use super::long_jobs::{LongJobOptions, RunningJobs};
use super::tasks::WorkerTask;
use super::{Dispatch, Handover, ListedTask};

/// Why an owner stops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The dispatcher was told to stop. Its workers may outlive its process.
    #[default]
    Alone,
    /// The dispatcher and its workers were told to stop. The workers end with its process at the latest.
    WithWorkers,
    /// The worker process that runs together with the dispatcher has exited unexpectedly.
    AfterWorkerExit,
}

impl<M> Dispatch<M> {
    /// Returns the handover to write for the next owner, if it has changed. It includes all watched tasks assigned so
    /// far.
    pub(crate) fn take_handover(&mut self, now: Time) -> Option<HandoverChange> {
        if self.failure_history.take_change() {
            self.handover.mark_outdated();
        }
        if self.crashes.take_change() {
            self.handover.mark_urgent();
        }
        self.handover.is_due(now).then(|| self.write_handover(self.own_handover(), now))
    }

    /// Records whether the database has a usable log of waits.
    pub(crate) fn note_wait_log(&mut self, has_log: bool) {
        self.handover.note_log(has_log);
    }

    fn write_handover(&mut self, own: Handover, now: Time) -> HandoverChange {
        self.handover.write(own, Clock { now, ..self.clock }, &self.admissions, &self.workers)
    }

    /// Returns the parts of the handover that its writer does not add.
    fn own_handover(&self) -> Handover {
        let watched = self.tasks.all_open().filter(|task| task.is_watched && !self.is_told_to_stop(task));
        Handover {
            in_flight: self.crashes.save(watched),
            is_active: !self.is_planned_stop(),
            is_by_tenant: self.declared.is_by_tenant(),
            suspects: self.failure_history.save(),
            ..Handover::default()
        }
    }

    /// Returns whether the worker of a task may be killed at any time, through no fault of its events.
    pub(super) fn is_told_to_stop(&self, task: &WorkerTask) -> bool {
        self.is_planned_stop() || self.workers.get(&task.address).is_some_and(|worker| worker.concurrency() == 0)
    }

    /// Returns whether this owner is stopping on purpose, and not because its worker has crashed.
    fn is_planned_stop(&self) -> bool {
        matches!(self.stop, Some(Stop::Alone | Stop::WithWorkers))
    }

    /// Begins to stop. [`Dispatch::assign`] must not be called any more.
    pub(crate) fn stop(&mut self, stop: Stop, now: Time) {
        self.clock.now = now;
        self.stop = Some(stop);
        self.handover.mark_urgent();
        // The worker has crashed, so the next owner has to learn of all open tasks as possible causes.
        if stop == Stop::AfterWorkerExit {
            self.tasks.watch_all();
            self.crashes.note_all_watched();
        }
        for (task, rows, options) in self.tasks.long_jobs(&self.workers, self.clock) {
            // `max_silence` is how long the next owner waits for news of the job. If the worker stops with this
            // process, the default is enough: this process reports the job as alive even while the worker is blocked,
            // so the end of those reports means that the worker is gone as well.
            let max_silence = if stop == Stop::Alone { options.max_silence } else { DEFAULT_SILENCE_TIMEOUT };
            self.job_writer.record(task.number, rows, &LongJobOptions { max_silence, ..options });
        }
    }

    /// Returns whether nothing runs that another owner could not take over.
    pub(crate) fn is_drained(&self) -> bool {
        self.job_writer.can_release(self.tasks.all().count())
    }

    /// Ends the ownership after draining. Returns the last handover, and the jobs that this process keeps reporting on.
    pub(crate) fn release(mut self, now: Time) -> (HandoverChange, RunningJobs) {
        let mut handover = self.own_handover();
        // The next owner can skip its roll call if only long jobs still run: this owner has stopped on purpose, its own
        // roll call is over, and no worker runs a task of an even earlier owner.
        let knows_all_calls = self.roll_call.end(now).is_none() && !self.workers.have_inherited_tasks();
        handover.is_drained = knows_all_calls && self.is_planned_stop() && handover.in_flight.is_empty();
        self.jobs.keep_reachable();
        for (task, _, options) in self.tasks.long_jobs(&self.workers, self.clock) {
            self.jobs.add(self.job_writer.ticket(task.number), options, task.address.clone());
        }
        self.handover.mark_outdated();
        (self.write_handover(handover, now), self.jobs)
    }

    /// Returns the changes for the table of jobs, if a sync is due. Pass the result to [`Dispatch::finish_job_sync`].
    pub(crate) fn begin_job_sync(&mut self) -> Option<JobChanges> {
        self.job_writer.begin_sync(self.clock.tick, &self.jobs)
    }

    /// Applies the table of jobs. With `None` the table is unusable, and all tasks have to end before the owner stops.
    pub(crate) fn finish_job_sync(&mut self, lanes: &mut KeyedScheduler<M>, table: Option<JobTable>) {
        self.job_writer.finish_sync(table.as_ref());
        self.jobs.read(&table.unwrap_or_default().jobs, self.clock.tick);
        self.update_inherited_jobs(lanes);
    }

    /// Reserves the events of inherited jobs, and queues the jobs that have ended for a commit check.
    pub(super) fn update_inherited_jobs(&mut self, lanes: &mut KeyedScheduler<M>) {
        if self.jobs.is_empty() {
            return;
        }
        self.jobs.reserve_events(&mut lanes.schedule());
        for job in self.jobs.take_ended() {
            self.job_writer.revoke(job.ticket);
            if let Some(pause) = job.outcome.response.pause() {
                self.pause(job.options.permit, pause);
            }
            self.tasks.adopt(job, lanes.limits.retries);
            self.count_inherited_calls();
        }
    }

    /// Returns whether a task is fenced off: it belongs to another owner, which has not handed it over.
    pub(crate) fn is_revoked(&self, task: &ListedTask) -> bool {
        task.id.is_some() && !self.jobs.includes(task)
    }

    /// Counts the running calls that are not open tasks of this owner against the limits.
    pub(super) fn count_inherited_calls(&mut self) {
        self.admissions.count_inherited_calls(self.workers.inherited_calls().chain(self.jobs.labels()));
        self.scheduler.reset();
    }
}
