//! How far the consumers are with some events: those that keep their position in a database, and the durable ones.

use waljet_config::Config;
use waljet_dispatch::backfill::backfill_command;
use waljet_dispatch::store::DeclaredType;
use waljet_event::filter::covers;
use waljet_event::matches_pattern;
use waljet_fault::{Fault, Hint, hint};
use waljet_jetstream::DurableConsumer;
use waljet_postgres::ConnectOptions;
use waljet_postgres::consumers::EventProgress;

use super::step::{Obstacle, Step, StepState};
use super::{PassedOver, Verdict, Verdicts, other_stream};
use crate::Redaction;
use crate::consumers::reading::{Reader, connect};
use crate::consumers::{ConsumerState, GivenUp, given_up};
use crate::overview::{Part, of_durable};
use crate::streams::{DurableConsumers, Streams};
use crate::trace::finding::Finding;
use crate::trace::found_message::FoundMessage;

/// So many types or subjects of a consumer are named.
const MOST_NAMED: usize = 10;

/// A consumer that keeps its position in a database.
struct Consumer {
    state: ConsumerState,
    /// The types of its workers; `None` for a service with the crate.
    types: Option<Vec<DeclaredType>>,
    /// The replays whose copies its workers get. A service with the crate names them in its code.
    replays: Vec<String>,
    /// The gaps after which it has continued without some events.
    given_up: Vec<GivenUp>,
}

/// Asks the consumers of one database.
pub(super) async fn of_database(
    config: &Config,
    database: &ConnectOptions,
    events: &[Finding],
) -> Result<Verdicts, Fault> {
    // These come first, because their fault names the privileges for a trace, and not only those for watching.
    let (tables, mut verdicts) = (connect(database).await?, Vec::new());
    let rows = tables.consumers().await?;
    tables.check_declarations_readable().await?;
    let (states, fault) = Reader::new(database, Streams::new(config)).read().await;
    if states.is_empty() {
        return fault.map_or(Ok(verdicts), Err);
    }
    let places: Vec<_> = events
        .iter()
        .map(|found| (found.event.original_id(), found.stored().map(|stored| stored.position.sequence)))
        .collect();
    let has_copies = events.iter().any(|found| found.stored().is_some_and(FoundMessage::is_copy));
    let has_missing = events.iter().any(|found| found.stored().is_none_or(FoundMessage::is_copy));
    let all_given_up = if has_missing { given_up::read(database).await? } else { Vec::new() };
    let (redaction, own) = (Redaction::of(config), config.relay.stream.stream.as_str());
    let stream = other_stream(events).unwrap_or(own);
    // A consumer has no stream until a dispatcher has served it, unless its workers name one.
    for state in states.into_iter().filter(|state| state.stream == stream || state.stream.is_empty() && stream == own) {
        let progress = match rows.iter().find(|row| row.name == state.name) {
            Some(row) => tables.progress(row, &places).await?,
            None => vec![EventProgress::Ahead; events.len()],
        };
        let types = if state.of_workers.is_some() { Some(tables.declared_types(&state.name).await?) } else { None };
        let replays =
            if types.is_some() && has_copies { tables.accepted_replays(&state.name).await? } else { Vec::new() };
        let given_up = all_given_up.iter().filter(|gap| gap.consumer == state.name).cloned().collect();
        let consumer = Consumer { state, types, replays, given_up };
        for (index, (found, progress)) in events.iter().zip(progress).enumerate() {
            verdicts.extend(consumer.judge(found, progress, &redaction).map(|verdict| (index, verdict)));
        }
    }
    Ok(verdicts)
}

impl Consumer {
    /// `None` if neither the stream nor the consumer's database knows the event.
    fn judge(&self, found: &Finding, progress: EventProgress, redaction: &Redaction) -> Option<Verdict> {
        let name = &self.state.name;
        if let Some(gap) = self.gave_up(found).filter(|_| !matches!(progress, EventProgress::Open(_))) {
            let step = Step::new(name, StepState::Unknown, format!("it may have given this event up: {gap}"));
            return Some(Verdict::Wants(Step { database: Some(self.state.database.clone()), ..step }));
        }
        if !matches!(progress, EventProgress::Open(_))
            && let Some(why) = self.mismatch(found.stored()?)
        {
            let full_type = found.stored()?.event.full_type();
            let has_type = self.types.iter().flatten().any(|declared| matches_pattern(&declared.pattern, &full_type));
            return Some(Verdict::PassesOver(PassedOver { part: Part::Consumer, name: name.clone(), why, has_type }));
        }
        let event = found.stored().map_or(&found.event, |stored| &stored.event);
        let obstacle = self.obstacle(&event.full_type());
        let ignored = event.replay().filter(|run| !self.replays.iter().any(|accepted| accepted == run));
        let step = match (progress, ignored) {
            // Its position may be that of another stream.
            _ if self.state.gap.is_some() => Step { state: StepState::Unknown, ..Step::waiting(name, obstacle) },
            (EventProgress::Open(row), _) => Step::open(name, row, "--consumer", obstacle, redaction),
            (_, Some(run)) if self.types.is_some() => Step::ignores_copy(name, &run),
            (_, Some(run)) => {
                Step::new(name, StepState::Unknown, format!("it takes the copy only if its code names replay {run}"))
            }
            (EventProgress::Ahead, None) => {
                let unseen = || Obstacle::plain("not finished yet: a handler has it now, or it waits for its turn");
                Step::waiting(name, Some(obstacle.unwrap_or_else(unseen)))
            }
            (EventProgress::Done, None) if self.will_backfill(found) => Step::waiting(name, obstacle),
            (EventProgress::Done, None) => Step::new(name, StepState::Done, "processed"),
        };
        Some(Verdict::Wants(Step { database: Some(self.state.database.clone()), ..step }))
    }

    fn will_backfill(&self, found: &Finding) -> bool {
        let Some(FoundMessage { position, event }) = found.stored() else { return false };
        self.types.iter().flatten().any(|declared| declared.will_backfill(event, *position))
    }

    /// Returns the gap at which it has continued without the events of that time, unless it gets the event anyway.
    fn gave_up(&self, found: &Finding) -> Option<&GivenUp> {
        let is_accepted =
            |copy: &FoundMessage| copy.event.replay().is_some_and(|run| self.replays.iter().any(|own| *own == run));
        if found.message.is_some() || found.copies.iter().any(is_accepted) {
            return None;
        }
        let full_type = found.event.full_type();
        self.types.as_ref()?.iter().find(|declared| matches_pattern(&declared.pattern, &full_type))?;
        let created_at = found.row.as_ref()?.row.created_at?;
        self.given_up.iter().find(|gap| gap.rows.is_some_and(|rows| rows.contains(created_at)))
    }

    /// Says why it does not want an event, if it does not.
    fn mismatch(&self, FoundMessage { position, event }: &FoundMessage) -> Option<Hint> {
        let subjects = &self.state.subjects;
        if !subjects.is_empty() && !subjects.iter().any(|subject| covers(subject, event.subject())) {
            return Some(only("reads", subjects).into());
        }
        let (types, full_type) = (self.types.as_ref()?, event.full_type());
        let matching = types.iter().filter(|declared| matches_pattern(&declared.pattern, &full_type));
        match matching.min_by_key(|declared| declared.since) {
            None => {
                Some(only("takes", &types.iter().map(|declared| declared.pattern.clone()).collect::<Vec<_>>()).into())
            }
            Some(declared @ DeclaredType { pattern, .. }) if !declared.applies_to(event, position.stored_at) => {
                Some(hint!(
                    "its workers declared {pattern} only after the event; to get earlier ones: {}",
                    backfill_command(&self.state.name, pattern, "")
                ))
            }
            Some(_) => None,
        }
    }

    fn obstacle(&self, event_type: &str) -> Option<Obstacle> {
        let cause = self.state.causes.iter().find(|cause| cause.holds_back(event_type))?;
        let resume = cause.resumed_by(event_type).map(str::to_owned);
        Some(Obstacle { what: cause.what.clone(), hint: cause.hint.clone(), resume })
    }
}

/// Asks the durable consumers of the stream.
pub(super) fn durable(stream: &DurableConsumers, events: &[Finding]) -> Verdicts {
    let stored = events.iter().enumerate().filter_map(|(index, found)| Some((index, found.stored()?)));
    let judge = |consumer: &DurableConsumer, FoundMessage { position, event }: &FoundMessage| {
        if consumer.subjects.iter().any(|subject| covers(subject, event.subject())) {
            Verdict::Wants(durable_step(consumer, stream.last_sequence, position.sequence))
        } else {
            Verdict::passes_over(Part::DurableConsumer, &consumer.name, only("reads", &consumer.subjects))
        }
    };
    let each = |(index, stored)| stream.consumers.iter().map(move |consumer| (index, judge(consumer, stored)));
    stored.flat_map(each).collect()
}

fn durable_step(consumer: &DurableConsumer, last_sequence: u64, sequence: u64) -> Step {
    let waiting = Step::waiting(&consumer.name, of_durable(consumer, last_sequence).map(Obstacle::from));
    match consumer.stuck_on {
        _ if consumer.delivered > last_sequence => Step { state: StepState::Unknown, ..waiting },
        _ if sequence <= consumer.position => Step::new(&consumer.name, StepState::Done, "acknowledged"),
        Some(stuck) if stuck.sequence == sequence => Step {
            state: StepState::Retry,
            attempts: stuck.deliveries.and_then(|times| times.try_into().ok()),
            ..waiting
        },
        // The server shows only up to where all are acknowledged.
        _ if sequence < consumer.delivered => {
            Step::new(&consumer.name, StepState::Unknown, "delivered, while an earlier one is not acknowledged")
        }
        _ => waiting,
    }
}

/// Says which types or subjects a consumer or target is limited to.
pub(super) fn only(verb: &str, all: &[String]) -> String {
    match all.split_at(all.len().min(MOST_NAMED)) {
        ([], _) => format!("it {verb} nothing"),
        (named, []) => format!("it {verb} only {}", named.join(", ")),
        (named, others) => format!("it {verb} only {} and {} more", named.join(", "), others.len()),
    }
}
