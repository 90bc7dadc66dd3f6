//! Tells messages that were removed on purpose from those that the broker has lost.
//!
//! After a power cut, nats-server can keep its last sequence, and show the lost messages as deleted. So an absence counts
//! as a removal only with evidence: a limit of the stream, a note in the journal, or a server that has run without a
//! break since the message was last seen. Any other one is a *hole*. The journal keeps its entries until a person decides.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_event::Timestamp;
use waljet_fault::Remedy::{AcceptGap, CatchUp, Init};
use waljet_fault::{Fault, command, shell_word};

use super::floor::{READ_BYTES, first_younger};
use super::{Head, Journal, Page, StreamState, sequences};

/// How far the broker's clock may be ahead of the relay's.
const CLOCK_DIFFERENCE: Duration = Duration::from_secs(60);

/// The events that a stream lacks without a known reason. Scripts rely on the member names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Holes {
    /// The name of the stream.
    pub stream: String,
    /// How many they are.
    pub events: u64,
    /// The sequence of the first one.
    pub first_sequence: u64,
    /// The sequence of the last one.
    pub last_sequence: u64,
}

impl Holes {
    pub(super) fn of(stream: &str, ranges: &[RangeInclusive<u64>]) -> Option<Self> {
        let (first_sequence, last_sequence) = (*ranges.first()?.start(), *ranges.last()?.end());
        let events = ranges.iter().map(|range| range.end() + 1 - range.start()).sum();
        Some(Self { stream: stream.to_owned(), events, first_sequence, last_sequence })
    }

    /// Says what is missing.
    #[must_use]
    pub fn describe(&self) -> String {
        let Self { stream, events, first_sequence, last_sequence } = self;
        format!(
            "stream {stream:?} lacks {events} of the events from sequence {first_sequence} to {last_sequence}: NATS \
             has lost them, or somebody has removed them while the relay was not connected"
        )
    }

    /// Says how to repair or accept that.
    #[must_use]
    pub fn hint(&self) -> String {
        format!(
            "if they were removed on purpose, start the relay once with: {AcceptGap}; otherwise the stream has to \
             be replaced, which loses its durable consumers, the settings that you have changed, and all messages \
             without a row: stop the relay, and run: nats stream rm {} && {Init} && {CatchUp}; webhooks have \
             passed over these events, so then run for each target, with a time before the loss: {}",
            shell_word(&self.stream),
            command("targets resend NAME --since TIME")
        )
    }
}

/// Returns the sequences of the journal's events that the stream lacks, unless a limit or a note explains that.
/// `deleted` has the empty sequences after the stream's first message.
pub(super) async fn unexplained(
    journal: &dyn Journal,
    (head, state): (&Head, &StreamState),
    deleted: &[RangeInclusive<u64>],
    now: Timestamp,
) -> Result<Vec<RangeInclusive<u64>>, Fault> {
    let expected_first = match state.max_age {
        _ if state.is_full || state.first <= head.floor => state.first,
        Some(age) => first_younger(journal, head, age.saturating_sub(CLOCK_DIFFERENCE), now).await?,
        None => head.floor,
    };
    let mut absent = Vec::from_iter((expected_first < state.first).then(|| expected_first..=state.first - 1));
    absent.extend_from_slice(deleted);
    let (mut holes, mut done) = (Vec::new(), head.floor - 1);
    while let Some(from) = sequences::next(&absent, done + 1) {
        let pages = journal.pages(from, READ_BYTES).await?;
        let Some(last) = pages.last().map(Page::last) else { break };
        let events = pages.iter().filter_map(Page::entries).flatten().map(|entry| entry.sequence);
        sequences::extend(
            &mut holes,
            events.filter(|at| *at >= from && sequences::contains(&absent, *at) && !head.is_deleted(*at)),
        );
        done = last;
    }
    Ok(holes)
}

/// Returns the [deleted](Head::deleted) sequences at which the journal has no event.
pub(super) async fn without_entries(journal: &dyn Journal, head: &Head) -> Result<Vec<RangeInclusive<u64>>, Fault> {
    let (mut found, mut next) = (Vec::new(), head.floor);
    while let Some(from) = sequences::next(&head.deleted, next) {
        let Some(page) = journal.pages(from, 0).await?.into_iter().next() else { break };
        next = page.last() + 1;
        let Some(entries) = page.entries() else { continue };
        let has_event = |at: &u64| entries.binary_search_by_key(at, |entry| entry.sequence).is_ok();
        sequences::extend(&mut found, page.range.filter(|at| head.is_deleted(*at) && !has_event(at)));
    }
    Ok(found)
}
