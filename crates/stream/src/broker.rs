//! [`Broker`], a handle to one stream: reads the stream's state and individual messages, from NATS or from the archive.
//!
//! Its `inspect` methods take the snapshots (`Seen`) with which a reader detects a *gap*: messages that the stream
//! lost before they were read. The other terms:
//!
//! - The *store* is the part of the stream that NATS holds.
//! - The *journal* is the relay's record in PostgreSQL of the event at each sequence.
//! - The *archive* rebuilds evicted messages from the journal and the outbox, down to the *floor*, its first sequence.
//! - A *refill* restores lost messages at their original sequences. A *filler* briefly occupies a sequence that it
//!   cannot restore. Readers wait for a refill if the stream has a `RefillNote`.
//! - *Copies* are old events that a replay has published again.

mod bounds;
mod evicted;
mod removed;
mod search;
#[cfg(test)]
mod simulation;
mod store;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::sleep;
use waljet_event::SubjectSpace;
use waljet_event::filter::overlap;
use waljet_fault::Remedy::Init;
use waljet_fault::{Fault, hint};

pub use self::bounds::Bounds;
pub(crate) use self::evicted::EvictedReader;
use self::store::{EmptyStore, StreamStore};
use crate::archive::SharedArchive;
use crate::gap::Seen;
use crate::info::{StreamConfig, StreamCounters, StreamInfo};
use crate::progress::ReadProgress;
use crate::refill::{is_refilled, may_be_older_than};
use crate::requests::micros;
use crate::transform::transformed;
use crate::{
    Archive, Cursor, Journal, Message, Part, RefillNote, Refused, Requests, STREAM, Selection, StreamPosition,
};

/// The delay before the stream's state is requested again. A cluster member that has just started may not know the
/// stream yet.
const RECHECK_DELAY: Duration = Duration::from_millis(500);

/// A handle to a stream, restricted to the subjects that a reader wants.
#[derive(Clone, Debug)]
pub struct Broker {
    store: Arc<dyn StreamStore>,
    journal: Option<Arc<dyn Journal>>,
    archive: Option<Arc<SharedArchive>>,
    /// The name of the stream.
    pub stream: String,
    /// Filters for the subjects.
    pub subjects: Vec<String>,
    /// The replays whose copies the reader wants. If a refill omits the copies of other replays, that is no gap.
    replays: Vec<String>,
    /// Evicted messages up to this sequence are read without their outbox rows.
    pub(crate) only_ids_to: u64,
    progress: Arc<Mutex<ReadProgress>>,
    /// Why readers are currently blocked. Each reader keeps its own entry alive for as long as it is blocked.
    block_reasons: Arc<Mutex<Vec<Weak<String>>>>,
    /// Whether the stream had a [`RefillNote`] at the last check, which means that a relay restores it after a loss.
    can_be_refilled: Arc<AtomicBool>,
    /// Whether the reader waits for a missing stream to be restored. CLI commands report it at once instead.
    awaits_refill: bool,
    /// The sequences that were already evicted when the [`Bounds`] were read. Eviction is permanent, so caching this
    /// saves queries.
    known_evicted: Range<u64>,
}

impl StreamInfo {
    /// Returns the sequence of the store's first message, or of its next one if it is empty. NATS reports 0 for a new
    /// stream.
    fn first(&self) -> u64 {
        self.state.first_seq.max(1)
    }

    /// Returns whether the stream merges several sources, or one source and direct publishers. A stream that a relay
    /// refills does not count, because a refill preserves the order.
    fn is_merged(&self) -> bool {
        let StreamConfig { sources, subjects, .. } = &self.config;
        let origins: BTreeSet<_> = sources
            .iter()
            .filter_map(Value::as_array)
            .flatten()
            .map(|source| (source["name"].as_str(), source["external"]["api"].as_str()))
            .collect();
        self.note().is_none() && origins.len() + usize::from(!subjects.is_empty()) > 1
    }

    /// Returns whether this is the same stream as in `earlier`, and has not lost its newest messages since. A refilled
    /// message has a new timestamp.
    fn continues(&self, earlier: &Self) -> bool {
        let (now, then) = (&self.state, &earlier.state);
        let has_same_end = now.last_seq == then.last_seq && now.last_ts == then.last_ts;
        self.created == earlier.created && (has_same_end || now.last_seq > then.last_seq)
    }

    /// Returns whether only `max_age` has removed messages, and only ones that were stored before `since`.
    fn has_lost_only_older(&self, since: i64, now: i64) -> bool {
        let Self { created, config, state, .. } = self;
        let expired_before = now - config.max_age / 1000;
        // If a size or count limit had removed a recent message, the stream would still be full of newer ones.
        let has_capacity = |used: u64, limit: i64| limit <= 0 || used < limit.cast_unsigned() / 2;
        config.max_age > 0
            // The age limit must have been reached since the stream was created, but not by a message from `since` on.
            && (micros(created)..since).contains(&expired_before)
            && has_capacity(state.messages, config.max_msgs)
            && has_capacity(state.bytes, config.max_bytes)
            && config.max_msgs_per_subject <= 0
    }
}

impl StreamCounters {
    /// Returns the deleted sequences, or `None` if the list is incomplete. nats-server 2.9 omits the sequences of a
    /// damaged file.
    fn complete_list(self) -> Option<Vec<u64>> {
        let listed = self.deleted.unwrap_or_default();
        // The list is complete if the present and the deleted messages together fill the whole range of sequences.
        (self.messages == 0 || self.first_seq + self.messages + listed.len() as u64 > self.last_seq).then_some(listed)
    }

    fn average_size(&self) -> u64 {
        (self.bytes / self.messages.max(1)).max(1)
    }
}

#[derive(Debug, Deserialize)]
struct StreamNames {
    #[serde(default)]
    streams: Option<Vec<String>>,
}

impl Broker {
    /// Opens `stream` or, if it is `None`, the stream that captures the first of `subjects`.
    ///
    /// # Errors
    ///
    /// There is no such stream, or its settings do not allow reading by position.
    pub async fn find(requests: Requests, stream: Option<String>, subjects: Vec<String>) -> Result<Self, Fault> {
        let mut broker = Self::new(Arc::new(requests.clone()), stream.unwrap_or_default(), subjects);
        broker.journal.clone_from(&requests.journal);
        if broker.stream.is_empty() {
            let subject = broker.subjects.first().map_or(">", String::as_str);
            let names: StreamNames = requests
                .send("STREAM.NAMES", &json!({ "subject": subject }))
                .await
                .map_err(|refused| refused.fault("ask for the stream's name"))?;
            let names = names.streams.unwrap_or_default();
            let [name] = names.as_slice() else {
                let found =
                    if names.is_empty() { "no stream has".to_owned() } else { format!("streams {names:?} have") };
                // The `waljet` binary always names its stream, so only a Rust service gets this hint.
                return Err(Fault::new(
                    STREAM,
                    format!("{found} messages on subject {subject:?}, expected one stream"),
                )
                .hint("specify the stream to read: name it with `.stream(\"OUTBOX\")`, or correct the subject"));
            };
            broker.stream.clone_from(name);
        }
        let info = match broker.info().await {
            Err(Refused::NotFound) => {
                return Err(Fault::new(STREAM, format!("there is no stream {:?}", broker.stream))
                    .hint(hint!("create it with `{}`, or correct its name", Init)));
            }
            info => info.map_err(|refused| refused.fault("read the state of the stream"))?,
        };
        if info.config.retention != "limits" {
            let what =
                format!("stream {:?} has retention {:?}, expected \"limits\"", broker.stream, info.config.retention);
            return Err(Fault::new(STREAM, what).hint(
                "use a stream with limits retention: otherwise messages are removed before this consumer reads them",
            ));
        }
        broker.check_transform(&info.config)?;
        let archive = requests.archive.filter(|shared| shared.archive.stream() == broker.stream);
        Ok(Self { archive, ..broker })
    }

    /// Opens the stream of an archive, for a reader without a NATS connection. The stream ends where the archive ends.
    #[must_use]
    pub fn archived(archive: Arc<dyn Archive>, subjects: Vec<String>) -> Self {
        let broker = Self::new(Arc::new(EmptyStore(Arc::clone(&archive))), archive.stream().to_owned(), subjects);
        Self { archive: Some(SharedArchive::new(archive)), ..broker }
    }

    fn new(store: Arc<dyn StreamStore>, stream: String, subjects: Vec<String>) -> Self {
        Self {
            store,
            journal: None,
            archive: None,
            stream,
            subjects,
            replays: Vec::new(),
            only_ids_to: 0,
            progress: Arc::default(),
            block_reasons: Arc::default(),
            can_be_refilled: Arc::default(),
            awaits_refill: true,
            known_evicted: 0..0,
        }
    }

    /// Returns a handle for an additional reader, which wants the copies of `replays`.
    #[must_use]
    pub fn for_reader(&self, replays: &[String]) -> Self {
        Self { replays: replays.to_vec(), progress: Arc::default(), ..self.clone() }
    }

    /// Makes [`read`](Self::read) send only the position and id of evicted messages up to `sequence`, regardless of
    /// their subjects. This avoids reading outbox rows.
    #[must_use]
    pub fn with_only_ids_to(self, sequence: u64) -> Self {
        Self { only_ids_to: sequence, ..self }
    }

    pub(crate) fn with_subjects(&self, space: impl Into<SubjectSpace>) -> Self {
        Self { subjects: space.into().filters().to_vec(), ..self.clone() }
    }

    pub(crate) fn has_archive(&self) -> bool {
        self.archive.is_some()
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, ReadProgress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if the stream's subject transform moves wanted messages to subjects that the reader does not read. The
    /// reader would silently skip them.
    fn check_transform(&self, config: &StreamConfig) -> Result<(), Fault> {
        let Some((from, to)) = transformed(config.subject_transform.as_ref()) else { return Ok(()) };
        let is_read = |filter: &str| self.subjects.iter().any(|subject| overlap(subject, filter));
        if !is_read(from) || is_read(&to) {
            return Ok(());
        }
        let what = format!(
            "stream {:?} stores the messages of {from:?} under {to:?}, but only {:?} is read",
            self.stream,
            self.subjects.join(", ")
        );
        Err(Fault::new(STREAM, what).hint(
            "change the stream's subject transform; a service can also name the stream and read the stored subjects",
        ))
    }

    /// Returns why a reader of this stream is blocked, if any is.
    #[must_use]
    pub fn obstacle(&self) -> Option<Arc<String>> {
        self.block_reasons.lock().unwrap_or_else(PoisonError::into_inner).iter().find_map(Weak::upgrade)
    }

    /// Returns `false` if a request would have to wait for a new connection to NATS.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.store.is_connected()
    }

    /// Reports `reason` as the [obstacle](Self::obstacle) that blocks a reader, until the returned value is dropped.
    #[must_use]
    pub fn report(&self, reason: String) -> Arc<String> {
        let (reason, mut block_reasons) =
            (Arc::new(reason), self.block_reasons.lock().unwrap_or_else(PoisonError::into_inner));
        block_reasons.retain(|obstacle| obstacle.strong_count() > 0);
        block_reasons.push(Arc::downgrade(&reason));
        reason
    }

    /// Reads the stream's information with its refill note, and updates `can_be_refilled`.
    async fn info(&self) -> Result<StreamInfo, Refused> {
        let mut response = self.store.info(&self.stream, json!({})).await;
        if self.awaits_refill && matches!(response, Err(Refused::NotFound)) {
            sleep(RECHECK_DELAY).await;
            response = self.store.info(&self.stream, json!({})).await;
        }
        let mut info = response.map_err(|refused| self.retry_if_refillable(refused))?;
        // The relay writes no note into a stream that it did not create.
        if info.note().is_none() {
            info.note_of_journal = self.note_of_journal(&info).await;
        }
        self.can_be_refilled.store(info.note().is_some(), Ordering::Relaxed);
        Ok(info)
    }

    /// Reads the refill note from the journal. Call it after querying NATS. A refill registers a new stream in the
    /// journal before it stores anything, so in this order the note is never older than the state from NATS.
    async fn note_of_journal(&self, info: &StreamInfo) -> Option<RefillNote> {
        let journal = self.journal.as_ref().filter(|_| info.allows_journal())?;
        journal.note(&self.stream, &info.created, info.state.last_seq).await
    }

    /// Makes a missing stream a retryable failure instead of a gap, if a relay will refill it. Any request may be the
    /// first to find the stream missing.
    fn retry_if_refillable(&self, refused: Refused) -> Refused {
        match refused {
            Refused::NotFound if self.awaits_refill && self.can_be_refilled() => {
                let hint = hint!("create it with `{}`, and follow its advice", Init);
                Refused::failed(Fault::new(STREAM, "the stream does not exist").hint(hint))
            }
            refused => refused,
        }
    }

    /// Returns whether a relay stores the messages of this stream again if NATS loses them.
    #[must_use]
    pub(crate) fn can_be_refilled(&self) -> bool {
        self.can_be_refilled.load(Ordering::Relaxed)
    }

    fn selection(&self, from: u64, part: Part) -> Selection<'_> {
        Selection { stream: &self.stream, filters: &self.subjects, from, part }
    }

    pub(crate) async fn cursor(&self, from: u64, part: Part, batch: u64) -> Result<Cursor, Refused> {
        self.store.cursor(self.selection(from, part), batch).await
    }

    /// Reads the first message in the store at or after `from` that matches the reader's subjects.
    pub(crate) async fn first(&self, from: u64, part: Part) -> Result<Option<Message>, Refused> {
        self.store.first(self.selection(from, part)).await.map_err(|refused| self.retry_if_refillable(refused))
    }

    /// Like [`first`](Self::first), whatever the subject is.
    pub(crate) async fn first_of_all(&self, from: u64, part: Part) -> Result<Option<Message>, Refused> {
        let selection = Selection { filters: &[">".to_owned()], ..self.selection(from, part) };
        self.store.first(selection).await.map_err(|refused| self.retry_if_refillable(refused))
    }

    /// Reads the message with a sequence, whatever its subject is.
    pub async fn message(&self, sequence: u64, part: Part) -> Result<Option<Message>, Refused> {
        match self.stored_message(sequence, part).await? {
            None => Box::pin(self.evicted_message(sequence)).await,
            stored => Ok(stored),
        }
    }

    /// Reads the message at exactly this sequence from NATS, not from the archive. A filler counts as no message.
    async fn stored_message(&self, sequence: u64, part: Part) -> Result<Option<Message>, Refused> {
        Ok(self.message_or_filler(sequence, part).await?.filter(|message| !message.is_filler()))
    }

    /// Like `stored_message`, but also returns a filler.
    async fn message_or_filler(&self, sequence: u64, part: Part) -> Result<Option<Message>, Refused> {
        if sequence == 0 {
            return Ok(None);
        }
        Ok(self.first_of_all(sequence, part).await?.filter(|found| found.position.sequence == sequence))
    }

    /// Returns the average bytes of a message; at least 1.
    pub(crate) async fn average_size(&self) -> Result<u64, Refused> {
        self.info().await.map(|info| info.state.average_size())
    }

    /// Returns whether `max_age` explains all messages that the stream has removed, and no limit can have removed a
    /// message stored at or after `since`. Both times are in microseconds since 2000.
    pub async fn has_lost_only_older(&self, since: i64, now: i64) -> Result<bool, Refused> {
        self.info().await.map(|info| info.has_lost_only_older(since, now))
    }

    /// Returns the stream's current state, and whether it still has the message at `position`.
    ///
    /// # Errors
    ///
    /// [`Refused::NotRefilled`] if a refill may still restore that message, or any failure of a request.
    pub async fn inspect(&self, position: StreamPosition) -> Result<Seen, Refused> {
        let (info, seen) = self.read_snapshot(position).await?;
        Ok(Seen { first: self.floor(&info, position.sequence).await?, ..seen })
    }

    /// Like [`inspect`](Self::inspect), for a reader that is about to start at `position`. Unwanted replay copies
    /// before the first message do not count as missing.
    pub async fn inspect_to_begin(&self, position: StreamPosition) -> Result<Seen, Refused> {
        let (info, seen) = self.read_snapshot(position).await?;
        // `before_store` returns the first sequence that counts as retained, and the deleted ranges.
        Ok(Seen { first: Box::pin(self.before_store(&info, position.sequence)).await?.0, ..seen })
    }

    /// Like [`inspect`](Self::inspect), for a reader without a position. The stream is reported to begin at its first
    /// readable message.
    pub async fn inspect_for_new_reader(&self) -> Result<Seen, Refused> {
        let (info, seen) = self.read_snapshot(StreamPosition::default()).await?;
        Ok(Seen { first: self.beginning(&info).await?, ..seen })
    }

    /// Reads the stream's information, and identifies both its last message and the one at `position`.
    async fn read_snapshot(&self, position: StreamPosition) -> Result<(StreamInfo, Seen), Refused> {
        let info = self.refilled_info(position).await?;
        let mut seen = self.basic_snapshot(&info, position).await?;
        self.identify_evicted(position, &mut seen).await?;
        self.identify_last(&mut seen).await?;
        Ok((info, seen))
    }

    /// Reads the stream's information, unless a reader at this position has to wait for a refill.
    async fn refilled_info(&self, position: StreamPosition) -> Result<StreamInfo, Refused> {
        let info = self.info().await?;
        self.check_refilled(&info, position).await?;
        if info.state.last_seq >= position.sequence || !self.can_be_refilled() {
            return Ok(info);
        }
        // The stream ends before the reader's position, and its last message looks too new to come from a refill. That
        // would be a gap. But it can look like this briefly if the database's clock is ahead, so check again.
        sleep(RECHECK_DELAY).await;
        let info = self.info().await?;
        self.check_refilled(&info, position).await.map(|()| info)
    }

    /// Fails if a refill is pending: the stream ends too early, and no new message has taken any of the missing
    /// sequences.
    async fn check_refilled(&self, info: &StreamInfo, position: StreamPosition) -> Result<(), Refused> {
        let (Some(note), last) = (info.note(), info.state.last_seq) else { return Ok(()) };
        if last >= position.sequence.max(note.until) {
            return Ok(());
        }
        // The refill is still to come or running if the last sequence is empty, if a refill stored its message, or if
        // that message is an event from before the reader's position.
        let is_refill_pending = self.message_or_filler(last, Part::Headers).await?.is_none_or(|newest| {
            is_refilled(&newest) || last < position.sequence && may_be_older_than(&newest, position.stored_at)
        });
        if is_refill_pending { Err(Refused::NotRefilled(position.sequence.max(note.until))) } else { Ok(()) }
    }

    /// Builds the basic snapshot from `info`, and looks up the message at `position` in the store.
    async fn basic_snapshot(&self, info: &StreamInfo, position: StreamPosition) -> Result<Seen, Refused> {
        self.check_transform(&info.config).map_err(|fault| Refused::failed(fault.summary()))?;
        let last = StreamPosition::new(info.state.last_seq, micros(&info.state.last_ts));
        // A reader at the end of the stream needs no request for its own message.
        let message = if position.fingerprint != 0 && position.is_same_message(last) {
            Some(position)
        } else {
            self.stored_message(position.sequence, Part::Headers).await?.map(|message| message.position)
        };
        let last = message.filter(|message| message.sequence == last.sequence).unwrap_or(last);
        Ok(Seen { created: micros(&info.history()), first: info.first(), last, message, ..Seen::default() })
    }

    /// Adds the fingerprint of the stream's last message to `seen.last`. An idle reader adopts that position, and needs
    /// the fingerprint to recognize the message after a refill has changed its timestamp.
    async fn identify_last(&self, seen: &mut Seen) -> Result<(), Refused> {
        if seen.message != Some(seen.last) {
            match self.message_or_filler(seen.last.sequence, Part::Headers).await? {
                // A filler is about to be deleted. A reader that moved past it would not notice that an event is
                // missing.
                Some(last) if last.is_filler() => return Err(Refused::NotRefilled(seen.last.sequence)),
                Some(last) => seen.last = last.position,
                None => {
                    let evicted = self.evicted_position(seen.last.sequence).await?;
                    seen.last = evicted.filter(|found| found.sequence == seen.last.sequence).unwrap_or(seen.last);
                }
            }
        }
        Ok(())
    }

    /// Like [`inspect`](Self::inspect), and adds what a [`GapDetector`](crate::gap::GapDetector) needs: whether a
    /// message follows after `read`, and which ones were removed after `checked`. The reader has read up to `read`, and
    /// has verified up to `checked` that the sequences it skipped were not lost.
    pub async fn inspect_ahead(&self, position: StreamPosition, checked: u64, read: u64) -> Result<Seen, Refused> {
        let mut info = self.refilled_info(position).await?;
        let mut seen = self.basic_snapshot(&info, position).await?;
        if read < info.state.last_seq {
            // Search forwards for an unread message. Asking for the last message of a subject would be unreliable:
            // nats-server 2.9 finds none after the newest one was deleted.
            seen.unread = self.first(read + 1, Part::Headers).await?.map(|next| next.position.sequence);
        }
        // If nothing is unread, the reader will move on to the stream's last message.
        if read <= info.state.last_seq && seen.unread.is_none() {
            self.identify_last(&mut seen).await?;
        }
        if read < info.state.last_seq {
            // A message that was not found may have been removed since the first response.
            let later = self.info().await?;
            // NATS may also have lost it, in which case a refill will restore it. The reader must not skip to the last
            // message then.
            if !later.continues(&info) {
                return Err(Refused::failed("the stream has lost messages between two requests"));
            }
            info = later;
        }
        let removed = Box::pin(self.removed(&info, checked)).await;
        let mut removed = removed.map_err(|refused| self.retry_if_refillable(refused))?;
        if self.has_archive() && info.state.num_deleted > 0 {
            // NATS does not list deletions in the range that it has evicted meanwhile. Read the store's first sequence
            // again, so that the archive is asked about that range below.
            info = self.info().await?;
        }
        // Read the reader's progress before the floor. The floor only rises, so if the reader has skipped messages for
        // being below it, the value read next shows that too, and they are reported as a gap.
        let has_examined_evicted = self.progress().has_nothing_between(read, info.first());
        let (first, deleted) = Box::pin(self.before_store(&info, checked)).await?;
        if self.has_archive() && first.max(read.saturating_add(1)) < info.first() && !has_examined_evicted {
            // Evicted messages that the reader has not examined yet may be for it.
            seen.unread = Some(read + 1);
        }
        removed.extend(deleted.into_iter().chain(self.progress().empty_after(checked)));
        Ok(Seen { first, removed, ..seen })
    }

    /// Returns whether the stream merges several others. After a loss, NATS may copy their events in another order.
    pub async fn is_merged(&self) -> Result<bool, Refused> {
        self.info().await.map(|info| info.is_merged())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;

    #[test]
    fn a_loss_is_older_than_a_time_if_only_the_age_of_messages_can_explain_it() {
        let is_older = |config: Value, since: i64, now: i64| {
            let created = "2000-01-01T00:00:00Z";
            let state = json!({ "messages": 10, "bytes": 1000, "first_seq": 5, "last_seq": 14, "last_ts": created });
            let info: StreamInfo =
                serde_json::from_value(json!({ "created": created, "config": config, "state": state })).unwrap();
            info.has_lost_only_older(since * SECOND, now * SECOND)
        };
        let a_minute = 60_000 * SECOND;
        assert!(is_older(json!({ "max_age": a_minute, "max_msgs": -1, "max_bytes": 9000 }), 100, 110));
        assert!(!is_older(json!({ "max_age": a_minute }), 100, 170), "a later message may have expired");
        assert!(!is_older(json!({ "max_age": a_minute }), 10, 20), "nothing can have expired, so somebody has purged");
        assert!(!is_older(json!({}), 100, 110));
        for limit in ["max_msgs", "max_bytes", "max_msgs_per_subject"] {
            assert!(!is_older(json!({ "max_age": a_minute, limit: 10 }), 100, 110), "{limit}");
        }
    }
}
