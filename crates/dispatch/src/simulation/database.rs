//! An in-memory model of the consumer's database, which behaves like the real SQL, including the fencing of old owners.
//!
//! A pair `(usize, u32)` identifies an event: its aggregate, and its number within that aggregate, counted from 1.

mod coverage;
mod handover;
mod jobs;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Debug;
use std::sync::Arc;

use waljet_engine::database::{
    Declaration, FormerSeries, HandoverChange, OperatorPauses, Skip, TicketId, TypeRange, TypeState,
};
use waljet_engine::rules::{
    EventLocation, EventToStore, IdHash, KeyedScheduler, Loaded, MovedMark, Opened, Position, RetryRecord, RetryUpdate,
    StorageCommand, StoredEvent, Time,
};
use waljet_schema::waiting::is_no_handler_reason;

use self::handover::StoredHandover;
use self::jobs::JobRow;
pub(super) use self::jobs::ticket;
use super::digest::Digest;
use super::stream::{SimMessage, id_of};
use crate::dispatcher::rules::InitialState;

/// After this many events, a load returns no further keys, as the real one does after a number of bytes.
const LOADED_AT_ONCE: usize = 150;
/// The interval between full scans for due events, as in a real session.
const FULL_SCAN_INTERVAL: Time = Time::from_secs(10);

/// A stored event.
#[derive(Debug)]
struct EventRow {
    key: Arc<str>,
    message: Arc<SimMessage>,
    record: RetryRecord,
    due: Option<Time>,
    dead: bool,
    reason: Option<String>,
    /// The epoch of the owner that was last told that the row is due, or 0. `due` reports a row once to each owner.
    told: u64,
}

impl EventRow {
    /// Records a failed attempt. Without a next attempt, the row is a dead letter.
    fn tried(&mut self, tried: &RetryUpdate, now: Time) {
        self.record = tried.record;
        self.reason = tried.reason.clone();
        self.dead = tried.next.is_none();
        self.due = tried.next.map(|pause| now + pause);
        self.told = 0;
    }

    fn make_due(&mut self, now: Time) {
        self.due = Some(now);
        self.told = 0;
    }

    fn is_blocked(&self, now: Time) -> bool {
        self.dead || self.due.is_some_and(|due| due > now)
    }
}

/// A transaction that has claimed an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SimTransaction {
    pub(super) epoch: u64,
    /// The task of a worker; 0 for a handler of the owner.
    pub(super) task: u64,
    pub(super) location: EventLocation,
}

/// The result of `waljet.begin_event`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimResult {
    New,
    Done,
    TakenOver,
    /// Another transaction has claimed the event and is open.
    Waits,
}

#[derive(Debug, Default)]
pub(super) struct SimDatabase {
    pub(super) epoch: u64,
    pub(super) created: i64,
    pub(super) position: Position,
    pub(super) types: Vec<TypeState>,
    pub(super) former_types: Vec<TypeRange>,
    /// How often a row was shelved.
    pub(super) shelved: usize,
    /// The events of each batch of a backfill.
    pub(super) backfilled: Vec<Vec<(usize, u32)>>,
    /// The numbers of the rows that backfills have stored.
    backfilled_rows: BTreeSet<i64>,
    pub(super) attempts: u32,
    pub(super) pauses: OperatorPauses,
    pub(super) skips: Vec<Skip>,
    /// The events that were skipped.
    pub(super) skipped: Vec<(usize, u32)>,
    /// The events that were stored as dead letters which later events may pass.
    pub(super) passed: BTreeSet<(usize, u32)>,
    /// A setting of the dispatchers.
    pub(super) max_moved_events: usize,
    pub(super) handover: StoredHandover,
    /// The last task of the present owner whose series of tickets has ended.
    last_void_task: u64,
    /// The rows of `waljet.consumer_done`, also called *marks*: the messages that are processed or stored.
    done: BTreeSet<Position>,
    /// The column `id_hash` of the rows in `done`.
    id_hashes: BTreeMap<Position, IdHash>,
    /// The rows of `waljet.consumer_event`, by their numbers.
    rows: BTreeMap<i64, EventRow>,
    /// The keys with the numbers of their rows.
    index: BTreeSet<(Arc<str>, i64)>,
    last_row: i64,
    next_full_scan: Time,
    /// The open transactions.
    open: Vec<SimTransaction>,
    jobs: BTreeMap<TicketId, JobRow>,
    /// The transactions that have claimed as long jobs, so that a takeover does not end them.
    exempt: Vec<SimTransaction>,
    /// The effects, in the order of their commits.
    pub(super) effects: Vec<(usize, u32)>,
    /// A hash of all the owners' decisions. It is kept here, because the database outlives them.
    pub(super) digest: Digest,
}

impl SimDatabase {
    /// A consumer that reads a stream from its beginning.
    pub(super) fn new(created: i64) -> Self {
        Self { created, attempts: 5, max_moved_events: usize::MAX, ..Self::default() }
    }

    pub(super) fn declaration(&self) -> Declaration {
        let (subscription, pauses) = (self.subscription().into(), self.pauses.clone());
        Declaration { subscription, attempts: self.attempts, pauses, ..Declaration::default() }
    }

    pub(super) fn initial_state(&self, now: Time) -> InitialState {
        let handover = self.handover.read(now);
        let (jobs, owner_lock) = (self.valid_jobs(), self.epoch.cast_signed());
        InitialState {
            declaration: self.declaration(),
            handover,
            jobs,
            owner_lock,
            max_moved_events: self.max_moved_events,
            now,
        }
    }

    /// Writes a change of the handover, unless the owner is outdated. Returns whether it can use the log of waits.
    pub(super) fn hand_over(&mut self, epoch: u64, change: HandoverChange, now: Time) -> bool {
        self.digest.add((&change.handover, change.clears_log, &change.waits));
        epoch == self.epoch && self.handover.write(change, now)
    }

    /// An operator runs `waljet consumers resume` for a pattern.
    pub(super) fn resume(&mut self, pattern: &str) {
        let resumes = self.pauses.resumes + 1;
        self.pauses = OperatorPauses { paused_types: Vec::new(), resumes, resumed_type: pattern.to_owned() };
    }

    /// The second step of `waljet consumers skip`: it discards the rows of the last skip.
    pub(super) fn finish_skip(&mut self) {
        let skip = self.skips.last_mut().unwrap();
        skip.is_finished = true;
        let is_skipped = |EventRow { message, .. }: &EventRow| {
            skip.includes(message.position.sequence, message.kind, message.tenant().as_deref())
        };
        let rows: Vec<_> = self.rows.iter().filter(|(_, row)| is_skipped(row)).map(|(number, _)| *number).collect();
        for number in rows {
            self.skipped.extend(self.rows[&number].message.event);
            self.delete(number);
        }
    }

    /// Begins a transaction that claims one event. A ticket of a former owner or of an ended series is refused, unless
    /// it is that of a long job.
    pub(super) fn begin(&mut self, transaction: SimTransaction) -> ClaimResult {
        let SimTransaction { epoch, location, task } = transaction;
        let is_void = matches!(location, EventLocation::Stream(_)) && (1..=self.last_void_task).contains(&task);
        let is_job = self.is_job(transaction);
        if is_void || epoch != self.epoch && !is_job {
            ClaimResult::TakenOver
        } else if self.is_claimed(location) {
            ClaimResult::Waits
        } else if self.is_done(location) {
            ClaimResult::Done
        } else {
            self.open.push(transaction);
            self.exempt.extend(is_job.then_some(transaction));
            ClaimResult::New
        }
    }

    /// Claims all events of a task or none, as `waljet.claim` does.
    pub(super) fn claim(&mut self, all: &[SimTransaction]) -> ClaimResult {
        let refusal = all.iter().map(|one| self.begin(*one)).find(|claim| *claim != ClaimResult::New);
        if refusal.is_some() {
            self.open.retain(|open| !all.contains(open));
        }
        refusal.unwrap_or(ClaimResult::New)
    }

    pub(super) fn is_done(&self, location: EventLocation) -> bool {
        match location {
            EventLocation::Stream(position) => self.done.contains(&position),
            EventLocation::Stored(row) => !self.rows.contains_key(&row),
        }
    }

    /// Answers the query of a dispatcher about the events of ended tasks.
    pub(super) fn committed(&mut self, events: &[EventLocation]) -> HashSet<EventLocation> {
        self.digest.add(events);
        events.iter().copied().filter(|event| self.is_done(*event)).collect()
    }

    fn is_claimed(&self, location: EventLocation) -> bool {
        self.open.iter().any(|open| open.location == location)
    }

    /// Ends the transactions of an owner's tasks, except for some.
    pub(super) fn end_others(&mut self, epoch: u64, tasks: &[u64]) {
        self.digest.add((epoch, tasks));
        self.open.retain(|open| open.epoch != epoch || tasks.contains(&open.task));
    }

    /// Returns whether a command would have to wait for an open transaction.
    pub(super) fn is_locked(&self, command: &StorageCommand<SimMessage>) -> bool {
        match command {
            StorageCommand::Store(events) => {
                events.iter().any(|event| self.is_claimed(EventLocation::Stream(event.position)))
            }
            StorageCommand::Postpone(row, ..) | StorageCommand::Delete(row) => {
                self.is_claimed(EventLocation::Stored(*row))
            }
            StorageCommand::Load { .. } | StorageCommand::Wake | StorageCommand::RetryEarly(_) => false,
        }
    }

    /// Executes a command, unless the caller has lost the ownership. Returns the loaded events.
    pub(super) fn perform(
        &mut self,
        epoch: u64,
        command: &StorageCommand<SimMessage>,
        now: Time,
    ) -> Vec<Loaded<SimMessage>> {
        self.digest.add_command(command);
        let is_waiting = |row: &&mut EventRow| row.due.is_some_and(|due| due > now);
        match command {
            StorageCommand::Load { keys, depth } => {
                return keys
                    .iter()
                    .take((LOADED_AT_ONCE / depth).max(1))
                    .map(|key| self.load(key, *depth, now))
                    .collect();
            }
            _ if epoch != self.epoch => {}
            StorageCommand::Store(events) => self.store(events, now),
            StorageCommand::Postpone(row, _, tried) => self.postpone(*row, tried, now),
            StorageCommand::Delete(row) => self.delete(*row),
            StorageCommand::Wake => {
                let has_no_handler = |row: &&mut EventRow| row.reason.as_deref().is_some_and(is_no_handler_reason);
                self.rows.values_mut().filter(is_waiting).filter(has_no_handler).for_each(|row| row.make_due(now));
            }
            StorageCommand::RetryEarly(early_retry) => {
                for row in self.rows.values_mut().filter(is_waiting) {
                    if early_retry.includes(row.message.kind) && row.record.bring_forward(early_retry.is_after_outage) {
                        row.make_due(now);
                    }
                }
            }
        }
        Vec::new()
    }

    /// Executes a command, and passes the result to the keyed scheduler.
    pub(super) fn respond(
        &mut self,
        epoch: u64,
        command: &StorageCommand<SimMessage>,
        lanes: &mut KeyedScheduler<SimMessage>,
        now: Time,
    ) {
        let loaded = self.perform(epoch, command, now);
        match command {
            StorageCommand::Load { .. } => lanes.on_loaded(loaded),
            StorageCommand::Store(_) => lanes.on_stored(),
            _ => {}
        }
    }

    fn delete(&mut self, number: i64) {
        if let Some(row) = self.rows.remove(&number) {
            self.index.remove(&(row.key, number));
        }
    }

    /// Commits, unless the transaction was ended before.
    pub(super) fn commit(&mut self, transaction: SimTransaction, effect: (usize, u32)) -> bool {
        let was_open = self.roll_back(transaction);
        if was_open {
            match transaction.location {
                EventLocation::Stream(position) => {
                    self.done.insert(position);
                    self.id_hashes.insert(position, IdHash::of(&id_of(effect)));
                }
                EventLocation::Stored(row) => self.delete(row),
            }
            self.effects.push(effect);
        }
        was_open
    }

    /// Returns whether the transaction was still open.
    pub(super) fn roll_back(&mut self, transaction: SimTransaction) -> bool {
        let open = self.open.len();
        self.open.retain(|open| *open != transaction);
        self.open.len() < open
    }

    /// Ends the transactions of the previous owner except those of long jobs, and makes another process the owner.
    /// Returns the new epoch, and the state that the new owner loads.
    pub(super) fn take_over(&mut self) -> (u64, Opened) {
        self.open.retain(|open| self.exempt.contains(open));
        self.delete_revoked_jobs();
        self.handover.pass_waits_on();
        self.last_void_task = 0;
        self.epoch += 1;
        self.done.retain(|done| done.sequence > self.position.sequence);
        let held: BTreeSet<_> = self.rows.values().map(|row| row.key.clone()).collect();
        let done = self.done.iter().copied().collect();
        let done_ids = self.done.iter().map(|mark| (self.id_hashes[mark], *mark)).collect();
        (self.epoch, Opened { done_to: self.position, done, done_ids, held: held.into_iter().collect() })
    }

    pub(super) fn move_marks(&mut self, epoch: u64, moved: &[MovedMark]) {
        for MovedMark { from, to } in moved.iter().filter(|_| epoch == self.epoch) {
            assert!(self.done.remove(from) && self.done.insert(*to), "{from:?} cannot move to {to:?}");
            self.id_hashes.insert(*to, self.id_hashes[from]);
        }
    }

    /// Advances the position, and deletes the done marks that it passes, except for the sequences in `keep`.
    pub(super) fn heartbeat(&mut self, epoch: u64, position: Position, keep: &[u64]) -> bool {
        self.digest.add((epoch, position, keep));
        if epoch == self.epoch {
            let passed = self.position.sequence + 1..=position.sequence;
            self.position = position;
            self.done.retain(|done| !passed.contains(&done.sequence) || keep.contains(&done.sequence));
        }
        epoch == self.epoch
    }

    /// Makes old tickets invalid. Returns whether it has deleted the marks that were kept because of them.
    pub(super) fn end_series(&mut self, former: &FormerSeries) -> bool {
        self.last_void_task = former.last_task;
        let is_safe = self.open.iter().all(|open| open.task > former.last_task || former.open.contains(&open.task));
        self.done.retain(|done| !(is_safe && former.kept.contains(&done.sequence)));
        is_safe
    }

    fn store(&mut self, events: &[EventToStore<SimMessage>], now: Time) {
        // An event that already has a mark is done or stored, so a repeated command stores nothing twice.
        let fresh: Vec<_> = events.iter().filter(|event| self.done.insert(event.position)).collect();
        for event in fresh {
            self.id_hashes.insert(event.position, IdHash::of(&event.message.id));
            if event.skipped.is_some() {
                self.skipped.extend(event.message.event);
                continue;
            }
            self.last_row += 1;
            let key = event.key.clone();
            let message = event.message.clone();
            let row = EventRow {
                key,
                message,
                record: RetryRecord::default(),
                due: None,
                dead: false,
                reason: None,
                told: 0,
            };
            self.index.insert((event.key.clone(), self.last_row));
            self.rows.insert(self.last_row, row);
            event.tried.iter().for_each(|tried| self.postpone(self.last_row, tried, now));
        }
    }

    fn postpone(&mut self, number: i64, tried: &RetryUpdate, now: Time) {
        let Some(row) = self.rows.get_mut(&number) else { return };
        row.tried(tried, now);
        if let Some(own_key) = &tried.own_key {
            self.index.remove(&(std::mem::replace(&mut row.key, own_key.clone()), number));
            self.index.insert((own_key.clone(), number));
            self.passed.extend(row.message.event);
        }
    }

    fn load(&self, key: &Arc<str>, depth: usize, now: Time) -> Loaded<SimMessage> {
        let numbers = self.index.range((key.clone(), 0)..(key.clone(), i64::MAX));
        let mut rows = numbers.map(|(_, number)| (*number, &self.rows[number])).peekable();
        let event = |(row, EventRow { record, message, .. }): (i64, &EventRow)| {
            let kind = message.kind.into();
            let tenant = message.tenant();
            StoredEvent { row, record: *record, kind, tenant, size: 1, message: message.clone() }
        };
        match rows.peek() {
            None => Loaded::Nothing,
            Some((_, first)) if first.is_blocked(now) => Loaded::Blocked,
            Some(_) => {
                Loaded::Events(rows.take_while(|(_, row)| !row.is_blocked(now)).take(depth).map(event).collect())
            }
        }
    }

    /// Returns the keys whose first event has become due since an owner last asked.
    ///
    /// An event without a due time is returned again by each full scan. Its predecessor may have been committed late,
    /// by a handler that had timed out, and then the owner does not know that the aggregate can continue.
    pub(super) fn due(&mut self, epoch: u64, now: Time) -> Vec<Arc<str>> {
        if epoch != self.epoch {
            return Vec::new();
        }
        let is_full_scan = now >= self.next_full_scan;
        if is_full_scan {
            self.next_full_scan = now + FULL_SCAN_INTERVAL;
        }
        let mut keys = HashSet::new();
        let mut due = Vec::new();
        for row in self.rows.values_mut().filter(|row| keys.insert(row.key.clone()) && !row.is_blocked(now)) {
            let is_news = std::mem::replace(&mut row.told, epoch) != epoch;
            if is_news || (is_full_scan && row.due.is_none()) {
                due.push(row.key.clone());
            }
        }
        due
    }

    /// An operator wants all dead letters to be tried again.
    pub(super) fn retry_dead_letters(&mut self, now: Time) -> u64 {
        let mut count = 0;
        for row in self.rows.values_mut().filter(|row| row.dead) {
            row.dead = false;
            row.record = RetryRecord::default();
            row.make_due(now);
            count += 1;
        }
        count
    }

    /// Returns how many attempts each dead letter has had.
    pub(super) fn dead_letters(&self) -> Vec<u32> {
        self.rows.values().filter(|row| row.dead).map(|row| row.record.attempts).collect()
    }

    pub(super) fn oldest_row(&self) -> Option<&impl Debug> {
        self.rows.values().next()
    }

    pub(super) fn stored(&self) -> usize {
        self.rows.len()
    }
}
