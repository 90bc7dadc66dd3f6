//! The events of one aggregate, one after the other.

use std::collections::VecDeque;
use std::sync::Arc;

use waljet_event::headers::MARKER_REASON;
use waljet_stream::{Event, EventKey};

use super::{FailedTry, LastTries, Position, Record, Tenant, Tried, Tries};

/// Where an event is, which also tells how the database records that the event is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum EventLocation {
    /// In the stream. When it is done, `waljet.consumer_done` has a row with this position.
    Stream(Position),
    /// In the row of `waljet.consumer_event` with this number, to be tried later. When it is done, the row is gone.
    Stored(i64),
}

/// A message that was read from the stream.
#[derive(Debug)]
pub struct Arrived<M> {
    /// Where the stream has it.
    pub position: Position,
    /// Its id, by which a second copy is recognized.
    pub id: Arc<str>,
    /// What keeps its order: aggregate type and id.
    pub key: Arc<str>,
    /// The key that the event has without its aggregate type: older messages do not state it.
    pub short_key: Option<Arc<str>>,
    /// Its type, such as `order.created`.
    pub kind: Arc<str>,
    /// Its tenant, if it has one.
    pub tenant: Tenant,
    /// A copy by `waljet replay` that nobody asked for.
    pub ignored: bool,
    /// Its bytes in memory.
    pub size: usize,
    /// The event itself. The rules do not look into it.
    pub message: Arc<M>,
}

impl Arrived<Event> {
    /// Describes a message for a consumer that takes the copies of these replays.
    pub fn of_event(position: Position, event: Event, replays: &[String]) -> Self {
        let EventKey { full: key, without_type: short_key } = EventKey::of(&event);
        let ignored = Self::is_ignored(&event, replays);
        let id = event.shared_id();
        let kind = event.full_type().into();
        let size = event.size();
        let tenant = event.tenant_id().map(Arc::from);
        Self { position, id, key, short_key, kind, tenant, ignored, size, message: Arc::new(event) }
    }

    /// Returns whether a message is a marker, or a copy by another replay than these.
    pub fn is_ignored(event: &Event, replays: &[String]) -> bool {
        event.replay().is_some_and(|run| !replays.iter().any(|accepted| *accepted == *run))
            || event.header(MARKER_REASON).is_some()
    }

    /// For workers, a replay only fills a gap. It mostly covers more, and those events must not take effect twice.
    #[must_use]
    pub fn with_original_id(mut self) -> Self {
        if !self.ignored && self.message.replay().is_some() {
            self.id = self.message.original_id().into();
        }
        self
    }
}

/// An event that has to be stored, to be tried later.
#[derive(Debug)]
pub struct Waiting<M> {
    /// Where the stream has it.
    pub position: Position,
    /// What keeps its order: aggregate type and id.
    pub key: Arc<str>,
    /// Its bytes in memory.
    pub size: usize,
    /// The event itself. The rules do not look into it.
    pub message: Arc<M>,
    /// `None` if it only waits behind an earlier event of its key.
    pub tried: Option<Tried>,
    /// Set if an operator has skipped it: the line for its history. It is then stored as a discarded event.
    pub skipped: Option<Arc<str>>,
}

/// An event that comes from the database.
#[derive(Debug)]
pub struct StoredEvent<M> {
    /// The number of its row.
    pub row: i64,
    /// Its tries so far.
    pub record: Record,
    /// Its type, such as `order.created`.
    pub kind: Arc<str>,
    /// Its tenant, if it has one.
    pub tenant: Tenant,
    /// Its bytes in memory.
    pub size: usize,
    /// The event itself. The rules do not look into it.
    pub message: Arc<M>,
}

/// The first stored events of a key.
#[derive(Debug)]
pub enum Loaded<M> {
    /// These can be processed now, in this order.
    Events(Vec<StoredEvent<M>>),
    /// The first one is a dead letter, or has to wait.
    Blocked,
    /// There are none.
    Nothing,
}

/// An event in memory.
#[derive(Debug)]
pub struct Item<M> {
    /// Where it is kept until it is done.
    pub location: EventLocation,
    /// Its type, such as `order.created`.
    pub kind: Arc<str>,
    /// Its tenant, if it has one.
    pub tenant: Tenant,
    /// Its bytes in memory.
    pub size: usize,
    pub(super) message: Arc<M>,
    /// Its tries so far.
    pub tries: Tries,
    /// Why its last try in this process has had no effect.
    pub(super) reason: Option<String>,
    /// Its tries that have failed in this process, until they are stored.
    pub(super) last_tries: Option<Box<LastTries>>,
    /// It gets a transaction of its own, because it may have made a batch or a group fail.
    pub is_single: bool,
    /// How often its handler has run in a group that has then failed at a later event.
    pub(super) rollbacks: u8,
    /// Its handler has asked for a later try, in a group with earlier events of its lane. Those come first.
    pub(super) postponement: Option<Box<FailedTry>>,
}

impl<M> Item<M> {
    pub(super) fn new(location: EventLocation, kind: Arc<str>, tenant: Tenant, size: usize, message: Arc<M>) -> Self {
        let tries = Tries::default();
        Self {
            location,
            kind,
            tenant,
            size,
            message,
            tries,
            reason: None,
            last_tries: None,
            is_single: false,
            rollbacks: 0,
            postponement: None,
        }
    }

    /// Returns whether it comes from the database.
    pub fn is_stored(&self) -> bool {
        matches!(self.location, EventLocation::Stored(_))
    }
}

/// What happens in a lane right now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    /// Nothing.
    #[default]
    Idle,
    /// Its first event can start.
    Ready,
    /// So many of its first events are with a handler.
    Running(usize),
    /// Its first event has failed, and is tried again at this time.
    Paused(super::Time),
}

/// The events of one key that are in memory, in order. There is at least one. Either all come from the stream, or all
/// from the database.
#[derive(Debug)]
pub(super) struct Lane<M> {
    pub(super) events: VecDeque<Item<M>>,
    pub(super) state: State,
    /// Its turn in its queue. It keeps the turn until its first event has had a try.
    pub(super) turn: u64,
    /// Its events go to the database when the handler has ended.
    pub(super) is_in_the_way: bool,
}

impl<M> Lane<M> {
    pub(super) fn new(turn: u64) -> Self {
        Self { events: VecDeque::new(), state: State::Idle, turn, is_in_the_way: false }
    }

    pub(super) fn bytes(&self) -> usize {
        self.events.iter().map(|item| item.size).sum()
    }

    pub(super) fn begins_with(&self, location: Option<EventLocation>) -> bool {
        self.events.front().is_some_and(|first| Some(first.location) == location)
    }

    /// Returns whether its events come from the database.
    pub(super) fn is_loaded(&self) -> bool {
        self.events.front().is_some_and(Item::is_stored)
    }
}

/// What is known about a key that has events in the database. They come before all that arrive, which are stored, too.
///
/// There can be a million of these, so it is small.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Held {
    /// Events that are not stored yet.
    pub(super) unstored: u32,
    /// The database is asked for the first events.
    pub(super) loading: bool,
    /// Its first event is on its way to the database, and can be tried as soon as it is there.
    pub(super) load_again: bool,
    /// Its first event could start, and waits for its turn in the database.
    pub(super) is_in_backlog: bool,
    /// That event gets a transaction of its own.
    pub(super) is_single: bool,
}
