//! Replay: selects old events, turns them into copies, and limits the rate at which the copies are published.
//!
//! A *copy* is a new message with the content of an old event. Its headers name that event and the *run*, which is one
//! execution of a replay. Its message id names them too, unless the replay keeps the original ids. The event's
//! [`Position`](waljet_event::Position) moves to another header, so that a relay that searches the stream for its own
//! events does not mistake the copy for the original. See `docs/contributing/decisions/0008`.
//!
//! The source task passes each event through a `Republisher`. [`survey`] only counts what a replay would publish.

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use waljet_event::{Lsn, OrderingKey, Timestamp, headers, kept_copy_key, pasted, replayed_id};
use waljet_fault::Fault;

use crate::delivery::transaction::{Assembler, AssemblerStep};
use crate::{ChangeSource, Frame, IdDigest, IdSet, MessageOptions, OutboundMessage, RefusedEvent};

/// Which events to publish. The default selects all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplaySelection {
    /// Commit LSNs at or past this one.
    pub from: Lsn,
    /// Commit LSNs before this one.
    pub to: Lsn,
    /// Only these commit LSNs and ordinals, for a range that begins or ends within a transaction.
    pub places: Range<(Lsn, u64)>,
    /// Committed at or after this.
    pub since: Option<Timestamp>,
    /// Committed before this.
    pub until: Option<Timestamp>,
    /// Only these event ids; empty for all.
    pub ids: HashSet<String>,
    /// Only these aggregates, in a form that a user may have [pasted]; empty for all.
    pub aggregates: Vec<String>,
}

impl Default for ReplaySelection {
    fn default() -> Self {
        Self {
            from: Lsn::ZERO,
            to: Lsn(u64::MAX),
            places: (Lsn::ZERO, 0)..(Lsn(u64::MAX), 0),
            since: None,
            until: None,
            ids: HashSet::new(),
            aggregates: Vec::new(),
        }
    }
}

impl ReplaySelection {
    /// Returns whether an event is selected.
    #[must_use]
    pub fn includes(&self, message: &OutboundMessage) -> bool {
        (self.from..self.to).contains(&message.position.commit_lsn)
            && self.places.contains(&(message.position.commit_lsn, message.position.ordinal))
            && self.may_include(&message.id, message.commit_time)
            && (self.aggregates.is_empty()
                || self.aggregates.iter().any(|aggregate| belongs_to_aggregate(message, aggregate)))
    }

    /// Returns whether the id and the time of an event are selected, which are known before its row is read.
    #[must_use]
    pub fn may_include(&self, id: &str, commit_time: Timestamp) -> bool {
        self.since.is_none_or(|since| commit_time >= since)
            && self.until.is_none_or(|until| commit_time < until)
            && (self.ids.is_empty() || self.ids.contains(id))
    }
}

/// Returns whether a message belongs to an aggregate. It follows the rule of [`pasted::is_aggregate`], but also works
/// if the headers lack the aggregate type.
fn belongs_to_aggregate(message: &OutboundMessage, aggregate: &str) -> bool {
    // Test the type through the ordering key, a digest of type and id. The id is compared directly, since it is always
    // sent.
    let Some(own_id) = message.headers.get(headers::AGGREGATE_ID) else { return false };
    let whole_type = message.headers.get(headers::WHOLE_TYPE);
    let has_type = |kind: &str| {
        // The key of a table that matches a pattern also depends on the table.
        message.key == OrderingKey::of(kind, own_id)
            || message.row.columns().aggregate_type == Some(kind.as_bytes())
            || whole_type.is_some_and(|whole| pasted::mentions(whole, kind))
    };
    pasted::interpretations(aggregate).any(|(kind, id)| pasted::is_id(id, own_id) && kind.is_none_or(has_type))
}

/// Whether the positions of events are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventPositions {
    /// The events come from the WAL or the journal (the index of published events), which have their positions.
    Known,
    /// The events come from the table, which has neither position nor commit time.
    Unknown,
}

/// How events are published again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Republish {
    /// The name of the run. The same name results in the same message ids. It must be a valid header value.
    pub run: String,
    /// Which events.
    pub selection: ReplaySelection,
    /// Whether the copies contain the original positions.
    pub places: EventPositions,
    /// The maximum number of events per second.
    pub rate: Option<NonZeroU32>,
}

/// Which events may be copied under their original ids. A copy of an event that the relay has not published would take
/// its id, and NATS would then drop the event as a duplicate.
#[derive(Debug)]
pub enum PublishedEvents {
    /// All events of the source.
    All,
    /// Only the events with these ids.
    Only(IdSet),
}

impl Republish {
    /// Changes an event into the copy that this run publishes. With `keeps_id`, the `Nats-Msg-Id` header keeps the
    /// event's id, but `message.id`, by which the pipeline tracks the copy, still changes.
    fn copy(&self, message: &mut OutboundMessage, keeps_id: bool) {
        let id = if keeps_id { kept_copy_key(&message.id, &self.run) } else { replayed_id(&message.id, &self.run) };
        let sent_id: &str = if keeps_id { &message.id } else { &id };
        let new_headers = [(headers::MSG_ID, sent_id), (headers::REPLAY, &self.run), (headers::REPLAY_ID, &message.id)];
        // The closure gives each of the event's own headers its name in the copy, or drops it with `None`.
        message.headers = message.headers.rewritten(&new_headers, |name| match (name, self.places) {
            (headers::MSG_ID | headers::DEAD_LETTER, _) => None,
            (headers::POSITION | headers::COMMIT_TIME, EventPositions::Unknown) => None,
            (headers::POSITION, EventPositions::Known) => Some(headers::REPLAY_POSITION),
            _ => Some(name),
        });
        message.id = id.into();
    }
}

/// The burst allowance of the rate limiter: how much lost time a replay may make up for by exceeding its rate.
const BURST_WINDOW: Duration = Duration::from_millis(100);

/// Selects events, turns them into copies, and limits their rate.
#[derive(Debug)]
pub(crate) struct Republisher {
    republish: Republish,
    /// Set if the copies keep their original ids.
    pub(crate) published: Option<PublishedEvents>,
    /// When the next copy may be sent.
    next: Instant,
}

impl Republisher {
    pub(crate) fn new(republish: Republish) -> Self {
        Self { republish, published: None, next: Instant::now() }
    }

    /// Reports an event of the range that can never be published, and so has no copy.
    pub(crate) fn report_omitted(&self, event: &RefusedEvent) {
        let ReplaySelection { from, to, .. } = self.republish.selection;
        if (from..to).contains(&event.position.commit_lsn) {
            warn!(code = %event.fault.code, error = event.fault.summary(), "event omitted from the replay");
        }
    }

    /// Returns whether [`copy_if_selected`](Self::copy_if_selected) may wait for the rate limit.
    pub(crate) fn may_wait(&self) -> bool {
        self.republish.rate.is_some()
    }

    /// Waits for the rate limit, and returns the copy of an event; `None` if the event is not selected.
    pub(crate) async fn copy_if_selected(&mut self, mut message: Arc<OutboundMessage>) -> Option<Arc<OutboundMessage>> {
        if !self.republish.selection.includes(&message) {
            return None;
        }
        if matches!(&self.published, Some(PublishedEvents::Only(ids)) if !ids.contains(&IdDigest::of(&message.id))) {
            return None;
        }
        if let Some(rate) = self.republish.rate {
            tokio::time::sleep_until(self.next).await;
            // Timers fire about a millisecond late, so count from the planned time, not from now. But make up for at
            // most `BURST_WINDOW`, or a long pause would be followed by a burst.
            let earliest = Instant::now().checked_sub(BURST_WINDOW).unwrap_or_else(Instant::now);
            self.next = self.next.max(earliest) + Duration::from_secs(1) / rate.get();
        }
        self.republish.copy(Arc::make_mut(&mut message), self.published.is_some());
        Some(message)
    }
}

/// Statistics about the events that a replay would publish.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// Events that would be published.
    pub events: u64,
    /// Bytes of their payloads.
    pub bytes: u64,
    /// The commit LSN and commit time of the first of them.
    pub first: Option<(Lsn, Timestamp)>,
    /// The commit LSN and commit time of the last of them.
    pub last: Option<(Lsn, Timestamp)>,
    /// Rows of the range that can never be published.
    pub refused: u64,
}

/// One event of a range.
#[derive(Clone, Copy, Debug)]
pub enum SurveyedEvent<'a> {
    /// A selected event, as it is published.
    Event(&'a OutboundMessage),
    /// An event that a rule drops, with its id.
    Dropped(&'a str),
    /// An event that can never be published as it is.
    Refused(&'a RefusedEvent),
}

/// Reads a source from its beginning up to the end of the selection, and counts the events.
///
/// `each` receives every event; `progress` receives the current LSN from time to time.
///
/// # Errors
///
/// Any fault of the source: nothing is retried.
pub async fn survey<S: ChangeSource>(
    source: &mut S,
    options: MessageOptions,
    selection: &ReplaySelection,
    mut each: impl FnMut(SurveyedEvent<'_>),
    mut progress: impl FnMut(Lsn),
) -> Result<Survey, Fault> {
    let mut assembler = Assembler::new(&options.outbox, options.route, options.headers);
    assembler.begin_connection(source.connect(None).await?.history);
    let mut survey = Survey::default();
    loop {
        let step = match source.next().await? {
            Frame::Keepalive { wal_end } if wal_end >= selection.to && !assembler.in_transaction() => {
                return Ok(survey);
            }
            Frame::Keepalive { wal_end } => {
                progress(wal_end);
                continue;
            }
            Frame::Horizon(_) | Frame::Held { .. } | Frame::Tables(_) => continue,
            Frame::Change { change, size, .. } => assembler.handle_change(change, size)?,
            Frame::Event(message) => AssemblerStep::Event(message),
        };
        if assembler.current_commit_lsn().is_some_and(|commit_lsn| commit_lsn >= selection.to) {
            return Ok(survey);
        }
        match step {
            AssemblerStep::Event(message) if selection.includes(&message) => {
                let commit = (message.position.commit_lsn, message.commit_time);
                survey.events += 1;
                survey.bytes += message.payload.len() as u64;
                survey.first.get_or_insert(commit);
                survey.last = Some(commit);
                each(SurveyedEvent::Event(&message));
            }
            AssemblerStep::Refused(event) if event.position.commit_lsn >= selection.from => {
                survey.refused += 1;
                each(SurveyedEvent::Refused(&event));
            }
            AssemblerStep::Dropped(id) => each(SurveyedEvent::Dropped(&id)),
            AssemblerStep::Commit(end_lsn) if end_lsn >= selection.to => return Ok(survey),
            AssemblerStep::Commit(end_lsn) => progress(end_lsn),
            _ => {}
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing value fails the test")]
mod tests {
    use bytes::Bytes;
    use waljet_event::{History, Position, Subject};

    use super::*;
    use crate::PackedRow;

    fn message(id: &str, lsn: u64, seconds: i64) -> OutboundMessage {
        let position = Position { history: History { system_id: 1, timeline: 1 }, commit_lsn: Lsn(lsn), ordinal: 3 };
        let commit = position.to_string();
        let own = [
            (headers::MSG_ID, id),
            (headers::POSITION, &commit),
            (headers::COMMIT_TIME, "then"),
            (headers::AGGREGATE_ID, "7"),
        ];
        OutboundMessage {
            position,
            commit_time: Timestamp(seconds * 1_000_000),
            id: id.into(),
            key: OrderingKey::of("order", "7"),
            subject: Subject::new("outbox.order.paid").unwrap(),
            headers: own.into_iter().collect(),
            payload: Bytes::from_static(b"{}"),
            row: PackedRow::default(),
            received: 0,
        }
    }

    fn run(selection: ReplaySelection, places: EventPositions) -> Republish {
        Republish { run: "r1".to_owned(), selection, places, rate: None }
    }

    #[test]
    fn a_range_includes_its_beginning_but_not_its_end() {
        let range = ReplaySelection { from: Lsn(10), to: Lsn(20), ..ReplaySelection::default() };
        let taken: Vec<u64> =
            [9, 10, 19, 20].into_iter().filter(|lsn| range.includes(&message("a", *lsn, 0))).collect();
        assert_eq!(taken, [10, 19]);
        let times = ReplaySelection {
            since: Some(Timestamp(5_000_000)),
            until: Some(Timestamp(7_000_000)),
            ..ReplaySelection::default()
        };
        let taken: Vec<i64> = (4..9).filter(|seconds| times.includes(&message("a", 1, *seconds))).collect();
        assert_eq!(taken, [5, 6]);
    }

    #[test]
    fn ids_and_aggregates_restrict_the_selection() {
        let ids = ReplaySelection { ids: HashSet::from(["a".to_owned()]), ..ReplaySelection::default() };
        assert!(ids.includes(&message("a", 1, 0)) && !ids.includes(&message("b", 1, 0)));
        let includes = |pasted: &str| {
            ReplaySelection { aggregates: vec![pasted.into()], ..ReplaySelection::default() }
                .includes(&message("a", 1, 0))
        };
        assert_eq!(["order/7", "7", "order/8", "user/7"].map(includes), [true, true, false, false]);
    }

    #[test]
    fn a_copy_names_its_original_and_has_no_position_itself() {
        let mut copy = message("a", 10, 0);
        run(ReplaySelection::default(), EventPositions::Known).copy(&mut copy, false);
        let position = copy.position.to_string();
        let expected = [
            ("Nats-Msg-Id", "a:replay:r1"),
            ("Waljet-Replay", "r1"),
            ("Waljet-Replay-Id", "a"),
            ("Waljet-Replay-Position", position.as_str()),
            ("Waljet-Commit-Time", "then"),
            ("Aggregate-Id", "7"),
        ];
        let own: Vec<(&str, &str)> = copy.headers.iter().collect();
        assert_eq!(own, expected);
        assert_eq!(copy.id, "a:replay:r1");
        let mut copy = message("a", 10, 0);
        run(ReplaySelection::default(), EventPositions::Unknown).copy(&mut copy, false);
        let names: Vec<&str> = copy.headers.iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["Nats-Msg-Id", "Waljet-Replay", "Waljet-Replay-Id", "Aggregate-Id"]);
    }

    #[tokio::test(start_paused = true)]
    async fn no_more_events_per_second_are_published_than_the_rate() {
        let rate = NonZeroU32::new(10);
        let mut republisher =
            Republisher::new(Republish { rate, ..run(ReplaySelection::default(), EventPositions::Known) });
        let begun = Instant::now();
        for number in 0..21 {
            republisher.copy_if_selected(Arc::new(message(&number.to_string(), 1, 0))).await.unwrap();
        }
        assert_eq!(begun.elapsed().as_millis(), 2000);
    }
}
