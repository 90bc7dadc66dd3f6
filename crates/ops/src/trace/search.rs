//! The first step of `waljet trace`: searches for the wanted events in the timers, the outbox, the relay's dead letters
//! and the stream. Events that only a consumer or a webhook target still has are added last.
//!
//! A stream has no index, and a scan of it is about ten times slower than a table scan. So the tables are queried
//! first, and their rows show where to look in the stream. Rows may have been deleted, so the stream is also scanned
//! backwards, until a limit or the timeout is reached. A later request can continue from there, as the next page.
//!
//! The user's text may be an event id or an aggregate such as `order/42`, so both are searched for until an id matches.

mod elsewhere;
mod stream;
mod waiting;

use std::time::{Duration, Instant};

use futures_util::future::{OptionFuture, join};
use serde::Serialize;
use waljet_config::Config;
use waljet_event::Timestamp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, counted, hint};
use waljet_job::Reporter;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::error::DEAD_LETTERS_MISSING;
use waljet_postgres::RowNames;
use waljet_postgres::error::PRIVILEGE;
use waljet_relay::RelayOptions;
use waljet_relay::dead_letters::RelayDeadLetters;

pub(super) use self::stream::{open_other_stream, open_stream};
use self::waiting::WaitingEvents;
use super::finding::{FoundEvent, FoundEvents, Letter, event_of};
use super::found_message::FoundMessage;
use super::outbox::{AggregateRows, OutboxSearch};
use super::wanted::Wanted;
use crate::problem::explain_read_failure;
use crate::tail::Templates;
use crate::timers::{self, Timer};

/// The lower and upper bounds to which the request's timeout is clamped for the search of a table.
const TABLE_TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(10));

/// What is searched for, and how far.
#[derive(Clone, Debug)]
pub struct SearchRequest {
    /// The events.
    pub wanted: Wanted,
    /// The stream is read back to this time, and no further.
    pub since: Option<Timestamp>,
    /// Continues an earlier search, whose result has this sequence in [`Searched::before`].
    pub before: Option<u64>,
    /// The search stops after finding this many events.
    pub limit: usize,
    /// The timeout for scanning the stream.
    pub patience: Duration,
}

/// How far back a search has looked. Scripts rely on the member names.
#[derive(Clone, Debug, Serialize)]
pub struct Searched {
    /// When the oldest scanned message was stored; `None` if there is none.
    pub back_to: Option<Timestamp>,
    /// How many of the newest messages it has covered, together with the searches that it continues.
    pub messages: u64,
    /// How many the stream has.
    pub of: u64,
    /// The sequence from which the search can continue; `None` if it has reached the beginning of the stream.
    pub before: Option<u64>,
    /// Whether the search also found all rows in an outbox that reaches as far back as the stream. If so, older
    /// messages can contain only those wanted events whose rows were deleted.
    pub whole_outbox: bool,
}

/// What a search has found.
#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) findings: FoundEvents,
    /// The matching timers that have not fired.
    pub(super) timers: Vec<Timer>,
    /// The exact id of the event or timer that has the wanted id. It may differ from what the user has typed.
    id: Option<String>,
    /// The session on the outbox tables; `None` if the role may not read them, or if they were not needed.
    pub(super) outbox: Option<OutboxSearch>,
    /// Why the role may not read the outbox.
    pub(super) refusal: Option<Fault>,
    /// Whether the tables were searched for the aggregate in time.
    has_searched_tables: bool,
    /// The first sequence that the stream still has.
    first_sequence: u64,
    /// How far back the stream was searched; `None` if the message with the wanted id was found.
    pub(super) searched: Option<Searched>,
    /// Which places could not be searched, and why.
    pub(super) warnings: Vec<Hint>,
}

/// Searches all places. `known` is a message that the caller has already.
pub(super) async fn run(
    config: &Config,
    request: &SearchRequest,
    known: Option<FoundMessage>,
    reporter: &dyn Reporter,
) -> Result<Results, Fault> {
    let relay = &config.relay;
    let templates = Templates::new(relay);
    let mut results = Results::default();
    let is_first_page = request.before.is_none();

    // Search the tables only for the first page, because later pages continue in the stream. Skip them for the newest
    // events too, because only the stream shows which those are.
    if is_first_page && !matches!(request.wanted, Wanted::Newest { .. }) {
        // Search in the order in which an event travels, so that one that moves meanwhile is still found.
        Box::pin(results.add_timers(config, request)).await;
        match Box::pin(results.add_rows(relay, request)).await {
            // Without the privilege to read the table, the stream can still be searched.
            Err(fault) if fault.code == PRIVILEGE => results.refusal = Some(fault),
            other => other?,
        }
        if results.id.as_deref().is_some_and(|id| results.findings.get(id).is_none()) {
            // The id has matched, but no row has it. So it belongs to a timer, which has no event yet.
            return Ok(results);
        }
        Box::pin(results.add_letters(relay, request, &templates)).await;
    }
    // If the text turned out to be an id, stop treating it as an aggregate.
    let narrowed = request.for_the_id().filter(|_| results.is_only_id_wanted(&request.wanted));
    let request = narrowed.as_ref().unwrap_or(request);
    if let Some(known) = known {
        results.add_message(known, &request.wanted);
    }

    // Search the stream, and concurrently the aggregate's events that wait in the tables of consumers and targets.
    let began = Instant::now();
    let aggregate = request.wanted.aggregate().filter(|_| is_first_page);
    let waiting_search = aggregate.map(|aggregate| Box::pin(waiting::search(config, aggregate, request.limit + 1)));
    let in_stream = Box::pin(stream::search(config, request, &templates, &mut results, reporter));
    let (searched, waiting) = join(in_stream, OptionFuture::from(waiting_search)).await;
    searched?;
    let rows_without_message =
        results.findings.all.iter().filter(|found| found.row.is_some() && found.message.is_none()).count();
    // Rows without a message cannot be paged through, so warn if there may be more of them.
    if !results.has_the_id() && rows_without_message >= request.limit {
        results.warnings.push(hint!(
            "the list has only the newest {} of the outbox; it may have more",
            counted(rows_without_message, "row")
        ));
    }
    // A timer that has fired during the search is listed only as an event.
    results.timers.retain(|timer| results.findings.get(&timer.names.id).is_none());

    // An unknown id may belong to the stream of another service. Search there for the time that is left.
    let has_found_nothing = is_first_page && results.is_empty();
    if let Some(id) = request.wanted.id().filter(|_| has_found_nothing) {
        let rest = SearchRequest { patience: request.patience.saturating_sub(began.elapsed()), ..request.clone() };
        Box::pin(elsewhere::search(config, &rest, id, &mut results)).await;
    }
    // Do not add the aggregate's waiting events if the text has turned out to be an id, here or in another stream.
    let is_settled = results.is_only_id_wanted(&request.wanted) || has_found_nothing && results.has_the_id();
    if let Some(waiting) = waiting.filter(|_| !is_settled) {
        results.add_expired(waiting, request, &templates);
    }
    Ok(results)
}

impl SearchRequest {
    /// Returns a request for the wanted id alone. It has no timeout, because it has no useful partial result.
    pub(super) fn for_the_id(&self) -> Option<Self> {
        Some(Self { wanted: Wanted::Id(self.wanted.id()?.to_owned()), patience: Duration::MAX, ..self.clone() })
    }
}

impl Results {
    /// Returns whether the aggregate is no longer wanted, because the text has matched an id.
    fn is_only_id_wanted(&self, wanted: &Wanted) -> bool {
        matches!(wanted, Wanted::IdElseAggregate(_)) && self.has_the_id()
    }

    /// Returns whether it has neither an event nor a timer.
    pub(super) fn is_empty(&self) -> bool {
        self.findings.all.is_empty() && self.timers.is_empty()
    }

    /// Returns whether an event or a timer has the wanted id.
    pub(super) fn has_the_id(&self) -> bool {
        self.id.is_some()
    }

    /// Returns whether the whole stream was searched, so that an event without a message is certainly not in it.
    pub(super) fn is_whole(&self) -> bool {
        self.searched.as_ref().is_some_and(|searched| searched.before.is_none())
    }

    /// Returns the event with the wanted id.
    pub(super) fn finding(&self) -> Option<&FoundEvent> {
        self.findings.get(self.id.as_deref()?)
    }

    pub(super) fn take_finding(&mut self) -> Option<FoundEvent> {
        let (id, all) = (self.id.as_deref()?, std::mem::take(&mut self.findings).all);
        all.into_iter().find(|finding| finding.event.original_id() == id)
    }

    /// Takes the timer with the wanted id.
    pub(super) fn take_timer(&mut self) -> Option<Timer> {
        std::mem::take(&mut self.timers).into_iter().find(|timer| Some(&timer.names.id) == self.id.as_ref())
    }

    async fn add_timers(&mut self, config: &Config, SearchRequest { wanted, limit, .. }: &SearchRequest) {
        match timers::find(config, wanted.id(), wanted.aggregate(), limit + 1).await {
            Ok((with_id, mut of_aggregate)) => {
                if of_aggregate.len() > *limit {
                    of_aggregate.truncate(*limit);
                    self.warnings.push(hint!(
                        "the list has only {}; for all: {}",
                        counted(limit, "timer"),
                        command("timers list")
                    ));
                }
                self.id = with_id.as_ref().map(|timer| timer.names.id.clone());
                self.timers = with_id.into_iter().chain(of_aggregate).collect();
            }
            Err(fault) => self.warnings.push(hint!("the timers could not be read: {}", explain_read_failure(&fault))),
        }
    }

    /// Adds the outbox row with the wanted id, and the rows of the wanted aggregate.
    async fn add_rows(&mut self, relay: &RelayOptions, request: &SearchRequest) -> Result<(), Fault> {
        let time = request.patience.clamp(TABLE_TIMEOUT_RANGE.0, TABLE_TIMEOUT_RANGE.1);
        let outbox = OutboxSearch::open(relay, time).await?;
        let with_id = match request.wanted.id() {
            Some(id) => outbox.with_id(id).await?,
            None => None,
        };
        if let Some(row) = &with_id {
            self.id = Some(row.event_id.clone());
        }
        if let Some(aggregate) = request.wanted.aggregate().filter(|_| !self.is_only_id_wanted(&request.wanted)) {
            let AggregateRows { rows, missing_indexes } = outbox.of_aggregate(aggregate, request.limit).await?;
            rows.into_iter().for_each(|row| self.findings.add_row(row));
            self.has_searched_tables = missing_indexes.is_empty();
            self.warnings.extend(missing_indexes.iter().map(|index| {
                hint!(
                    "the outbox could not be searched within {} s, so events that are not in the stream are not \
                     listed; an index helps, and costs each insert some time: {index}, with CONCURRENTLY unless the \
                     table is partitioned",
                    time.as_secs().to_string()
                )
            }));
        }
        if let Some(row) = with_id {
            self.findings.add_row(row);
        }
        self.outbox = Some(outbox);
        Ok(())
    }

    /// Adds the relay's matching dead letters. A missing dead-letter store counts as empty.
    async fn add_letters(&mut self, relay: &RelayOptions, request: &SearchRequest, templates: &Templates) {
        // The limit applies only to dead letters that match by aggregate, and whose events were not found before.
        let mut capacity = request.limit;
        let mut left_out = 0_u64;
        let each = |DeadLetterRecord { number, letter, .. }| {
            let text = letter.event.map(|value| String::from_utf8_lossy(&value).into_owned());
            let names = RowNames {
                id: text.id.unwrap_or_default(),
                aggregate_type: text.aggregate_type,
                aggregate_id: text.aggregate_id,
                event_type: text.event_type,
                tenant_id: text.tenant_id,
            };
            let event = event_of(&names.id, &names);
            if request.wanted.has_id_of(&event) {
                self.id.get_or_insert(names.id);
            } else if self.findings.get(event.id()).is_none() {
                if !request.wanted.matches(&event, templates) {
                    return;
                }
                if capacity == 0 {
                    left_out += 1;
                    return;
                }
                capacity -= 1;
            }
            let letter = Letter { letter: number, state: letter.state, reason: letter.reason, error: letter.error };
            self.findings.add_letter(&event, letter);
        };
        if let Err(fault) = RelayDeadLetters::new(relay).list(&Scope::All, each).await
            && fault.code != DEAD_LETTERS_MISSING
        {
            self.warnings.push(hint!("the dead letters could not be read: {}", explain_read_failure(&fault)));
        }
        if left_out > 0 {
            self.warnings.push(hint!(
                "the list omits {}: {}",
                counted(left_out, "more dead letter"),
                command("dead-letters list --all")
            ));
        }
    }

    /// Adds the waiting events whose messages are gone from the stream, so that no page of the search would find them.
    fn add_expired(&mut self, waiting: WaitingEvents, request: &SearchRequest, templates: &Templates) {
        self.warnings.extend(waiting.warnings);
        let (limit, mut added) = (request.limit, 0);
        for (sequence, event) in waiting.events {
            let is_gone = sequence < self.first_sequence || self.is_whole();
            if !is_gone
                || self.findings.get(event.original_id()).is_some()
                || !request.wanted.matches(&event, templates)
            {
                continue;
            }
            if added == limit {
                self.warnings.push(hint!("of the expired events that still wait, only the oldest {limit} are listed"));
                break;
            }
            added += 1;
            let finding = self.findings.entry(&event);
            (finding.is_kept_by_reader, finding.has_expired) = (true, true);
        }
    }

    fn add_message(&mut self, stored: FoundMessage, wanted: &Wanted) {
        if wanted.has_id_of(&stored.event) {
            self.id.get_or_insert_with(|| stored.event.original_id().to_owned());
        }
        self.findings.add_message(stored);
    }
}
