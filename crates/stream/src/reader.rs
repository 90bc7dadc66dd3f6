//! Reads a stream for `waljet deliver`, which stores its own position, and for CLI commands.
//!
//! [`Stream`] performs single lookups. [`Pages`] tails the stream, retries after failures, and detects gaps.
//! `Records` reads any range, and returns errors instead of retrying.
//!
//! A *gap* means that events may be missing: the stream was replaced, or removed messages before they were read. A
//! *hole* is a message that NATS has lost, and that the relay can restore (*refill*) from its *journal*, a record in
//! PostgreSQL of the event at each sequence. The *archive* rebuilds evicted messages from that journal.

mod range;
mod search;

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use waljet_event::SubjectSpace;
use waljet_fault::{Fault, hint};

pub use self::search::Access;
use crate::absences::within;
pub use crate::broker::Bounds;
pub use crate::gap::Gap;
use crate::gap::{GapDetector, Seen, can_begin, same_stream};
pub use crate::records::{Absence, Absent, Record};
use crate::refill::may_be_older_than;
use crate::refused::BROKER;
pub use crate::selection::Detail;
use crate::{Archive, Broker, Event, Message, Part, Refused};
pub use crate::{Requests, StreamPosition as Position};

/// The maximum messages and bytes per page. The bytes are estimated from the stream's average message size.
const MAX_PAGE_EVENTS: u64 = 256;
const PAGE_BYTES: u64 = 1 << 20;
/// The poll interval while the stream's state cannot be read, or while the reader waits at a hole.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of polls at a hole after which the reader logs a warning.
const POLLS_UNTIL_WARNING: u64 = 6;

/// How many microseconds the clock of the database may be ahead of the NATS server's.
const MAX_CLOCK_SKEW_MICROS: i64 = 3_600_000_000;

/// Converts a read error into a command's fault. The second argument is the stream's name.
pub type Explain = fn(Refused, &str) -> Fault;

/// A stream, restricted to some of its subjects.
#[derive(Clone, Debug)]
pub struct Stream {
    broker: Broker,
    /// When the stream was created, in microseconds since 2000.
    pub created: i64,
    /// The stream's bounds when it was [opened for a command](Self::observe), or last [measured](Self::measure).
    pub bounds: Bounds,
    explain: Explain,
    /// The high watermark of reading. As long as the stream has this message, no earlier sequence has been reused.
    furthest: Arc<Mutex<Position>>,
    /// The replays whose copies are wanted.
    replays: Arc<[String]>,
    waits_at_holes: bool,
}

impl Stream {
    /// Opens the stream `name`.
    ///
    /// # Errors
    ///
    /// The stream does not exist, or its settings do not allow reading by position.
    pub async fn open(requests: Requests, name: &str, subjects: impl Into<SubjectSpace>) -> Result<Self, Fault> {
        Self::inspecting(Broker::find(requests, Some(name.to_owned()), subjects.into().filters().to_vec()).await?).await
    }

    /// Opens the stream of an archive, without a NATS connection. The stream ends where the archive ends.
    ///
    /// # Errors
    ///
    /// There is no journal yet, or it cannot be read.
    pub async fn archived(archive: Arc<dyn Archive>, subjects: impl Into<SubjectSpace>) -> Result<Self, Fault> {
        Self::inspecting(Broker::archived(archive, subjects.into().filters().to_vec())).await
    }

    /// Wraps a broker, after reading its stream's creation time.
    pub(crate) async fn inspecting(broker: Broker) -> Result<Self, Fault> {
        let created = broker.inspect(Position::default()).await.map_err(state_fault)?.created;
        Ok(Self::of(broker, created))
    }

    /// Wraps a broker whose stream was created at the time `created`.
    #[must_use]
    pub fn of(broker: Broker, created: i64) -> Self {
        let (bounds, furthest, replays) = Default::default();
        let explain: Explain = |refused, _| state_fault(refused);
        Self { broker, created, bounds, explain, furthest, replays, waits_at_holes: false }
    }

    /// Configures a reader that must miss no event, and no copy of `replays`. It waits at a hole (a message that NATS
    /// has lost), and skips an empty sequence only if the journal says that the event will not be restored.
    #[must_use]
    pub fn waiting_at_holes(self, replays: &[String]) -> Self {
        Self { broker: self.broker.for_reader(replays), replays: replays.into(), waits_at_holes: true, ..self }
    }

    /// Returns the gap after `position`, if there is one. `created` is the creation time of the stream that the
    /// position belongs to.
    pub async fn gap(&self, created: i64, position: Position) -> Result<Option<Gap>, Fault> {
        Ok(can_begin(created, position, &self.broker.inspect_to_begin(position).await.map_err(state_fault)?).err())
    }

    /// Returns a position with the fingerprint of its message, if the stream has that message.
    pub async fn identified(&self, position: Position) -> Result<Position, Fault> {
        let message = self.broker.inspect(position).await.map_err(state_fault)?.message;
        Ok(message.filter(|message| message.is_same_message(position)).unwrap_or(position))
    }

    /// Returns the position from which a reader gets all messages that were stored after the time `stored_at`.
    pub async fn position_at(&self, stored_at: i64) -> Result<Position, Fault> {
        let found = self.broker.position_at(Position::new(0, stored_at)).await.map_err(state_fault)?;
        let first = self.broker.inspect(Position::default()).await.map_err(state_fault)?.first;
        Ok(if found.sequence < first { Position::new(first - 1, stored_at) } else { found })
    }

    /// Returns the position of the last message that the stream ever had.
    pub async fn last(&self) -> Result<Position, Fault> {
        Ok(self.broker.inspect(Position::default()).await.map_err(state_fault)?.last)
    }

    /// Returns the sequences that are kept.
    pub async fn sequences(&self) -> Result<Range<u64>, Fault> {
        self.broker.sequences().await.map_err(state_fault)
    }

    /// Reads one event. `None` if the stream does not have it any more.
    ///
    /// # Errors
    ///
    /// A stream that does not exist is a fault, because it may come back from a backup.
    pub async fn event(&self, position: Position) -> Result<Option<Event>, Fault> {
        let mut found = self.whole(position.sequence).await?.filter(|found| found.position.is_same_message(position));
        let furthest = *self.furthest.lock().unwrap_or_else(PoisonError::into_inner);
        if found.is_none() && (self.broker.can_be_refilled() || furthest.sequence >= position.sequence) {
            // No message has the expected timestamp, but a refill may have restored the event with a new one. Accept
            // the message at that sequence if the stream is still the same, and the event is old enough to be the
            // wanted one.
            let seen = self.broker.inspect(furthest).await.map_err(state_fault)?;
            if same_stream(self.created, furthest, &seen).is_ok() {
                let latest = position.stored_at.saturating_add(MAX_CLOCK_SKEW_MICROS);
                found = self.whole(position.sequence).await?.filter(|found| may_be_older_than(found, latest));
            }
        }
        if found.is_none() {
            // If the relay may still restore the event, fail so that the caller retries. `None` would give it up.
            let only = (position.sequence, position.sequence);
            let awaited = Box::pin(self.first_awaited(only, &[only])).await.map_err(state_fault)?;
            // There is nothing to wait for if another event has taken the sequence meanwhile.
            if awaited.is_some() && self.whole(position.sequence).await?.is_none() {
                return Err(Refused::failed(missing_message_fault(position.sequence)).fault("read a message"));
            }
        }
        Ok(found.map(|found| Event::new(found, &self.broker.stream)))
    }

    /// Returns a sequence in `range` whose event may be restored, so that the reader must wait for it. `empty` lists
    /// the parts of the range that are known to have no message.
    async fn first_awaited(&self, range: (u64, u64), empty: &[(u64, u64)]) -> Result<Option<u64>, Refused> {
        if !self.waits_at_holes {
            return Ok(None);
        }
        let Some(known) = self.broker.absences().await? else { return Ok(None) };
        let mut parts = empty.iter().copied().chain(within(&known.holes, range));
        Ok(parts.find_map(|part| known.first_awaited(part)))
    }

    /// Advances the high watermark `furthest`.
    fn advance_furthest(&self, position: Position) {
        let mut furthest = self.furthest.lock().unwrap_or_else(PoisonError::into_inner);
        *furthest = furthest.max(known(position));
    }

    /// Reads the message that has this sequence now, whatever its subject is. `None` if there is none.
    pub async fn event_at(&self, sequence: u64) -> Result<Option<Event>, Fault> {
        Ok(self.whole(sequence).await?.map(|found| Event::new(found, &self.broker.stream)))
    }

    /// Returns the stream's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.broker.stream
    }

    fn fault(&self, refused: Refused) -> Fault {
        (self.explain)(refused, self.name())
    }

    /// Reads the message at a sequence, including its payload.
    async fn whole(&self, sequence: u64) -> Result<Option<Message>, Fault> {
        self.broker.message(sequence, Part::Whole).await.map_err(|refused| refused.fault("read a message"))
    }

    /// Returns why a reader of this stream is blocked, if any is.
    #[must_use]
    pub fn obstacle(&self) -> Option<Arc<String>> {
        self.broker.obstacle()
    }

    /// Starts reading after a position, and prefetches up to `ahead` pages. Whenever nothing arrives for `idle`, the
    /// reader checks the stream for gaps.
    pub async fn pages(&self, after: Position, ahead: usize, idle: Duration) -> Pages {
        let size = (PAGE_BYTES / self.broker.average_size().await.unwrap_or(1)).clamp(2, MAX_PAGE_EVENTS) as usize;
        let (sender, messages) = mpsc::channel(ahead * size);
        let stream = self.broker.stream.clone();
        let convert = move |message: Message| (message.position, Event::new(message, &stream));
        let broker = self.broker.for_reader(&self.replays);
        // The task ends when the receiver is dropped.
        tokio::spawn(broker.clone().read(self.created, known(after), after.sequence, sender, convert));
        self.advance_furthest(after);
        Pages {
            stream: Self { broker, ..self.clone() },
            messages,
            size,
            detector: GapDetector::new(after),
            last: after,
            idle,
            after_gap: None,
            expired_to: 0,
        }
    }
}

/// Returns `position` if it identifies a message, and otherwise the start of the stream. A bare sequence cannot show
/// whether the stream was replaced.
fn known(position: Position) -> Position {
    if position.stored_at == 0 { Position::default() } else { position }
}

fn missing_message_fault(sequence: u64) -> Fault {
    Fault::new(BROKER, format!("the stream lacks message {sequence}, which the relay may store again"))
        .hint(hint!("{} shows what the relay needs to restore it", hint::command("status")))
}

fn state_fault(refused: Refused) -> Fault {
    refused.fault("read the state of the stream")
}

/// All events between two positions.
#[derive(Debug)]
pub struct Page {
    /// The sequence before the first one.
    pub after: u64,
    /// The events, in order.
    pub events: Vec<(Position, Event)>,
    /// The last message, which may have another subject.
    pub to: Position,
    /// The range in which messages were removed that were not read. Their subjects are unknown.
    pub removed: Option<(u64, u64)>,
}

/// Reads pages. Nothing is missing in or between them, unless a page says so.
#[derive(Debug)]
pub struct Pages {
    stream: Stream,
    /// The events from the task that reads the stream. A gap is the last item.
    messages: mpsc::Receiver<Result<(Position, Event), Gap>>,
    /// The maximum number of events per page.
    size: usize,
    detector: GapDetector,
    /// The position up to which the stream has been read.
    last: Position,
    /// How long nothing may arrive before the stream is checked for gaps.
    idle: Duration,
    /// A page that arrived together with a gap of expired messages. It is returned by the next call.
    after_gap: Option<Page>,
    /// The last sequence that was reported as expired.
    expired_to: u64,
}

impl Pages {
    /// Waits for the next page, also while the server is unavailable.
    ///
    /// # Errors
    ///
    /// Events may be missing. Reading can continue after [`Gap::Expired`]: on a stream that is at its limit, a new
    /// reader would always start too late.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: a page may be lost.
    pub async fn next(&mut self) -> Result<Page, Gap> {
        if let Some(page) = self.after_gap.take() {
            return Ok(page);
        }
        let (start, after, size) = (self.last, self.last.sequence, self.size);
        loop {
            let mut arrived = Vec::new();
            // After a timeout, `arrived` stays empty.
            let _ = timeout(self.idle, self.messages.recv_many(&mut arrived, size)).await;
            let mut events: Vec<_> = arrived.into_iter().collect::<Result<_, _>>()?;
            // Drop events that were in flight when their expiry was reported.
            events.retain(|(position, _)| position.sequence > self.expired_to);
            for (position, _) in &events {
                if position.sequence <= self.last.sequence {
                    return Err(Gap::WentBack);
                }
                self.detector.received(position.sequence);
                self.last = *position;
            }
            let mut removed = None;
            // A skipped sequence usually has another subject, but its message may also be lost. Only the stream's state
            // can tell, and only that reveals a loss while nothing arrives.
            if events.is_empty() || self.last.sequence - after > events.len() as u64 {
                let seen = self.poll_state().await?;
                let checked = self.advance(&seen);
                removed = self.detector.take_removed();
                // The range that was skipped because its messages expired or were deleted. The relay may restore them.
                let missed = if let Err(Gap::Expired { from, .. }) = checked {
                    Some((from, self.last.sequence.max(seen.first - 1)))
                } else {
                    removed
                };
                if let Some(missed) = missed
                    && Box::pin(self.wait_for_restore(missed, &seen)).await?
                {
                    // A missed message is back, so read this page again.
                    *self = self.stream.pages(start, self.messages.max_capacity() / self.size, self.idle).await;
                    continue;
                }
                if let Err(Gap::Expired { to, .. }) = checked {
                    self.skip_expired(to, std::mem::take(&mut events));
                }
                checked?;
            }
            if self.last.sequence > after {
                self.stream.advance_furthest(self.last);
                return Ok(Page { after, events, to: self.last, removed });
            }
        }
    }

    /// Moves past the messages that have expired up to the sequence `to`. The current call reports the gap, so the
    /// `events` that follow it are kept for the next call.
    fn skip_expired(&mut self, to: u64, mut events: Vec<(Position, Event)>) {
        events.retain(|(position, _)| position.sequence > to);
        self.last = self.last.max(Position::new(to, 0));
        self.detector = GapDetector::new(self.last);
        self.expired_to = to;
        self.after_gap = (!events.is_empty()).then_some(Page { after: to, events, to: self.last, removed: None });
    }

    /// Polls until the stream's state can be read, and checks that the stream was not replaced.
    async fn poll_state(&self) -> Result<Seen, Gap> {
        let (broker, mut block_reason) = (&self.stream.broker, None);
        let seen = loop {
            match Box::pin(broker.inspect_ahead(known(self.last), self.detector.checked(), self.detector.read())).await
            {
                Ok(seen) => break seen,
                Err(Refused::NotFound) => return Err(Gap::Recreated),
                // The broker reports the reason for as long as `block_reason` keeps it alive.
                Err(refused) => drop(block_reason.replace(broker.report(state_fault(refused).summary()))),
            }
            sleep(POLL_INTERVAL).await;
        };
        same_stream(self.stream.created, known(self.last), &seen).map(|()| seen)
    }

    /// Checks that the skipped messages have other subjects, and advances past those at the end of the stream.
    fn advance(&mut self, seen: &Seen) -> Result<(), Gap> {
        let end = self.detector.check(self.detector.read(), seen)?;
        self.last = end.filter(|end| end.sequence > self.last.sequence).unwrap_or(self.last);
        Ok(())
    }

    /// Waits until a missed message in `from..=to` is restored (`true`), or until none of them can be restored
    /// (`false`).
    async fn wait_for_restore(&self, (from, to): (u64, u64), seen: &Seen) -> Result<bool, Gap> {
        // Collect the sequences that are certainly empty: those before the stream's first one, and removed ranges of
        // one sequence. A longer removed range only means that some of its messages are missing.
        let singles = seen.removed.iter().copied().filter(|(first, last)| first == last && (from..=to).contains(first));
        let mut empty: Vec<_> = [(from, seen.first - 1)].into_iter().chain(singles).collect();
        let (broker, mut block_reason, mut waited) = (&self.stream.broker, None, 0_u64);
        loop {
            let fault = match self.stream.first_awaited((from, to), &empty).await {
                Ok(None) => return Ok(false),
                Ok(Some(sequence)) if matches!(self.stream.whole(sequence).await, Ok(Some(_))) => return Ok(true),
                Ok(Some(sequence)) => {
                    // Remember the sequence. A repair takes it off the journal's list of holes, and the next poll must
                    // still look at it to notice that the message is back.
                    empty.extend((!empty.contains(&(sequence, sequence))).then_some((sequence, sequence)));
                    missing_message_fault(sequence)
                }
                Err(Refused::NotFound) => return Err(Gap::Recreated),
                Err(refused) => state_fault(refused),
            };
            // A deliberate deletion also looks like a hole until the relay records it, which takes a few seconds. So
            // warn only after several polls.
            waited += 1;
            if waited == POLLS_UNTIL_WARNING {
                tracing::warn!(
                    stream = broker.stream,
                    error = fault.summary(),
                    hint = fault.printed_hint().map(display),
                    "waiting for the relay to restore a message that is missing from the stream"
                );
            }
            block_reason.replace(broker.report(fault.summary()));
            sleep(POLL_INTERVAL).await;
        }
    }
}
