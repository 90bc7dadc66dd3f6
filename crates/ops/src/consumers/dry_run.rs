//! Counts the events that a consumer would lose through a command, for the command's dry run.
//!
//! Each count scans the consumer's unread messages. Most compare two subscriptions (the types that a consumer gets, and
//! since when): the current one, and a modified copy. The events that only one of them gets are the difference that the
//! command would make. A backfill gives a consumer the events from before it declared their type.

use waljet_dispatch::{RelativePosition, Subscription};
use waljet_event::matches_pattern;
use waljet_fault::Fault;
use waljet_stream::{Event, StreamPosition};

use super::Consumers;
use super::location::Location;
use super::unread::UnreadEvents;

impl Consumers {
    /// Counts all events of a consumer in its stream.
    pub(super) async fn count_in_stream(&self, at: &Location) -> Result<u64, Fault> {
        let subscription = at.subscription().await?;
        Ok(self.unread(at, &subscription).await?.with_backfills().all(|_, _| true).await?.count())
    }

    /// Counts the events that the consumer gets only because of `pattern`, in the stream and in the database.
    pub(super) async fn count_only_of(&self, at: &Location, pattern: &str) -> Result<u64, Fault> {
        let before = at.subscription().await?;
        let after = without(&before, pattern);
        let mut unread = self.unread(at, &before).await?.with_backfills();
        let in_stream = unread.all(|event, position| !gets_event(&after, event, position)).await?;
        let Some(row) = &at.consumer else { return Ok(in_stream.count()) };
        // Add the events that wait in the database, unless they were counted in the stream or another type covers them.
        let is_selected = |sequence, event: &Event| {
            let matches = |pattern: &str| matches_pattern(pattern, &event.full_type());
            !in_stream.contains(sequence) && matches(pattern) && !after.patterns().any(|other| matches(other))
        };
        Ok(in_stream.count() + at.tables.count_waiting(row, &is_selected).await?)
    }

    /// Counts the events in the stream that are older than the declaration of their type.
    pub(super) async fn count_before_declaration(&self, at: &Location) -> Result<u64, Fault> {
        let declared = at.subscription().await?;
        let mut without_start_times = declared.clone();
        without_start_times.types.iter_mut().for_each(|own| own.range.since = None);
        let mut unread = self.unread(at, &without_start_times).await?;
        Ok(unread.all(|event, position| !gets_event(&declared, event, position)).await?.count())
    }

    /// Returns the sequences of unread events that the consumer gets only because of a backfill of `pattern`. They are
    /// older than the original declaration of that type, so the consumer would otherwise skip them.
    pub(super) async fn backfilled_ahead(
        &self,
        at: &Location,
        before: &Subscription,
        pattern: &str,
    ) -> Result<Vec<u64>, Fault> {
        let mut sequences = Vec::new();
        // A backfill moves the type's start time back, and saves the old one in `original_since`. Undo that in a copy.
        let backfilled = before.types.iter().find(|own| own.range.pattern == pattern && own.original_since.is_some());
        let Some(mut original_type) = backfilled.cloned() else { return Ok(sequences) };
        original_type.range.since = original_type.original_since;
        original_type.backfill = None;
        let mut without_backfill = without(before, pattern);
        without_backfill.types.push(original_type);
        let collect_sequence = |event: &Event, position: StreamPosition| {
            if !gets_event(&without_backfill, event, position) {
                sequences.push(position.sequence);
            }
            // Only the side effect matters, so the scan selects nothing.
            false
        };
        self.unread(at, before).await?.all(collect_sequence).await?;
        Ok(sequences)
    }

    /// Returns the consumer's stream, or the stream that its first dispatcher will assign to it.
    pub(super) fn stream_name<'a>(&'a self, Location { consumer, declaration, .. }: &'a Location) -> &'a str {
        let named = || declaration.as_ref()?.settings.stream.as_ref();
        consumer.as_ref().map(|row| &row.stream).or_else(named).unwrap_or(&self.relay.stream.stream)
    }

    /// Opens a scan of the consumer's unread messages, for the subscription `of`.
    pub(super) async fn unread<'a>(
        &'a self,
        at: &'a Location,
        of: &'a Subscription,
    ) -> Result<UnreadEvents<'a>, Fault> {
        UnreadEvents::open(&self.streams, &at.tables, at.consumer.as_ref(), (self.stream_name(at), of)).await
    }
}

/// Returns whether a consumer with this subscription would hand an unread event to a handler.
fn gets_event(subscription: &Subscription, event: &Event, position: StreamPosition) -> bool {
    subscription.disposition_of(event, position, RelativePosition::Ahead).is_for_handler()
}

/// Returns the subscription without `pattern`. The types that `pattern` includes lose their start time here, so that
/// none of their events counts as lost by the drop.
fn without(before: &Subscription, pattern: &str) -> Subscription {
    let mut after = before.clone();
    after.types.retain(|other| other.range.pattern != pattern);
    let narrower = after.types.iter_mut().filter(|other| matches_pattern(pattern, &other.range.pattern));
    narrower.for_each(|other| other.range.since = None);
    after
}
