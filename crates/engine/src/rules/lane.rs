//! A lane (the FIFO queue of one aggregate's events), and the forms that an event takes between the stream, memory and
//! the database.

use std::collections::VecDeque;
use std::sync::Arc;

use waljet_event::headers::MARKER_REASON;
use waljet_stream::{Event, EventKey};

use super::{AttemptHistory, FailedTry, Position, RetryRecord, RetryState, RetryUpdate, Tenant};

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
    /// The message's position in the stream.
    pub position: Position,
    /// The event id, which is used for deduplication.
    pub id: Arc<str>,
    /// The ordering key: aggregate type and id.
    pub key: Arc<str>,
    /// The ordering key without the aggregate type, which older messages do not include.
    pub short_key: Option<Arc<str>>,
    /// The event's type, such as `order.created`.
    pub kind: Arc<str>,
    /// The event's tenant, if it has one.
    pub tenant: Tenant,
    /// Whether the message is a marker, or a copy from a `waljet replay` that the consumer has not accepted.
    pub ignored: bool,
    /// The event's size in memory, in bytes.
    pub size: usize,
    /// The event itself. The rules do not look into it.
    pub message: Arc<M>,
}

impl Arrived<Event> {
    /// Describes a message for a consumer that accepts the copies from `replays`.
    pub fn of_event(position: Position, event: Event, replays: &[String]) -> Self {
        let EventKey { full: key, without_type: short_key } = EventKey::of(&event);
        let ignored = Self::is_ignored(&event, replays);
        let id = event.shared_id();
        let kind = event.full_type().into();
        let size = event.size();
        let tenant = event.tenant_id().map(Arc::from);
        Self { position, id, key, short_key, kind, tenant, ignored, size, message: Arc::new(event) }
    }

    /// Returns whether a message is a marker, or a copy from a replay that is not in `replays`.
    pub fn is_ignored(event: &Event, replays: &[String]) -> bool {
        event.replay().is_some_and(|run| !replays.iter().any(|accepted| *accepted == *run))
            || event.header(MARKER_REASON).is_some()
    }

    /// Deduplicates a replayed copy by the id of its original event. For workers, a replay only fills a gap (events
    /// that the stream has lost). It usually covers more than the gap, and the extra events must not be processed
    /// twice.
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
pub struct EventToStore<M> {
    /// The message's position in the stream.
    pub position: Position,
    /// The ordering key: aggregate type and id.
    pub key: Arc<str>,
    /// The event's size in memory, in bytes.
    pub size: usize,
    /// The event itself. The rules do not look into it.
    pub message: Arc<M>,
    /// The event's retry state; `None` if it only waits behind an earlier event of its key.
    pub tried: Option<RetryUpdate>,
    /// The history line, if an operator has skipped the event. The event is then stored as discarded.
    pub skipped: Option<Arc<str>>,
}

/// An event that comes from the database.
#[derive(Debug)]
pub struct StoredEvent<M> {
    /// The number of the event's row.
    pub row: i64,
    /// The event's stored retry state.
    pub record: RetryRecord,
    /// The event's type, such as `order.created`.
    pub kind: Arc<str>,
    /// The event's tenant, if it has one.
    pub tenant: Tenant,
    /// The event's size in memory, in bytes.
    pub size: usize,
    /// The event itself. The rules do not look into it.
    pub message: Arc<M>,
}

/// The first stored events of a key.
#[derive(Debug)]
pub enum Loaded<M> {
    /// The events that can be processed now, in order.
    Events(Vec<StoredEvent<M>>),
    /// The key's first event is a dead letter, or is not due yet.
    Blocked,
    /// The key has no stored events.
    Nothing,
}

/// An event in memory.
#[derive(Debug)]
pub struct Item<M> {
    /// Where the event is kept until it is done.
    pub location: EventLocation,
    /// The event's type, such as `order.created`.
    pub kind: Arc<str>,
    /// The event's tenant, if it has one.
    pub tenant: Tenant,
    /// The event's size in memory, in bytes.
    pub size: usize,
    pub(super) message: Arc<M>,
    /// The event's retry state.
    pub tries: RetryState,
    /// Why the event's last attempt in this process failed.
    pub(super) reason: Option<String>,
    /// The event's failed attempts in this process, until they are stored.
    pub(super) last_tries: Option<Box<AttemptHistory>>,
    /// Whether the event gets its own transaction, because it may have made a batch or a group fail.
    pub is_single: bool,
    /// How often the event's handler ran in a group that then failed at a later event.
    pub(super) rollbacks: u8,
    /// The delay that the handler requested for this event, in a group with earlier events of its lane. The earlier
    /// events must finish first.
    pub(super) postponement: Option<Box<FailedTry>>,
}

impl<M> Item<M> {
    pub(super) fn new(location: EventLocation, kind: Arc<str>, tenant: Tenant, size: usize, message: Arc<M>) -> Self {
        let tries = RetryState::default();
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

    /// Returns whether the event was loaded from the database.
    pub fn is_stored(&self) -> bool {
        matches!(self.location, EventLocation::Stored(_))
    }
}

/// What happens in a lane right now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LaneState {
    /// The lane is between two states.
    #[default]
    Idle,
    /// The lane's first event can start.
    Ready,
    /// This many of the lane's first events are with a handler.
    Running(usize),
    /// The lane's first event has failed, and is retried at this time.
    Paused(super::Time),
}

/// The events of one key that are in memory, in order. There is at least one. Either all come from the stream, or all
/// from the database.
#[derive(Debug)]
pub(super) struct Lane<M> {
    pub(super) events: VecDeque<Item<M>>,
    pub(super) state: LaneState,
    /// The lane's rank in its queue; see [`QueuePosition::turn`](super::QueuePosition::turn). The lane keeps the rank
    /// until its first event has run.
    pub(super) turn: u64,
    /// Whether the lane is moved to the database when its handler has finished.
    pub(super) must_spill: bool,
}

impl<M> Lane<M> {
    pub(super) fn new(turn: u64) -> Self {
        Self { events: VecDeque::new(), state: LaneState::Idle, turn, must_spill: false }
    }

    pub(super) fn bytes(&self) -> usize {
        self.events.iter().map(|item| item.size).sum()
    }

    pub(super) fn begins_with(&self, location: Option<EventLocation>) -> bool {
        self.events.front().is_some_and(|first| Some(first.location) == location)
    }

    /// Returns whether the lane's events were loaded from the database.
    pub(super) fn is_loaded(&self) -> bool {
        self.events.front().is_some_and(Item::is_stored)
    }
}

/// The state of a key that has events in the database. To keep the order, new events of the key are stored behind them.
///
/// There can be a million of these, so the struct is small.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StoredKeyState {
    /// The number of the key's events that are still being written.
    pub(super) unstored: u32,
    /// Whether a load of the key's first events is pending.
    pub(super) loading: bool,
    /// Whether the key must be loaded as soon as its first event, which is still being written, is stored.
    pub(super) load_again: bool,
    /// Whether the key's first event could start, and is queued while it stays in the database.
    pub(super) is_in_backlog: bool,
    /// Whether the key's first event gets its own transaction.
    pub(super) is_single: bool,
}
