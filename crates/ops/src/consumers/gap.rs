//! Lets a consumer of workers continue after its stream has lost events.

mod advice;
mod loss;

use serde::Serialize;
use waljet_dispatch::store::{ConsumerRow, ConsumerTables};
use waljet_fault::Fault;
use waljet_pipeline::journal::Holes;
use waljet_relay::{RelayOptions, journal};

use self::advice::{Advice, Cost};
use self::loss::Loss;
use super::{Consumers, given_up};
use crate::{Effect, Outcome};

/// What the numbers of an advice do not say.
const ORDER_AND_REPEATS: &str = "copies take effect after later events of their aggregates. Unless the workers have the \
    option inbox, an event that has left the stream takes effect again if a replay or a catch-up brings it back";

/// What an operator says about a gap.
#[derive(Clone, Copy, Debug)]
pub struct GapDecision<'a> {
    /// The consumer.
    pub name: &'a str,
    /// The runs of `waljet replay` that fill the gap.
    pub replays: &'a [String],
    /// For a consumer that has stopped at a new type: whether its database was restored to before that type.
    pub was_restored: bool,
}

/// The gap after which a consumer continues.
#[derive(Debug, Serialize)]
pub struct GapAcceptance {
    /// The consumer.
    pub name: String,
    /// The id of the gap.
    pub gap: String,
    /// The runs of `waljet replay` whose copies it gets from now on.
    pub replays: Vec<String>,
    /// The most events that it misses if it continues like this; `None` if that is not known.
    pub missed: Option<u64>,
    /// The most events that may take effect twice; `None` if that is not known.
    pub repeated: Option<u64>,
    /// `false` in a dry run.
    pub accepted: bool,
}

/// Says what the decision costs, and accepts the gap if that is confirmed.
pub(super) async fn accept(
    Consumers { relay, streams, .. }: &Consumers,
    (tables, consumer): (&ConsumerTables, Option<&ConsumerRow>),
    GapDecision { name, replays, .. }: GapDecision<'_>,
    gap: String,
    effect: Effect,
) -> Result<Outcome<GapAcceptance>, Fault> {
    // This comes first, because the position moves as soon as the gap is accepted.
    let finished_ahead = match consumer {
        Some(consumer) => tables.finished_ahead(consumer).await?,
        None => 0,
    };
    let loss = Box::pin(Loss::find(relay, streams, consumer, replays)).await;
    let position = consumer.map_or(0, |consumer| consumer.position);
    let advice = Advice { name, position, finished_ahead, start: loss::start(consumer), loss };
    let fills = !replays.is_empty();
    let cost = if fills { advice.cost_with_replay() } else { advice.cost_without_replay() };
    let Cost { missed, repeated } = cost;
    let stays_open = fills && advice.cannot_be_filled();

    let accepted = effect.is_confirmed();
    if accepted {
        if stays_open || !fills && missed != Some(0) {
            // A replay has a copy of each event that still has its row.
            given_up::note(tables, name, &gap, missed, advice.lost_rows().filter(|_| !fills)).await?;
        }
        tables.accept_gap(name, &gap, replays).await?;
    }
    let remarks = match (fills, accepted) {
        (true, _) => advice.check_of(replays),
        (false, false) => match Box::pin(unread_holes(relay, consumer)).await {
            Ok(Some(holes)) => advice.choices_at(&holes),
            Ok(None) => advice.choices(),
            Err(fault) => [advice::holes_unknown(&fault)].into_iter().chain(advice.choices()).collect(),
        },
        (false, true) => Vec::new(),
    };
    let how = if fills { "with the copies" } else { "without a replay" };
    let result = format!("if it continues {how}, consumer {name:?} {}", cost.text());
    let report = GapAcceptance { name: name.to_owned(), gap, replays: replays.to_vec(), missed, repeated, accepted };
    Ok(Outcome::of(report)
        .remarks(remarks)
        .remark(ORDER_AND_REPEATS)
        .remarks(accepted.then(|| format!("consumer {name:?} continues {how}: it {}", cost.text())))
        .shows_fault(stays_open)
        .and(effect.confirm(&result)))
}

/// Returns the holes of the consumer's stream, unless it has passed them all.
async fn unread_holes(relay: &RelayOptions, consumer: Option<&ConsumerRow>) -> Result<Option<Holes>, Fault> {
    let Some(consumer) = consumer.filter(|consumer| consumer.stream == relay.stream.stream) else { return Ok(None) };
    Ok(journal::holes(relay).await?.filter(|holes| holes.last_sequence > consumer.position))
}
