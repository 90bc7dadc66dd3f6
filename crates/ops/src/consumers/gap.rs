//! `waljet consumers accept-gap`: lets a consumer of workers resume after its stream has lost events (a gap).
//!
//! The operator either gives the events up, or names runs of `waljet replay` that publish copies of them. `loss` finds
//! out what is lost, `advice` derives the cost of each option, and `accept` stores the decision for the dispatcher.

mod advice;
mod loss;

use serde::Serialize;
use waljet_dispatch::store::{ConsumerRow, ConsumerTables};
use waljet_fault::Fault;
use waljet_pipeline::journal::Holes;
use waljet_relay::{RelayOptions, journal};

use self::advice::{GapAdvice, GapCost};
use self::loss::GapLoss;
use super::{Consumers, given_up};
use crate::{Effect, OperationOutcome};

/// A caveat that applies in addition to the counts of missed and repeated events.
const ORDER_AND_REPEATS: &str = "replayed copies take effect after later events of their aggregates. Unless \
    the workers use the inbox option, an event that is no longer in the stream takes effect again if a replay or \
    a catch-up publishes it again";

/// An operator's decision about a gap.
#[derive(Clone, Copy, Debug)]
pub struct GapDecision<'a> {
    /// The consumer.
    pub name: &'a str,
    /// The runs of `waljet replay` that fill the gap.
    pub replays: &'a [String],
    /// Whether the database was restored from a backup that lacks the declaration of a type. It applies only to a
    /// consumer that has stopped because a type seems to be new.
    pub was_restored: bool,
}

/// The gap after which a consumer continues.
#[derive(Debug, Serialize)]
pub struct GapAcceptance {
    /// The consumer.
    pub name: String,
    /// The id of the gap.
    pub gap: String,
    /// The runs of `waljet replay` whose copies the consumer gets from now on.
    pub replays: Vec<String>,
    /// The maximum number of events that the consumer misses with this decision; `None` if unknown.
    pub missed: Option<u64>,
    /// The maximum number of events that may take effect twice; `None` if unknown.
    pub repeated: Option<u64>,
    /// `false` in a dry run.
    pub accepted: bool,
}

/// Reports how many events the decision misses or repeats, and accepts the gap unless this is a dry run.
pub(super) async fn accept(
    Consumers { relay, streams, .. }: &Consumers,
    (tables, consumer): (&ConsumerTables, Option<&ConsumerRow>),
    GapDecision { name, replays, .. }: GapDecision<'_>,
    gap: String,
    effect: Effect,
) -> Result<OperationOutcome<GapAcceptance>, Fault> {
    // Workers finish events out of order, so some after the consumer's position may be done. Count those now, because
    // accepting the gap moves the position.
    let finished_ahead = match consumer {
        Some(consumer) => tables.finished_ahead(consumer).await?,
        None => 0,
    };
    let loss = Box::pin(GapLoss::find(relay, streams, consumer, replays)).await;
    let position = consumer.map_or(0, |consumer| consumer.position);
    let advice = GapAdvice { name, position, finished_ahead, start: loss::start(consumer), loss };
    let has_replays = !replays.is_empty();
    let cost = if has_replays { advice.cost_with_replay() } else { advice.cost_without_replay() };
    let GapCost { missed, repeated } = cost;
    let leaves_events_lost = has_replays && advice.cannot_be_filled();

    let accepted = effect.is_confirmed();
    if accepted {
        // If events may stay lost, record that for `waljet status` and `waljet trace`.
        let may_miss_without_replay = !has_replays && missed != Some(0);
        if leaves_events_lost || may_miss_without_replay {
            // With a replay, only events without an outbox row stay lost, so there is no span of rows to record.
            given_up::note(tables, name, &gap, missed, advice.lost_rows().filter(|_| !has_replays)).await?;
        }
        tables.accept_gap(name, &gap, replays).await?;
    }
    let remarks = match (has_replays, accepted) {
        (true, _) => advice.replay_remarks(replays),
        // A dry run without a replay: the operator has not decided yet, so list the options.
        (false, false) => match Box::pin(unread_holes(relay, consumer)).await {
            Ok(Some(holes)) => advice.choices_with_holes(&holes),
            Ok(None) => advice.choices(),
            Err(fault) => [advice::holes_unknown(&fault)].into_iter().chain(advice.choices()).collect(),
        },
        (false, true) => Vec::new(),
    };
    let how = if has_replays { "with the copies" } else { "without a replay" };
    let result = format!("if it continues {how}, consumer {name:?} {}", cost.text());
    let report = GapAcceptance { name: name.to_owned(), gap, replays: replays.to_vec(), missed, repeated, accepted };
    Ok(OperationOutcome::of(report)
        .remarks(remarks)
        .remark(ORDER_AND_REPEATS)
        .remarks(accepted.then(|| format!("consumer {name:?} continues {how}: it {}", cost.text())))
        .shows_fault(leaves_events_lost)
        .and(effect.confirm(&result)))
}

/// Returns the holes (lost messages) in the consumer's stream, unless the consumer is already past all of them.
async fn unread_holes(relay: &RelayOptions, consumer: Option<&ConsumerRow>) -> Result<Option<Holes>, Fault> {
    let Some(consumer) = consumer.filter(|consumer| consumer.stream == relay.stream.stream) else { return Ok(None) };
    Ok(journal::holes(relay).await?.filter(|holes| holes.last_sequence > consumer.position))
}
