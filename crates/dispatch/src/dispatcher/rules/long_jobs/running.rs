//! Whether the long jobs of a former owner still run, and which events wait for them.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::database::{JobReport, StoredJob, TicketId};
use waljet_engine::rules::{EventLocation, Item, OnDead, Schedule};

use super::super::clock::{Beat, HEARTBEAT};
use super::super::gates::Pass;
use super::super::handler::{Label, stable_hash};
use super::super::request::{Answer, JobOutcome, Listed, Request, TaskId, WorkerAddress};

/// A job that has failed waits for so many beats until its events are loaded. After that, its failure does not count.
const LONGEST_LOAD: Beat = 60;

/// What the next owner has to know about a job. It is stored as JSON, which other versions of the program read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in super::super) struct JobTerms {
    /// The hash of its worker's address.
    pub(in super::super) worker: u64,
    pub(in super::super) events: usize,
    pub(in super::super) pass: Pass,
    pub(in super::super) attempts: u32,
    pub(in super::super) retry_for: Option<Duration>,
    pub(in super::super) backoff: Option<Duration>,
    pub(in super::super) on_dead: OnDead,
    pub(in super::super) is_last_attempt: bool,
    pub(in super::super) timeout: Duration,
    /// For how long it has run, and for how many more beats it may.
    pub(in super::super) took: Duration,
    pub(in super::super) beats_left: Beat,
    /// It is given up after so long without a sign of life.
    pub(in super::super) max_silence: Duration,
}

/// The jobs that this process follows without having a task for them.
#[derive(Debug, Default)]
pub(crate) struct RunningJobs {
    all: BTreeMap<TaskId, Job>,
    /// Counts only the beats in which signs of life could arrive, both from workers and from the database.
    beat: Beat,
    /// The owner's beat at the last reading of the table.
    read_at: Beat,
}

#[derive(Debug)]
struct Job {
    ticket: TicketId,
    terms: JobTerms,
    /// Set if its worker's requests reach this process.
    address: Option<WorkerAddress>,
    last_request: Beat,
    /// When its worker has last listed it, or a former owner has reported that.
    last_sign: Beat,
    reported_at: i64,
    /// The rows of the lanes that the flow has not loaded yet.
    expected: BTreeMap<Arc<str>, Vec<EventLocation>>,
    /// The events that the flow counts as running.
    held: Vec<(Arc<str>, Vec<EventLocation>)>,
    outcome: Option<JobOutcome>,
}

/// A job that needs a verdict.
#[derive(Debug)]
pub(in super::super) struct EndedJob {
    pub(in super::super) ticket: TicketId,
    pub(in super::super) terms: JobTerms,
    pub(in super::super) address: WorkerAddress,
    pub(in super::super) runs: Vec<(Arc<str>, Vec<EventLocation>)>,
    pub(in super::super) outcome: JobOutcome,
}

/// Whether they run.
impl RunningJobs {
    pub(in super::super) fn inherit(stored: Vec<StoredJob>) -> Self {
        let mut jobs = Self::default();
        for found in stored {
            // Without its terms, a job is given up at the first beat.
            let mut job = Job::new(found.ticket, serde_json::from_str(&found.terms).unwrap_or_default(), 0);
            job.read(&found, 0);
            for (key, row) in found.events {
                job.expected.entry(key).or_default().push(EventLocation::Stored(row));
            }
            jobs.all.insert(found.ticket.into(), job);
        }
        jobs
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Takes a request. Returns whether its worker has one of these jobs.
    pub(crate) fn hear(&mut self, address: &WorkerAddress, request: &Request) -> bool {
        if self.is_empty() {
            return false;
        }
        let (worker, mut has_job) = (stable_hash(address), false);
        for (id, job) in self.all.iter_mut().filter(|(_, job)| job.terms.worker == worker) {
            // What was sent to a blocked worker lies in its socket, so its first request cannot list it.
            let was_blocked = self.beat - job.last_request > HEARTBEAT;
            if was_blocked || request.working.iter().any(|listed| listed.id == Some(*id)) {
                job.last_sign = self.beat;
            }
            if let Some((_, outcome)) = request.former_answers.iter().find(|(answered, _)| answered == id) {
                job.outcome = Some(outcome.clone());
            }
            job.address = Some(address.clone());
            job.last_request = self.beat;
            job.terms.max_silence = request.options.max_silence;
            has_job = true;
        }
        has_job
    }

    /// Takes what former owners have reported, in this beat of the owner.
    pub(in super::super) fn read(&mut self, stored: &[StoredJob], beat: Beat) {
        for found in stored {
            self.all.entry(found.ticket.into()).and_modify(|job| job.read(found, self.beat));
        }
        if std::mem::replace(&mut self.read_at, beat) < beat {
            self.beat();
        }
    }

    /// Gives up the jobs that will get no answer. A silence is no fault of an event here: deployments kill workers.
    pub(crate) fn beat(&mut self) {
        self.beat += 1;
        for job in self.all.values_mut().filter(|job| job.outcome.is_none()) {
            let is_silent = Duration::from_secs(self.beat - job.last_sign) > job.terms.max_silence;
            if is_silent || job.last_request.saturating_sub(job.last_sign) > HEARTBEAT {
                job.outcome = Some(Answer::Lost.into());
            } else if job.terms.beats_left == 0 {
                job.outcome = Some(Answer::timed_out(job.terms.timeout).into());
            }
            job.terms.beats_left = job.terms.beats_left.saturating_sub(1);
            job.terms.took += Duration::from_secs(1);
        }
    }

    /// Gives the workers the usual time to connect after an outage of the broker.
    pub(crate) fn excuse_all(&mut self) {
        self.all.values_mut().for_each(|job| job.last_sign = self.beat);
    }
}

/// What the next owner does.
impl RunningJobs {
    /// Returns whether a task that a worker has listed is one of these jobs.
    pub(in super::super) fn includes(&self, listed: &Listed) -> bool {
        listed.id.is_some_and(|id| self.all.contains_key(&id))
    }

    /// Returns the labels of those that count for a limit.
    pub(in super::super) fn labels(&self) -> impl Iterator<Item = Label> {
        self.all.values().filter_map(|job| job.terms.pass.label)
    }

    /// Starts their events in the flow as soon as it has loaded them, so that nothing else can start or move them.
    pub(in super::super) fn hold_events<M>(&mut self, schedule: &mut Schedule<'_, M>) {
        for Job { expected, held, .. } in self.all.values_mut() {
            expected.retain(|key, rows| {
                let is_own = |item: &&Item<M>| rows.contains(&item.location);
                let events = schedule.events_of(key).take_while(is_own).count();
                if events > 0 {
                    let run: Vec<_> = schedule.start_run(key, events).iter().map(|work| work.location).collect();
                    held.extend((!run.is_empty()).then(|| (key.clone(), run)));
                }
                schedule.first(key).is_none() && schedule.has_events_of(key)
            });
        }
    }

    /// Returns the jobs that have ended. One that has failed waits for its events, since that has to count for them.
    pub(in super::super) fn take_ended(&mut self) -> Vec<EndedJob> {
        let mut ended = Vec::new();
        self.all.retain(|_, job| {
            let can_wait = !job.expected.is_empty() && self.beat - job.last_sign <= LONGEST_LOAD;
            let is_ready = |outcome: &mut JobOutcome| !(can_wait && matches!(outcome.answer, Answer::Failed(..)));
            let Some(outcome) = job.outcome.take_if(is_ready) else { return true };
            let (address, runs) = (job.address.take().unwrap_or_default(), take(&mut job.held));
            ended.push(EndedJob { ticket: job.ticket, terms: job.terms, address, runs, outcome });
            false
        });
        ended
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(in super::super) fn held_events(&self) -> usize {
        self.all.values().flat_map(|job| &job.held).map(|(_, events)| events.len()).sum()
    }
}

/// What a former owner does.
impl RunningJobs {
    /// Adds a task of the owner that has stopped.
    pub(in super::super) fn add(&mut self, ticket: TicketId, terms: JobTerms, address: WorkerAddress) {
        self.all.insert(ticket.into(), Job { address: Some(address), ..Job::new(ticket, terms, self.beat) });
    }

    /// Forgets the jobs whose workers this process does not hear. Another one reports those.
    pub(in super::super) fn keep_audible(&mut self) {
        self.all.retain(|_, job| job.address.is_some());
    }

    /// Returns whether one has ended since the last reports.
    pub(crate) fn has_outcome(&self) -> bool {
        self.all.values().any(|job| job.outcome.is_some())
    }

    /// Returns a report for each job, and forgets those that have ended.
    pub(crate) fn take_reports(&mut self) -> Vec<JobReport> {
        let json = |outcome: &JobOutcome| serde_json::json!(outcome).to_string().into_bytes();
        let report = |job: &Job| JobReport { ticket: job.ticket, outcome: job.outcome.as_ref().map(json) };
        let reports = self.all.values().map(report).collect();
        self.all.retain(|_, job| job.outcome.is_none());
        reports
    }
}

impl Job {
    fn new(ticket: TicketId, terms: JobTerms, beat: Beat) -> Self {
        Self {
            ticket,
            terms,
            address: None,
            last_request: beat,
            last_sign: beat,
            reported_at: 0,
            expected: BTreeMap::new(),
            held: Vec::new(),
            outcome: None,
        }
    }

    fn read(&mut self, stored: &StoredJob, beat: Beat) {
        if std::mem::replace(&mut self.reported_at, stored.reported_at) != stored.reported_at {
            self.last_sign = beat;
        }
        if let Some(json) = &stored.outcome {
            self.outcome.get_or_insert_with(|| serde_json::from_slice(json).unwrap_or_else(|_| Answer::Lost.into()));
        }
    }
}
