//! Finds out what a consumer has lost at a gap (events missing from its stream), for `waljet consumers accept-gap`.
//!
//! 1. The stream's bounds and the consumer's position show the kind of `Damage`.
//! 2. The outbox rows from around that position on are compared with the stream, by event id. A row is lost if its
//!    event is neither in the stream nor a dead letter of the relay.
//!
//! Rows are selected by insert time, which can be long before their commit. So older rows that the stream lacks are
//! only "in doubt". A copy is a message that `waljet replay` has published.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::Duration;

use tokio::time::timeout;
use waljet_dispatch::store::ConsumerRow;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_jetstream::Gap;
use waljet_job::halt;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::error::DEAD_LETTERS_MISSING;
use waljet_pipeline::{AssemblerStep, DeadLetterState, IdDigest};
use waljet_postgres::installation::Installation;
use waljet_postgres::{OutboxScan, RowTime, ScanOptions, ScannedRow, SqlSession};
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_relay::{RelayOptions, checkpoint};
use waljet_stream::reader::Stream;
use waljet_stream::{Event, Message, Refused};

use crate::consumers::given_up::Span;
use crate::consumers::reader::{removed_after, stream_of};
use crate::earlier;
use crate::error::CONSUMER;
use crate::streams::Streams;

/// How long the comparison with the outbox may take. A gap can be accepted without it.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(120);
/// How far the NATS server's clock may lag behind the timestamp in a row, in microseconds.
const MAX_CLOCK_SKEW_MICROS: i64 = 15 * 60 * 1_000_000;
/// A smaller clock skew, used where too large a value would count rows as lost that the relay has yet to publish.
const STRICT_CLOCK_SKEW_MICROS: i64 = 1_000_000;

/// The longest expected transaction. Rows and messages are compared from this long before the consumer's position.
const MAX_TRANSACTION_MICROS: i64 = 3_600_000_000;

/// What a consumer has lost.
#[derive(Debug)]
pub(super) struct GapLoss {
    /// `None` if the stream could not be read.
    pub(super) damage: Option<Damage>,
    pub(super) outbox: OutboxFinding,
}

/// What has happened to the stream.
#[derive(Clone, Copy, Debug)]
pub(super) enum Damage {
    /// The stream has removed this many unread messages. They are not necessarily events of the consumer's types.
    Removed(u64),
    /// The stream has lost its newest messages, or all messages. Their number is unknown.
    WentBack {
        /// The maximum number of messages up to the consumer's position that the stream stores again.
        stored_again: u64,
    },
}

/// The result of checking whether the outbox can restore the lost events.
#[derive(Debug)]
pub(super) enum OutboxFinding {
    Compared(OutboxComparison),
    /// The relay has not repaired its own gap yet, and would publish the lost events a second time after a replay.
    RelayHasGap,
    /// The outbox could not be compared with the stream, for the given reason.
    Unknown(String),
}

/// The rows from the consumer's position on, compared with the stream.
#[derive(Debug, Default)]
pub(super) struct OutboxComparison {
    /// The rows whose events the stream lacks.
    pub(super) lost: u64,
    /// When the lost rows were inserted.
    pub(super) span: Option<Span>,
    /// The lost rows for which the specified replays have no copy.
    pub(super) without_copy: u64,
    /// The copies of lost events whose rows were removed after the replay.
    pub(super) only_copied: u64,
    /// The rows within `span` that a replay would publish needlessly: the consumer has had their events, or gets them
    /// from the stream anyway.
    pub(super) needless: u64,
    /// Whether cleanup may have removed rows after the consumer's position.
    pub(super) may_be_cleaned_up: bool,
    /// The maximum number of even older rows whose events may be lost. A row does not record its commit time.
    pub(super) in_doubt: u64,
    /// When the first row counted by `in_doubt` was inserted.
    pub(super) doubt_since: Option<Timestamp>,
}

/// Returns when the stream stored the last message that a consumer has read.
fn read_at(consumer: &ConsumerRow) -> Option<Timestamp> {
    consumer.stored_at.filter(|_| consumer.position > 0)
}

/// Returns a time before the rows of all events that a consumer has not read.
pub(super) fn start(consumer: Option<&ConsumerRow>) -> Timestamp {
    consumer.and_then(read_at).map_or(Timestamp(0), earlier)
}

impl GapLoss {
    /// Determines the loss from NATS and PostgreSQL. `replays` are the runs whose copies count as filling the gap.
    pub(super) async fn find(
        relay: &RelayOptions,
        streams: &Streams,
        consumer: Option<&ConsumerRow>,
        replays: &[String],
    ) -> Self {
        let Some(consumer) = consumer else {
            return Self { damage: None, outbox: OutboxFinding::Unknown("the consumer has no position".to_owned()) };
        };
        let search = match LossSearch::open(relay, streams, consumer).await {
            Ok(search) => search,
            Err(fault) => return Self { damage: None, outbox: OutboxFinding::Unknown(fault.summary()) },
        };
        let outbox = match timeout(COMPARISON_TIMEOUT, Box::pin(search.outbox(replays))).await {
            Ok(outbox) => outbox.unwrap_or_else(|fault| OutboxFinding::Unknown(fault.summary())),
            Err(_) => {
                OutboxFinding::Unknown(format!("the comparison took more than {} s", COMPARISON_TIMEOUT.as_secs()))
            }
        };
        Self { damage: Some(search.damage), outbox }
    }
}

/// The state of one comparison: the consumer's stream, and the damage that is visible without the outbox.
struct LossSearch<'a> {
    relay: &'a RelayOptions,
    consumer: &'a ConsumerRow,
    streams: &'a Streams,
    stream: Stream,
    damage: Damage,
    /// The consumer continues after this sequence.
    continues_after: u64,
}

/// What the comparison needs to know about an outbox row.
struct OutboxRow {
    /// The id of the row's event.
    id: IdDigest,
    /// When the row was inserted.
    created_at: Timestamp,
}

/// The events of the stream from some time on.
#[derive(Default)]
struct InStream {
    events: HashSet<IdDigest>,
    /// The events of which the replays that the operator has specified have published a copy.
    copied: HashSet<IdDigest>,
    /// The latest commit of an event after the gap.
    last_commit: Option<Timestamp>,
}

impl<'a> LossSearch<'a> {
    async fn open(relay: &'a RelayOptions, streams: &'a Streams, consumer: &'a ConsumerRow) -> Result<Self, Fault> {
        let stream = stream_of(streams, consumer, 0).await?;
        let position = consumer.position;
        let gap = stream.gap_in_bounds(consumer.stream_created, consumer.stream_position()).await?;
        if matches!(gap, Some(Gap::Recreated | Gap::WentBack)) {
            let read_at = consumer.stored_at.unwrap_or_default();
            let broker = streams.broker(&consumer.stream, consumer.subjects.clone()).await?;
            let failed = |refused: Refused| refused.fault("find where the consumer continues");
            // After a loss, NATS may refill a stream that merges several others in a different order, so a plain search
            // by time is not enough. Use the dispatcher's own search, to get the sequence at which it will continue.
            let continues_after = if broker.is_merged().await.map_err(failed)? {
                broker.position_at(consumer.stream_position()).await.map_err(failed)?.sequence
            } else {
                stream.last_before(Timestamp(read_at.0 + 1)).await?
            };
            // Count up to the old position, not up to the stream's current end: the relay may still be republishing.
            let damage = Damage::WentBack { stored_again: position.saturating_sub(continues_after) };
            return Ok(Self { relay, consumer, streams, stream, damage, continues_after });
        }
        // Some messages are no longer in NATS, and are rebuilt from their outbox rows when they are read. Count those
        // whose rows are gone too.
        let unreadable = streams.broker(&consumer.stream, consumer.subjects.clone()).await?.lost_after(position).await;
        let unreadable = unreadable.map_err(|refused| refused.fault("look for the rows of events"))?;
        let unreadable: u64 = unreadable.iter().map(|(first, last)| last - first + 1).sum();
        // The unread messages that have expired from the start of the stream.
        let expired_count = stream.bounds.first.saturating_sub(position + 1);
        let damage = Damage::Removed(expired_count + unreadable + removed_after(streams, consumer).await?);
        Ok(Self { relay, consumer, streams, stream, damage, continues_after: position })
    }

    /// Compares the outbox rows with the stream.
    async fn outbox(&self, replays: &[String]) -> Result<OutboxFinding, Fault> {
        let name = &self.consumer.stream;
        if *name != self.relay.stream.stream {
            return Err(halt(CONSUMER, format!("this configuration does not belong to the relay of stream {name:?}")));
        }
        if matches!(self.damage, Damage::WentBack { .. }) && self.relay_has_gap().await? {
            return Ok(OutboxFinding::RelayHasGap);
        }
        // Read the outbox, then the dead letters, then the stream. An event moves in that order, so one that moves
        // during these reads is still seen, and does not count as lost.
        let mut rows = self.rows(self.comparison_start()).await?;
        let dead_letters = self.dead_letters().await?;
        let stored = self.stored(replays).await?;
        let is_lost = self.is_lost(&dead_letters, &stored);
        let since = self.first_unread_row(&mut rows, &is_lost).await?;
        // The rows are now sorted newest first, so the unread ones come before the older ones.
        let (rows, older) = rows.split_at(rows.partition_point(|row| row.created_at >= since));
        // The consumer has received any older event that the stream lacks, unless its transaction was long-running.
        let doubtful = older.iter().filter(|row| {
            row.created_at >= self.comparison_start() && is_lost(row) && !stored.copied.contains(&row.id)
        });
        // Rows inserted after the consumer's last message are certainly unread. Only the removed messages that they do
        // not explain can belong to older rows.
        let certain =
            rows.iter().filter(|row| is_lost(row) && Some(row.created_at) > read_at(self.consumer)).count() as u64;
        let unexplained = match self.damage {
            Damage::Removed(messages) => messages.saturating_sub(certain),
            Damage::WentBack { .. } => u64::MAX,
        };
        let in_doubt = unexplained.min(doubtful.clone().count() as u64);
        let doubt_since = doubtful.map(|row| row.created_at).min().filter(|_| in_doubt > 0);
        Ok(OutboxFinding::Compared(OutboxComparison { in_doubt, doubt_since, ..self.compare(rows, &is_lost, &stored) }))
    }

    /// Returns the time of the first row that is compared with the stream.
    fn comparison_start(&self) -> Timestamp {
        Timestamp(start(Some(self.consumer)).0 - MAX_TRANSACTION_MICROS)
    }

    /// Returns whether the relay has a gap of its own. A relay that has not run since the loss has not recorded the
    /// gap yet, so this also checks whether its checkpoint is ahead of the stream, which may be the built-in one.
    async fn relay_has_gap(&self) -> Result<bool, Fault> {
        let known = checkpoint::load(self.relay).await.ok().flatten().and_then(|checkpoint| checkpoint.stream);
        let last = self.streams.end(&self.consumer.stream).await?;
        let is_ahead = known.is_some_and(|known| known.stream == self.consumer.stream && known.last_sequence > last);
        Ok(is_ahead || waljet_relay::observe::gap(self.relay).await.is_some())
    }

    /// Returns the insert time from which rows count as unread: [`start`], or earlier if more events have expired than
    /// there are lost rows since then. Loads older rows into `rows` if needed, and sorts `rows` newest first.
    ///
    /// A lagging relay stores events long after their rows were inserted. The NATS timestamp at the consumer's position
    /// can therefore be later than rows that the consumer has not received.
    async fn first_unread_row(
        &self,
        rows: &mut Vec<OutboxRow>,
        is_lost: impl Fn(&OutboxRow) -> bool,
    ) -> Result<Timestamp, Fault> {
        let start = start(Some(self.consumer));
        let is_removed = matches!(self.damage, Damage::Removed(_));
        let expired =
            if is_removed { self.stream.bounds.first.saturating_sub(self.consumer.position + 1) as usize } else { 0 };
        if rows.iter().filter(|row| is_lost(row)).count() < expired {
            rows.extend(
                self.rows(Timestamp(0)).await?.into_iter().filter(|row| row.created_at < self.comparison_start()),
            );
        }
        rows.sort_unstable_by_key(|row| Reverse(row.created_at));
        // Attribute the expired messages to the newest lost rows, and find the oldest of those rows.
        let oldest = rows.iter().filter(|row| is_lost(row)).take(expired).last().map(|row| row.created_at);
        Ok(oldest.filter(|oldest| *oldest < start).map_or(start, earlier))
    }

    /// Returns the rows that were inserted since a time.
    async fn rows(&self, since: Timestamp) -> Result<Vec<OutboxRow>, Fault> {
        let relay = self.relay.with_existing_columns().await?;
        if relay.outbox.tables.is_empty() {
            return Err(halt(CONSUMER, "the events are logical messages, which have no rows"));
        }
        let options = ScanOptions {
            since: Some(since).max(Box::pin(end_of_unsent_rows(&relay)).await?),
            ..ScanOptions::default()
        };
        let mut rows = Vec::new();
        let mut tables = OutboxScan::open(&relay.source, relay.message_options(), options).await?;
        for (_, name) in relay.tables() {
            let mut scan = tables.next_table().await?;
            if scan.time() != RowTime::Exact {
                let what = format!("outbox.columns.created_at does not refer to a timestamp column of {name}");
                return Err(halt(CONSUMER, what));
            }
            let mut take = |row: ScannedRow| {
                if let (AssemblerStep::Event(message), Some(created_at)) = (row.step, row.created_at) {
                    rows.push(OutboxRow { id: IdDigest::of(&message.id), created_at });
                }
                Ok(())
            };
            while scan.read(&mut take).await? {}
        }
        Ok(rows)
    }

    /// Returns the events that were never in the stream, because they are dead letters of the relay.
    async fn dead_letters(&self) -> Result<HashSet<IdDigest>, Fault> {
        let mut ids = HashSet::new();
        let each = |DeadLetterRecord { letter, .. }| {
            ids.extend(letter.event.id_digest().filter(|_| letter.state != DeadLetterState::Stored));
        };
        match RelayDeadLetters::new(self.relay).list(&Scope::All, each).await {
            Err(fault) if fault.code != DEAD_LETTERS_MISSING => Err(fault),
            _ => Ok(ids),
        }
    }

    /// Reads the ids of the events in the stream, and of the copies that `replays` have published after the gap.
    async fn stored(&self, replays: &[String]) -> Result<InStream, Fault> {
        let name = self.consumer.stream.as_str();
        let search = self.streams.open(name, &self.relay.stream.subject_space).await?;
        let first = self.stream.last_before(Timestamp(self.comparison_start().0 - MAX_CLOCK_SKEW_MICROS)).await? + 1;
        let mut stored = InStream::default();
        let mut take = |message: Message| {
            let is_after_gap = message.position.sequence > self.continues_after;
            let event = Event::new(message, name);
            let id = IdDigest::of(event.original_id());
            match event.replay() {
                Some(run) if is_after_gap && replays.iter().any(|named| *named == run) => _ = stored.copied.insert(id),
                Some(_) => {}
                None => {
                    stored.events.insert(id);
                    let commit = event.commit_time().filter(|_| is_after_gap).map(Timestamp);
                    stored.last_commit = stored.last_commit.max(commit);
                }
            }
        };
        search.read(first..search.bounds.sequences().end, &mut take).await?;
        Ok(stored)
    }

    /// Returns a predicate that tests whether the stream has lost the event of a row.
    fn is_lost<'b>(
        &self,
        dead_letters: &'b HashSet<IdDigest>,
        stored: &'b InStream,
    ) -> impl Fn(&OutboxRow) -> bool + use<'b> {
        let InStream { events, last_commit, .. } = stored;
        // A row inserted after this time is not lost: the relay has just not published it yet. If there is no event
        // after the gap, use the time of the stream's last message, which NATS keeps even for an empty stream.
        let published_until = last_commit.or(match self.damage {
            Damage::Removed(_) => self.stream.bounds.last_at.map(|at| Timestamp(at.0 + STRICT_CLOCK_SKEW_MICROS)),
            Damage::WentBack { .. } => None,
        });
        move |row: &OutboxRow| {
            !events.contains(&row.id)
                && !dead_letters.contains(&row.id)
                && published_until.is_none_or(|until| row.created_at <= until)
        }
    }

    /// Counts the lost rows among `rows`, and what a replay of their time span would restore or repeat.
    fn compare(&self, rows: &[OutboxRow], is_lost: impl Fn(&OutboxRow) -> bool, stored: &InStream) -> OutboxComparison {
        let mut copied = stored.copied.clone();
        let read_at = read_at(self.consumer);
        let may_be_read = |row: &OutboxRow| read_at.is_some_and(|read_at| row.created_at <= read_at);
        let lost = || rows.iter().filter(|row| is_lost(row));
        let times = || lost().map(|row| row.created_at);
        let span = times().min().zip(times().max()).map(|(first, last)| Span { first, last });
        let replayed = rows.iter().filter(|row| span.is_some_and(|span| span.contains(row.created_at)));
        let without_copy = lost().filter(|row| !copied.contains(&row.id)).count() as u64;
        // Leave only the copies whose rows are gone.
        for row in rows {
            copied.remove(&row.id);
        }
        // Cleanup deletes the oldest rows first. So if a row from before the position remains, no later one is gone.
        let has_older_rows = rows.iter().any(may_be_read);
        OutboxComparison {
            lost: lost().count() as u64,
            span,
            without_copy,
            only_copied: copied.difference(&stored.events).count() as u64,
            needless: replayed.filter(|row| !is_lost(row) || may_be_read(row)).count() as u64,
            may_be_cleaned_up: !has_older_rows && (read_at.is_some() || self.relay.retention.mode.is_some()),
            ..OutboxComparison::default()
        }
    }
}

/// Returns a time just after the newest row that already existed at the relay's first start, and was left unpublished.
/// Such rows were never in the stream, so their events do not count as lost.
async fn end_of_unsent_rows(relay: &RelayOptions) -> Result<Option<Timestamp>, Fault> {
    let unsent = Installation::inspect(&relay.source).await?.unsent_rows().await?;
    let Some(is_unsent) = unsent.and_then(|unsent| unsent.condition) else { return Ok(None) };
    let query = format!(
        "SELECT (extract(epoch FROM created_at) * 1e6)::bigint + 1 FROM public.outbox WHERE {is_unsent}
        ORDER BY created_at DESC LIMIT 1"
    );
    let session = SqlSession::read_only(&relay.source.connect).await?;
    let end = session.first_column("look for unpublished rows", &query).await?.concat();
    Ok(end.parse().ok().map(Timestamp::from_unix_micros))
}
