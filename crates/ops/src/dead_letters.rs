//! `waljet dead-letters`: manages events that the relay cannot publish, a consumer cannot process, or a target rejects.
//!
//! The operations only record decisions. The running relay, consumer or deliverer acts on them within about a second.
//!
//! A dead letter is an event that has failed and is no longer retried. The relay, each consumer and each target (a
//! webhook endpoint) have their own queue of them. This file opens and lists a queue; see `decide`, `edit` and `show`.

mod decide;
mod edit;
mod filter;
mod from_stream;
mod payload;
mod show;
mod store;
mod waiting;

use serde::Serialize;
use waljet_config::Config;
use waljet_deliver::TargetStore;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_relay::dead_letters::RelayDeadLetters;

pub use self::decide::{DeadLetterSelection, Decisions, LetterResult};
pub use self::edit::{EditRequest, NewPayload};
pub use self::filter::Filter;
pub use self::show::{ExplainedDeadLetter, FailedTry, ShowRequest};
use self::store::DeadLetterBackend;
use crate::consumers::{Consumers, location};
use crate::type_filter::{HOW_TO_ASK, check_type};
use crate::{Operation, OperationOutcome, Redaction};

/// Selects a dead-letter queue by its owner.
#[derive(Clone, Copy, Debug)]
pub enum DeadLetterOwner<'a> {
    /// The dead letters of the relay.
    Relay,
    /// The dead letters of the named consumer.
    Consumer(&'a Consumers, &'a str),
    /// The dead letters of the named webhook target.
    Target(&'a str),
}

/// The dead letters of one owner.
pub struct DeadLetters<'a> {
    config: &'a Config,
    store: DeadLetterBackend,
    redaction: Redaction,
}

/// A page of dead letters, ordered by number.
#[derive(Debug, Serialize)]
pub struct DeadLetterListing {
    /// The dead letters within the limit.
    pub letters: Vec<Summary>,
    /// How many more there are.
    pub more: usize,
}

impl DeadLetterListing {
    /// Returns the JSON output. Scripts expect a plain array, so the number of omitted entries goes into its last one.
    #[must_use]
    pub fn into_array(mut self) -> Vec<Summary> {
        if let Some(last) = self.letters.last_mut() {
            last.more = Some(self.more).filter(|more| *more > 0);
        }
        self.letters
    }
}

/// A dead letter as it appears in a list.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "the members of a record, as text")]
pub struct Summary {
    pub letter: u64,
    pub state: DeadLetterState,
    pub reason: String,
    pub error: String,
    pub id: Option<String>,
    /// The outbox table, if the relay has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    pub aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub event_type: Option<String>,
    pub tenant_id: Option<String>,
    pub schema_version: Option<String>,
    pub position: String,
    pub commit_time: String,
    pub set_aside_at: String,
    pub last_at: String,
    pub attempts: u32,
    pub payload_bytes: Option<u64>,
    pub sequence: Option<u64>,
    /// See [`DeadLetterListing::into_array`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub more: Option<usize>,
}

impl<'a> DeadLetters<'a> {
    /// Looks up the owner, and opens its dead-letter queue.
    pub fn of<'b>(config: &'a Config, owner: DeadLetterOwner<'b>) -> Operation<'b, Self>
    where
        'a: 'b,
    {
        Box::pin(async move {
            let store = match owner {
                DeadLetterOwner::Relay => DeadLetterBackend::Relay(RelayDeadLetters::new(&config.relay)),
                DeadLetterOwner::Consumer(consumers, name) => {
                    let (tables, consumer) = location::find(&consumers.databases, name).await?;
                    DeadLetterBackend::Consumer(tables.keeping(config.relay.dead_letters.keep), consumer)
                }
                DeadLetterOwner::Target(name) => {
                    let targets = TargetStore::new(&config.relay.source.connect);
                    DeadLetterBackend::Target(targets.clone(), targets.named(name).await?.0)
                }
            };
            Ok(OperationOutcome::of(Self { config, store, redaction: Redaction::of(config) }))
        })
    }

    /// Lists at most `limit` dead letters and events that wait for them, without payloads.
    pub fn list(&self, filter: Filter, states: Vec<DeadLetterState>, limit: usize) -> Operation<'_, DeadLetterListing> {
        Box::pin(async move {
            let scope = if states.iter().copied().all(is_open) { Scope::Open } else { Scope::All };
            let (mut letters, mut more) = (Vec::new(), 0);
            let each = |record: DeadLetterRecord| match filter.matches(&record) {
                true if letters.len() < limit => letters.push(self.summary(&record)),
                true => more += 1,
                false => {}
            };
            // For a webhook target, some fields must be read from the stream. Do that only for the records that are
            // listed, unless the filter needs those fields to test every record.
            let full_record_count = if filter == Filter::default() { limit } else { usize::MAX };
            let warning = self.read(&scope, |state| states.contains(&state), full_record_count, each).await?;
            let has_no_match = letters.is_empty() && more == 0;
            // If nothing matches, check whether the type in the filter is malformed.
            let type_remark = check_type(filter.event_type.as_deref().filter(|_| has_no_match))?;
            let remark = match more {
                0 => letters.is_empty().then(|| self.store.none()),
                _ => Some(format!("{more} more; --limit {} shows them, too", letters.len() + more)),
            };
            let how_to_ask = (has_no_match && filter.names_events()).then_some(HOW_TO_ASK);
            Ok(OperationOutcome::of(DeadLetterListing { letters, more })
                .remarks(warning)
                .remarks(type_remark)
                .remarks(remark)
                .remarks(how_to_ask))
        })
    }
}

/// Returns whether a dead letter is neither stored nor discarded.
pub fn is_open(state: DeadLetterState) -> bool {
    !matches!(state, DeadLetterState::Stored | DeadLetterState::Discarded)
}
