//! Verifies acknowledgements on a shared stream, where another publisher's message may have the same id as an event.
//!
//! NATS deduplicates across the whole stream, and two kinds of acknowledgements do not show that an event is stored:
//!
//! ```text
//! acknowledgement        what is unknown                                   what is read
//! a duplicate            whose message has the id                          the message at the reported sequence
//! the end of a batch     whether the server has skipped a duplicate:       the headers of the batch's sequences
//!                        a foreign message can fill its sequence
//! ```
//!
//! Later messages are sent meanwhile. Their acknowledgements wait here, so that all stay in order. Consecutive batches
//! are verified together, as one *run*. A message's *position* is the WAL position in its headers, which only a relay
//! sets; for a retried dead letter, it is in the field `late`.
//!
//! Reading every header costs a quarter of the throughput on a backlog. Other publishers do not reuse a UUID by chance,
//! so a long run of events with UUIDs is only spot-checked: it must use exactly one sequence per event, begin with its
//! first event, and contain no message on another subject. Once the sink has seen another publisher on the relay's own
//! subjects, or a batch with a duplicate, it reads these runs in full too.

use std::collections::VecDeque;
use std::fmt;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use tokio::sync::OnceCell;
use tokio::time::Instant;
use waljet_event::{Position, SubjectSpace};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_pipeline::error::SAME_ID;
use waljet_pipeline::{Ack, IdDigest, OutboundMessage, Rejection};

use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::connect::api_error::ApiError;
use crate::connect::stored::StoredHeaders;
use crate::read::scan::HeaderScan;

/// The time between two verifications, unless a long run of events is waiting.
const VERIFY_INTERVAL: Duration = Duration::from_millis(100);
/// A run is long if it has this many events, or this many bytes of payload.
const LONG_RUN: usize = 256;
const LONG_RUN_BYTES: usize = 1024 * 1024;
/// Up to this many sequences are requested one by one, which costs less than creating a consumer.
const MAX_SINGLE_READS: u64 = 32;
/// The maximum number of other subject filters that are searched for foreign messages.
const MAX_PROBES: usize = 16;
/// The maximum retry delay after an id collision. It is short because nothing needs time to recover.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The stream whose acknowledgements are verified.
#[derive(Debug)]
pub(crate) struct SharedStream {
    pub(crate) api: JetStreamApi,
    pub(crate) name: String,
    /// The stream's state at the start of the generation (the publishing session).
    pub(crate) info: StreamInfo,
    /// The subjects that the relay publishes to.
    pub(crate) space: SubjectSpace,
    /// Whether a message without a position is an event only if it has the event's subject.
    pub(crate) compares_subjects: bool,
    /// The stream's last sequence when this process first opened it. Earlier events may have other subjects.
    pub(crate) started_at: u64,
    /// Whether long runs of events are read in full instead of spot-checked. The flag outlasts the generation.
    pub(crate) reads_all: Arc<AtomicBool>,
    /// A separate connection for reading ranges through a consumer. It is opened on first use.
    pub(crate) reader: OnceCell<JetStreamApi>,
    /// Whether the server has rejected a consumer on that connection. Each further attempt could take a timeout.
    pub(crate) is_consumer_refused: AtomicBool,
}

/// The digest and position of an event that was reported as a duplicate and verified to be stored. Later read-backs
/// must report the digest, even if the message is outside the range that they read.
pub(crate) type RecognizedDuplicate = (IdDigest, Position);

/// What remains to be verified about an acknowledgement.
#[derive(Debug)]
pub(crate) enum Unverified {
    /// The server already had the id of this event.
    Duplicate(Arc<OutboundMessage>),
    /// A batch of `events`, sent when the stream was at sequence `base`.
    Batch { base: u64, events: Vec<Arc<OutboundMessage>> },
}

/// A verification in progress.
struct RunningVerification {
    /// The mutex is never locked; it only makes the type `Sync`.
    future: Mutex<BoxFuture<'static, Result<Option<RecognizedDuplicate>, Rejection>>>,
    /// How many of the oldest held acknowledgements the verification covers.
    ack_count: usize,
}

impl fmt::Debug for RunningVerification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningVerification").finish_non_exhaustive()
    }
}

/// Holds back acknowledgements until their events have been found in the stream.
#[derive(Debug)]
pub(crate) struct Verifier {
    stream: Arc<SharedStream>,
    /// The number of waiting events that starts a verification early, because they occupy too much of the window.
    early_start_threshold: usize,
    /// The acknowledgements in order, each with what remains to be verified; `None` once it is verified.
    held: VecDeque<(Ack, Option<Unverified>)>,
    /// The number of events that were added since the last verification of batches began.
    waiting_events: usize,
    /// The payload bytes of the waiting events.
    waiting_bytes: usize,
    running: Option<RunningVerification>,
    /// The earliest time for the next verification of a short run.
    next_start: Instant,
}

impl Verifier {
    pub(crate) fn new(stream: SharedStream, window: usize, now: Instant) -> Self {
        Self {
            stream: Arc::new(stream),
            early_start_threshold: (window / 4).min(LONG_RUN),
            held: VecDeque::new(),
            waiting_events: 0,
            waiting_bytes: 0,
            running: None,
            next_start: now,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Holds an acknowledgement if it needs a verification, or if an earlier one is held.
    pub(crate) fn push(&mut self, ack: Ack, unverified: Option<Unverified>) {
        if unverified.is_some() || !self.held.is_empty() {
            let (events, bytes) = match &unverified {
                Some(Unverified::Batch { events, .. }) => (events.len(), payload_bytes(events)),
                _ => (1, 0),
            };
            self.waiting_events += events;
            self.waiting_bytes += bytes;
            self.held.push_back((ack, unverified));
        }
    }

    /// Returns whether the oldest held acknowledgement is verified.
    pub(crate) fn has_verified(&self) -> bool {
        matches!(self.held.front(), Some((_, None)))
    }

    /// Removes and returns the oldest acknowledgement, if it is verified.
    pub(crate) fn next_verified(&mut self) -> Option<Ack> {
        if self.has_verified() { self.held.pop_front().map(|(ack, _)| ack) } else { None }
    }

    /// Verifies the oldest acknowledgements, and never returns if none is held. Returns `Some` if it has verified that
    /// a duplicate is the relay's own event.
    ///
    /// # Errors
    ///
    /// An event is not stored, or the stream cannot be read. The generation must end.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, the next one continues the same verification.
    pub(crate) async fn verify(&mut self) -> Result<Option<RecognizedDuplicate>, Rejection> {
        if self.running.is_none() {
            // Let a few short batches accumulate, so that one read verifies them all. A duplicate is verified at once.
            let may_wait = matches!(self.held.front(), Some((_, Some(Unverified::Batch { .. }))))
                && self.waiting_events < self.early_start_threshold
                && self.waiting_bytes < LONG_RUN_BYTES;
            if may_wait && Instant::now() < self.next_start {
                tokio::time::sleep_until(self.next_start).await;
            }
            self.running = self.start(Instant::now());
        }
        let Some(RunningVerification { future, ack_count }) = &mut self.running else {
            return std::future::pending().await;
        };
        let result = future.get_mut().unwrap_or_else(PoisonError::into_inner).await;
        let ack_count = *ack_count;
        self.running = None;
        let recognized = result?;
        self.held.iter_mut().take(ack_count).for_each(|(_, unverified)| *unverified = None);
        Ok(recognized)
    }

    /// Starts to verify the first held duplicate, or all batches before the next duplicate.
    fn start(&mut self, now: Instant) -> Option<RunningVerification> {
        let stream = Arc::clone(&self.stream);
        let (first, base, first_len) = match self.held.front()? {
            (_, None) => return None,
            (ack, Some(Unverified::Duplicate(event))) => {
                let (ack, event) = (*ack, Arc::clone(event));
                let verify = async move { stream.verify_duplicate(ack, &event).await };
                return Some(RunningVerification { future: Mutex::new(Box::pin(verify)), ack_count: 1 });
            }
            (ack, Some(Unverified::Batch { base, events })) => (*ack, *base, events.len() as u64),
        };
        // Collect the events of the run, and find its last acknowledgement.
        let mut run = Vec::new();
        let mut last = first;
        let mut ack_count = 0;
        for (ack, unverified) in &self.held {
            match unverified {
                Some(Unverified::Duplicate(_)) => break,
                Some(Unverified::Batch { events, .. }) => run.extend(events.iter().cloned()),
                None => {}
            }
            last = *ack;
            ack_count += 1;
        }
        // Whether the run has used exactly one sequence per event. Tokens number the events consecutively, so their
        // difference is the number of events after the first batch.
        let is_gapless = last.sequence == base + first_len + (last.token - first.token);
        let is_long = run.len() >= LONG_RUN || payload_bytes(&run) >= LONG_RUN_BYTES;
        let may_spot_check =
            is_gapless && is_long && !stream.reads_all.load(Relaxed) && run.iter().all(|event| event.has_uuid());
        self.waiting_events = 0;
        self.waiting_bytes = 0;
        self.next_start = now + VERIFY_INTERVAL;
        let verify = async move {
            let verified = stream.verify_batches(base + 1..=last.sequence, &run, may_spot_check).await;
            verified.map(|()| None).map_err(|fault| Rejection { token: None, fault })
        };
        Some(RunningVerification { future: Mutex::new(Box::pin(verify)), ack_count })
    }
}

impl SharedStream {
    /// Finds out whose message made NATS report `event` as a duplicate. Returns `Some` if it is the event itself, and a
    /// rejection if it is another publisher's. `None` leaves the decision to the pipeline: the message is gone, or it
    /// is another event of this relay.
    async fn verify_duplicate(
        &self,
        ack: Ack,
        event: &OutboundMessage,
    ) -> Result<Option<RecognizedDuplicate>, Rejection> {
        let found = self.api.head(&self.name, ack.sequence).await;
        let found = found.map_err(|error| Rejection { token: None, fault: self.failed(error) })?;
        let Some(found) = found else { return Ok(None) };
        let stored = found.stored_headers();
        let is_own_subject = self.stored_subjects().covers(&found.subject);
        let is_event = match stored.position.or(stored.late) {
            // The same position is the same event. Before this process started, it may have had another subject.
            Some(position) if position == event.position => is_own_subject || ack.sequence <= self.started_at,
            Some(_) if is_own_subject => return Ok(None),
            Some(_) => false,
            // The relay that waljet replaces may have published the event.
            None => is_own_subject && (!self.compares_subjects || found.subject == event.subject.as_str()),
        };
        if is_event {
            return Ok(Some((IdDigest::of(&event.id).at(event.position.commit_lsn), event.position)));
        }
        let what = format!(
            "message {} of stream {:?} is from another publisher and has the id of this event, so NATS dropped the \
             event as a duplicate",
            ack.sequence, self.name
        );
        let fault = Fault::acting(SAME_ID, Action::DeadLetter, what).retry_within(RETRY_DELAY).hint(hint!(
            "set outbox.id_prefix to make the ids unique in the stream, and give this event another id: {}",
            command("dead-letters edit NUMBER --set id=VALUE --reason TEXT")
        ));
        Err(Rejection { token: Some(ack.token), fault })
    }

    /// Checks that `range` contains all `events`, in order. With `may_spot_check`, a successful spot check is enough.
    async fn verify_batches(
        &self,
        range: RangeInclusive<u64>,
        events: &[Arc<OutboundMessage>],
        may_spot_check: bool,
    ) -> Result<(), Fault> {
        if may_spot_check && self.passes_spot_check(&range, events).await? {
            return Ok(());
        }
        // Read the range in order, and tick off each event that is found. None may be left at the end.
        let mut expected = events.iter().peekable();
        let mut take = |stored: &StoredHeaders| {
            let position = stored.position.or(stored.late);
            // A message from neither a relay nor a replay shows another publisher on the relay's subjects.
            self.reads_all.fetch_or(position.is_none() && stored.copy.is_none(), Relaxed);
            expected.next_if(|event| position == Some(event.position));
            ControlFlow::Continue(())
        };
        let length = (range.end() + 1).saturating_sub(*range.start());
        // Request a few small messages directly from the leader. Read more than that through a consumer.
        if length <= MAX_SINGLE_READS && payload_bytes(events) < LONG_RUN_BYTES && !self.api.requests().is_remote() {
            let heads = try_join_all(range.map(|sequence| self.api.head(&self.name, sequence))).await;
            let subjects = self.stored_subjects();
            for head in heads.map_err(|error| self.failed(error))?.into_iter().flatten() {
                if subjects.covers(&head.subject) {
                    let _ = take(&head.stored_headers());
                }
            }
        } else {
            let reader = self.reader.get_or_init(|| self.api.dedicated()).await;
            let mut scan = HeaderScan::new(reader, &self.name, &self.space, &self.info);
            scan.is_consumer_refused = self.is_consumer_refused.load(Relaxed);
            scan.read(range, &mut take).await?;
            self.is_consumer_refused.store(scan.is_consumer_refused, Relaxed);
        }
        if expected.peek().is_none() {
            return Ok(());
        }
        // An event is missing, so ids do collide on this stream. Do not rely on spot checks any more.
        self.reads_all.store(true, Relaxed);
        Err(incomplete_batch(&self.name))
    }

    /// Spot-checks a range: returns whether it begins with the first event, and has no message on another subject.
    async fn passes_spot_check(
        &self,
        range: &RangeInclusive<u64>,
        events: &[Arc<OutboundMessage>],
    ) -> Result<bool, Fault> {
        let config = &self.info.config;
        let others = Vec::from_iter(config.subjects.iter().filter(|filter| !self.space.covers(filter)));
        // The spot check needs a few filters that select only foreign messages. There are none if a filter also covers
        // the relay's subjects, or if the stream has sources or a subject transform.
        if others.len() > MAX_PROBES
            || others.iter().any(|filter| self.space.overlaps(filter))
            || config.sources.is_some()
            || config.subject_transform.is_some()
        {
            return Ok(false);
        }
        let foreign = try_join_all(others.iter().map(|filter| self.api.next_head(&self.name, filter, *range.start())));
        let found = tokio::try_join!(self.api.message(&self.name, *range.start()), foreign);
        let (first, foreign) = found.map_err(|error| self.failed(error))?;
        let first = first.and_then(|first| first.position.or(first.late));
        Ok(first == events.first().map(|event| event.position)
            && foreign.iter().flatten().all(|message| message.seq > *range.end()))
    }

    fn stored_subjects(&self) -> SubjectSpace {
        waljet_stream::stored_subjects(&self.space, self.info.config.subject_transform.as_ref()).into()
    }

    fn failed(&self, error: ApiError) -> Fault {
        error.fault("verify the acknowledged events", &self.name)
    }
}

/// Creates the fault for a batch with a duplicate. The next generation skips the stored events, and sends the first
/// missing one alone, so that its acknowledgement names the message that has its id.
pub(crate) fn incomplete_batch(stream: &str) -> Fault {
    let what =
        format!("stream {stream:?} did not store all events of a batch, because it already had one of their ids");
    Fault::acting(SAME_ID, Action::Retry, what).retry_within(RETRY_DELAY)
}

fn payload_bytes(events: &[Arc<OutboundMessage>]) -> usize {
    events.iter().map(|event| event.payload.len()).sum()
}
