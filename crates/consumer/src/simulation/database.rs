//! The database, with the rules that the SQL of the crate has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::stream::{Message, kind};
use crate::owner::database::DeclaredType;
use crate::owner::rules::{Command, Loaded, NO_HANDLER, Opened, Place, Position, StoredEvent, Time, Tried, Waiting};

/// A stored event.
#[derive(Debug)]
struct Row {
    key: Arc<str>,
    message: Arc<Message>,
    attempts: u32,
    due: Option<Time>,
    dead: bool,
    reason: String,
}

impl Row {
    fn tried(&mut self, tried: &Tried, now: Time) {
        (self.attempts, self.reason) = (tried.attempts, tried.reason.clone());
        (self.due, self.dead) = (tried.next.map(|pause| now + pause), tried.next.is_none());
    }
}

/// A transaction that has claimed an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Transaction {
    pub(super) epoch: u64,
    /// The task of a worker; 0 for a handler of the owner.
    pub(super) task: u64,
    pub(super) place: Place,
}

/// The answer of `waljet.begin_event`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    New,
    Done,
    TakenOver,
    /// Another transaction has claimed the event and is open.
    Waits,
}

#[derive(Debug, Default)]
pub(super) struct Database {
    pub(super) epoch: u64,
    pub(super) created: i64,
    pub(super) position: Position,
    pub(super) types: Vec<DeclaredType>,
    done: BTreeSet<Position>,
    rows: BTreeMap<i64, Row>,
    last_row: i64,
    open: Vec<Transaction>,
    /// The effects, in the order of their commits.
    pub(super) effects: Vec<(usize, u32)>,
}

impl Database {
    /// A consumer that reads a stream from its beginning.
    pub(super) fn new(created: i64) -> Self {
        Self { created, ..Self::default() }
    }

    pub(super) fn begin(&mut self, transaction: Transaction) -> Claim {
        let Transaction { epoch, place, .. } = transaction;
        if epoch != self.epoch {
            Claim::TakenOver
        } else if self.is_claimed(place) {
            Claim::Waits
        } else if self.is_done(place) {
            Claim::Done
        } else {
            self.open.push(transaction);
            Claim::New
        }
    }

    /// Claims all events of a task or none, as `waljet.claim` does.
    pub(super) fn claim(&mut self, all: &[Transaction]) -> Claim {
        let refusal = all.iter().map(|one| self.begin(*one)).find(|claim| *claim != Claim::New);
        if refusal.is_some() {
            self.open.retain(|open| !all.contains(open));
        }
        refusal.unwrap_or(Claim::New)
    }

    pub(super) fn is_done(&self, place: Place) -> bool {
        match place {
            Place::Stream(position) => self.done.contains(&position),
            Place::Stored(row) => !self.rows.contains_key(&row),
        }
    }

    fn is_claimed(&self, place: Place) -> bool {
        self.open.iter().any(|open| open.place == place)
    }

    /// Ends the transactions of an owner's tasks, except for some.
    pub(super) fn end_others(&mut self, epoch: u64, tasks: &[u64]) {
        self.open.retain(|open| open.epoch != epoch || tasks.contains(&open.task));
    }

    /// Returns whether a command would have to wait for an open transaction.
    pub(super) fn is_locked(&self, command: &Command<Message>) -> bool {
        match command {
            Command::Store(events) => events.iter().any(|event| self.is_claimed(Place::Stream(event.position))),
            Command::Postpone(row, _) | Command::Delete(row) => self.is_claimed(Place::Stored(*row)),
            Command::Load(_) | Command::Wake => false,
        }
    }

    /// Does a command, unless there is another owner. Returns what it has loaded.
    pub(super) fn perform(&mut self, epoch: u64, command: &Command<Message>, now: Time) -> Option<Loaded<Message>> {
        match command {
            Command::Load(key) => return Some(self.load(key, now)),
            _ if epoch != self.epoch => {}
            Command::Store(events) => self.store(events, now),
            Command::Postpone(row, tried) => self.rows.get_mut(row).into_iter().for_each(|row| row.tried(tried, now)),
            Command::Delete(row) => drop(self.rows.remove(row)),
            Command::Wake => {
                let waiting = self.rows.values_mut().filter(|row| !row.dead && row.reason.starts_with(NO_HANDLER));
                waiting.for_each(|row| row.due = Some(now));
            }
        }
        None
    }

    /// Commits, unless the transaction was ended before.
    pub(super) fn commit(&mut self, transaction: Transaction, effect: (usize, u32)) -> bool {
        let was_open = self.roll_back(transaction);
        if was_open {
            match transaction.place {
                Place::Stream(position) => drop(self.done.insert(position)),
                Place::Stored(row) => drop(self.rows.remove(&row)),
            }
            self.effects.push(effect);
        }
        was_open
    }

    pub(super) fn roll_back(&mut self, transaction: Transaction) -> bool {
        let open = self.open.len();
        self.open.retain(|open| *open != transaction);
        self.open.len() < open
    }

    /// Ends all transactions of the last owner, and makes another process the owner.
    pub(super) fn take_over(&mut self) -> (u64, Opened) {
        self.open.clear();
        self.epoch += 1;
        self.done.retain(|done| done.sequence > self.position.sequence);
        let held: BTreeSet<_> = self.rows.values().map(|row| row.key.clone()).collect();
        let done = self.done.iter().copied().collect();
        (self.epoch, Opened { done_to: self.position, done, held: held.into_iter().collect() })
    }

    /// Moves the position on, and forgets what it passes, except for some sequences.
    pub(super) fn heartbeat(&mut self, epoch: u64, position: Position, keep: &[u64]) -> bool {
        if epoch == self.epoch {
            let passed = self.position.sequence + 1..=position.sequence;
            self.position = position;
            self.done.retain(|done| !passed.contains(&done.sequence) || keep.contains(&done.sequence));
        }
        epoch == self.epoch
    }

    fn store(&mut self, events: &[Waiting<Message>], now: Time) {
        for event in events.iter().filter(|event| self.done.insert(event.position)) {
            self.last_row += 1;
            let (key, message) = (event.key.clone(), event.message.clone());
            let mut row = Row { key, message, attempts: 0, due: None, dead: false, reason: String::new() };
            event.tried.iter().for_each(|tried| row.tried(tried, now));
            self.rows.insert(self.last_row, row);
        }
    }

    fn load(&self, key: &Arc<str>, now: Time) -> Loaded<Message> {
        let mut rows = self.rows.iter().filter(|(_, row)| row.key == *key).peekable();
        match rows.peek() {
            None => Loaded::Nothing,
            Some((_, first)) if first.dead || first.due.is_some_and(|due| due > now) => Loaded::Blocked,
            Some(_) => Loaded::Events(
                rows.take_while(|(_, row)| !row.dead)
                    .take(3)
                    .map(|(number, row)| StoredEvent {
                        row: *number,
                        attempts: row.attempts,
                        kind: kind(row.message.event.unwrap_or_default()).into(),
                        size: 1,
                        message: row.message.clone(),
                    })
                    .collect(),
            ),
        }
    }

    /// Returns the keys whose first event can be tried.
    pub(super) fn due(&mut self, now: Time) -> Vec<Arc<str>> {
        let mut keys = BTreeSet::new();
        for row in self.rows.values_mut().filter(|row| keys.insert(row.key.clone())) {
            if row.due.is_none() && !row.dead {
                row.due = Some(now);
            }
        }
        let due = |row: &&Row| row.due.is_some_and(|due| due <= now);
        self.rows.values().filter(due).map(|row| row.key.clone()).collect()
    }

    /// An operator wants all dead letters to be tried again.
    pub(super) fn retry_dead_letters(&mut self, now: Time) -> u64 {
        let mut count = 0;
        for row in self.rows.values_mut().filter(|row| row.dead) {
            (row.dead, row.due, row.attempts) = (false, Some(now), 0);
            count += 1;
        }
        count
    }

    /// Returns the attempts of the dead letters.
    pub(super) fn dead_letters(&self) -> Vec<u32> {
        self.rows.values().filter(|row| row.dead).map(|row| row.attempts).collect()
    }

    pub(super) fn stored(&self) -> usize {
        self.rows.len()
    }
}
