//! A simulated stream: it stores events, some of them twice, and loses its oldest or its newest messages.

use std::collections::VecDeque;
use std::sync::Arc;

use waljet_engine::rules::gap::Seen;
use waljet_engine::rules::{Arrived, Position, Tenant};

use crate::dispatcher::rules::LookaheadEntry;

/// One message.
#[derive(Clone, Debug)]
pub(super) struct SimMessage {
    pub(super) position: Position,
    pub(super) id: Arc<str>,
    /// The aggregate, and the event's number within it. `None` for messages meant for other consumers.
    pub(super) event: Option<(usize, u32)>,
    pub(super) kind: &'static str,
    pub(super) tenant: Option<usize>,
    /// A copy by `waljet replay`.
    pub(super) copy: bool,
}

/// The types of events. Workers never declare the last one, and the one before it only after a while.
pub(super) const KINDS: [&str; 5] = ["order.created", "order.paid", "user.created", "late", "foreign"];

/// Returns the type of an event. A fixed table mixes the types within each aggregate, so no random number is needed.
pub(super) fn kind((aggregate, event): (usize, u32)) -> &'static str {
    KINDS[[0, 0, 1, 1, 0, 2, 3, 1, 4, 2, 2][(3 * aggregate + event as usize) % 11]]
}

pub(super) fn id_of((aggregate, event): (usize, u32)) -> String {
    format!("{aggregate}-{event}")
}

impl SimMessage {
    pub(super) fn tenant(&self) -> Tenant {
        self.tenant.map(|tenant| tenant.to_string().into())
    }

    /// Returns the message as the lookahead scan reports it.
    pub(super) fn lookahead_entry(&self) -> LookaheadEntry {
        let Arrived { position, key, kind, tenant, .. } = self.arrived();
        LookaheadEntry { sequence: position.sequence, key, kind, tenant, committed: position.stored_at }
    }

    /// Returns the message as the main reader delivers it.
    pub(super) fn arrived(&self) -> Arrived<Self> {
        let event = self.event.unwrap_or_default();
        Arrived {
            position: self.position,
            id: self.id.clone(),
            key: event.0.to_string().into(),
            short_key: None,
            kind: self.kind.into(),
            tenant: self.tenant(),
            ignored: self.copy,
            size: 1,
            message: Arc::new(self.clone()),
        }
    }
}

#[derive(Debug)]
pub(super) struct SimStream {
    /// Stands for the stream's creation time. It changes when the stream is recreated.
    pub(super) created: i64,
    /// How often the stream has restarted, and so lost its readers.
    pub(super) restarts: u32,
    pub(super) messages: VecDeque<SimMessage>,
    pub(super) last: Position,
    /// A logical time, which advances with each stored message.
    pub(super) clock: i64,
    /// The last sequence in the relay's journal, if the consumer's database has one.
    pub(super) journal_end: Option<u64>,
    /// How many events each aggregate has.
    pub(super) events: Vec<u32>,
}

impl SimStream {
    pub(super) fn new(aggregates: usize) -> Self {
        Self {
            created: 1,
            restarts: 0,
            messages: VecDeque::new(),
            last: Position::default(),
            clock: 1,
            journal_end: None,
            events: vec![0; aggregates],
        }
    }

    fn store(&mut self, id: Arc<str>, event: Option<(usize, u32)>, copy: bool) {
        self.clock += 1;
        self.last = Position::new(self.last.sequence + 1, self.clock);
        let kind = kind(event.unwrap_or_default());
        // Aggregates belong to tenant 1, tenant 2 or none, in turn.
        let tenant = event.map(|event| event.0 % 3).filter(|tenant| *tenant > 0);
        self.messages.push_back(SimMessage { position: self.last, id, event, kind, tenant, copy });
    }

    pub(super) fn publish(&mut self, aggregate: usize) {
        self.events[aggregate] += 1;
        let event = (aggregate, self.events[aggregate]);
        self.store(id_of(event).into(), Some(event), false);
    }

    /// Stores an event of any aggregate, with this type and tenant.
    pub(super) fn publish_as(&mut self, aggregate: usize, kind: &'static str, tenant: Option<usize>) {
        self.events.resize(self.events.len().max(aggregate + 1), 0);
        self.publish(aggregate);
        let message = self.messages.back_mut().unwrap();
        message.kind = kind;
        message.tenant = tenant;
    }

    /// Stores a message that this consumer does not read.
    pub(super) fn publish_for_others(&mut self) {
        self.store("other".into(), None, false);
    }

    /// Stores a random event once more: under its own id, or as a copy by `waljet replay`. `loses` says whether the
    /// stream can lose messages.
    pub(super) fn publish_again(&mut self, random: &mut fastrand::Rng, loses: bool) {
        if self.messages.is_empty() {
            return;
        }
        let SimMessage { id, event, copy, .. } = self.messages[random.usize(..self.messages.len())].clone();
        if event.is_some() && !copy {
            // If the original can be lost, a duplicate with the same id would be delivered out of order. So use only
            // replayed copies then, which the consumer ignores.
            let copy = loses || random.bool();
            let id = if copy { waljet_event::replayed_id(&id, &self.clock.to_string()).into() } else { id };
            self.store(id, event, copy);
        }
    }

    /// Loses its oldest messages.
    pub(super) fn expire(&mut self, count: usize) -> Vec<SimMessage> {
        self.messages.drain(..count.min(self.messages.len())).collect()
    }

    /// Loses its newest messages, and gives their sequences to others.
    pub(super) fn go_back(&mut self, count: usize) -> Vec<SimMessage> {
        self.restarts += 1;
        let kept = self.messages.len().saturating_sub(count);
        let lost: Vec<_> = self.messages.drain(kept..).collect();
        self.last = lost
            .first()
            .map_or(self.last, |first| Position::new(first.position.sequence - 1, first.position.stored_at - 1));
        lost
    }

    /// Models a refill after a restore. The messages up to the journal's end stay as they are. Of the later ones, only
    /// the events come back: in order within each aggregate, but with the aggregates shuffled.
    pub(super) fn fill_anew(&mut self, journal_end: u64, random: &mut fastrand::Rng) {
        let lost = self.go_back((self.last.sequence - journal_end) as usize);
        self.last = self.messages.back().map_or_else(Position::default, |last| last.position);
        let is_missing = |lost: &&SimMessage| !lost.copy && self.messages.iter().all(|kept| kept.id != lost.id);
        let mut events: Vec<_> = lost.iter().filter(is_missing).filter_map(|message| message.event).collect();
        let ranks: Vec<_> = self.events.iter().map(|_| random.u8(..)).collect();
        events.sort_unstable_by_key(|event| (ranks[event.0], *event));
        events.dedup();
        for event in events {
            self.store(id_of(event).into(), Some(event), false);
        }
    }

    /// Deletes and recreates the stream.
    pub(super) fn recreate(&mut self) -> Vec<SimMessage> {
        self.created += 1;
        self.restarts += 1;
        self.last = Position::default();
        self.messages.drain(..).collect()
    }

    /// Returns what NATS would report about the stream, and about one message.
    pub(super) fn seen(&self, position: Position) -> Seen {
        let at = self.messages.iter().find(|message| message.position.sequence == position.sequence);
        let matching = self.messages.iter().rev().find(|message| message.event.is_some());
        Seen {
            created: self.created,
            first: self.messages.front().map_or(self.last.sequence + 1, |first| first.position.sequence),
            last: self.last,
            removed: Vec::new(),
            unread: matching.map(|message| message.position.sequence),
            message: at.map(|message| message.position),
        }
    }

    /// Returns the next message for the consumer.
    pub(super) fn next(&self, after: u64) -> Option<&SimMessage> {
        let first = self.messages.partition_point(|message| message.position.sequence <= after);
        self.messages.range(first..).find(|message| message.event.is_some())
    }

    /// Returns the last position that was stored no later than this one.
    pub(super) fn position_at(&self, position: Position) -> Position {
        let before = self.messages.iter().take_while(|message| message.position.stored_at <= position.stored_at).last();
        let first = self.messages.front().map_or(self.last.sequence + 1, |first| first.position.sequence);
        before.map_or(Position { sequence: first - 1, ..position }, |message| message.position)
    }
}
