//! Stores dead letters in a JetStream key-value bucket, for roles that may not write to the database, and for standbys.
//!
//! A dead letter is an event that the relay could not publish. It is *open* until it is *settled*: an operator decides
//! to retry or discard it, and the relay carries out that decision. A *parked* event is stored in the same way, because
//! it waits behind a dead letter. The keys are:
//!
//! ```text
//! <stream>.<slot>.<number>.letter              the data for lists; written last, so that a dead letter is stored
//!                                              completely or not at all
//! <stream>.<slot>.<number>.part.<version>.<n>  the event in parts, because it may be larger than a message;
//!                                              each version has its own name
//! <stream>.<slot>.relay                        the fencing token of the relay process that may store dead
//!                                              letters, which locks out one that was suspended
//! <stream>.<slot>.count                        how often dead letters were stored, to detect a bucket that went back
//! <stream>.<slot>.published                    the state of the stream after the last dead letter was published
//! <stream>.<slot>.<number>.ask                 exists until the relay has read the decision of an operator
//! ```
//!
//! A request that timed out may still be executed at any later time. So any write that could undo a later one uses
//! compare-and-swap on the revision.

mod operator;
mod record;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use record::{Parts, StoredDeadLetter, join, split};
use tokio::sync::Mutex;
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault};
use waljet_pipeline::dead_letter::{Counted, EventIdentity};
use waljet_pipeline::error::{DEAD_LETTERS_MISSING, DEAD_LETTERS_TAKEN};
use waljet_pipeline::{
    DeadLetter, DeadLetterOutcome, DeadLetterState, DeadLetters, IdDigest, KnownDeadLetters, OpenDeadLetter,
    StreamMark, dead_letter_store_check,
};

use crate::error;
use crate::options::{NatsOptions, StreamOptions};
use crate::setup::provision::InitResult;
use crate::store::bucket::{Bucket, BucketEntry};

/// The name of the bucket, as in `nats kv`.
pub const DEAD_LETTER_BUCKET: &str = "waljet_dead_letters";

/// The maximum size of one part of an event.
const MAX_PART_BYTES: usize = 512 * 1024;

/// The length of the random strings that name an event version and a relay's fencing token.
const RANDOM_LEN: usize = 12;

/// The maximum number of requests at the same time.
const AT_ONCE: usize = 256;

/// How often a change is retried if another one happens at the same time.
const ATTEMPTS: usize = 8;

/// How often storing a new dead letter is retried if others write to the bucket.
const APPEND_ATTEMPTS: usize = 64;

/// Whether the relay must be notified of a change to a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Notify {
    No,
    Relay,
}

/// Stores dead letters in a JetStream bucket.
#[derive(Debug)]
pub struct DeadLetterBucket {
    bucket: Bucket,
    /// `<stream>.<slot>`, with which all keys begin.
    prefix: String,
    /// The random fencing token of this relay process.
    token: String,
    /// `None` unless the most recent `put` has succeeded.
    last_put: Mutex<Option<LastPut>>,
    clock: fn() -> Timestamp,
}

/// What the most recent `put` has stored. It saves the next one from reading the whole bucket.
#[derive(Debug)]
struct LastPut {
    /// The highest dead letter number in use.
    last_number: u64,
    events: HashSet<EventIdentity>,
}

impl DeadLetterBucket {
    /// Creates a store for the dead letters of a slot and a stream.
    #[must_use]
    pub fn new(nats: NatsOptions, stream: &str, slot: &str, clock: fn() -> Timestamp) -> Self {
        let bucket = Bucket::new(nats, DEAD_LETTER_BUCKET, missing);
        Self { bucket, prefix: format!("{stream}.{slot}"), token: random(), last_put: Mutex::default(), clock }
    }

    /// Creates the bucket if it does not exist.
    pub async fn init(&self, options: &StreamOptions) -> Result<InitResult, Fault> {
        self.bucket.init(options).await
    }

    /// Checks whether the bucket can be read.
    pub async fn check(&self) -> Check {
        let found = self.records(|_, record| record.open.then_some(record.state)).await.map(|(open, _)| {
            let parked = open.values().filter(|state| **state == DeadLetterState::Parked).count();
            (open.len() - parked, parked)
        });
        dead_letter_store_check(&format!("bucket {DEAD_LETTER_BUCKET:?}"), found)
    }

    /// Removes all dead letters of the slot and the stream, with all that is known about them.
    pub async fn forget(&self) -> Result<(), Fault> {
        match self.bucket.purge(&format!("{}.>", self.prefix), None).await {
            Err(fault) if fault.code == error::STREAM_MISSING => Ok(()),
            purged => purged,
        }
    }

    fn key(&self, number: u64, what: &str) -> String {
        format!("{}.{number}.{what}", self.prefix)
    }

    /// Reads the records of all dead letters. Returns what `pick` makes of each, by number, because whole records would
    /// need much memory. Also returns the highest number in use, including dead letters that were deleted by hand.
    async fn records<T: Send>(
        &self,
        mut pick: impl FnMut(u64, StoredDeadLetter) -> Option<T> + Send,
    ) -> Result<(BTreeMap<u64, T>, u64), Fault> {
        let (mut picked, mut last, mut invalid) = (BTreeMap::new(), 0, None);
        let mut each = |value: BucketEntry| {
            let number = value.key.rsplit('.').nth(1).and_then(|number| number.parse::<u64>().ok());
            // An empty value means that the key was deleted.
            let record = (!value.value.is_empty()).then(|| serde_json::from_slice(&value.value)).transpose();
            let (Some(number), Ok(record)) = (number, record) else {
                invalid = Some(value.key);
                return;
            };
            last = last.max(number);
            match record.and_then(|record| pick(number, record)) {
                Some(kept) => picked.insert(number, kept),
                None => picked.remove(&number),
            };
        };
        self.bucket.each(&format!("{}.*.letter", self.prefix), &mut each).await?;
        let Some(key) = invalid else { return Ok((picked, last)) };
        let what = format!("the value of key {key:?} in bucket {DEAD_LETTER_BUCKET:?} is not a dead letter");
        Err(Fault::new(error::UNEXPECTED_RESPONSE, what))
    }

    /// Reads the record of a dead letter, with the revision of its key.
    async fn record(&self, number: u64) -> Result<Option<(u64, StoredDeadLetter)>, Fault> {
        let value = self.bucket.get(&self.key(number, "letter")).await?;
        Ok(value.and_then(|value| Some((value.sequence, serde_json::from_slice(&value.value).ok()?))))
    }

    /// Creates the `ask` key, which makes the relay read a dead letter again.
    async fn notify_relay(&self, number: u64) -> Result<(), Fault> {
        self.bucket.put(&self.key(number, "ask"), None, Bytes::from_static(b"?")).await.map(drop)
    }

    /// Writes the record if its key still has the revision `expected`. Returns `false` otherwise.
    async fn write(&self, number: u64, expected: u64, record: &StoredDeadLetter) -> Result<bool, Fault> {
        let body = record.to_json(self.bucket.max_value_size().await?);
        self.bucket.put(&self.key(number, "letter"), Some(expected), body).await
    }

    /// Applies `change` to a dead letter, and retries after a concurrent write. Returns the new record; `None` if the
    /// dead letter does not exist, or if `change` returns `false`.
    async fn change(
        &self,
        number: u64,
        notify: Notify,
        change: impl Fn(&mut StoredDeadLetter) -> bool,
    ) -> Result<Option<StoredDeadLetter>, Fault> {
        for _ in 0..ATTEMPTS {
            let Some((sequence, mut record)) = self.record(number).await? else { return Ok(None) };
            if !change(&mut record) {
                return Ok(None);
            }
            // Notify before the write, because a write that times out may still take effect. Notify after the read, so
            // that the relay cannot mistake this for the notification of a decision that it has already carried out.
            // If the write fails, the notification is harmless.
            if notify == Notify::Relay {
                self.notify_relay(number).await?;
            }
            if self.write(number, sequence, &record).await? {
                return Ok(Some(record));
            }
        }
        Err(Fault::new(
            error::FENCE,
            format!("could not change dead letter {number}: another process keeps changing it"),
        ))
    }

    /// Stores an event in parts. Nobody else writes to these keys, and no dead letter uses them yet.
    async fn put_event(&self, number: u64, dead_letter: &DeadLetter) -> Result<Parts, Fault> {
        let version = random();
        let size = MAX_PART_BYTES.min(self.bucket.max_value_size().await?);
        let mut parts = 0;
        for part in join(&dead_letter.event, size) {
            self.bucket.put(&self.key(number, &format!("part.{version}.{parts}")), None, part).await?;
            parts += 1;
        }
        Ok(Parts { version, parts })
    }

    /// Reads the current event of a dead letter; `None` if its parts were removed.
    async fn event(&self, number: u64, record: &StoredDeadLetter) -> Result<Option<waljet_pipeline::RawEvent>, Fault> {
        let mut event = Vec::new();
        for part in 0..record.event.parts {
            let key = self.key(number, &format!("part.{}.{part}", record.event.version));
            let Some(value) = self.bucket.get(&key).await? else { return Ok(None) };
            event.extend_from_slice(&value.value);
        }
        Ok(split(&event.into()))
    }

    /// Returns the revision of this relay's fencing token. Fails if another relay has replaced it.
    async fn check_owner(&self) -> Result<u64, Fault> {
        let relay = self.bucket.get(&format!("{}.relay", self.prefix)).await?;
        let ours = relay.filter(|relay| relay.value == self.token.as_bytes());
        ours.map(|relay| relay.sequence).ok_or_else(|| self.taken_over())
    }

    fn taken_over(&self) -> Fault {
        Fault::new(
            DEAD_LETTERS_TAKEN,
            format!(
                "another relay has taken over the dead letters of {:?}, so this one may not store any",
                self.prefix
            ),
        )
    }

    /// Returns a sequence of the bucket at which this relay still owned the dead letters, by rewriting its fencing
    /// token.
    async fn confirm_owner(&self) -> Result<u64, Fault> {
        let (key, token) = (format!("{}.relay", self.prefix), Bytes::copy_from_slice(self.token.as_bytes()));
        let sequence = self.check_owner().await?;
        self.bucket.replace(&key, Some(sequence), token).await?.ok_or_else(|| self.taken_over())
    }

    /// Stores a new dead letter, provided that nothing was written to the bucket after sequence `at`, in particular no
    /// other relay's fencing token. After a conflict, it checks the token and retries. Returns the sequence of the
    /// write.
    async fn append(&self, number: u64, record: &StoredDeadLetter, mut at: u64) -> Result<u64, Fault> {
        let body = record.to_json(self.bucket.max_value_size().await?);
        for _ in 0..APPEND_ATTEMPTS {
            if let Some(sequence) = self.bucket.append(&self.key(number, "letter"), at, body.clone()).await? {
                return Ok(sequence);
            }
            at = self.confirm_owner().await?;
            if self.record(number).await?.is_some() {
                break;
            }
        }
        Err(Fault::new(error::FENCE, format!("dead letter {number} was stored concurrently by another process")))
    }

    /// Reads a key that belongs to no single dead letter, such as `count`. `None` if it or the bucket does not exist.
    async fn shared<T: FromStr>(&self, name: &str) -> Result<Option<T>, Fault> {
        match self.bucket.disconnect_on_error(self.bucket.get(&format!("{}.{name}", self.prefix)).await).await {
            Err(fault) if fault.code == DEAD_LETTERS_MISSING => Ok(None),
            found => Ok(found?.and_then(|found| std::str::from_utf8(&found.value).ok()?.parse().ok())),
        }
    }

    /// Updates a value that belongs to no single dead letter, by applying `next` to the old value.
    async fn set_shared(&self, name: &str, next: impl Fn(&[u8]) -> String) -> Result<(), Fault> {
        let key = format!("{}.{name}", self.prefix);
        let write = async {
            for _ in 0..ATTEMPTS {
                let found = self.bucket.get(&key).await?;
                let (sequence, old) = found.map(|found| (found.sequence, found.value)).unwrap_or_default();
                if self.bucket.put(&key, Some(sequence), next(&old).into()).await? {
                    return Ok(());
                }
            }
            Err(Fault::new(error::FENCE, format!("could not write key {key:?}: another process keeps changing it")))
        };
        self.bucket.disconnect_on_error(write.await).await
    }

    /// Stores the outcome of a retry or discard, and removes the notification of the operator's decision.
    async fn settle_one(&self, number: u64, outcome: &DeadLetterOutcome, now: Timestamp) -> Result<(), Fault> {
        let ask = self.key(number, "ask");
        // After a failed retry, an operator may decide again at any moment. So read the current notification first, and
        // purge only up to its sequence, which keeps a newer one.
        let is_refused = matches!(outcome, DeadLetterOutcome::Refused { .. });
        let notification = if is_refused { self.bucket.get(&ask).await? } else { None };
        match (self.change(number, Notify::No, |record| record.settle(outcome, now)).await?, notification) {
            // The dead letter is closed. If its history is empty, no operator has decided anything, so no `ask` key
            // exists.
            (Some(record), _) if !record.open && !record.history.is_empty() => self.bucket.purge(&ask, None).await,
            (Some(record), Some(notification)) if !record.has_pending_decision() => {
                self.bucket.purge(&ask, Some(notification.sequence)).await
            }
            _ => Ok(()),
        }
    }

    /// Stores those dead letters that do not exist yet, and returns all of them. They are written one by one in order,
    /// so that their numbers follow the order of the events even if a write fails.
    async fn store_all(&self, dead_letters: &[DeadLetter]) -> Result<Vec<OpenDeadLetter>, Fault> {
        let mut last_put = self.last_put.lock().await;
        let wanted: HashSet<_> = dead_letters.iter().map(DeadLetter::event_identity).collect();
        // Use the remembered last number only if the previous call succeeded and had other events. A failed write may
        // have taken effect nevertheless, and the caller may repeat a successful call; then the bucket must be read.
        let remembered = last_put.take().filter(|previous| previous.events.is_disjoint(&wanted));
        let pick = |_, record: StoredDeadLetter| {
            record.event_identity().is_some_and(|event| wanted.contains(&event)).then_some(record)
        };
        let (records, mut last) = match remembered {
            Some(previous) => (BTreeMap::new(), previous.last_number),
            None => self.records(pick).await?,
        };
        let mut known: HashMap<_, _> = records
            .into_iter()
            .filter_map(|(number, record)| Some((record.event_identity()?, (number, record))))
            .collect();
        // First store the events of the new dead letters, concurrently. Each future yields the number, the record, and
        // whether the record is already stored.
        let mut prepared = Vec::new();
        for dead_letter in dead_letters {
            let found = known.remove(&dead_letter.event_identity());
            // A new dead letter gets the next number.
            last += u64::from(found.is_none());
            prepared.push(async move {
                if let Some((number, record)) = found {
                    return Ok((number, record, true));
                }
                let parts = self.put_event(last, dead_letter).await?;
                Ok::<_, Fault>((last, StoredDeadLetter::new(dead_letter, parts), false))
            });
        }
        let prepared = try_join_all(prepared).await?;
        // Then write their records in order. Each write is fenced by the bucket sequence of the previous one.
        let mut stored = Vec::with_capacity(dead_letters.len());
        let mut at = self.confirm_owner().await?;
        for (number, record, is_stored) in prepared {
            if !is_stored {
                at = self.append(number, &record, at).await?;
            }
            stored.push(record.open_letter(number));
        }
        *last_put = Some(LastPut { last_number: last, events: wanted });
        Ok(stored)
    }
}

fn random() -> String {
    std::iter::repeat_with(fastrand::alphanumeric).take(RANDOM_LEN).collect()
}

fn missing() -> Fault {
    Fault::new(
        DEAD_LETTERS_MISSING,
        format!("the bucket {DEAD_LETTER_BUCKET:?} does not exist, so dead letters cannot be stored"),
    )
    .hint(Init)
    .asking_for(Init)
}

impl Counted for DeadLetterBucket {
    async fn count(&self) -> Result<u64, Fault> {
        Ok(self.shared("count").await?.unwrap_or(0))
    }

    async fn set_count(&self, count: u64) -> Result<(), Fault> {
        // Never lower the count: a relay that was suspended may write an outdated one.
        let max_with_stored = |old: &[u8]| String::from_utf8_lossy(old).parse().unwrap_or(0).max(count).to_string();
        self.set_shared("count", max_with_stored).await
    }
}

impl DeadLetters for DeadLetterBucket {
    fn name(&self) -> &'static str {
        "nats"
    }

    async fn load(&self, since: &Position, ids: bool) -> Result<KnownDeadLetters, Fault> {
        let mut known = KnownDeadLetters::default();
        let is_at_or_after_start = |position: Position| {
            position.history.system_id == since.history.system_id && position.commit_lsn >= since.commit_lsn
        };
        // Collects the events that must not be published again into `known`, and keeps the open dead letters.
        let pick = |number, record: StoredDeadLetter| {
            let identity = record.event_identity();
            let id = record.event_id.as_ref().map(|id| IdDigest::of(id));
            known.places.extend(identity.filter(|_| record.position.parse().is_ok_and(is_at_or_after_start)));
            known.ids.extend(id.filter(|_| ids && record.state != DeadLetterState::Stored));
            let event = (identity.unwrap_or((Lsn::ZERO, 0, Timestamp(0))), id);
            record.open.then(|| Box::new((record.open_letter(number), event)))
        };
        // Take ownership, which fences off any earlier relay.
        self.set_shared("relay", |_| self.token.clone()).await?;
        let (open, _) = self.bucket.disconnect_on_error(self.records(pick).await).await?;
        *self.last_put.lock().await = None;
        (known.open, known.events) = open.into_values().map(|both| *both).unzip();
        Ok(known)
    }

    async fn put(&self, dead_letters: &[DeadLetter]) -> Result<Vec<OpenDeadLetter>, Fault> {
        self.bucket.disconnect_on_error(self.store_all(dead_letters).await).await
    }

    async fn decisions(&self) -> Result<Vec<OpenDeadLetter>, Fault> {
        let asked = async {
            let read_decision = async |ask: &BucketEntry| {
                let Some(number) = ask.key.rsplit('.').nth(1).and_then(|number| number.parse().ok()) else {
                    return Ok(None);
                };
                let found = self.record(number).await?.map(|(_, record)| record).filter(|record| record.open);
                // The dead letter is closed or gone, so its notification is obsolete.
                if found.is_none() {
                    self.bucket.purge(&ask.key, Some(ask.sequence)).await?;
                }
                Ok::<_, Fault>(
                    found.filter(StoredDeadLetter::has_pending_decision).map(|record| record.open_letter(number)),
                )
            };
            // Each `ask` key names a dead letter about which an operator has decided.
            let mut all_asks = Vec::new();
            self.bucket.each(&format!("{}.*.ask", self.prefix), &mut |ask| all_asks.push(ask)).await?;
            let mut dead_letters = Vec::new();
            for asks in all_asks.chunks(AT_ONCE) {
                dead_letters.extend(try_join_all(asks.iter().map(read_decision)).await?.into_iter().flatten());
            }
            dead_letters.sort_unstable_by_key(|dead_letter| dead_letter.number);
            self.check_owner().await?;
            Ok(dead_letters)
        };
        self.bucket.disconnect_on_error(asked.await).await
    }

    async fn take(&self, numbers: &[u64], sequence: u64) -> Result<Vec<(u64, DeadLetter)>, Fault> {
        let take = async |number: u64| {
            let Some((revision, record)) = self.record(number).await? else { return Ok(None) };
            let Some(event) = self.event(number, &record).await? else { return Ok(None) };
            let dead_letter = record.with_event(event);
            if record.sent_after.is_none() {
                // Record the stream's sequence before the event is sent, so that it can be found after a crash.
                let sent = StoredDeadLetter { sent_after: Some(sequence), ..record };
                if !self.write(number, revision, &sent).await? {
                    // An operator has changed the record since it was read, and may have edited the event.
                    return Err(Fault::new(
                        error::FENCE,
                        format!("dead letter {number} was changed concurrently by another process"),
                    ));
                }
            }
            Ok::<_, Fault>(Some((number, dead_letter)))
        };
        let take_all = async {
            let taken = try_join_all(numbers.iter().map(|number| take(*number))).await?;
            self.check_owner().await.map(|_| taken)
        };
        Ok(self.bucket.disconnect_on_error(take_all.await).await?.into_iter().flatten().collect())
    }

    async fn settle(&self, outcomes: &[(u64, DeadLetterOutcome)]) -> Result<(), Fault> {
        let now = (self.clock)();
        let settle = async |(number, outcome): &(u64, DeadLetterOutcome)| self.settle_one(*number, outcome, now).await;
        self.bucket.disconnect_on_error(try_join_all(outcomes.iter().map(settle)).await.map(drop)).await
    }

    async fn published(&self) -> Result<Option<StreamMark>, Fault> {
        self.shared("published").await
    }

    async fn set_published(&self, mark: &StreamMark) -> Result<(), Fault> {
        self.set_shared("published", |_| mark.to_string()).await
    }

    async fn forget(&self, keep: Duration, keep_payload: Duration) -> Result<(), Fault> {
        let now = (self.clock)();
        let is_closed_longer_than = |record: &StoredDeadLetter, than: Duration| {
            !record.open && now.unix_micros() - record.last_at > i64::try_from(than.as_micros()).unwrap_or(i64::MAX)
        };
        let forget = async {
            // Choose which keys of a closed dead letter to purge: all after `keep`, only the event after
            // `keep_payload`.
            let keys = |_, record: StoredDeadLetter| {
                let parts = is_closed_longer_than(&record, keep_payload) && record.event.parts > 0;
                if is_closed_longer_than(&record, keep) { Some(">") } else { parts.then_some("part.>") }
            };
            for (number, keys) in self.records(keys).await?.0 {
                self.bucket.purge(&self.key(number, keys), None).await?;
            }
            Ok(())
        };
        self.bucket.disconnect_on_error(forget.await).await
    }
}
