//! Counts the events that wait for each type of a consumer's workers, in the stream and in the database together.
//!
//! The dispatcher reads only a short way ahead, so it does not know these counts. This module reads the message headers
//! instead, once for all consumers of a stream. A consumer without a backlog causes no request.
//!
//! An event waits either in the stream, or in the consumer's database, to which the dispatcher has moved it.
//! `Counter::count` extends a `TypeIndex` of each stream, counts the waiting events in the database, and adds the two.
//! It runs for every status sample, so each count has a short deadline, and a long backlog takes several counts.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use waljet_dispatch::store::{ConsumerRow, ConsumerTables, Unfinished};
use waljet_dispatch::{RelativePosition, Subscription};
use waljet_fault::Fault;
use waljet_postgres::error::PRIVILEGE;
use waljet_stream::{Event, Message};

use super::event_class::Classifier;
use super::state::{ConsumerState, Unprocessed};
use super::type_index::TypeIndex;
use crate::streams::Streams;

/// How long one count may scan the streams. The next count resumes where this one stopped.
const SCAN_TIMEOUT: Duration = Duration::from_millis(700);
/// The extra time for the last batch. Together with [`SCAN_TIMEOUT`], it is below the cache's read timeout.
const GRACE_PERIOD: Duration = Duration::from_millis(800);
/// The number of messages that are read in one batch.
const BATCH_SIZE: u64 = 4096;
/// The backoff after a rejected request. The permission may be missing permanently, and the servers log each attempt.
const REJECTION_BACKOFF: Duration = Duration::from_secs(60);

/// Identifies a stream by its name and creation time.
type StreamIdentity = (String, i64);

fn stream_identity(row: &ConsumerRow) -> StreamIdentity {
    (row.stream.clone(), row.stream_created.0)
}

/// Counts unprocessed events incrementally: it keeps its stream indexes from one count to the next.
#[derive(Debug, Default)]
pub(super) struct Counter {
    /// The names and subscriptions of the consumers for which the indexes were built.
    subscriptions: Vec<(String, Subscription)>,
    indexes: HashMap<StreamIdentity, TypeIndex>,
    /// After a failed scan, consumers with a backlog are not counted until this time.
    backoff_until: Option<Instant>,
    /// The privilege error, if the role may not read the events that only PostgreSQL still has.
    pub(super) refusal: Option<Fault>,
}

impl Counter {
    /// Sets the counts of each consumer of workers whose lag is known. `states[i]` must be the state of `rows[i]`.
    pub(super) async fn count(
        &mut self,
        tables: &ConsumerTables,
        streams: &Streams,
        rows: &[ConsumerRow],
        states: &mut [ConsumerState],
    ) {
        // For each consumer with a backlog: its row, whether it has unread messages, and its state.
        let mut behind = Vec::new();
        for (row, state) in rows.iter().zip(states) {
            let (Some(workers), Some(messages)) = (&mut state.of_workers, state.lag_messages) else { continue };
            if messages + state.waiting == 0 {
                workers.set_unprocessed(Unprocessed::none(&workers.types));
            } else {
                behind.push((row, messages > 0, workers));
            }
        }
        if self.backoff_until.is_some_and(|end| Instant::now() < end) {
            return;
        }
        let in_stream =
            behind.iter().filter(|(_, has_unread, _)| *has_unread).map(|(row, ..)| *row).collect::<Vec<_>>();
        let scan = async {
            let ends = self.read_streams(&in_stream, (tables, streams)).await?;
            // Read the database after the streams. An event that the dispatcher moves there in between is then known to
            // have left the stream's backlog, and is counted only once.
            let behind: Vec<_> = behind.iter().map(|(row, ..)| *row).collect();
            Ok::<_, Fault>((ends, tables.unfinished_by_type(&behind).await?))
        };
        let Ok((ends, found)) = Box::pin(scan).await else {
            *self = Self { backoff_until: Some(Instant::now() + REJECTION_BACKOFF), ..Self::default() };
            return;
        };
        let found: HashMap<String, Unfinished> = found.into_iter().collect();
        for (row, has_unread, workers) in behind {
            let Some(unfinished) = found.get(&row.name) else { continue };
            let mut counts = Unprocessed { is_complete: unfinished.is_complete(), ..Unprocessed::none(&workers.types) };
            for (event_type, events) in &unfinished.stored {
                // An event of an unknown or undeclared type counts only in the total.
                if event_type.is_empty() || !counts.add(event_type, *events) {
                    counts.events += events;
                }
            }
            if has_unread {
                let stream = stream_identity(row);
                let Some((index, last)) = self.indexes.get(&stream).zip(ends.get(&stream)) else { continue };
                let Some(consumer) = self.subscriptions.iter().position(|(name, _)| *name == row.name) else {
                    continue;
                };
                for (event_type, events) in index.count(consumer, unfinished.position, &unfinished.finished) {
                    counts.add(event_type, events);
                }
                counts.is_complete &= index.covers(unfinished.position, *last);
            }
            workers.set_unprocessed(counts);
        }
    }

    /// Updates the indexes for these consumers. Returns the last sequence of each stream that could be read.
    async fn read_streams(
        &mut self,
        rows: &[&ConsumerRow],
        (tables, streams): (&ConsumerTables, &Streams),
    ) -> Result<HashMap<StreamIdentity, u64>, Fault> {
        if !rows.is_empty() {
            // Index all subscriptions, because the set of lagging consumers changes constantly. A started backfill also
            // changes constantly, and does not affect unread events, so it is left out.
            let mut subscriptions = tables.watched_subscriptions().await?;
            for own in subscriptions.iter_mut().flat_map(|(_, subscription)| &mut subscription.types) {
                own.backfill.take_if(|backfill| backfill.to.is_some());
            }
            if self.subscriptions != subscriptions {
                *self = Self { subscriptions, ..Self::default() };
            }
        }
        // Each stream is indexed from the position of the consumer that is furthest behind.
        let mut positions = HashMap::<StreamIdentity, u64>::new();
        for row in rows {
            let lowest = positions.entry(stream_identity(row)).or_insert(row.position);
            *lowest = row.position.min(*lowest);
        }
        self.indexes.retain(|stream, _| positions.contains_key(stream));
        let (deadline, mut ends) = (Instant::now() + SCAN_TIMEOUT, HashMap::new());
        for (stream, position) in positions {
            let index = self.indexes.entry(stream.clone()).or_default();
            let mut last = None;
            let scan =
                Box::pin(extend_index(index, &self.subscriptions, &stream, position, &mut last, streams, deadline));
            let result = timeout_at(deadline + GRACE_PERIOD, scan).await;
            let has_succeeded = matches!(result, Ok(Ok(())));
            self.refusal = result.ok().and_then(Result::err).filter(|fault| fault.code == PRIVILEGE);
            // Back off if the scan failed after at most one message. That is the symptom of a missing permission to
            // create consumers: NATS returns the first message, and then does not reply.
            if !has_succeeded && index.to <= position + 1 {
                self.backoff_until = Some(Instant::now() + REJECTION_BACKOFF / 6);
            }
            ends.extend(last.map(|last| (stream, last)));
        }
        Ok(ends)
    }
}

/// Adds the messages after `position` to an index, until the deadline. Stores the stream's last sequence in `last`
/// first, so that the caller has it even if the scan fails or times out.
async fn extend_index(
    index: &mut TypeIndex,
    consumers: &[(String, Subscription)],
    (name, _): &StreamIdentity,
    position: u64,
    last: &mut Option<u64>,
    streams: &Streams,
    deadline: Instant,
) -> Result<(), Fault> {
    let stream = streams.open(name, ">").await?;
    let end = stream.bounds.sequences().end;
    *last = Some(end - 1);
    index.begin_after(position, end - 1);
    let mut classifier = Classifier::default();
    for (_, subscription) in consumers {
        classifier.add(subscription);
    }
    while index.to + 1 < end && Instant::now() < deadline {
        let step = index.to + 1..end.min(index.to + 1 + BATCH_SIZE);
        let mut take = |message: Message| {
            let (position, event) = (message.position, Event::new(message, name));
            let gets_it = |consumer: &usize| {
                consumers[*consumer].1.disposition_of(&event, position, RelativePosition::Ahead).is_for_handler()
            };
            let recipients = || (0..consumers.len()).filter(gets_it).collect();
            index.add(position.sequence, classifier.class_of(&event, position), recipients);
        };
        stream.read(step.clone(), &mut take).await?;
        index.to = step.end - 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_counts_once_for_the_most_exact_of_the_declared_types() {
        let mut counts = Unprocessed::none(&["*.paid", "order.*", "order.paid"].map(str::to_owned));
        let are_wanted = [("order.paid", 1), ("order.lost", 2), ("user.made", 4)].map(|(kind, n)| counts.add(kind, n));
        assert_eq!(are_wanted, [true, true, false]);
        // The counts are in pattern order: `*.paid`, `order.*`, `order.paid`.
        assert_eq!((counts.events, counts.by_type.into_values().collect()), (3, vec![0, 2, 1]));
    }
}
