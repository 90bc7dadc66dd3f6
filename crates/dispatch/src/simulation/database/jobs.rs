//! Models the table of long jobs, `waljet.consumer_job`. An owner's epoch stands in for its random number.

use waljet_engine::database::{JobChanges, JobReport, JobTable, NewJob, StoredJob, TicketId};
use waljet_engine::rules::EventLocation;

use super::{SimDatabase, SimTransaction};

#[derive(Debug)]
pub(super) struct JobRow {
    job: NewJob,
    is_revoked: bool,
    /// How often a former owner has reported the job. It stands in for the time of the last report.
    reports: i64,
    outcome: Option<Vec<u8>>,
}

pub(in super::super) fn ticket(epoch: u64, task: u64) -> TicketId {
    TicketId { owner_lock: epoch.cast_signed(), task }
}

impl SimDatabase {
    /// Returns whether a claim belongs to a long job, and is therefore exempt from fencing.
    pub(super) fn is_job(&self, SimTransaction { epoch, task, location }: SimTransaction) -> bool {
        let valid = self.jobs.get(&ticket(epoch, task)).filter(|row| !row.is_revoked);
        valid.is_some_and(|row| row.job.events.iter().any(|number| location == EventLocation::Stored(*number)))
    }

    /// Applies the changes, and returns the table. Returns `None` to a former owner.
    pub(in super::super) fn sync_jobs(&mut self, epoch: u64, changes: JobChanges) -> Option<JobTable> {
        if epoch != self.epoch {
            return None;
        }
        self.delete_revoked_jobs();
        for ticket in changes.revoked {
            self.jobs.entry(ticket).and_modify(|row| row.is_revoked = true);
        }
        for job in changes.added {
            self.jobs.insert(job.ticket, JobRow { job, is_revoked: false, reports: 0, outcome: None });
        }
        let has_fenced_transaction = self.open.iter().any(|open| !self.exempt.contains(open));
        Some(JobTable { jobs: self.valid_jobs(), has_fenced_transaction })
    }

    /// Deletes the revoked jobs, and terminates their transactions.
    pub(super) fn delete_revoked_jobs(&mut self) {
        self.open.retain(|open| self.jobs.get(&ticket(open.epoch, open.task)).is_none_or(|row| !row.is_revoked));
        self.jobs.retain(|_, row| !row.is_revoked);
    }

    /// Returns the jobs that are not revoked, each with those of its events that still have a row.
    pub(super) fn valid_jobs(&self) -> Vec<StoredJob> {
        let event = |number: &i64| Some((self.rows.get(number)?.key.clone(), *number));
        let stored = |JobRow { job, reports, outcome, .. }: &JobRow| StoredJob {
            ticket: job.ticket,
            events: job.events.iter().filter_map(event).collect(),
            terms: job.terms.clone(),
            reported_at: *reports,
            outcome: outcome.clone(),
        };
        self.jobs.values().filter(|row| !row.is_revoked).map(stored).collect()
    }

    pub(in super::super) fn report_jobs(&mut self, reports: Vec<JobReport>) {
        for JobReport { ticket, outcome } in reports {
            if let Some(row) = self.jobs.get_mut(&ticket).filter(|row| row.outcome.is_none()) {
                (row.reports, row.outcome) = (row.reports + 1, outcome);
            }
        }
    }
}
