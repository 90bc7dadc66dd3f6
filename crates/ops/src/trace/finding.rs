//! Collects what `waljet trace` finds about an event before it reaches the consumers: its outbox row, its dead letter
//! at the relay, and its messages. A `FoundEvent` (a "finding") merges these by event id, and derives the `EventState`.

use std::collections::HashMap;

use bytes::Bytes;
use serde::Serialize;
use waljet_event::headers;
use waljet_pipeline::DeadLetterState;
use waljet_postgres::RowNames;
use waljet_stream::{Event, PackedHeaders};

use super::found_message::FoundMessage;
use super::outbox::OutboxRow;
use crate::dead_letters::is_open;
use crate::timers::Timer;

/// Where an event is. Scripts rely on the names of these states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventState {
    /// In the stream.
    Stored,
    /// Only a copy by `waljet replay` is in the stream.
    Replayed,
    /// A dead letter: it cannot be published, or waits for an earlier event that cannot.
    DeadLettered,
    /// A timer that has not fired.
    Scheduled,
    /// Committed, and not published yet.
    Pending,
    /// Committed, and not in the part of the stream that was searched.
    Committed,
    /// Committed, and not in the stream, although it may have been there earlier.
    Missing,
    /// Neither in the table nor in the stream.
    Unknown,
}

impl EventState {
    pub(super) fn meaning(self) -> &'static str {
        match self {
            Self::Stored => "the stream holds it",
            Self::Replayed => "only a copy by waljet replay was found in the stream",
            Self::DeadLettered => "a dead letter: it cannot be published, or waits for an earlier event that cannot",
            Self::Scheduled => "a timer that has not fired",
            Self::Pending => "committed, and not in the stream yet",
            Self::Committed => "it has a row; its message is not in the part of the stream that was searched",
            Self::Missing => {
                "committed, and not in the stream: it has expired or was removed there, or skipped at a gap, or \
                 dropped by a rule of the route, or is older than the relay's first start, or is being published now"
            }
            Self::Unknown => "no committed row, no message and no timer with this id was found",
        }
    }
}

/// A dead letter of the relay.
#[derive(Clone, Debug, Serialize)]
#[allow(missing_docs, reason = "as in a list of dead letters")]
pub struct Letter {
    pub letter: u64,
    pub state: DeadLetterState,
    pub reason: String,
    pub error: String,
}

impl Letter {
    pub(super) fn is_open(&self) -> bool {
        is_open(self.state)
    }
}

/// Everything that a search has found about one event.
#[derive(Debug)]
pub(super) struct FoundEvent {
    /// The event's id, type, aggregate and tenant, from the first source that had them.
    pub(super) event: Event,
    pub(super) row: Option<OutboxRow>,
    /// Whether the only evidence of the event is a row of a consumer or a target.
    pub(super) is_kept_by_reader: bool,
    /// Whether the event's row is older than all messages in the stream.
    pub(super) has_expired: bool,
    /// The event's stream, if it is not the relay's. Such an event is found only by id, and is the only result.
    pub(super) other_stream: Option<String>,
    pub(super) message: Option<FoundMessage>,
    /// The copies published by `waljet replay`, in stream order.
    pub(super) copies: Vec<FoundMessage>,
    letter: Option<Letter>,
}

impl FoundEvent {
    fn new(event: Event) -> Self {
        Self {
            event,
            row: None,
            is_kept_by_reader: false,
            has_expired: false,
            other_stream: None,
            message: None,
            copies: Vec::new(),
            letter: None,
        }
    }

    /// Creates a placeholder for an event that does not exist, or whose timer has not fired yet.
    pub(super) fn of_timer(id: &str, timer: Option<&Timer>) -> Self {
        Self::new(event_of(id, timer.map_or(&RowNames::default(), |timer| &timer.names)))
    }

    /// Returns the event's message, or else its last replayed copy.
    pub(super) fn stored(&self) -> Option<&FoundMessage> {
        self.message.as_ref().or(self.copies.last())
    }

    /// Returns the relay's dead letter, but not a closed one whose event is in the stream. If both a message and an
    /// open dead letter exist, the dead letter is a second event with the same id.
    pub(super) fn letter(&self) -> Option<&Letter> {
        self.letter.as_ref().filter(|letter| self.message.is_none() || is_open(letter.state))
    }

    /// Returns the state of the event. `is_whole` says whether the whole stream was searched.
    pub(super) fn state(&self, is_whole: bool) -> EventState {
        match (self.letter.as_ref().map(|letter| letter.state), &self.row) {
            _ if self.message.is_some() => EventState::Stored,
            (Some(letter), _) if is_open(letter) => EventState::DeadLettered,
            _ if !self.copies.is_empty() => EventState::Replayed,
            // Of the closed dead letters, only a discarded one explains why there is no message. One that was published
            // later has lost its message in another way, which the cases below describe.
            (Some(DeadLetterState::Discarded), _) => EventState::DeadLettered,
            (_, Some(found)) if found.row.stored == Some(false) => EventState::Pending,
            (_, Some(_)) if is_whole || self.has_expired => EventState::Missing,
            (_, Some(_)) => EventState::Committed,
            (_, None) if self.is_kept_by_reader && self.has_expired => EventState::Missing,
            (_, None) if self.is_kept_by_reader => EventState::Committed,
            (_, None) => EventState::Unknown,
        }
    }

    /// Returns whether it is in the stream, or may have been there.
    pub(super) fn may_have_effects(&self) -> bool {
        matches!(
            self.state(true),
            EventState::Stored | EventState::Replayed | EventState::Missing | EventState::Committed
        )
    }

    /// Returns whether its message is still to come.
    fn awaits_publishing(&self) -> bool {
        self.state(true) == EventState::Pending || self.message.is_none() && self.letter().is_some_and(Letter::is_open)
    }
}

/// The events that a search has found.
#[derive(Debug, Default)]
pub(super) struct FoundEvents {
    /// In the order in which they were found. So those with a row come first, in the order of their rows.
    pub(super) all: Vec<FoundEvent>,
    by_id: HashMap<String, usize>,
}

impl FoundEvents {
    pub(super) fn get(&self, id: &str) -> Option<&FoundEvent> {
        self.all.get(*self.by_id.get(id)?)
    }

    pub(super) fn add_row(&mut self, row: OutboxRow) {
        self.entry(&event_of(&row.event_id, &row.row.names)).row.get_or_insert(row);
    }

    /// Keeps the last dead letter of an event, and prefers an open one.
    pub(super) fn add_letter(&mut self, event: &Event, letter: Letter) {
        let known = &mut self.entry(event).letter;
        if letter.is_open() || !known.as_ref().is_some_and(Letter::is_open) {
            *known = Some(letter);
        }
    }

    /// Keeps the first message of an event. The same one may be added again.
    pub(super) fn add_message(&mut self, stored: FoundMessage) {
        let FoundEvent { message, copies, .. } = self.entry(&stored.event);
        if !stored.is_copy() {
            if message.as_ref().is_none_or(|known| stored.position < known.position) {
                *message = Some(stored);
            }
        } else if let Err(position) = copies.binary_search_by_key(&stored.position, |copy| copy.position) {
            copies.insert(position, stored);
        }
    }

    /// Returns the finding of an event, which is added if it is new.
    pub(super) fn entry(&mut self, event: &Event) -> &mut FoundEvent {
        let index = *self.by_id.entry(event.original_id().to_owned()).or_insert_with(|| {
            self.all.push(FoundEvent::new(event.clone()));
            self.all.len() - 1
        });
        &mut self.all[index]
    }

    /// Returns the events in stream order. An event without a message follows the preceding row, or comes last if it
    /// is still to be published. An event that only a consumer or target still has comes first.
    pub(super) fn in_order(self) -> Vec<FoundEvent> {
        // The sequence of the latest event that had a message. Events without one sort there too.
        let mut sequence = 0;
        let with_position = |finding: FoundEvent| {
            sequence = finding.message.as_ref().map_or(sequence, |message| message.position.sequence);
            let position = match (&finding.row, finding.stored()) {
                _ if finding.awaits_publishing() => u64::MAX,
                (None, Some(stored)) => stored.position.sequence,
                _ => sequence,
            };
            (position, finding)
        };
        let mut positioned: Vec<_> = self.all.into_iter().map(with_position).collect();
        // The key is `None` for events that only a consumer or target has, so they sort first.
        positioned.sort_by_key(|(position, finding)| (!finding.is_kept_by_reader).then_some(*position));
        positioned.into_iter().map(|(_, finding)| finding).collect()
    }
}

/// Gives a row the form of a message, so that both are compared and shown in the same way.
pub(super) fn event_of(id: &str, names: &RowNames) -> Event {
    let values = [
        match names.aggregate_type.as_deref() {
            Some("") => (headers::WHOLE_TYPE, &names.event_type),
            _ => (headers::AGGREGATE_TYPE, &names.aggregate_type),
        },
        (headers::AGGREGATE_ID, &names.aggregate_id),
        (headers::EVENT_TYPE, &names.event_type),
        (headers::OWN_TENANT_ID, &names.tenant_id),
    ];
    let sent: Vec<_> =
        values.iter().filter_map(|(name, value)| Some((name, headers::encoded(value.as_ref()?)))).collect();
    Event::from_parts(id.into(), String::new(), PackedHeaders::new(&sent), Bytes::new())
}
