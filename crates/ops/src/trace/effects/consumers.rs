//! Determines, for `waljet trace`, the state of events in each consumer: waljet's own, which keep their progress in a
//! database, and NATS's durable consumers.
//!
//! One of waljet's consumers keeps a row for each event that is waiting or has failed (`EventProgress::Open`). For an
//! event without a row, the state follows from the consumer's subscription, and from whether its position (the sequence
//! up to which it has read) has passed the event.
//!
//! A gap means that the stream may have lost events, and an operator who accepts it "gives them up". A copy is a
//! message that `waljet replay` has published.

use waljet_config::Config;
use waljet_dispatch::backfill::backfill_command;
use waljet_dispatch::{CommitTime, EventDisposition, RelativePosition, Subscription};
use waljet_event::filter::covers;
use waljet_event::headers::commit_time;
use waljet_event::{Timestamp, matches_pattern};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_word};
use waljet_jetstream::DurableConsumer;
use waljet_postgres::ConnectOptions;
use waljet_postgres::consumers::EventProgress;

use super::step::{EffectStep, StepState, WaitReason};
use super::{PassedOver, Reaction, Reactions, other_stream};
use crate::Redaction;
use crate::consumers::reader::{ConsumerReader, connect};
use crate::consumers::{ConsumerState, GivenUp, given_up};
use crate::overview::{SystemPart, of_durable};
use crate::streams::{DurableConsumers, Streams};
use crate::trace::finding::FoundEvent;
use crate::trace::found_message::FoundMessage;

/// The maximum number of types or subjects that are listed for a consumer.
const MAX_NAMED: usize = 10;

/// A consumer that keeps its position in a database.
struct TracedConsumer {
    state: ConsumerState,
    /// For a service that uses the `waljet-consumer` crate, this lacks the accepted replays, which are set in code.
    subscription: Subscription,
    /// The gaps after which it has continued without some events.
    given_up: Vec<GivenUp>,
}

/// Asks the consumers of one database.
pub(super) async fn of_database(
    config: &Config,
    database: &ConnectOptions,
    events: &[FoundEvent],
) -> Result<Reactions, Fault> {
    // Run these queries before the reader's. If a privilege is missing, their hint lists all grants that a trace needs,
    // and the reader's only those for monitoring.
    let tables = connect(database).await?;
    let mut reactions = Vec::new();
    let rows = tables.consumers().await?;
    tables.check_declarations_readable().await?;
    let (states, fault) = ConsumerReader::new(database, Streams::new(config)).read().await;
    if states.is_empty() {
        return fault.map_or(Ok(reactions), Err);
    }
    let positions: Vec<_> = events
        .iter()
        .map(|found| (found.event.original_id(), found.stored().map(|stored| stored.position.sequence)))
        .collect();
    // Accepted gaps matter only for an event whose original message is not in the stream.
    let has_event_without_original = events.iter().any(|found| found.stored().is_none_or(FoundMessage::is_copy));
    let all_given_up = if has_event_without_original { given_up::read(database).await? } else { Vec::new() };
    let redaction = Redaction::of(config);
    let own = config.relay.stream.stream.as_str();
    let stream = other_stream(events).unwrap_or(own);
    // A consumer has no stream until a dispatcher has served it, unless its workers name one.
    for state in states.into_iter().filter(|state| state.stream == stream || state.stream.is_empty() && stream == own) {
        let row = rows.iter().find(|row| row.name == state.name);
        // Read the subscription before the progress. Otherwise an event that a backfill stores in between would have
        // neither a row nor a pending backfill, and would look processed.
        let subscription = tables.subscription(&state.name, row).await?;
        let progress = match row {
            Some(row) => tables.progress(row, &positions).await?,
            None => vec![EventProgress::Ahead; events.len()],
        };
        let given_up = all_given_up.iter().filter(|gap| gap.consumer == state.name).cloned().collect();
        let consumer = TracedConsumer { state, subscription, given_up };
        for (index, (found, progress)) in events.iter().zip(progress).enumerate() {
            reactions.extend(consumer.reaction_to(found, progress, &redaction).map(|reaction| (index, reaction)));
        }
    }
    Ok(reactions)
}

impl TracedConsumer {
    /// `None` if neither the stream nor the consumer's database knows the event.
    fn reaction_to(&self, found: &FoundEvent, progress: EventProgress, redaction: &Redaction) -> Option<Reaction> {
        let name = &self.state.name;
        let event = found.stored().map_or(&found.event, |stored| &stored.event);
        let wait_reason = self.wait_reason(&event.full_type());
        let step = match (progress, self.gave_up(found)) {
            (EventProgress::Open(_), _) if self.state.gap.is_some() => at_gap(name, wait_reason),
            (EventProgress::Open(row), _) => EffectStep::open(name, row, "--consumer", wait_reason, redaction),
            (_, Some(gap)) => {
                EffectStep::new(name, StepState::Unknown, format!("it may have given this event up: {gap}"))
            }
            (EventProgress::Ahead, None) => {
                return Some(self.explain(found.stored()?, RelativePosition::Ahead, wait_reason));
            }
            (EventProgress::Done, None) => {
                return Some(self.explain(found.stored()?, RelativePosition::Behind, wait_reason));
            }
        };
        Some(self.wants(step))
    }

    /// Describes the state of an event that has no row in the consumer's database. `location` says whether the event is
    /// still ahead of the consumer's position, or already behind it.
    fn explain(
        &self,
        FoundMessage { position, event }: &FoundMessage,
        location: RelativePosition,
        wait_reason: Option<WaitReason>,
    ) -> Reaction {
        let Self { state: ConsumerState { name, gap, of_workers, .. }, subscription, .. } = self;
        let passes_over = |why: Hint, has_type| {
            Reaction::PassesOver(PassedOver { part: SystemPart::Consumer, name: name.clone(), why, has_type })
        };
        let unknown = |what: String| EffectStep::new(name, StepState::Unknown, what);
        let (run, committed) = (event.replay().unwrap_or_default(), CommitTime::of(event, position.stored_at).at);
        self.wants(match subscription.disposition_of(event, *position, location) {
            EventDisposition::OtherSubject => return passes_over(only("reads", &subscription.subjects).into(), false),
            EventDisposition::OtherType => {
                return passes_over(only("takes", &subscription.patterns().cloned().collect::<Vec<_>>()).into(), false);
            }
            EventDisposition::TooOld(_) if subscription.earliest(Some(committed)) > Some(committed) => {
                let since = commit_time(Timestamp(committed)).unwrap_or_default();
                let rewind = format!("consumers rewind --since {since} --before-declaration -- {}", shell_word(name));
                let why = hint!(
                    "it began after the event, with start \"new\"; to process all events since then, also those that it \
                     has processed: {}",
                    command(rewind)
                );
                return passes_over(why, true);
            }
            EventDisposition::TooOld(own) => {
                let (pattern, backfill) = (&own.range.pattern, backfill_command(name, &own.range.pattern, ""));
                let why =
                    hint!("its workers declared {pattern} only after the event; to get earlier ones: {}", backfill);
                return passes_over(why, true);
            }
            EventDisposition::Dropped(range) if location == RelativePosition::Ahead => {
                return passes_over(
                    format!("{} was dropped before the consumer reached the event", range.pattern).into(),
                    true,
                );
            }
            EventDisposition::Dropped(range) => unknown(format!(
                "{} was dropped or skipped, and nothing records whether this event had its effect before that",
                range.pattern
            )),
            _ if gap.is_some() => at_gap(name, wait_reason),
            EventDisposition::Ignored if of_workers.is_some() => EffectStep::ignores_copy(name, &run),
            EventDisposition::Ignored => unknown(format!("it takes the copy only if its code names replay {run}")),
            EventDisposition::Skipped(_) => EffectStep::new(name, StepState::Dead, "an operator has skipped it"),
            EventDisposition::AwaitsBackfill { .. } => EffectStep::waiting(name, wait_reason),
            EventDisposition::Wanted if location == RelativePosition::Behind => {
                EffectStep::new(name, StepState::Done, "processed")
            }
            EventDisposition::Wanted => {
                let unseen = || WaitReason::plain("not finished yet: a handler has it now, or it waits for its turn");
                EffectStep::waiting(name, Some(wait_reason.unwrap_or_else(unseen)))
            }
        })
    }

    fn wants(&self, step: EffectStep) -> Reaction {
        Reaction::Wants(EffectStep { database: Some(self.state.database.clone()), ..step })
    }

    /// Returns the accepted gap that covers the time of the event, unless the consumer gets the event anyway.
    fn gave_up(&self, found: &FoundEvent) -> Option<&GivenUp> {
        let is_accepted = |copy: &FoundMessage| {
            copy.event.replay().is_some_and(|run| self.subscription.replays.iter().any(|own| *own == run))
        };
        if found.message.is_some() || found.copies.iter().any(is_accepted) {
            return None;
        }
        let full_type = found.event.full_type();
        // Only an event of a subscribed type can have been given up.
        self.subscription.patterns().find(|pattern| matches_pattern(pattern, &full_type))?;
        let created_at = found.row.as_ref()?.row.created_at?;
        self.given_up.iter().find(|gap| gap.rows.is_some_and(|rows| rows.contains(created_at)))
    }

    /// Returns the first known cause that delays the consumer's events of this type.
    fn wait_reason(&self, event_type: &str) -> Option<WaitReason> {
        let cause = self.state.causes.iter().find(|cause| cause.delays_type(event_type))?;
        let resume = cause.resumed_by(event_type).map(str::to_owned);
        Some(WaitReason { what: cause.what.clone(), hint: cause.hint.clone(), resume })
    }
}

/// Returns the step for a consumer at a gap. The state is unknown, because its position may refer to a lost stream.
fn at_gap(name: &str, wait_reason: Option<WaitReason>) -> EffectStep {
    EffectStep { state: StepState::Unknown, ..EffectStep::waiting(name, wait_reason) }
}

/// Asks the durable consumers of the stream.
pub(super) fn durable(stream: &DurableConsumers, events: &[FoundEvent]) -> Reactions {
    let mut reactions = Reactions::new();
    for (index, found) in events.iter().enumerate() {
        let Some(FoundMessage { position, event }) = found.stored() else { continue };
        for consumer in &stream.consumers {
            let reaction = if consumer.subjects.iter().any(|subject| covers(subject, event.subject())) {
                Reaction::Wants(durable_step(consumer, stream.last_sequence, position.sequence))
            } else {
                Reaction::passes_over(SystemPart::DurableConsumer, &consumer.name, only("reads", &consumer.subjects))
            };
            reactions.push((index, reaction));
        }
    }
    reactions
}

/// Derives the state of the message at `sequence` from a durable consumer's delivered and acknowledged sequences.
fn durable_step(consumer: &DurableConsumer, last_sequence: u64, sequence: u64) -> EffectStep {
    let waiting = EffectStep::waiting(&consumer.name, of_durable(consumer, last_sequence).map(WaitReason::from));
    match consumer.stuck_on {
        // The consumer is ahead of the stream, so its sequences say nothing about this message.
        _ if consumer.delivered > last_sequence => EffectStep { state: StepState::Unknown, ..waiting },
        _ if sequence <= consumer.position => EffectStep::new(&consumer.name, StepState::Done, "acknowledged"),
        Some(stuck) if stuck.sequence == sequence => EffectStep {
            state: StepState::Retry,
            attempts: stuck.deliveries.and_then(|times| times.try_into().ok()),
            ..waiting
        },
        // NATS reports only the ack floor, not which later messages are acknowledged.
        _ if sequence < consumer.delivered => {
            EffectStep::new(&consumer.name, StepState::Unknown, "delivered, while an earlier one is not acknowledged")
        }
        _ => waiting,
    }
}

/// Says which types or subjects a consumer or target is limited to.
pub(super) fn only(verb: &str, all: &[String]) -> String {
    match all.split_at(all.len().min(MAX_NAMED)) {
        ([], _) => format!("it {verb} nothing"),
        (named, []) => format!("it {verb} only {}", named.join(", ")),
        (named, others) => format!("it {verb} only {} and {} more", named.join(", "), others.len()),
    }
}
