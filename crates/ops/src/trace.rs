//! `waljet trace`: finds events, and follows them from the outbox table to each consumer and webhook target.
//!
//! 1. `search` finds the [`Wanted`] events in the timers, the outbox, the relay's dead letters and the stream. It also
//!    checks the rows of consumers and targets and, for an unknown id, the streams of other services. Everything found
//!    about one event is collected in a `FoundEvent`.
//! 2. `effects` determines the state of these events in each consumer and target.
//! 3. The result is the [`Trace`] of one event, or an [`EventListing`] of several.

mod content;
mod effects;
mod finding;
mod found_message;
mod names;
mod outbox;
mod report;
mod search;
mod stored;
mod wanted;

use std::time::Duration;

use serde::Serialize;
use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint};
use waljet_job::{Reporter, Silent};
use waljet_stream::reader::Detail;

pub use self::effects::{EffectStep, Effects, PassedOver, StepState};
use self::effects::{TraceDepth, follow};
use self::finding::FoundEvent;
pub use self::finding::{EventState, Letter};
use self::found_message::FoundMessage;
pub use self::names::EventNames;
pub use self::report::{EventListing, ListedTimer, RelayResponse, ReplayedCopy, Summary, Trace};
pub(crate) use self::report::{InStream, InTable};
use self::search::{Results, open_stream};
pub use self::search::{SearchRequest, Searched};
pub use self::stored::stored;
pub use self::wanted::Wanted;
use crate::consumers::given_up;
use crate::problem::explain_read_failure;
use crate::{Operation, OperationOutcome, Redaction};

/// What a search for a text has found.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum SearchResult {
    /// The text is the id of an event.
    Event(Box<Trace>),
    /// The text is an aggregate.
    Aggregate(Box<EventListing>),
}

/// Identifies one event.
#[derive(Clone, Debug)]
pub enum EventName {
    /// By its id, or by that of its row.
    Id(String),
    /// By the sequence of its message, which needs no search.
    Sequence(u64),
}

/// Which event is traced.
#[derive(Clone, Debug)]
pub struct TraceRequest {
    /// The event.
    pub event: EventName,
    /// The timeout for searching the stream.
    pub patience: Duration,
    /// Whether its headers and its payload are shown, except for what `dead_letter.redact` names.
    pub content: bool,
}

/// Traces the event with the wanted id. If there is none, and the text may be an aggregate, lists its events.
pub fn look_up<'a>(
    config: &'a Config,
    request: &'a SearchRequest,
    reporter: &'a dyn Reporter,
) -> Operation<'a, SearchResult> {
    Box::pin(async move {
        let mut results = Box::pin(search::run(config, request, None, reporter)).await?;
        // A text without a slash is probably an event id. If nothing was found, its row may have been deleted, so
        // search again for just the id, through the whole stream.
        let is_unknown_id = results.is_empty() && request.wanted.id().is_some_and(|id| !id.contains('/'));
        if let Some(whole) = request.for_the_id().filter(|_| is_unknown_id && !results.is_whole()) {
            results = Box::pin(search::run(config, &whole, None, reporter)).await?;
        }
        // Report one event if the text is, or can only be, an id. Otherwise list the events of the aggregate.
        Ok(match request.wanted.id() {
            Some(id) if results.has_the_id() || is_unknown_id || request.wanted.aggregate().is_none() => {
                // A number can be both an event id and an aggregate id.
                let is_ambiguous = results.has_the_id() && id.bytes().all(|byte| byte.is_ascii_digit());
                let other = is_ambiguous
                    .then(|| hint!("for the aggregates with this id: {}", command(format!("trace --aggregate {id}"))));
                let outcome = Box::pin(report_one(config, id, results)).await;
                outcome.remarks(other).map(|trace| SearchResult::Event(Box::new(trace)))
            }
            _ => Box::pin(report_all(config, results)).await.map(|listing| SearchResult::Aggregate(Box::new(listing))),
        })
    })
}

/// Lists the wanted events, each with its state in the consumers and targets that want it.
pub fn list<'a>(config: &'a Config, request: &'a SearchRequest) -> Operation<'a, EventListing> {
    Box::pin(async move {
        let results = search::run(config, request, None, &Silent).await?;
        Ok(Box::pin(report_all(config, results)).await)
    })
}

/// Traces one event.
pub fn trace(config: &Config, TraceRequest { event, patience, content }: TraceRequest) -> Operation<'_, Trace> {
    Box::pin(async move {
        let stream = &config.relay.stream.stream;
        // For a sequence, read its message first: the search then starts with the id and this `known` message.
        let (id, known) = match event {
            EventName::Id(id) => (id, None),
            EventName::Sequence(sequence) => {
                let message = open_stream(config).await?.message(sequence, Detail::Headers).await?;
                let known = message.map(|message| FoundMessage::new(message, stream));
                let id = known.as_ref().map(|known| known.event.original_id().to_owned());
                (id.unwrap_or_else(|| format!("{stream}:{sequence}")), known)
            }
        };
        // An id that was read from the stream may have to be hidden. One that the caller has supplied is no secret.
        let shown_id = if known.is_some() { Redaction::of(config).column("id", &id) } else { id.clone() };
        let request = SearchRequest { wanted: Wanted::Id(id), since: None, before: None, limit: 1, patience };
        let results = search::run(config, &request, known, &Silent).await?;
        let content = if content { Box::pin(content::read(config, &results)).await? } else { None };
        Ok(Box::pin(report_one(config, &shown_id, results)).await.map(|trace| Trace { content, ..trace }))
    })
}

/// Looks for the reason why an event has a row but no message. After a possible loss of events (a gap), an operator can
/// let the relay or the webhook deliverer continue without them. This describes each such gap that covers the time at
/// which the row was inserted.
async fn gaps_that_may_cover(config: &Config, finding: &FoundEvent) -> Vec<String> {
    let written = finding.row.as_ref().and_then(|found| found.row.created_at).filter(|_| finding.message.is_none());
    let Some(written) = written else { return Vec::new() };
    let mut gaps = given_up::read_of_relay_and_deliverer(&config.relay.source.connect).await.unwrap_or_default();
    gaps.retain(|gap| gap.rows.is_some_and(|rows| rows.contains(written)));
    gaps.iter().map(|gap| format!("{} may have given this event up: {gap}", gap.who())).collect()
}

/// Reports the event that has the wanted id.
async fn report_one(config: &Config, id: &str, mut results: Results) -> OperationOutcome<Trace> {
    let redaction = Redaction::of(config);
    warn_of_checkpoint(&mut results);
    let timer = results.take_timer();
    let finding = results.take_finding().unwrap_or_else(|| FoundEvent::of_timer(id, timer.as_ref()));
    let state = match finding.state(results.is_whole()) {
        EventState::Unknown if timer.is_some() => EventState::Scheduled,
        state => state,
    };
    let followed = Box::pin(follow(config, std::slice::from_ref(&finding), TraceDepth::OneEvent)).await;
    let mut event = Summary::of(&finding, state, &redaction);
    event.names.id = id.to_owned();
    event.effects = followed.effects.into_iter().next().unwrap_or_default();
    let is_refused = timer.as_ref().is_some_and(|timer| timer.refusal.is_some());
    // In any other state, the command exits with a fault.
    let is_fine =
        matches!(state, EventState::Stored | EventState::Replayed | EventState::Pending | EventState::Scheduled)
            && !is_refused;
    results.warnings.extend(Box::pin(gaps_that_may_cover(config, &finding)).await.into_iter().map(Hint::from));
    let remarks = remarks(&followed.unread, &results.warnings);
    let trace = Trace {
        event,
        timer,
        table: InTable::of(&config.relay, &finding, results.refusal.as_ref()),
        stream: InStream::of(&config.relay, &finding),
        copies: finding.copies.iter().map(ReplayedCopy::of).collect(),
        relay: if state == EventState::Pending { Some(RelayResponse::ask(config).await) } else { None },
        searched: results.searched,
        unread: followed.unread,
        warnings: results.warnings,
        content: None,
    };
    OperationOutcome::of(trace).remarks(remarks).shows_fault(!is_fine)
}

/// Reports all events that were found.
async fn report_all(config: &Config, mut results: Results) -> OperationOutcome<EventListing> {
    warn_of_checkpoint(&mut results);
    let redaction = Redaction::of(config);
    let is_whole = results.is_whole();
    let Results { findings, timers, searched, mut warnings, refusal, .. } = results;
    warnings.extend(refusal.as_ref().map(outbox_unread));
    let findings = findings.in_order();
    let followed = Box::pin(follow(config, &findings, TraceDepth::List)).await;
    let summary = |(finding, effects): (&FoundEvent, _)| Summary {
        effects,
        ..Summary::of(finding, finding.state(is_whole), &redaction)
    };
    let events: Vec<_> = findings.iter().zip(followed.effects).map(summary).collect();
    let has_pending = events.iter().any(|event| event.state == EventState::Pending);
    let relay = if has_pending { Some(RelayResponse::ask(config).await) } else { None };
    let timers: Vec<_> = timers.into_iter().map(|timer| ListedTimer::of(timer, &redaction)).collect();
    let is_empty = events.is_empty() && timers.is_empty();
    let remarks = remarks(&followed.unread, &warnings);
    let listing = EventListing { events, timers, relay, searched, unread: followed.unread, warnings };
    OperationOutcome::of(listing).remarks(remarks).shows_fault(is_empty)
}

/// Warns if the checkpoint is unreadable: without it, an event that the relay has yet to publish looks missing.
fn warn_of_checkpoint(results: &mut Results) {
    let has_row_without_message =
        results.findings.all.iter().any(|found| found.row.is_some() && found.message.is_none());
    if has_row_without_message && let Some(fault) = results.outbox.as_ref().and_then(|outbox| outbox.unread.as_ref()) {
        results.warnings.push(hint!("a missing event may still be pending: {}", explain_read_failure(fault)));
    }
}

fn outbox_unread(fault: &Fault) -> Hint {
    hint!("the outbox could not be read: {}", explain_read_failure(fault))
}

fn remarks(unread: &[Hint], warnings: &[Hint]) -> Vec<Hint> {
    let unread = unread.iter().map(|why| hint!("warning: not every consumer and target could be read: {}", why));
    unread.chain(warnings.iter().map(|warning| hint!("warning: {}", warning))).collect()
}
