//! Tracks the long jobs of former owners: whether they are still running, and which events wait for them.
//!
//! A *long job* is a task that keeps running after its dispatcher (the consumer's *owner*) has stopped. The former
//! owner uses `RunningJobs` to report heartbeats through the database. The next owner uses it to reserve the jobs'
//! events, and to learn when they end. Times are in *ticks* of about one second.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::database::{JobReport, StoredJob, TicketId};
use waljet_engine::rules::{EventLocation, Item, OnDead, SchedulerView};

use super::super::admission::AdmissionPermit;
use super::super::clock::{HEARTBEAT, Tick};
use super::super::handler::{Label, stable_hash};
use super::super::request::{JobOutcome, ListedTask, TaskId, TaskResponse, WorkerAddress, WorkerRequest};

/// How many ticks a failed job waits for its events to be loaded. After that, its failure is not counted.
const MAX_LOAD_TICKS: Tick = 60;

/// What the next owner has to know about a job. Stored as JSON, which other versions of waljet read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in super::super) struct LongJobOptions {
    /// The hash of the address of the job's worker.
    pub(in super::super) worker: u64,
    /// The number of events in the job.
    pub(in super::super) events: usize,
    #[serde(rename = "pass")]
    pub(in super::super) permit: AdmissionPermit,
    pub(in super::super) attempts: u32,
    pub(in super::super) retry_for: Option<Duration>,
    pub(in super::super) backoff: Option<Duration>,
    pub(in super::super) on_dead: OnDead,
    pub(in super::super) is_last_attempt: bool,
    pub(in super::super) timeout: Duration,
    /// How long the job has run, and how many ticks remain until it times out.
    pub(in super::super) took: Duration,
    #[serde(rename = "beats_left")]
    pub(in super::super) ticks_left: Tick,
    /// The job counts as lost after this long without a heartbeat.
    pub(in super::super) max_silence: Duration,
}

/// The jobs that this process follows without having a task for them.
#[derive(Debug, Default)]
pub(crate) struct RunningJobs {
    all: BTreeMap<TaskId, LongJob>,
    /// Counts only the ticks in which heartbeats could arrive, both from workers and through the database.
    tick: Tick,
    /// The owner's tick at which the table of jobs was last read.
    table_read_at: Tick,
}

#[derive(Debug)]
struct LongJob {
    ticket: TicketId,
    options: LongJobOptions,
    /// The address of the job's worker, if its requests reach this process.
    address: Option<WorkerAddress>,
    /// When the job's worker last sent a request, whether or not it listed the job.
    last_request: Tick,
    /// The job's last heartbeat: when its worker last listed it, or a former owner reported that.
    last_heartbeat: Tick,
    /// The time of the former owner's last report. A change counts as a heartbeat.
    reported_at: i64,
    /// The job's events that the keyed scheduler has not loaded from the database yet, by the key of their lane.
    unloaded_events: BTreeMap<Arc<str>, Vec<EventLocation>>,
    /// The job's events that the keyed scheduler counts as running, each list with the key of its lane.
    reserved_events: Vec<(Arc<str>, Vec<EventLocation>)>,
    /// Set once the job has ended.
    outcome: Option<JobOutcome>,
}

/// A job that has ended, and whose outcome still has to be checked in the database.
#[derive(Debug)]
pub(in super::super) struct EndedJob {
    pub(in super::super) ticket: TicketId,
    pub(in super::super) options: LongJobOptions,
    pub(in super::super) address: WorkerAddress,
    pub(in super::super) runs: Vec<(Arc<str>, Vec<EventLocation>)>,
    pub(in super::super) outcome: JobOutcome,
}

/// Liveness of the jobs.
impl RunningJobs {
    pub(in super::super) fn inherit(stored: Vec<StoredJob>) -> Self {
        let mut jobs = Self::default();
        for found in stored {
            // If its options are unreadable, a job times out at the first tick.
            let mut job = LongJob::new(found.ticket, serde_json::from_str(&found.terms).unwrap_or_default(), 0);
            job.read(&found, 0);
            for (key, row) in found.events {
                job.unloaded_events.entry(key).or_default().push(EventLocation::Stored(row));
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

    /// Processes a worker's request. Returns whether the worker runs one of these jobs.
    pub(crate) fn handle_request(&mut self, address: &WorkerAddress, request: &WorkerRequest) -> bool {
        if self.is_empty() {
            return false;
        }
        let (worker, mut has_job) = (stable_hash(address), false);
        for (id, job) in self.all.iter_mut().filter(|(_, job)| job.options.worker == worker) {
            // Tasks sent to a blocked worker are still in its socket buffer, so its first request cannot list them.
            let was_blocked = self.tick - job.last_request > HEARTBEAT;
            if was_blocked || request.working.iter().any(|listed| listed.id == Some(*id)) {
                job.last_heartbeat = self.tick;
            }
            if let Some((_, outcome)) = request.former_responses.iter().find(|(task_id, _)| task_id == id) {
                job.outcome = Some(outcome.clone());
            }
            job.address = Some(address.clone());
            job.last_request = self.tick;
            job.options.max_silence = request.options.max_silence;
            has_job = true;
        }
        has_job
    }

    /// Applies the reports that former owners have stored. `tick` is the current tick of this owner.
    pub(in super::super) fn read(&mut self, stored: &[StoredJob], tick: Tick) {
        for found in stored {
            self.all.entry(found.ticket.into()).and_modify(|job| job.read(found, self.tick));
        }
        // Advance the jobs' own clock at most once per tick of the owner, and only after reading the table. So no job
        // times out while the database is unreachable.
        if std::mem::replace(&mut self.table_read_at, tick) < tick {
            self.tick();
        }
    }

    /// Times out the jobs that will get no response. Silence is not attributed to the event, since deployments kill
    /// workers.
    pub(crate) fn tick(&mut self) {
        self.tick += 1;
        for job in self.all.values_mut().filter(|job| job.outcome.is_none()) {
            let is_silent = Duration::from_secs(self.tick - job.last_heartbeat) > job.options.max_silence;
            // A worker that sends requests without listing the job has lost it.
            if is_silent || job.last_request.saturating_sub(job.last_heartbeat) > HEARTBEAT {
                job.outcome = Some(TaskResponse::Lost.into());
            } else if job.options.ticks_left == 0 {
                job.outcome = Some(TaskResponse::timed_out(job.options.timeout).into());
            }
            job.options.ticks_left = job.options.ticks_left.saturating_sub(1);
            job.options.took += Duration::from_secs(1);
        }
    }

    /// Gives the workers the usual time to connect after a NATS outage.
    pub(crate) fn reset_silence_timers(&mut self) {
        self.all.values_mut().for_each(|job| job.last_heartbeat = self.tick);
    }
}

/// What the next owner does.
impl RunningJobs {
    /// Returns whether a task that a worker has listed is one of these jobs.
    pub(in super::super) fn includes(&self, listed: &ListedTask) -> bool {
        listed.id.is_some_and(|id| self.all.contains_key(&id))
    }

    /// Returns the labels of the jobs that count against `max_running`.
    pub(in super::super) fn labels(&self) -> impl Iterator<Item = Label> {
        self.all.values().filter_map(|job| job.options.permit.label)
    }

    /// Marks the jobs' events as running as soon as they are loaded, so that nothing else can start or move them.
    pub(in super::super) fn reserve_events<M>(&mut self, schedule: &mut SchedulerView<'_, M>) {
        for LongJob { unloaded_events, reserved_events, .. } in self.all.values_mut() {
            unloaded_events.retain(|key, rows| {
                let is_own = |item: &&Item<M>| rows.contains(&item.location);
                let events = schedule.events_of(key).take_while(is_own).count();
                if events > 0 {
                    let run: Vec<_> = schedule.start_run(key, events).iter().map(|work| work.location).collect();
                    if !run.is_empty() {
                        reserved_events.push((key.clone(), run));
                    }
                }
                // Keep waiting only for a lane whose events exist, but are not loaded yet.
                schedule.first(key).is_none() && schedule.has_events_of(key)
            });
        }
    }

    /// Returns the jobs that have ended. A failed job first waits for its events to load, so that the attempt is
    /// counted.
    pub(in super::super) fn take_ended(&mut self) -> Vec<EndedJob> {
        let mut ended = Vec::new();
        self.all.retain(|_, job| {
            let has_failed =
                job.outcome.as_ref().is_some_and(|outcome| matches!(outcome.response, TaskResponse::Failed(..)));
            let awaits_load = !job.unloaded_events.is_empty() && self.tick - job.last_heartbeat <= MAX_LOAD_TICKS;
            if has_failed && awaits_load {
                return true;
            }
            let Some(outcome) = job.outcome.take() else { return true };
            let address = job.address.take().unwrap_or_default();
            let runs = take(&mut job.reserved_events);
            ended.push(EndedJob { ticket: job.ticket, options: job.options, address, runs, outcome });
            false
        });
        ended
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(in super::super) fn held_events(&self) -> usize {
        self.all.values().flat_map(|job| &job.reserved_events).map(|(_, events)| events.len()).sum()
    }
}

/// What a former owner does.
impl RunningJobs {
    /// Adds a task of the owner that has stopped.
    pub(in super::super) fn add(&mut self, ticket: TicketId, options: LongJobOptions, address: WorkerAddress) {
        self.all.insert(ticket.into(), LongJob { address: Some(address), ..LongJob::new(ticket, options, self.tick) });
    }

    /// Forgets the jobs whose workers send no requests to this process. Another process reports those jobs.
    pub(in super::super) fn keep_reachable(&mut self) {
        self.all.retain(|_, job| job.address.is_some());
    }

    /// Returns whether a job has ended since the last reports.
    pub(crate) fn has_outcome(&self) -> bool {
        self.all.values().any(|job| job.outcome.is_some())
    }

    /// Returns a report for each job, and forgets those that have ended.
    pub(crate) fn take_reports(&mut self) -> Vec<JobReport> {
        let json = |outcome: &JobOutcome| serde_json::json!(outcome).to_string().into_bytes();
        let report = |job: &LongJob| JobReport { ticket: job.ticket, outcome: job.outcome.as_ref().map(json) };
        let reports = self.all.values().map(report).collect();
        self.all.retain(|_, job| job.outcome.is_none());
        reports
    }
}

impl LongJob {
    fn new(ticket: TicketId, options: LongJobOptions, tick: Tick) -> Self {
        Self {
            ticket,
            options,
            address: None,
            last_request: tick,
            last_heartbeat: tick,
            reported_at: 0,
            unloaded_events: BTreeMap::new(),
            reserved_events: Vec::new(),
            outcome: None,
        }
    }

    /// Applies the job's row in the database: a heartbeat that was reported, and the outcome if there is one.
    fn read(&mut self, stored: &StoredJob, tick: Tick) {
        if std::mem::replace(&mut self.reported_at, stored.reported_at) != stored.reported_at {
            self.last_heartbeat = tick;
        }
        if let Some(json) = &stored.outcome {
            self.outcome
                .get_or_insert_with(|| serde_json::from_slice(json).unwrap_or_else(|_| TaskResponse::Lost.into()));
        }
    }
}
