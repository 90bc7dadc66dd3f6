//! Reads the kept events of some types from a part of the stream.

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

/// Event and stream have their times from different clocks, and a row may be older than its commit. In microseconds.
const MARGIN: i64 = 3_600_000_000;
/// The pause before a look at a stream that sends nothing.
const IDLE: Duration = Duration::from_millis(200);
/// How long the stream may be silent.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) struct Scan {
    pages: Pages,
    patterns: Vec<String>,
    replays: Vec<String>,
    /// It has read up to the first of these positions, and ends at the second.
    positions: Range<u64>,
    messages: u64,
    /// The last range of messages that were gone when it came to them.
    pub(crate) missed: Option<(u64, u64)>,
}

impl Scan {
    /// Begins somewhat before the first position or time that is wanted, so that second copies can be recognized.
    pub(crate) async fn open(
        stream: &Stream,
        subscription: &Subscription,
        wanted: &[TypeRange],
        positions: Range<u64>,
    ) -> Result<Self, Fault> {
        let since = wanted.iter().map(|range| range.since).min().flatten();
        let by_time = match since {
            Some(since) => stream.position_at(since.saturating_sub(MARGIN)).await?.sequence,
            None => 0,
        };
        let first = stream.sequences().await?.start;
        let after = positions.start.max(by_time).saturating_sub(REMEMBERED).max(first.saturating_sub(1));
        Ok(Self {
            pages: stream.pages(Position::new(after, 0), 2, IDLE).await,
            patterns: wanted.iter().map(|range| range.pattern.clone()).collect(),
            replays: subscription.replays.clone(),
            positions: after..positions.end,
            missed: None,
            messages: positions.end.saturating_sub(after),
        })
    }

    /// Returns the sequence up to which all events were returned.
    pub(crate) fn read_to(&self) -> u64 {
        self.positions.start
    }

    pub(crate) fn report(&self, progress: &mut dyn Progress) {
        progress.show(self.messages - self.positions.end.saturating_sub(self.read_to()), self.messages);
    }

    /// Returns the events of the next page, which may go beyond the end. After that, it returns `None`.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<EarlierEvent<Event>>>, Fault> {
        if self.positions.is_empty() {
            return Ok(None);
        }
        let (events, to, missed) = match timeout(PATIENCE, Box::pin(self.pages.next())).await {
            Ok(Ok(page)) => (page.events, page.to.sequence, page.removed),
            // Only the events that are still kept can be given.
            Ok(Err(Gap::Expired { from, to })) => (Vec::new(), to, Some((from, to))),
            Ok(Err(_)) | Err(_) => {
                let what = format!("could not read the stream after sequence {}", self.read_to());
                return Err(Fault::new(STREAM, what).hint(hint!("see whether it has a gap: {}", command("status"))));
            }
        };
        self.positions.start = to;
        self.missed = missed.or(self.missed);
        let has_type = |(_, event): &(Position, Event)| {
            let kind = event.full_type();
            self.patterns.iter().any(|pattern| matches_pattern(pattern, &kind))
        };
        let earlier = |(position, event): (Position, Event)| EarlierEvent {
            time: CommitTime::of(&event, position.stored_at),
            arrived: Arrived::of_event(position, event.detached(), &self.replays).with_original_id(),
        };
        Ok(Some(events.into_iter().filter(has_type).map(earlier).collect()))
    }
}
