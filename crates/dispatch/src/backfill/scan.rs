//! Scans a range of the stream for the retained events of some types. Backfills use it to find earlier events.

use std::ops::Range;
use std::time::Duration;

use tokio::time::timeout;
use waljet_engine::database::{CommitTime, Subscription, TypeRange};
use waljet_engine::error::STREAM;
use waljet_engine::rules::{Arrived, Position, REMEMBERED};
use waljet_event::matches_pattern;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::Progress;
use waljet_stream::Event;
use waljet_stream::reader::{Gap, Pages, Stream};

use super::search::EarlierEvent;

/// A scan starts this long before the first wanted time, so that it misses no event. Event times and stream times come
/// from different clocks, and an outbox row may be older than its commit.
const CLOCK_MARGIN_MICROS: i64 = 3_600_000_000;
/// How long to wait for a message before checking the state of the stream.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for reading one page.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// A scan in progress, which returns the matching events page by page.
pub(crate) struct Scan {
    pages: Pages,
    patterns: Vec<String>,
    /// The runs of `waljet replay` whose copies of events the consumer accepts.
    replays: Vec<String>,
    /// The sequences still to scan: the start is the last one read, and the end is the last one wanted.
    positions: Range<u64>,
    /// The length of the whole range, for progress reports.
    total_messages: u64,
    /// The last range of sequences, as `(from, to)`, that the stream had removed before the scan reached them.
    pub(crate) missed: Option<(u64, u64)>,
}

impl Scan {
    /// Starts somewhat before the first wanted position or time, so that duplicates can be recognized.
    pub(crate) async fn open(
        stream: &Stream,
        subscription: &Subscription,
        wanted: &[TypeRange],
        positions: Range<u64>,
    ) -> Result<Self, Fault> {
        let since = wanted.iter().map(|range| range.since).min().flatten();
        let sequence_at_since = match since {
            Some(since) => stream.position_at(since.saturating_sub(CLOCK_MARGIN_MICROS)).await?.sequence,
            None => 0,
        };
        let first = stream.sequences().await?.start;
        // Go back by the size of the duplicate detection window, but not beyond the stream's first message.
        let after = positions.start.max(sequence_at_since).saturating_sub(REMEMBERED).max(first.saturating_sub(1));
        Ok(Self {
            pages: stream.pages(Position::new(after, 0), 2, IDLE_POLL_INTERVAL).await,
            patterns: wanted.iter().map(|range| range.pattern.clone()).collect(),
            replays: subscription.replays.clone(),
            positions: after..positions.end,
            missed: None,
            total_messages: positions.end.saturating_sub(after),
        })
    }

    /// Returns the sequence up to which all events were returned.
    pub(crate) fn read_to(&self) -> u64 {
        self.positions.start
    }

    pub(crate) fn report(&self, progress: &mut dyn Progress) {
        progress.show(self.total_messages - self.positions.end.saturating_sub(self.read_to()), self.total_messages);
    }

    /// Returns the events of the next page, which may extend beyond the end of the range. After that, returns `None`.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<EarlierEvent<Event>>>, Fault> {
        if self.positions.is_empty() {
            return Ok(None);
        }
        let (events, to, missed) = match timeout(READ_TIMEOUT, Box::pin(self.pages.next())).await {
            Ok(Ok(page)) => (page.events, page.to.sequence, page.removed),
            // Only events that the stream still retains can be delivered.
            Ok(Err(Gap::Expired { from, to })) => (Vec::new(), to, Some((from, to))),
            Ok(Err(_)) | Err(_) => {
                let what = format!("could not read the stream after sequence {}", self.read_to());
                return Err(Fault::new(STREAM, what).hint(hint!(
                    "check whether NATS is reachable and whether the stream has lost messages: {}",
                    command("status")
                )));
            }
        };
        // The next page begins after this one, also if its messages had expired.
        self.positions.start = to;
        self.missed = missed.or(self.missed);
        let has_type = |(_, event): &(Position, Event)| {
            let kind = event.full_type();
            self.patterns.iter().any(|pattern| matches_pattern(pattern, &kind))
        };
        let to_earlier_event = |(position, event): (Position, Event)| EarlierEvent {
            time: CommitTime::of(&event, position.stored_at),
            arrived: Arrived::of_event(position, event.detached(), &self.replays).with_original_id(),
        };
        Ok(Some(events.into_iter().filter(has_type).map(to_earlier_event).collect()))
    }
}
