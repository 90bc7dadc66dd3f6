//! The database, with the rules that the SQL of the crate has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::super::{Loaded, Opened, Position, Stored, Ticket, Time, Tried, Waiting};
use super::stream::Message;

/// A stored event.
#[derive(Debug)]
struct Row {
    key: Arc<str>,
    message: Arc<Message>,
    attempts: u32,
    due: Option<Time>,
    dead: bool,
}

/// A transaction that has claimed an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Transaction {
    pub(super) epoch: u64,
    pub(super) ticket: Ticket,
}

/// The answer of `waljet.begin_event`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Begun {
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

    pub(super) fn begin(&mut self, transaction: Transaction) -> Begun {
        let Transaction { epoch, ticket } = transaction;
        let is_done = match ticket {
            Ticket::Stream(position) => self.done.contains(&position),
            Ticket::Stored(row) => !self.rows.contains_key(&row),
        };
        if epoch != self.epoch {
            Begun::TakenOver
        } else if self.open.iter().any(|open| open.ticket == ticket) {
            Begun::Waits
        } else if is_done {
            Begun::Done
        } else {
            self.open.push(transaction);
            Begun::New
        }
    }

    /// Commits, unless the transaction was ended before.
    pub(super) fn commit(&mut self, transaction: Transaction, effect: (usize, u32)) -> bool {
        let was_open = self.roll_back(transaction);
        if was_open {
            match transaction.ticket {
                Ticket::Stream(position) => drop(self.done.insert(position)),
                Ticket::Stored(row) => drop(self.rows.remove(&row)),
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
        let held: BTreeSet<_> = self.rows.values().map(|row| row.key.clone()).collect();
        let done = self.done.iter().copied().collect();
        (self.epoch, Opened { done_to: self.position, done, held: held.into_iter().collect() })
    }

    /// Moves the position on, and forgets what lies before it.
    pub(super) fn settle(&mut self, epoch: u64, position: Position) -> bool {
        if epoch == self.epoch {
            self.position = position;
            self.done.retain(|done| done.sequence > position.sequence);
        }
        epoch == self.epoch
    }

    pub(super) fn store(&mut self, epoch: u64, events: &[Waiting<Message>], now: Time) -> bool {
        if epoch != self.epoch {
            return false;
        }
        for event in events.iter().filter(|event| self.done.insert(event.position)) {
            self.last_row += 1;
            let (attempts, due, dead) = match &event.tried {
                Some(tried) => (tried.attempts, tried.next.map(|pause| now + pause), tried.next.is_none()),
                None => (0, None, false),
            };
            let row = Row { key: event.key.clone(), message: event.message.clone(), attempts, due, dead };
            self.rows.insert(self.last_row, row);
        }
        true
    }

    pub(super) fn postpone(&mut self, epoch: u64, row: i64, tried: &Tried, now: Time) -> bool {
        if let Some(row) = self.rows.get_mut(&row).filter(|_| epoch == self.epoch) {
            (row.attempts, row.due, row.dead) =
                (tried.attempts, tried.next.map(|pause| now + pause), tried.next.is_none());
        }
        epoch == self.epoch
    }

    pub(super) fn load(&self, key: &Arc<str>, now: Time) -> Loaded<Message> {
        let mut rows = self.rows.iter().filter(|(_, row)| row.key == *key).peekable();
        match rows.peek() {
            None => Loaded::Nothing,
            Some((_, first)) if first.dead || first.due.is_some_and(|due| due > now) => Loaded::Blocked,
            Some(_) => Loaded::Events(
                rows.take_while(|(_, row)| !row.dead)
                    .take(3)
                    .map(|(number, row)| Stored {
                        row: *number,
                        attempts: row.attempts,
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

    pub(super) fn stored(&self) -> usize {
        self.rows.len()
    }
}
