//! The reports of `waljet trace`: a `Trace` of one event, or an `EventListing` of several. Scripts rely on the
//! member names. A target is a webhook endpoint, and a copy is a message that `waljet replay` has published.

use std::borrow::Cow;

use serde::Serialize;
use waljet_config::Config;
use waljet_event::{Timestamp, headers};
use waljet_fault::{Fault, Hint};
use waljet_relay::RelayOptions;
use waljet_stream::Event;

use super::content::Content;
use super::effects::Effects;
use super::finding::{EventState, FoundEvent, Letter, event_of};
use super::found_message::FoundMessage;
use super::names::EventNames;
use super::search::Searched;
use crate::timers::Timer;
use crate::{Redaction, running_relay};

/// The path of one event from the outbox to its consumers and targets.
#[derive(Debug, Serialize)]
pub struct Trace {
    /// The summary that a list would show. Its id is the one that was requested.
    #[serde(flatten)]
    pub event: Summary,
    /// The timer with the event's id.
    pub timer: Option<Timer>,
    /// The event's row in the outbox.
    pub table: InTable,
    /// The event's message in the stream.
    pub stream: InStream,
    /// The copies by `waljet replay` that were seen on the way to its message.
    pub copies: Vec<ReplayedCopy>,
    /// The relay's status, if the event has not been published yet.
    pub relay: Option<RelayResponse>,
    /// How far back the stream was searched, if its message was not found.
    pub searched: Option<Searched>,
    /// Why some consumers or targets could not be read, and are not listed.
    pub unread: Vec<Hint>,
    /// Which other places could not be searched, and why.
    pub warnings: Vec<Hint>,
    /// The event's headers and payload, if they were requested.
    #[serde(flatten)]
    pub content: Option<Content>,
}

/// The events that a search has found.
#[derive(Debug, Serialize)]
pub struct EventListing {
    /// The oldest comes first.
    pub events: Vec<Summary>,
    /// The timers that have not fired, in the order of their times.
    pub timers: Vec<ListedTimer>,
    /// The relay's status, if any event has not been published yet.
    pub relay: Option<RelayResponse>,
    /// How far back the search went; `None` if it found the wanted id.
    pub searched: Option<Searched>,
    /// Why some consumers or targets could not be read, and are not listed.
    pub unread: Vec<Hint>,
    /// Which other places could not be searched, and why.
    pub warnings: Vec<Hint>,
}

/// An event, and what has become of it.
#[derive(Debug, Serialize)]
pub struct Summary {
    /// The identifying fields.
    #[serde(flatten)]
    pub names: EventNames,
    /// When it was committed, or else when its row was written.
    pub at: Option<Timestamp>,
    /// The sequence of its message in the relay's stream, or else of its last copy.
    pub sequence: Option<u64>,
    /// The stream, if the event belongs to another service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other_stream: Option<String>,
    /// How far the event has progressed.
    pub state: EventState,
    /// An explanation of `state`.
    pub meaning: &'static str,
    /// The relay's dead letter with its id.
    pub dead_letter: Option<Letter>,
    /// The state of the event in each consumer and target.
    #[serde(flatten)]
    pub effects: Effects,
}

/// A timer, and the event that it will become.
#[derive(Debug, Serialize)]
pub struct ListedTimer {
    /// The event.
    #[serde(flatten)]
    pub names: EventNames,
    /// The timer.
    #[serde(flatten)]
    pub timer: Timer,
}

/// What the outbox table has of an event.
#[derive(Debug, Serialize)]
pub struct InTable {
    /// The table, or all tables if none has the row.
    pub name: String,
    /// Whether there is a row; `None` if the table cannot be read.
    pub committed: Option<bool>,
    /// The time in the row.
    pub written_at: Option<Timestamp>,
    /// Why the table cannot be read.
    pub fault: Option<String>,
    /// How to fix that.
    pub hint: Option<Hint>,
}

/// What the stream has of an event. Without a message, only its name is known.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "the members of a stored event")]
pub struct InStream {
    pub name: String,
    pub sequence: Option<u64>,
    pub subject: Option<String>,
    pub stored_at: Option<Timestamp>,
    pub position: Option<String>,
    pub commit_time: Option<Timestamp>,
}

/// A copy by `waljet replay`.
#[derive(Debug, Serialize)]
pub struct ReplayedCopy {
    /// The name of the replay.
    pub run: String,
    /// The sequence of its message.
    pub sequence: u64,
    /// When the stream stored it.
    pub stored_at: Timestamp,
}

/// Whether a relay runs, and what it waits for.
#[derive(Debug, Serialize)]
pub struct RelayResponse {
    answers: bool,
    /// Why events do not flow.
    pub reason: Option<String>,
    /// `None` if no relay responds.
    #[serde(flatten)]
    pub readiness: Option<Readiness>,
}

/// The readiness that a running relay reports.
#[derive(Debug, Serialize)]
pub struct Readiness {
    /// Whether events flow.
    pub ready: bool,
    /// What to do if they do not.
    pub hint: Option<Hint>,
}

impl Summary {
    /// Describes an event, without its effects.
    pub(super) fn of(finding: &FoundEvent, state: EventState, redaction: &Redaction) -> Self {
        let stored = finding.stored();
        let committed_at = stored.and_then(|stored| stored.event.commit_time()).map(Timestamp);
        let written_at = finding.row.as_ref().and_then(|found| found.row.created_at);
        let mut names = EventNames::of(&finding.event, redaction);
        // Prefer the message's type, because that is what consumers see. It can differ from the row's: a dead letter
        // may have been edited, and a message without type headers has its subject as its type.
        if let Some(stored) = stored {
            names.event_type = EventNames::of(&stored.event, redaction).event_type;
        }
        Self {
            names,
            at: committed_at.or(written_at).or(stored.map(|stored| Timestamp(stored.position.stored_at))),
            sequence: stored.filter(|_| finding.other_stream.is_none()).map(|stored| stored.position.sequence),
            other_stream: finding.other_stream.clone(),
            state,
            meaning: state.meaning(),
            dead_letter: finding.letter().cloned(),
            effects: Effects::default(),
        }
    }
}

impl ListedTimer {
    pub(super) fn of(timer: Timer, redaction: &Redaction) -> Self {
        Self { names: EventNames::of(&event_of(&timer.names.id, &timer.names), redaction), timer }
    }
}

impl InTable {
    pub(super) fn of(relay: &RelayOptions, FoundEvent { row, .. }: &FoundEvent, refusal: Option<&Fault>) -> Self {
        Self {
            name: row.as_ref().map_or_else(|| relay.table_names(), |found| found.table.clone()),
            committed: refusal.is_none().then_some(row.is_some()),
            written_at: row.as_ref().and_then(|found| found.row.created_at),
            fault: refusal.map(Fault::summary),
            hint: refusal.and_then(|fault| fault.advice.clone()),
        }
    }
}

impl InStream {
    pub(super) fn of(relay: &RelayOptions, finding: &FoundEvent) -> Self {
        let message = finding.message.as_ref();
        let event = message.map(|message| &message.event);
        Self {
            name: finding.other_stream.as_ref().unwrap_or(&relay.stream.stream).clone(),
            sequence: message.map(|message| message.position.sequence),
            subject: event.map(|event| event.subject().to_owned()),
            stored_at: message.map(|message| Timestamp(message.position.stored_at)),
            position: event.and_then(|event| event.header(headers::POSITION)).map(Cow::into_owned),
            commit_time: event.and_then(Event::commit_time).map(Timestamp),
        }
    }
}

impl ReplayedCopy {
    pub(super) fn of(FoundMessage { position, event }: &FoundMessage) -> Self {
        let run = event.replay().unwrap_or_default().into_owned();
        Self { run, sequence: position.sequence, stored_at: Timestamp(position.stored_at) }
    }
}

impl RelayResponse {
    pub(super) async fn ask(config: &Config) -> Self {
        match Box::pin(running_relay::status(config)).await {
            Ok((relay, _)) => {
                let readiness = Some(Readiness { ready: relay.ready, hint: relay.details.hint });
                Self { answers: true, reason: relay.details.reason, readiness }
            }
            Err(why) => Self { answers: false, reason: Some(why), readiness: None },
        }
    }
}
