//! What passes between two owners: the steps of [`Dispatch`] for the handover, for long jobs, and for its stop.

use waljet_engine::database::{HandoverChange, JobChanges, JobTable};
use waljet_engine::protocol::DEFAULT_SILENCE;
use waljet_engine::rules::{Flow, Time};

use super::clock::Clock;
use super::long_jobs::{JobTerms, RunningJobs};
use super::tasks::Task;
use super::{Dispatch, Handover, Listed};

/// Why an owner stops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stop {
    /// It was told to. Its workers may outlive its process.
    #[default]
    Alone,
    /// It was told to, and so were its workers. They end with its process at the latest.
    WithWorkers,
    /// The worker beside it has exited without being told to.
    AfterWorkerExit,
}

impl<M> Dispatch<M> {
    /// Returns what to write for the successor, if that has changed. It has all watched tasks that are assigned.
    pub(crate) fn take_handover(&mut self, now: Time) -> Option<HandoverChange> {
        if self.blame.take_change() {
            self.handover.mark_outdated();
        }
        if self.crashes.take_change() {
            self.handover.mark_urgent();
        }
        self.handover.is_due(now).then(|| self.write_handover(self.own_handover(), now))
    }

    /// Takes the database's answer to whether the log of waits can be used.
    pub(crate) fn note_wait_log(&mut self, has_log: bool) {
        self.handover.note_log(has_log);
    }

    fn write_handover(&mut self, own: Handover, now: Time) -> HandoverChange {
        self.handover.write(own, Clock { now, ..self.clock }, &self.gates, &self.workers)
    }

    /// Returns the parts of the handover that its writer does not add.
    fn own_handover(&self) -> Handover {
        let watched = self.tasks.all_open().filter(|task| task.is_watched && !self.is_told_to_stop(task));
        Handover {
            in_flight: self.crashes.save(watched),
            is_active: !self.is_deployment(),
            is_by_tenant: self.declared.is_by_tenant(),
            suspects: self.blame.save(),
            ..Handover::default()
        }
    }

    /// Returns whether the worker of a task may be killed at any time, through no fault of its events.
    pub(super) fn is_told_to_stop(&self, task: &Task) -> bool {
        self.is_deployment() || self.workers.get(&task.address).is_some_and(|worker| worker.concurrency() == 0)
    }

    fn is_deployment(&self) -> bool {
        matches!(self.stop, Some(Stop::Alone | Stop::WithWorkers))
    }

    /// Begins to stop. [`Dispatch::assign`] must not be called any more.
    pub(crate) fn stop(&mut self, stop: Stop, now: Time) {
        self.clock.now = now;
        self.stop = Some(stop);
        self.handover.mark_urgent();
        if stop == Stop::AfterWorkerExit {
            self.tasks.watch_all();
            self.crashes.note_all_watched();
        }
        for (task, rows, terms) in self.tasks.long_jobs(&self.workers, self.clock) {
            // This process reports a blocked worker as alive. If the reports end, a worker beside it is gone, too.
            let max_silence = if stop == Stop::Alone { terms.max_silence } else { DEFAULT_SILENCE };
            self.job_writer.record(task.number, rows, &JobTerms { max_silence, ..terms });
        }
    }

    /// Returns whether nothing runs that another owner could not take over.
    pub(crate) fn is_drained(&self) -> bool {
        self.job_writer.can_leave(self.tasks.all().count())
    }

    /// Ends an owner that is drained. Returns its last handover, and the jobs about which it has to report.
    pub(crate) fn leave(mut self, now: Time) -> (HandoverChange, RunningJobs) {
        let mut handover = self.own_handover();
        let knows_all_calls = self.roll_call.end(now).is_none() && !self.workers.have_inherited_tasks();
        handover.is_drained = knows_all_calls && self.is_deployment() && handover.in_flight.is_empty();
        self.jobs.keep_audible();
        for (task, _, terms) in self.tasks.long_jobs(&self.workers, self.clock) {
            self.jobs.add(self.job_writer.ticket(task.number), terms, task.address.clone());
        }
        self.handover.mark_outdated();
        (self.write_handover(handover, now), self.jobs)
    }

    /// Returns the changes for the table of jobs, if it is time for that. Answer with [`Dispatch::finish_job_sync`].
    pub(crate) fn begin_job_sync(&mut self) -> Option<JobChanges> {
        self.job_writer.begin_sync(self.clock.beat, &self.jobs)
    }

    /// Takes the table of jobs, or `None` if it cannot be used. All tasks then have to end before the owner does.
    pub(crate) fn finish_job_sync(&mut self, flow: &mut Flow<M>, table: Option<JobTable>) {
        self.job_writer.finish_sync(table.as_ref());
        self.jobs.read(&table.unwrap_or_default().jobs, self.clock.beat);
        self.follow_jobs(flow);
    }

    /// Holds the events of the inherited jobs, and asks for a verdict on those that have ended.
    pub(super) fn follow_jobs(&mut self, flow: &mut Flow<M>) {
        if self.jobs.is_empty() {
            return;
        }
        self.jobs.hold_events(&mut flow.schedule());
        for job in self.jobs.take_ended() {
            self.job_writer.revoke(job.ticket);
            if let Some(pause) = job.outcome.answer.pause() {
                self.pause(job.terms.pass, pause);
            }
            self.tasks.adopt(job, flow.limits.retries);
            self.count_inherited_calls();
        }
    }

    /// Returns whether a task can have no effect any more: it is from another owner, which has not handed it over.
    pub(crate) fn is_revoked(&self, task: &Listed) -> bool {
        task.id.is_some() && !self.jobs.includes(task)
    }

    /// Lets the limits count the calls that are no open tasks of this owner.
    pub(super) fn count_inherited_calls(&mut self) {
        self.gates.count_inherited_calls(self.workers.inherited_calls().chain(self.jobs.labels()));
        self.scheduler.begin_again();
    }
}
