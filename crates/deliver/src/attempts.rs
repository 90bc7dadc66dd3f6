//! The log of delivery attempts (requests to *targets*, the webhook endpoints), kept in its own JetStream stream.
//! Nothing waits for the log, and losing it affects no delivery. With the built-in NATS server,
//! [the database](TargetStore::attempts) stores the attempts instead.
//!
//! A message is a JSON array of one target's attempts, because one message per attempt would cost as much as the
//! request. NATS keeps 100 messages per subject. To retain 1,000 attempts for both quiet and busy targets, a target's
//! attempts are counted in groups of 11:
//!
//! ```text
//! attempts   0 1 2 3 4 5 6 7 8 9 10 | 0 1 2 3 4 5 6 7 8 9 10 | 0 1 2 ...
//! messages   [   ] [ ] [          ]   [                    ]   [   ]
//! subject    T     T.3 T.5            T                        T
//! ```
//!
//! A message never spans two groups, and its subject is the offset in the group at which it begins. So each subject
//! gets at most one message from each group, and the last 99 groups are always complete. In the diagram, `T` is
//! the target's subject. 99 groups of 11 are 1,089 attempts, whether each message holds one attempt or a whole group.

mod page;
mod unsaved;

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use async_nats::jetstream::Context;
use async_nats::jetstream::stream::{Config, RawMessageErrorKind, Stream};
use futures_util::future::try_join_all;
use waljet_fault::Fault;

pub use self::page::{AttemptQuery, Cursor};
pub(crate) use self::unsaved::{Logged, RING, Unsaved};
use crate::attempt::Attempt;
use crate::error::ATTEMPTS;
use crate::rules::TargetId;
use crate::store::{TargetRow, TargetStore};
use crate::stream::EventSource;

/// The name of the stream.
pub const ATTEMPTS_STREAM: &str = "WALJET_ATTEMPTS";
/// How many attempts of a target are kept.
pub const KEPT_ATTEMPTS: usize = 1000;
/// How long an attempt is kept at most.
pub const ATTEMPTS_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
/// The first token of the stream's subjects.
pub const ATTEMPTS_PREFIX: &str = "_WALJET_ATTEMPTS";
const MESSAGES_PER_SUBJECT: i64 = 100;
const GROUP_SIZE: usize = 11;
/// The typical size in bytes of an attempt's JSON, without a response body.
const TYPICAL_ATTEMPT_BYTES: usize = 224;
/// The stream's initial `max_bytes`. It is doubled before the attempts of one target would displace those of another.
const INITIAL_STREAM_BYTES: i64 = 256 << 20;
const MAX_STREAM_BYTES: i64 = 4 << 30;
/// The stream's `max_bytes` if it holds only save markers (the deliverer's notes of how far it has saved). NATS
/// reserves that space, which a temporary directory may not have.
const MARKERS_ONLY_STREAM_BYTES: i64 = 256 << 10;
/// With this many bytes buffered, attempts are published early. With four times as many, a new attempt replaces an old
/// one.
const UNPUBLISHED_BYTES: usize = 2 << 20;

/// Attempts that are not published yet.
#[derive(Debug, Default)]
pub(crate) struct Unpublished {
    by_target: HashMap<TargetId, VecDeque<Attempt>>,
    bytes: usize,
}

impl Unpublished {
    /// Adds an attempt. If there are too many, it replaces the oldest one of the same target.
    pub(crate) fn push(&mut self, target: TargetId, attempt: Attempt) {
        let attempts = self.by_target.entry(target).or_insert_with(|| VecDeque::with_capacity(1));
        self.bytes += attempt.bytes();
        while (attempts.len() >= KEPT_ATTEMPTS || self.bytes > 4 * UNPUBLISHED_BYTES)
            && let Some(oldest) = attempts.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
        attempts.push_back(attempt);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_target.is_empty()
    }

    pub(crate) fn is_large(&self) -> bool {
        self.bytes >= UNPUBLISHED_BYTES
    }
}

/// The attempts of one installation. Several can share a NATS account.
#[derive(Clone, Debug)]
pub struct AttemptLog {
    context: Context,
    installation: String,
    /// The `max_bytes` with which the stream is created.
    initial_max_bytes: i64,
    /// For each target, the offset of its next attempt within the current group.
    offsets: HashMap<TargetId, usize>,
}

impl AttemptLog {
    pub(crate) fn new(source: &EventSource, installation: &str) -> Self {
        Self {
            context: source.context.clone(),
            installation: installation.to_owned(),
            initial_max_bytes: INITIAL_STREAM_BYTES,
            offsets: HashMap::new(),
        }
    }

    /// Makes the log create only a small stream for save markers, because the attempts go to the database.
    pub(crate) fn only_for_marks(self) -> Self {
        Self { initial_max_bytes: MARKERS_ONLY_STREAM_BYTES, ..self }
    }

    /// Reads the last attempts of a target, the oldest one first.
    pub async fn of(targets: &TargetStore, source: &EventSource, target: &TargetRow) -> Result<Vec<Attempt>, Fault> {
        let Some(installation) = targets.overview().await?.installation else { return Ok(Vec::new()) };
        let log = Self::new(source, &installation);
        let stream = log.context.get_stream(ATTEMPTS_STREAM).await.map_err(|error| failed("read").cause(error))?;
        let subjects =
            try_join_all((0..GROUP_SIZE).map(|offset| read(&stream, log.subject(target.id, offset)))).await?;
        // Merge the subjects newest first, keep the newest attempts, and then sort those oldest first.
        let mut messages: Vec<_> = subjects.into_iter().flatten().collect();
        messages.sort_unstable_by_key(|(sequence, _)| std::cmp::Reverse(*sequence));
        let parsed = messages.iter().filter_map(|(_, json)| serde_json::from_slice::<Vec<Attempt>>(json).ok());
        let mut attempts: Vec<_> =
            parsed.flat_map(|in_message| in_message.into_iter().rev()).take(KEPT_ATTEMPTS).collect();
        attempts.sort_by_key(Cursor::of);
        Ok(attempts)
    }

    /// Returns one of a target's subjects. The first one has no number, because logs that older versions have written
    /// have only this subject, and must still be read.
    fn subject(&self, target: TargetId, offset: usize) -> String {
        let first = format!("{ATTEMPTS_PREFIX}.{}.{target}", self.installation);
        if offset == 0 { first } else { format!("{first}.{offset}") }
    }

    /// Creates the stream unless it exists, and doubles its `max_bytes` when it is half full.
    pub(crate) async fn maintain(&self) -> Result<(), Fault> {
        let config = Config {
            name: ATTEMPTS_STREAM.to_owned(),
            subjects: vec![format!("{ATTEMPTS_PREFIX}.>")],
            max_messages_per_subject: MESSAGES_PER_SUBJECT,
            max_age: ATTEMPTS_AGE,
            max_bytes: self.initial_max_bytes,
            ..Config::default()
        };
        let stream = self.context.get_or_create_stream(config).await.map_err(|error| failed("create").cause(error))?;
        let config = &stream.cached_info().config;
        let used_bytes = stream.cached_info().state.bytes.cast_signed();
        // Only a power of two in this range can come from the doubling. Any other limit is an operator's, and stays.
        let is_ours =
            (INITIAL_STREAM_BYTES..MAX_STREAM_BYTES).contains(&config.max_bytes) && config.max_bytes.count_ones() == 1;
        if is_ours && used_bytes > config.max_bytes / 2 {
            let larger = Config { max_bytes: 2 * config.max_bytes, ..config.clone() };
            self.context.update_stream(larger).await.map_err(|error| failed("enlarge").cause(error))?;
        }
        Ok(())
    }

    /// Publishes the attempts without waiting for acknowledgements. Errors are ignored.
    pub(crate) async fn publish(&mut self, attempts: Unpublished) {
        let client = self.context.client();
        for (target, attempts) in attempts.by_target {
            let attempts = Vec::from(attempts);
            for (offset, part) in messages(self.offsets.entry(target).or_default(), attempts.len()) {
                let mut json = Vec::with_capacity(part.len() * TYPICAL_ATTEMPT_BYTES);
                serde_json::to_writer(&mut json, &attempts[part]).expect("attempts have only numbers and texts");
                // It fails if the message is too large for the server. Then these attempts are not logged.
                let _ = client.publish(self.subject(target, offset), json.into()).await;
            }
        }
        let _ = client.flush().await;
    }
}

/// Splits `count` attempts into messages that do not cross the end of a group, and advances `offset` past them. Each
/// message is returned as (its offset in the group, the indices of its attempts).
fn messages(offset: &mut usize, count: usize) -> Vec<(usize, Range<usize>)> {
    let mut messages = Vec::new();
    let mut done = 0;
    while done < count {
        let length = (GROUP_SIZE - *offset).min(count - done);
        messages.push((*offset, done..done + length));
        *offset = (*offset + length) % GROUP_SIZE;
        done += length;
    }
    messages
}

/// Reads the messages of a subject with their sequences. It stops once it is past the stream's end at the time of
/// opening and has a full subject's worth, so that new messages cannot keep it running.
async fn read(stream: &Stream, subject: String) -> Result<Vec<(u64, bytes::Bytes)>, Fault> {
    let (mut messages, mut next) = (Vec::new(), 1);
    while next <= stream.cached_info().state.last_sequence || messages.len() < MESSAGES_PER_SUBJECT as usize {
        let message = match stream.get_first_raw_message_by_subject(&subject, next).await {
            Ok(message) => message,
            Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => break,
            Err(error) => return Err(failed("read").cause(error)),
        };
        next = message.sequence + 1;
        messages.push((message.sequence, message.payload));
    }
    Ok(messages)
}

fn failed(verb: &str) -> Fault {
    Fault::new(ATTEMPTS, format!("could not {verb} stream {ATTEMPTS_STREAM:?}, the log of webhook attempts"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::Time;

    pub(super) fn attempt(number: u32, response: &str) -> Attempt {
        Attempt {
            at: Time((number / 2).into()),
            event_id: format!("e{}", number % 3).into(),
            event_type: "a.b".into(),
            sequence: Some(number.into()),
            attempt: number,
            status: None,
            reason: None,
            latency_ms: 0.0,
            response: Some(response.into()),
        }
    }

    #[test]
    fn the_server_keeps_the_last_attempts_however_many_come_in_a_second() {
        for seed in 0..200 {
            let (mut random, mut offset, mut count) = (fastrand::Rng::with_seed(seed), 0, 0);
            let mut subjects = vec![Vec::new(); GROUP_SIZE];
            while count < 5 * KEPT_ATTEMPTS {
                let new = random.usize(1..=1 + seed as usize % 40);
                for (subject, part) in messages(&mut offset, new) {
                    subjects[subject].push(count + part.start..count + part.end);
                }
                count += new;
            }
            let kept = subjects.iter().flat_map(|all| all.iter().rev().take(MESSAGES_PER_SUBJECT as usize));
            let last = kept.cloned().flatten().filter(|number| *number >= count - KEPT_ATTEMPTS);
            assert_eq!(last.count(), KEPT_ATTEMPTS, "seed {seed}");
        }
    }

    #[test]
    fn while_nothing_can_be_published_a_target_displaces_only_its_own_attempts() {
        let (mut unpublished, long) = (Unpublished::default(), "x".repeat(1024));
        unpublished.push(0, attempt(0, ""));
        (0..30_000).for_each(|number| unpublished.push((1 + number % 20).into(), attempt(number, &long)));
        assert!(unpublished.is_large() && unpublished.bytes <= 4 * UNPUBLISHED_BYTES);
        assert_eq!((unpublished.by_target[&0].len(), unpublished.by_target[&20].back().unwrap().attempt), (1, 29_999));
    }
}
