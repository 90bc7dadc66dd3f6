//! The lifecycle of a consumer process. Of the processes that run the same consumer, one at a time is its *owner*. The
//! caller runs these steps in a loop:
//!
//! - [`stand_by`](ConsumerService::stand_by) creates the consumer if it is new, waits until it has no owner, and takes
//!   over.
//! - [`open`](ConsumerService::open) verifies that the stream continues at the stored position. If not, that is a
//!   *gap*: events may be missing, and the consumer stops until an operator accepts the gap's id.
//! - [`own`](ConsumerService::own) delivers events until the ownership ends.
//!
//! The *journal* is the relay's index of published events. The built-in NATS server of `waljet serve` *evicts* old
//! events, and can restore them from the journal, down to the journal's *floor*. The *cleanup* is the relay's periodic
//! removal of old events, in *rounds*. A *mark* is a row that records a finished event after the position.

use std::collections::HashSet;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, sleep, timeout};
use waljet_event::Timestamp;
use waljet_fault::{Fault, Repeats};
use waljet_stream::{Broker, Event, JournalEnd, Part, Refused};

use crate::LOG;
use crate::database::{STANDBY_POLL_INTERVAL, Takeover};
use crate::db_writer::{DbJob, DbReply, DbWriter};
use crate::error::{EVENTS_EXPIRED, REMOVED, SETTINGS, STREAM, STREAM_RECREATED, STREAM_WENT_BACK};
use crate::executor::{Executor, OwnershipEnd};
use crate::hints::Situation;
use crate::ownership::Ownership;
use crate::rules::gap::{Gap, Seen, can_begin};
use crate::rules::{DeclarationOrigin, KeyedScheduler, Opened, Position, is_refill_of};
use crate::service::{ConsumerService, StartPosition};
use crate::session::OwnerSession;

/// The delay before a failed request to NATS is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a best-effort job that releases a lock or the ownership may take.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a new consumer checks whether the running cleanup round has ended.
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many times a consumer polls while `waljet serve` restores evicted events into a new store.
const MAX_STORE_POLLS: u32 = 60;

/// Why an owner cannot continue.
#[derive(Debug)]
pub struct Halt {
    /// What has happened, and what to do.
    pub fault: Fault,
    /// The id with which the gap can be accepted.
    pub gap: Option<String>,
}

impl From<Fault> for Halt {
    fn from(fault: Fault) -> Self {
        Self { fault, gap: None }
    }
}

impl ConsumerService {
    /// Runs the final jobs of an owner, best effort. If one fails, the next owner only waits a little longer.
    pub async fn release(&self, jobs: impl IntoIterator<Item = DbJob>) {
        for job in jobs {
            let _ = timeout(RELEASE_TIMEOUT, self.perform(job)).await;
        }
    }

    async fn perform(&self, job: DbJob) -> Result<DbReply, Fault> {
        self.keeper.clone().perform(job).await
    }

    /// Waits until the consumer has no owner, and takes over. With `may_add`, a consumer that does not exist is
    /// created. `on_other_owner` is called at each poll that finds another owner.
    pub async fn stand_by(
        &self,
        mut may_add: bool,
        on_other_owner: impl Fn(),
    ) -> Result<(Arc<Ownership>, Takeover), Fault> {
        let mut is_logged = false;
        loop {
            let since = Instant::now();
            match self.perform(DbJob::Look(self.name.clone())).await? {
                DbReply::Listing(Some(listing)) if listing.free => {
                    let subjects = self.broker.subjects.clone();
                    let abandoned = self.abandoned;
                    let job = DbJob::TakeOver { consumer: listing.consumer, subjects, abandoned };
                    if let DbReply::Takeover(Some(takeover)) = self.perform(job).await? {
                        let stream = &self.broker.stream;
                        let after = takeover.position.sequence;
                        tracing::info!(target: LOG, consumer = self.name, stream, after, "owner of the consumer");
                        return Ok((Arc::new(Ownership::new(takeover.owned, since)), takeover));
                    }
                }
                DbReply::Listing(None) if may_add => {
                    Box::pin(self.add()).await?;
                    may_add = false;
                    continue;
                }
                DbReply::Listing(None) => {
                    let what = format!("consumer {:?} was removed from the database", self.name);
                    return Err(Fault::new(REMOVED, what).hint(self.hint(Situation::Removed)));
                }
                _ => {
                    on_other_owner();
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::info!(target: LOG, consumer = self.name, "another process is the owner, standing by");
                    }
                }
            }
            // The consumer exists. If it is removed now, adding it again would process all events a second time.
            may_add = false;
            sleep(STANDBY_POLL_INTERVAL).await;
        }
    }

    /// Adds the consumer between two cleanup rounds. A round that began earlier would remove the consumer's first
    /// events.
    async fn add(&self) -> Result<(), Fault> {
        if self.origin.is_some() {
            // Workers have declared this consumer, and later rounds see the declaration and keep all its events. So it
            // is enough to wait for the running round, and the lock need not be held while the position is stored.
            self.block_cleanup(&self.keeper).await?;
            self.perform(DbJob::ReleaseCleanUp).await?;
            return self.store_first_position().await;
        }
        // The lock needs an open transaction, so it is held on a second connection.
        let holder = self.keeper.second();
        self.block_cleanup(&holder).await?;
        self.store_first_position().await?;
        // If this fails, the lock ends with the connection.
        let _ = timeout(RELEASE_TIMEOUT, holder.perform(DbJob::ReleaseCleanUp)).await;
        Ok(())
    }

    /// Waits until no cleanup round is running, and blocks the next one with a transaction on `holder`.
    async fn block_cleanup(&self, holder: &DbWriter) -> Result<(), Fault> {
        let mut is_logged = false;
        while let DbReply::Locked(_) = holder.clone().perform(DbJob::HoldCleanUp(self.broker.stream.clone())).await? {
            if !std::mem::replace(&mut is_logged, true) {
                tracing::info!(target: LOG, consumer = self.name, "a new consumer waits for the running cleanup");
            }
            sleep(CLEANUP_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Inserts the consumer at its start position, once the journal has reached that position.
    async fn store_first_position(&self) -> Result<(), Fault> {
        let stream_state = self.retry_until_response(|| self.broker.inspect_for_new_reader()).await?;
        let beginning = Position::new(stream_state.first - 1, 0);
        let position = match self.start {
            StartPosition::First => self.before_evicted(&stream_state).await?.unwrap_or(beginning),
            StartPosition::New => stream_state.last,
            StartPosition::At(time) => self.last_before(time).await?.unwrap_or(beginning),
        };
        let loss = match self.origin {
            Some(origin) => origin.loss(&stream_state, self.is_complete_since(origin).await?),
            None => None,
        };
        // If events were lost, store a position before the loss, so that every owner detects the gap.
        let (created, position) = loss.unwrap_or((stream_state.created, position));
        // A position beyond the journal's end could refer to another event after the relay has rebuilt a lost stream.
        JournalEnd::wait_for(position.sequence, || self.journal_end()).await?;
        let name = self.name.clone();
        let stream = self.broker.stream.clone();
        self.perform(DbJob::Add { name, is_declared: self.origin.is_some(), stream, created, position }).await.map(drop)
    }

    async fn journal_end(&self) -> Result<Option<JournalEnd>, Fault> {
        match self.perform(DbJob::JournalEnd(None, self.broker.stream.clone())).await? {
            DbReply::JournalEnd(end) => Ok(end),
            _ => Ok(None),
        }
    }

    /// Returns the position before the oldest event that the built-in NATS server has evicted and can restore. Returns
    /// `None` if there is no such event before the first message that this process can read.
    async fn before_evicted(&self, stream_state: &Seen) -> Result<Option<Position>, Fault> {
        if stream_state.first <= 1 {
            return Ok(None);
        }
        let first = self.retry_until_response(|| self.broker.inspect(Position::default())).await?.first;
        Ok(self.store_floor().await?.filter(|floor| *floor < first).map(|floor| Position::new(floor - 1, 0)))
    }

    /// Inspects the stream. If the events after `position` were evicted, waits for `waljet serve` to restore them into
    /// a new store.
    async fn wait_for_evicted(&self, broker: &Broker, position: Position) -> Result<Seen, Fault> {
        let inspect = || self.retry_until_response(move || broker.inspect_to_begin(position));
        let next = position.sequence + 1;
        let mut stream_state = inspect().await?;
        if stream_state.first > next && self.store_floor().await?.is_some_and(|floor| floor <= next) {
            tracing::info!(target: LOG, consumer = self.name, next, "waiting for waljet serve to store earlier events");
            for _ in 0..MAX_STORE_POLLS {
                sleep(RETRY_DELAY).await;
                // For a moment, the new server has no stream.
                stream_state = inspect().await.unwrap_or(stream_state);
                if stream_state.first <= next {
                    break;
                }
            }
        }
        Ok(stream_state)
    }

    async fn store_floor(&self) -> Result<Option<u64>, Fault> {
        match self.perform(DbJob::StoreFloor(self.broker.stream.clone())).await? {
            DbReply::StoreFloor(floor) => Ok(floor),
            _ => Ok(None),
        }
    }

    /// Returns whether the stream provably still has every message that it stored after the declaration.
    async fn is_complete_since(&self, origin: DeclarationOrigin) -> Result<bool, Fault> {
        let DeclarationOrigin { time, mark: checkpoint } = origin;
        // A stream removes its oldest messages first. So if an older message remains, the later ones do too.
        if self.last_before(time).await?.is_some() {
            return Ok(true);
        }
        // The remaining evidence, the stream's `max_age`, cannot rule out a purge. The relay's checkpoint can, so if
        // there is one, leave the decision to `DeclarationOrigin::loss`, which compares it with the stream.
        if checkpoint.is_some() {
            return Ok(false);
        }
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = Timestamp::from_unix_micros(since_1970.as_micros() as i64).0;
        self.retry_until_response(|| self.broker.has_lost_only_older(time, now)).await
    }

    /// Returns the last message that was stored before a time, if the stream still has one.
    async fn last_before(&self, time: i64) -> Result<Option<Position>, Fault> {
        let time = Position::new(0, time);
        let found = self.retry_until_response(|| self.broker.position_at(time)).await?;
        Ok((found.stored_at < time.stored_at).then_some(found))
    }

    /// Retries a request about the stream until NATS responds.
    async fn retry_until_response<T, F: Future<Output = Result<T, Refused>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, Fault> {
        let stream = &self.broker.stream;
        let mut failures = Repeats::default();
        loop {
            match request().await {
                Ok(response) => return Ok(response),
                Err(Refused::NotFound) => {
                    let hint = self.hint(Situation::StreamIsMissing);
                    return Err(Fault::new(STREAM, format!("there is no stream {stream:?} any more")).hint(hint));
                }
                Err(refused) => {
                    let fault = refused.fault("look at the stream");
                    if failures.should_log(fault.code, Instant::now().into_std()) {
                        tracing::warn!(
                            target: LOG,
                            code = %fault.code,
                            error = fault.summary(),
                            hint = fault.printed_hint().map(display),
                            stream,
                            "the request to NATS has failed; retrying"
                        );
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Checks that the stream continues at the position, or that the gap was accepted. Then reads what is finished, and
    /// builds the scheduler. `None` if there is another owner.
    pub async fn open(&self, mut takeover: Takeover) -> Result<Option<(Takeover, KeyedScheduler<Event>)>, Halt> {
        if takeover.stream != self.broker.stream {
            let name = &self.name;
            let stream = &takeover.stream;
            let what = format!(
                "consumer {name:?} reads stream {stream:?}, but the settings specify stream {:?}",
                self.broker.stream
            );
            return Err(Fault::new(SETTINGS, what).hint(self.hint(Situation::StreamIsAnother)).into());
        }
        let broker = self.broker.for_reader(&self.replays);
        let stream_state = Box::pin(self.wait_for_evicted(&broker, takeover.position)).await?;
        if broker.is_merged().await.unwrap_or(false) {
            tracing::warn!(
                target: LOG,
                consumer = self.name,
                stream = takeover.stream,
                hint = "give each of the sources a consumer of its own, with the option stream",
                "the stream merges several sources: if NATS loses messages, the consumer stops, and then repeats events"
            );
        }
        if let Err(gap) = can_begin(takeover.created, takeover.position, &stream_state) {
            let id = gap_id(gap, takeover.position, stream_state.created);
            if !self.accepted.contains(&id) {
                return Err(self.halt(gap, Some(id)));
            }
            let position = self.retry_until_response(|| self.broker.position_at(takeover.position)).await?;
            tracing::warn!(
                target: LOG,
                consumer = self.name,
                gap = id,
                after = position.sequence,
                "the gap was accepted, continuing after it"
            );
            JournalEnd::wait_for(position.sequence, || self.journal_end()).await?;
            takeover.created = stream_state.created;
            takeover.position = position;
            if let DbReply::NotOwner = self.perform(DbJob::MoveTo(takeover.owned, takeover.created, position)).await? {
                return Ok(None);
            }
        }
        let DbReply::Opened(mut opened) = self.perform(DbJob::Open(takeover.owned, takeover.position)).await? else {
            return Ok(None);
        };
        match self.perform(DbJob::JournalEnd(Some(takeover.owned), takeover.stream.clone())).await? {
            DbReply::JournalEnd(Some(_)) => {}
            // Without a journal here, the outbox is in another database. If only that one is restored, it reuses event
            // ids for other events. So the marks must not match by id.
            DbReply::JournalEnd(None) => opened.done_ids.clear(),
            _ => return Ok(None),
        }
        let Some((takeover, opened)) = self.identify(takeover, opened, &stream_state).await? else { return Ok(None) };
        let mut scheduler = KeyedScheduler::<Event>::new(opened, self.limits);
        scheduler.is_scheduled_run = |event| event.header(waljet_event::headers::DUE_TIME).is_some();
        Ok(Some((takeover, scheduler)))
    }

    /// Adds the missing fingerprints to the position and to the marks. A *fingerprint* still identifies a message after
    /// the relay has rebuilt the stream, but a command does not store it, and rows from before release 0.4.0 lack it.
    /// `None` if there is another owner.
    async fn identify(
        &self,
        takeover: Takeover,
        opened: Opened,
        stream_state: &Seen,
    ) -> Result<Option<(Takeover, Opened)>, Fault> {
        let Takeover { owned, position: stored, .. } = takeover;
        let position = stream_state.message.filter(|message| message.is_same_message(stored)).unwrap_or(stored);
        let mut done = Vec::new();
        let lacks_fingerprint = |mark: &&Position| mark.fingerprint == 0 && mark.sequence > position.sequence;
        let mut marks_without_fingerprint: Vec<_> = opened.done.iter().filter(lacks_fingerprint).collect();
        // Evicted messages are read in pages, so ask for them in the order of their sequences.
        marks_without_fingerprint.sort_unstable_by_key(|mark| mark.sequence);
        let known_by_id: HashSet<_> = opened.done_ids.values().collect();
        for mark in marks_without_fingerprint {
            let message = self.retry_until_response(|| self.broker.message(mark.sequence, Part::Headers)).await?;
            let Some(message) = message else { continue };
            // The mark gets the message's fingerprint if it refers to this message. A refilled (republished) message
            // has a slightly different time, and is accepted too, unless the mark can be matched by event id anyway.
            if message.position.is_same_message(*mark) || !known_by_id.contains(mark) && is_refill_of(*mark, &message) {
                done.push(Position { fingerprint: message.position.fingerprint, ..*mark });
            }
        }
        let created = stream_state.created;
        let marks = opened.done.into_iter().chain(done.iter().copied()).collect();
        let has_changed = (created, position) != (takeover.created, stored) || !done.is_empty();
        if has_changed
            && matches!(self.perform(DbJob::Identify { owned, created, position, done }).await?, DbReply::NotOwner)
        {
            return Ok(None);
        }
        Ok(Some((Takeover { created, position, ..takeover }, Opened { done_to: position, done: marks, ..opened })))
    }

    /// Passes events to an executor for as long as this process is the owner.
    pub async fn own(
        &mut self,
        ownership: Arc<Ownership>,
        takeover: &Takeover,
        scheduler: KeyedScheduler<Event>,
        executor: impl Executor,
    ) -> Result<OwnershipEnd, Halt> {
        self.broker = self.broker.for_reader(&self.replays);
        let session = OwnerSession::new(self, ownership, takeover, (scheduler, executor));
        match Box::pin(session.run(self)).await? {
            OwnershipEnd::Gap(gap) => Err(self.halt(gap, None)),
            OwnershipEnd::Removed { from, to } => {
                let to = self.broker.end_of_loss(to).await;
                Err(self.halt(Gap::Expired { from, to }, Some(removed_id(takeover.created, to))))
            }
            end => Ok(end),
        }
    }

    /// Returns whether the loss of removed messages up to this sequence was accepted.
    pub(crate) fn accepts_removed(&self, created: i64, sequence: u64) -> bool {
        self.accepted.iter().filter_map(|id| end_of_removed(id, created)).any(|end| end >= sequence)
    }

    /// Returns the last sequence of a gap in the middle of the stream. `None` if it is accepted or of another kind.
    #[must_use]
    pub fn end_of_open_gap(&self, id: &str, created: i64) -> Option<u64> {
        end_of_removed(id, created).filter(|end| !self.accepts_removed(created, *end))
    }

    /// Reports a gap. It has an id only if the consumer's position is known to be affected.
    fn halt(&self, gap: Gap, id: Option<String>) -> Halt {
        let stream = &self.broker.stream;
        let (code, what) = match gap {
            Gap::Recreated => (STREAM_RECREATED, format!("stream {stream:?} was deleted and created again")),
            Gap::WentBack => (STREAM_WENT_BACK, format!("stream {stream:?} has lost its newest messages")),
            Gap::Expired { from, to } => (
                EVENTS_EXPIRED,
                format!(
                    "stream {stream:?} has lost messages {from} to {to}, which consumer {:?} had not read",
                    self.name
                ),
            ),
        };
        let hint = self.hint(Situation::Gap { id: id.as_deref() });
        Halt { fault: Fault::new(code, format!("events may be missing: {what}")).hint(hint), gap: id }
    }
}

/// Returns the id of a gap that consists of messages removed from the middle of a stream, up to sequence `to`.
#[must_use]
pub fn removed_id(created: i64, to: u64) -> String {
    format!("removed-{created}-{to}")
}

/// Returns the end of the loss if `id` is a [`removed_id`] for the stream that was `created` at this time.
fn end_of_removed(id: &str, created: i64) -> Option<u64> {
    id.rsplit('-').next()?.parse().ok().filter(|end| id == removed_id(created, *end))
}

/// Returns the id of a gap, so that accepting one gap does not accept any other.
#[must_use]
pub fn gap_id(gap: Gap, position: Position, created: i64) -> String {
    match gap {
        Gap::Recreated => format!("recreated-{created}"),
        Gap::WentBack => format!("went-back-{}", position.sequence),
        Gap::Expired { .. } => format!("expired-{}", position.sequence),
    }
}
