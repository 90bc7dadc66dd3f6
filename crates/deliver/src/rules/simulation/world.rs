//! The simulated stream, database and endpoints around a deliverer, and the invariants that must hold whatever they do.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::rules::lanes::Stage;
use crate::rules::permits::{LARGE_BYTES, SMALL};
use crate::rules::policy::Statuses;
use crate::rules::{
    AfterDeadLetter, Arrival, DeliveryLimits, EventRecord, FailureReason, Handover, Instruction, Matched, Ordering,
    Policy, RequestFailure, RequestOutcome, ScheduledRequest, Scheduler, Sequence, Summary, TargetId, TargetRecord,
    Time, UnsavedChanges,
};

const SAVE_INTERVAL: Duration = Duration::from_millis(200);

pub(super) const POLICY: Policy = Policy {
    ordering: Ordering::Aggregate,
    concurrency: 10,
    interval: Duration::ZERO,
    timeout: Duration::from_secs(15),
    final_statuses: Statuses::NONE,
    paused: false,
    copy_after: None,
    filter: 0,
};

/// What an endpoint does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SimResponse {
    Status(u16),
    /// Status 429, with this `Retry-After`.
    RetryAfter(Duration),
    /// The endpoint accepts the event, and responds after this time, which may exceed the timeout.
    After(Duration),
    Never,
    /// The response makes the deliverer crash.
    Crash,
}

pub(super) type Endpoint = Box<dyn FnMut(TargetId, Sequence, Time) -> SimResponse>;

/// A request as its endpoint has seen it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    pub(super) sequence: Sequence,
    pub(super) at: Time,
}

#[derive(Default)]
pub(super) struct SimDatabase {
    /// The saved position of the main reader.
    pub(super) head: Sequence,
    /// The configuration of each target: its policy, and the sequence after which its events begin.
    pub(super) rows: BTreeMap<TargetId, (Policy, Sequence)>,
    /// The state that the deliverer has saved for each target.
    pub(super) targets: BTreeMap<TargetId, TargetRecord>,
    pub(super) events: BTreeMap<(TargetId, Sequence), EventRecord>,
    /// The events that have a row from before a restore. The id of an event is its sequence.
    pub(super) displaced: Vec<(TargetId, Sequence)>,
    instructions: Vec<(TargetId, PendingChange)>,
}

/// A row of `waljet.target_change`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PendingChange {
    Instruction(Instruction),
    Event(Sequence),
}

/// A save on its way to the database.
struct Save {
    head: Sequence,
    changes: UnsavedChanges,
    /// How many of the pending instructions were applied, and are deleted by this save.
    instructions: usize,
    delivered: Vec<(TargetId, Sequence)>,
}

struct SimProcess {
    scheduler: Scheduler<()>,
    head: Sequence,
    /// The requests in flight, each with the time at which its response arrives.
    in_flight: Vec<(Time, ScheduledRequest<()>, SimResponse)>,
    /// The sequence after which the next step reads a scan page.
    scan: Option<Sequence>,
    save: Option<Save>,
    saved_at: Time,
    /// How many of the pending instructions were applied.
    instructions: usize,
    /// The deliveries since the last save began.
    delivered: Vec<(TargetId, Sequence)>,
}

/// Tests identify an event of a target as (target id, sequence), so `(0, 1)` is the first event, for target 0.
pub(super) struct SimWorld {
    pub(super) now: Time,
    /// The simulated time for each step. Most responses take one or two steps.
    pub(super) step: Duration,
    /// The size of the events for each target, if it is not small.
    pub(super) bytes: BTreeMap<TargetId, u32>,
    pub(super) random: fastrand::Rng,
    limits: DeliveryLimits,
    /// The key and the targets of each message. The first one has sequence 1.
    stream: Vec<(u32, Vec<TargetId>)>,
    /// The messages up to this sequence have left the stream.
    pub(super) expired_to: Sequence,
    pub(super) database: SimDatabase,
    process: Option<SimProcess>,
    handover: Handover,
    pub(super) endpoint: Endpoint,
    /// All requests so far, in order.
    pub(super) seen: Vec<Seen>,
    /// The events that their endpoints have accepted.
    pub(super) arrived: BTreeSet<(TargetId, Sequence)>,
    /// Deliveries that a save has recorded. They are never repeated.
    recorded: BTreeSet<(TargetId, Sequence)>,
    /// Events that later ones do not have to wait for.
    discarded: BTreeSet<(TargetId, Sequence)>,
    /// The targets for which a resend was requested, and which may therefore get an event twice.
    resent: BTreeSet<TargetId>,
    pub(super) crashes: u32,
}

impl SimWorld {
    pub(super) fn new(seed: u64, limits: DeliveryLimits) -> Self {
        let (stream, database, seen, arrived, recorded, discarded, resent) = Default::default();
        Self {
            now: Time(1 << 40),
            step: Duration::from_millis(50),
            bytes: BTreeMap::new(),
            random: fastrand::Rng::with_seed(seed),
            limits,
            stream,
            expired_to: 0,
            database,
            process: None,
            handover: Handover::Clean,
            endpoint: Box::new(|_, _, _| SimResponse::Status(200)),
            seen,
            arrived,
            recorded,
            discarded,
            resent,
            crashes: 0,
        }
    }

    /// Returns a world with one target (id 0), and one event for each of `keys` aggregates, with sequences from 1.
    pub(super) fn of(
        limits: DeliveryLimits,
        keys: u32,
        mut endpoint: impl FnMut(Sequence, Time) -> SimResponse + 'static,
    ) -> Self {
        let mut world = Self::new(1, limits);
        world.add_target(0, POLICY);
        (0..keys).for_each(|key| world.publish(key, &[0]));
        world.endpoint = Box::new(move |_, sequence, now| endpoint(sequence, now));
        world
    }

    pub(super) fn add_target(&mut self, id: TargetId, policy: Policy) {
        self.database.rows.insert(id, (policy, self.database.head));
    }

    /// Appends an event of the aggregate `key` to the stream, for these targets.
    pub(super) fn publish(&mut self, key: u32, targets: &[TargetId]) {
        self.stream.push((key, targets.to_vec()));
    }

    pub(super) fn policy(&mut self, id: TargetId) -> &mut Policy {
        &mut self.database.rows.get_mut(&id).unwrap().0
    }

    pub(super) fn instruct(&mut self, id: TargetId, instruction: Instruction) {
        match instruction {
            Instruction::Resume => self.policy(id).paused = false,
            Instruction::Resend(_) => drop(self.resent.insert(id)),
            Instruction::Discard(sequence) => drop(self.discarded.insert((id, sequence))),
            Instruction::Retry(_) => {}
        }
        self.database.instructions.push((id, PendingChange::Instruction(instruction)));
    }

    /// Asks for one event again, if it is for this target.
    pub(super) fn resend_event(&mut self, id: TargetId, sequence: Sequence) {
        if self.stream[sequence as usize - 1].1.contains(&id) {
            self.resent.insert(id);
            self.database.instructions.push((id, PendingChange::Event(sequence)));
        }
    }

    /// Ends the process. Its last save may still reach the database before another process takes over.
    pub(super) fn crash(&mut self) {
        if let Some(save) = self.process.take().and_then(|process| process.save).filter(|_| self.random.bool()) {
            self.commit(save);
        }
        self.handover = Handover::Crash;
        self.crashes += 1;
    }

    pub(super) fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.step();
        }
    }

    pub(super) fn step(&mut self) {
        self.now = self.now + self.step;
        let mut process = self.process.take().unwrap_or_else(|| self.take_over());
        process.scheduler.advance(self.now);
        let survives = self.deliver_responses(&mut process);
        if survives {
            self.read(&mut process);
            self.save(&mut process);
            while let Some(request) = process.scheduler.start_next_request() {
                self.send(&mut process, request);
            }
        }
        self.process = Some(process);
        if !survives {
            self.crash();
        }
    }

    fn take_over(&mut self) -> SimProcess {
        let head = self.database.head;
        let mut scheduler = Scheduler::new(self.limits, head, self.handover, self.random.u64(..));
        scheduler.advance(self.now);
        for (id, (policy, start_after)) in &self.database.rows {
            match self.database.targets.get(id) {
                Some(record) => scheduler.restore_target(*policy, record),
                None => scheduler.set_target(*id, *policy, *start_after),
            }
        }
        self.database.events.values().for_each(|record| scheduler.restore_event(record));
        for (id, event) in &self.database.displaced {
            scheduler.restore_displaced(*id, event.to_string().into());
        }
        scheduler.restored();
        let (in_flight, scan, save, instructions, delivered) = Default::default();
        let mut process =
            SimProcess { scheduler, head, in_flight, scan, save, saved_at: self.now, instructions, delivered };
        self.follow_rows(&mut process);
        process
    }

    /// Reads a page of random length. Returns its messages and its last sequence.
    fn page(&mut self, after: Sequence) -> (Vec<Matched<(), impl FnOnce() -> Arrival<()> + use<>>>, Sequence) {
        let to = (after + self.random.i64(1..=self.limits.window.min(256) as i64 * 2)).min(self.stream.len() as i64);
        let message = |sequence: Sequence| {
            let (targets, summary) = (self.stream[sequence as usize - 1].1.clone(), self.summary(sequence));
            let arrival = LazyCell::new(move || Arrival { summary, body: Some(()) });
            Matched { sequence, stored_at: Time(sequence), targets, memory: 0, arrival }
        };
        ((after + 1..=to).map(message).collect(), to)
    }

    fn summary(&self, sequence: Sequence) -> Arc<Summary> {
        let (key, targets) = &self.stream[sequence as usize - 1];
        let bytes = targets.first().and_then(|id| self.bytes.get(id)).copied().unwrap_or(1000);
        let (event_id, event_type, key) = (sequence.to_string().into(), "".into(), key.to_string().into());
        Arc::new(Summary { sequence, stored_at: Time(sequence), event_id, event_type, key, bytes })
    }

    fn read(&mut self, process: &mut SimProcess) {
        if process.scheduler.reader_waits_until().is_none() && self.random.bool() {
            let (messages, to) = self.page(process.head);
            process.scheduler.on_page(messages.into_iter(), to);
            process.head = to;
        }
        match process.scan.take() {
            Some(after) if after < self.expired_to => process.scheduler.expired(self.expired_to),
            Some(after) => {
                let (messages, to) = self.page(after);
                process.scheduler.on_scan_page(after, messages.into_iter(), to);
            }
            None => {}
        }
        process.scan = process.scheduler.next_scan();
        assert!(process.scan.is_none_or(|after| after < process.head), "a scan would wait for ever");
    }

    fn save(&mut self, process: &mut SimProcess) {
        if let Some(save) = process.save.take() {
            self.commit(save);
            process.scheduler.saved();
            self.follow_rows(process);
        }
        if process.scheduler.needs_save() || self.now.since(process.saved_at) >= SAVE_INTERVAL {
            let (changes, delivered) = (process.scheduler.take_changes(), std::mem::take(&mut process.delivered));
            process.save = Some(Save { head: process.head, changes, instructions: process.instructions, delivered });
            process.saved_at = self.now;
        }
    }

    /// Passes the targets' configuration and the pending instructions to the scheduler.
    fn follow_rows(&self, process: &mut SimProcess) {
        for (id, (policy, start_after)) in &self.database.rows {
            process.scheduler.set_target(*id, *policy, *start_after);
        }
        for (id, change) in &self.database.instructions {
            match *change {
                PendingChange::Instruction(instruction) => process.scheduler.instruct(*id, instruction),
                PendingChange::Event(sequence) => process.scheduler.resend_event(*id, self.summary(sequence)),
            }
        }
        process.instructions = self.database.instructions.len();
    }

    fn commit(&mut self, Save { head, changes, instructions, delivered }: Save) {
        let database = &mut self.database;
        database.head = head;
        database.instructions.drain(..instructions);
        let is_written = |at: &(TargetId, Sequence)| changes.events.iter().any(|row| (row.target, row.sequence) == *at);
        assert!(!changes.finished.iter().any(is_written), "one statement cannot write and delete the same row");
        database.targets.extend(changes.targets.into_iter().map(|record| (record.target, record)));
        for mut record in changes.events {
            let at = (record.target, record.sequence);
            record.key = database.events.remove(&at).map_or(record.key, |before| before.key);
            assert!(!record.key.is_empty(), "a new row needs its key");
            database.events.insert(at, record);
        }
        for at in changes.finished {
            assert!(database.events.remove(&at).is_some());
        }
        for id in changes.paused {
            if !self.database.instructions.contains(&(id, PendingChange::Instruction(Instruction::Resume))) {
                self.policy(id).paused = true;
            }
        }
        self.recorded.extend(delivered);
    }

    /// Checks the invariants (limits, no duplicates, order), and then passes the request to the endpoint.
    fn send(&mut self, process: &mut SimProcess, request: ScheduledRequest<()>) {
        let ScheduledRequest { target, sequence, .. } = request;
        if request.body.is_none() && sequence <= self.expired_to {
            return process.scheduler.finish_request(&request, RequestOutcome::Expired);
        }
        let policy = *self.policy(target);
        let others = process.in_flight.iter().filter(|(_, other, _)| other.target == target).count();
        assert!(
            others < policy.concurrency as usize && process.in_flight.len() < self.limits.requests,
            "too many requests"
        );
        let large = process.in_flight.iter().filter_map(|(_, other, _)| self.bytes.get(&other.target));
        let large: usize = large.map(|bytes| *bytes as usize).filter(|bytes| *bytes > SMALL).sum();
        assert!(large < LARGE_BYTES || !self.bytes.contains_key(&target), "too many bytes");
        assert!(
            !self.recorded.contains(&(target, sequence)) || self.resent.contains(&target),
            "{request:?} is repeated"
        );
        // A repeat may be given up, so the rules must never take a first arrival for one.
        assert!(!request.is_repeat || self.is_settled(target, sequence), "{request:?} has not arrived before");
        if policy.ordering == Ordering::Aggregate && self.limits.after_dead_letter == AfterDeadLetter::Park {
            let key = self.stream[sequence as usize - 1].0;
            let earlier = (1..sequence).rev().find(|earlier| {
                let (other, targets) = &self.stream[*earlier as usize - 1];
                *other == key && targets.contains(&target)
            });
            assert!(
                earlier.is_none_or(|earlier| self.is_settled(target, earlier)),
                "{request:?} overtakes {earlier:?}"
            );
        }
        self.seen.push(Seen { sequence, at: self.now });
        let response = (self.endpoint)(target, sequence, self.now);
        if matches!(response, SimResponse::Status(200) | SimResponse::After(_)) {
            self.arrived.insert((target, sequence));
        }
        let (latency, response) = match response {
            SimResponse::After(time) if time < policy.timeout => (time, response),
            SimResponse::After(_) | SimResponse::Never => (policy.timeout, SimResponse::Never),
            _ => (self.step * self.random.u32(1..=2), response),
        };
        process.in_flight.push((self.now + latency, request, response));
    }

    /// Delivers the responses that are due. Returns false if one of them has crashed the process.
    fn deliver_responses(&self, process: &mut SimProcess) -> bool {
        for (_, request, response) in process.in_flight.extract_if(.., |(at, ..)| *at <= self.now) {
            let failed = |status, retry_after| {
                RequestOutcome::Failed(RequestFailure {
                    reason: FailureReason::Status,
                    status: Some(status),
                    retry_after,
                })
            };
            let outcome = match response {
                SimResponse::Status(200) | SimResponse::After(_) => {
                    process.delivered.push((request.target, request.sequence));
                    RequestOutcome::Delivered
                }
                SimResponse::Status(status) => failed(status, None),
                SimResponse::RetryAfter(pause) => failed(429, Some(pause)),
                SimResponse::Never => RequestOutcome::Failed(FailureReason::Timeout.into()),
                SimResponse::Crash => return false,
            };
            process.scheduler.finish_request(&request, outcome);
        }
        true
    }

    fn is_settled(&self, target: TargetId, sequence: Sequence) -> bool {
        self.arrived.contains(&(target, sequence))
            || self.discarded.contains(&(target, sequence))
            || sequence <= self.expired_to
    }

    /// Returns the events that have neither arrived nor been discarded.
    pub(super) fn missing(&self) -> Vec<(TargetId, Sequence)> {
        let all =
            (1..).zip(&self.stream).flat_map(|(sequence, (_, targets))| targets.iter().map(move |id| (*id, sequence)));
        all.filter(|(target, sequence)| !self.is_settled(*target, *sequence)).collect()
    }

    /// Runs until nothing is missing, and returns how many seconds that has taken.
    pub(super) fn finish(&mut self) -> u64 {
        let is_finished = |_: &u64| {
            self.run(1);
            self.missing().is_empty()
        };
        (1..=3600).find(is_finished).expect("it should not take an hour")
    }

    /// Returns how often an event was sent, to any target.
    pub(super) fn attempts(&self, sequence: Sequence) -> usize {
        self.seen.iter().filter(|seen| seen.sequence == sequence).count()
    }

    pub(super) fn is_unhealthy(&self) -> bool {
        self.database.targets[&0].health.is_unhealthy()
    }

    pub(super) fn dead_letters(&self) -> Vec<(TargetId, Sequence)> {
        self.database.events.iter().filter(|(_, record)| record.state == Stage::Dead).map(|(at, _)| *at).collect()
    }
}
