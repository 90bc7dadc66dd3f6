//! Finds the first events that the stream's durable consumers have not acknowledged.
//!
//! An ack floor does not show that: it stays where it is while the consumer's filters match nothing. So the stream is
//! asked for the first event after the floor that the consumer would get.

use std::time::Duration;

use waljet_event::Timestamp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};

use super::{PurgeableStream, first_match};
use crate::error::RETENTION;

/// A consumer that survives for this long without a client counts as durable. waljet's own readers stay far below it.
pub const DURABLE_THRESHOLD: Duration = Duration::from_secs(3600);
/// How many holds are looked up at most, once the first one is known. Each takes a request.
const MAX_HOLDS: usize = 20;

/// The durable consumers of a stream that may still need messages.
#[derive(Clone, Debug, Default)]
pub struct ConsumerList {
    /// The consumers that NATS has described.
    pub consumers: Vec<ListedConsumer>,
    /// The names of the consumers that did not respond, for example because they have no leader.
    pub missing: Vec<String>,
}

/// A consumer of NATS.
#[derive(Clone, Debug, Default)]
pub struct ListedConsumer {
    /// Its name.
    pub name: String,
    /// Its subject filters.
    pub filters: Vec<String>,
    /// It has acknowledged all its messages up to this sequence.
    pub ack_floor: u64,
}

/// The first event that a durable consumer has not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hold {
    /// The sequence of the event.
    pub sequence: u64,
    /// When it was first stored.
    pub stored_at: Timestamp,
    /// The name of the consumer.
    pub consumer: String,
}

/// The holds of the slowest durable consumers, in order. A purge requires this value, and so a complete listing.
#[derive(Clone, Debug)]
pub struct Holds(Vec<Hold>);

impl Holds {
    /// Finds the first hold, and further ones on events that were stored before `named_before`.
    ///
    /// # Errors
    ///
    /// The consumers cannot be listed, one of them does not respond, or any other fault of NATS.
    pub async fn read(stream: &dyn PurgeableStream, named_before: Timestamp) -> Result<Self, Fault> {
        let ConsumerList { mut consumers, missing } = stream.consumers().await?;
        if let Some(name) = missing.first() {
            let what = format!("NATS consumer {name:?} does not respond, so it is unknown which events it still needs");
            let hint =
                hint!("start the servers that store this consumer; {} lists the consumers", command("consumers"));
            return Err(Fault::new(RETENTION, what).hint(hint));
        }
        if consumers.is_empty() {
            return Ok(Self(Vec::new()));
        }
        consumers.sort_by_key(|consumer| consumer.ack_floor);
        let facts = stream.purge_facts().await?;
        let subjects = [facts.event_subjects, facts.own_subjects].concat();
        let mut holds = Vec::<Hold>::new();
        for ListedConsumer { name, filters, ack_floor, .. } in consumers {
            // The holds of this consumer and of all remaining ones come after these.
            let earlier = &holds[..holds.partition_point(|hold| hold.sequence <= ack_floor + 1)];
            if earlier.len() >= MAX_HOLDS || earlier.last().is_some_and(|hold| hold.stored_at >= named_before) {
                break;
            }
            // Other publishers' messages are never removed, so a consumer that waits only for those holds nothing.
            let mut common: Vec<String> =
                filters.iter().flat_map(|filter| subjects.iter().filter_map(|own| intersection(filter, own))).collect();
            common.sort();
            common.dedup();
            if let Some((sequence, stored_at)) = first_match(stream, &common, ack_floor + 1).await? {
                holds.push(Hold { sequence, stored_at, consumer: name });
                holds.sort();
            }
        }
        holds.truncate(MAX_HOLDS);
        Ok(Self(holds))
    }

    /// Returns the holds, beginning with the one on the lowest sequence.
    #[must_use]
    pub fn slowest_first(&self) -> &[Hold] {
        &self.0
    }

    /// Returns the sequence up to which no durable consumer needs an event.
    #[must_use]
    pub fn done_to(&self) -> u64 {
        self.0.first().map_or(u64::MAX, |hold| hold.sequence - 1)
    }
}

/// Returns the filter for the subjects that match both filters, if there are any.
pub(super) fn intersection(one: &str, other: &str) -> Option<String> {
    let (mut one, mut other, mut common) = (one.split('.'), other.split('.'), Vec::new());
    loop {
        match (one.next(), other.next()) {
            (None, None) => return Some(common.join(".")),
            (Some(">"), Some(token)) | (Some(token), Some(">")) => {
                // `>` is the last token, so only one of the filters has more.
                common.extend([token].into_iter().chain(one.by_ref()).chain(other.by_ref()));
            }
            (Some("*"), Some(token)) | (Some(token), Some("*")) => common.push(token),
            (Some(token), Some(same)) if token == same => common.push(token),
            _ => return None,
        }
    }
}

/// Returns the pause after a listing of the consumers, for a task that otherwise runs at each `interval` and keeps
/// events for `keep`. `failures` is the number of listings in a row that have failed.
///
/// Each purge needs a new listing, which is expensive with many consumers. NATS also logs each denied request, and a
/// response that is too large for a leaf node connection closes that connection for all of its clients.
#[must_use]
pub fn listing_pause(interval: Duration, keep: Duration, failures: u32) -> Duration {
    const MINUTE: Duration = Duration::from_secs(60);
    let usual = (interval * 6).min(keep / 60).min(MINUTE).max(interval);
    (usual * (1 << failures.min(16))).min(5 * MINUTE).max(usual)
}
