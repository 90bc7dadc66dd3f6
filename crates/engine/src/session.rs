//! The event loop of the owner (the one process that runs a consumer), from the first message to the end of the
//! ownership.
//!
//! The loop connects four things: the stream reader, the [`KeyedScheduler`], the [`Executor`], and the database. It
//! applies backpressure: while the scheduler or the executor is full, it takes no message from the reader's bounded
//! channel. The database runs one [`DbJob`] at a time. The heartbeat has priority, and the jobs of the scheduler and
//! the executor alternate.
//!
//! A *hole* is a jump in the sequences that the reader receives. The messages after it reach the scheduler only when
//! NATS has confirmed that nothing was lost there: see [`holes`]. Events that have to wait, for example for a retry,
//! are *stored* in the database, and the loop scans for those that are due.
//!
//! The position advances in four steps, so that it never passes a message that the stream has lost, or that a restore
//! would move to another sequence:
//!
//! 1. The scheduler has finished everything up to a position.
//! 2. An *inspection*, a request for the state of the stream, shows that nothing is missing up to there.
//! 3. The relay's journal (its index of published events), if this database has one, has reached the position
//!    (`journaled`). No event waits for this.
//! 4. A heartbeat writes it to the database (`last_heartbeat`). The next owner begins there.

mod due_scan;
mod holes;
mod last_position;
mod quick_retries;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use waljet_fault::{Fault, Repeats};
use waljet_stream::{Event, Journaled, Message, Refused};

use self::due_scan::DueScan;
use self::holes::{HoleCheck, Holes};
use self::quick_retries::QuickRetries;
use crate::LOG;
use crate::database::Takeover;
use crate::db_writer::{DbJob, DbReply};
use crate::executor::{Executor, OwnershipEnd};
use crate::hints::Situation;
use crate::ownership::Ownership;
use crate::rules::gap::{Gap, GapDetector, Seen, same_stream};
use crate::rules::{Arrived, KeyedScheduler, Position, REMEMBERED, Read, StorageCommand, Time};
use crate::service::{ConsumerService, stopped};
use crate::ticks;

/// How often the position advances.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// A delay that is slightly shorter than a tick. An idle owner wakes up only for ticks, so a delay of a full tick that
/// begins just after one would be noticed a whole tick late.
const NEXT_TICK_DELAY: Duration = Duration::from_millis(900);
/// How often an idle owner sends a heartbeat: at every third tick.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2).saturating_add(NEXT_TICK_DELAY);
/// The heartbeat interval while a [renewal](crate::renewal) keeps the lease alive. Heartbeats are still needed, because
/// they test the owner's own connection and delete old records of discarded events.
const RENEWED_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// How often an idle owner inspects the stream.
const IDLE_INSPECTION_INTERVAL: Duration = Duration::from_secs(5);
/// The capacity of the channel between the reader and the scheduler, in messages.
const READ_AHEAD: usize = 500;

/// How far the reader and the scheduler had advanced at one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ProgressSnapshot {
    /// The sequence of the last message that was read.
    read: u64,
    /// Everything up to here was finished.
    finished: Position,
}

/// A request for the state of the stream. The response can verify only the progress that was made before the request.
#[derive(Clone, Copy)]
struct Inspection {
    began: Instant,
    progress: ProgressSnapshot,
}

/// The last heartbeat that the database has confirmed.
#[derive(Clone, Copy)]
struct Heartbeat {
    position: Position,
    confirmed_at: Instant,
}

/// The job that the database is doing.
struct RunningJob {
    sent: Time,
    reply: BoxFuture<'static, Result<DbReply, Fault>>,
}

/// A command that found a row locked. The later commands wait for it.
struct BlockedJob {
    retry_at: Instant,
    job: Box<DbJob>,
}

/// The state of the event loop. `O` is the executor, which runs the events.
pub(crate) struct OwnerSession<O> {
    scheduler: KeyedScheduler<Event>,
    executor: O,
    /// How far the stream was read, and up to where it was checked for missing messages.
    read_state: GapDetector,
    /// The messages that wait for that check.
    holes: Holes,
    ownership: Arc<Ownership>,
    messages: mpsc::Receiver<Result<(Position, Event), Gap>>,
    /// When the stream was created, which distinguishes it from a later stream with the same name.
    created: i64,
    /// The verified position, held back to the end of the journal. The next heartbeat stores it.
    journaled: Journaled,
    /// Whether the journal's end may be read again. Only a tick or an inspection sets this, which limits the rate.
    may_ask_journal: bool,
    last_heartbeat: Heartbeat,
    due_scan: DueScan,
    quick_retries: QuickRetries,
    /// Whether the last storage job was a scan for due events.
    was_last_job_scan: bool,
    job: Option<RunningJob>,
    blocked: Option<BlockedJob>,
    /// Whether the last job came from the executor.
    was_last_job_from_executor: bool,
    last_inspection: Inspection,
    /// The pending response to the last inspection.
    pending_inspection: Option<BoxFuture<'static, Result<Seen, Refused>>>,
    failed_inspections: Repeats,
    stopping: bool,
    /// Whether the log already says that messages from a `waljet replay` are ignored.
    has_logged_copies: bool,
}

/// Waits for a future if there is one, and otherwise forever. This is for optional branches of `select!`.
pub async fn ready<T>(under_way: Option<&mut BoxFuture<'static, T>>) -> T {
    match under_way {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

impl<O: Executor> OwnerSession<O> {
    pub(crate) fn new(
        service: &ConsumerService,
        ownership: Arc<Ownership>,
        takeover: &Takeover,
        (scheduler, executor): (KeyedScheduler<Event>, O),
    ) -> Self {
        let since = ownership.since;
        let (sender, messages) = mpsc::channel(READ_AHEAD);
        // Start some messages before the position, to rebuild the deduplication window. The reader task ends when its
        // channel is closed.
        let broker = service.broker.clone().with_only_ids_to(takeover.position.sequence);
        let after = takeover.position.sequence.saturating_sub(REMEMBERED);
        let stream = broker.stream.clone();
        let convert = move |message: Message| (message.position, Event::new(message, &stream).detached());
        tokio::spawn(broker.read(takeover.created, takeover.position, after, sender, convert));
        Self {
            scheduler,
            executor,
            read_state: GapDetector::new(takeover.position),
            holes: Holes::new(),
            ownership,
            messages,
            created: takeover.created,
            journaled: Journaled::new(takeover.position),
            may_ask_journal: false,
            last_heartbeat: Heartbeat { position: takeover.position, confirmed_at: since },
            due_scan: DueScan::new(since),
            quick_retries: QuickRetries::default(),
            was_last_job_scan: false,
            job: None,
            blocked: None,
            was_last_job_from_executor: false,
            last_inspection: Inspection {
                began: since,
                progress: ProgressSnapshot { read: 0, finished: takeover.position },
            },
            pending_inspection: None,
            failed_inspections: Repeats::default(),
            stopping: false,
            has_logged_copies: false,
        }
    }

    fn now(&self) -> Time {
        self.ownership.since.elapsed()
    }

    /// Runs until the service stops, another process takes over, or events may be missing.
    pub(crate) async fn run(mut self, service: &mut ConsumerService) -> Result<OwnershipEnd, Fault> {
        let end = Box::pin(self.run_event_loop(service)).await?;
        // Dropping a job closes the owner's connection, which is still needed to record where the consumer has stopped.
        if let (OwnershipEnd::Removed { .. } | OwnershipEnd::UnsureType(_), Some(job)) = (&end, &mut self.job) {
            let _ = timeout(TICK_INTERVAL, &mut job.reply).await;
        }
        Ok(end)
    }

    async fn run_event_loop(&mut self, service: &mut ConsumerService) -> Result<OwnershipEnd, Fault> {
        let mut tick = ticks(TICK_INTERVAL);
        loop {
            // A graceful stop ends when no event is running and nothing is left to write.
            if self.stopping && self.executor.is_drained(&self.scheduler) && self.job.is_none() && !self.has_writes() {
                return Ok(self.finish(service).await);
            }
            self.admit_messages(service);
            self.holes.begin_check(&self.read_state, &service.broker);
            let may_start = !self.stopping && self.ownership.is_lease_valid();
            self.executor.start(&mut self.scheduler, may_start);
            let can_read = self.can_read();
            if can_read && self.holes.can_pop(&self.read_state) {
                // The events that have just started have freed capacity.
                continue;
            }
            self.start_next_job(service);
            tokio::select! {
                waited = self.executor.wait(&mut self.scheduler, may_start) => {
                    if let Err(end) = waited {
                        return Ok(end);
                    }
                }
                Some(message) = self.messages.recv(), if can_read && !self.holes.is_full() => {
                    if let Err(gap) = self.receive_available(message, service) {
                        return Ok(OwnershipEnd::Gap(gap));
                    }
                }
                check = self.holes.response() => {
                    if let Err(end) = self.verify_holes(service, check) {
                        return Ok(end);
                    }
                }
                reply = ready(self.job.as_mut().map(|job| &mut job.reply)) => {
                    if !self.handle_db_reply(reply?) {
                        return Ok(OwnershipEnd::TakenOver);
                    }
                }
                seen = ready(self.pending_inspection.as_mut()) => {
                    self.pending_inspection = None;
                    if let Err(end) = self.verify(service, self.last_inspection.progress, seen) {
                        return Ok(end);
                    }
                }
                Some(key) = self.quick_retries.next() => self.scheduler.mark_due(&key),
                _ = tick.tick() => {
                    self.inspect_stream(service);
                    // If an inspection is pending, its response sets the flag instead.
                    self.may_ask_journal |= self.pending_inspection.is_none();
                }
                () = stopped(&mut service.stop), if !self.stopping => {
                    self.stopping = true;
                    self.executor.stop();
                }
            }
        }
    }

    /// Returns whether the scheduler has writes that must finish before a stop, such as a retry delay that a handler
    /// has asked for. A stop does not wait for them while a locked row blocks them.
    fn has_writes(&self) -> bool {
        self.blocked.is_none() && self.scheduler.has_writes()
    }

    /// Returns whether another message can be accepted. False applies backpressure to the reader.
    fn can_read(&mut self) -> bool {
        !self.stopping && self.scheduler.try_free_capacity(self.now()) && self.executor.wants_message(&self.scheduler)
    }

    /// Receives a message and all others that have already arrived, so that they can share a batch.
    fn receive_available(
        &mut self,
        first: Result<(Position, Event), Gap>,
        service: &ConsumerService,
    ) -> Result<(), Gap> {
        let mut next = Some(first);
        while let Some((position, event)) = next.transpose()? {
            if position.sequence > self.read_state.read() {
                self.read_state.received(position.sequence);
            }
            // A message waits if an unchecked hole precedes it, or if earlier messages still wait.
            if self.holes.has_buffered_messages() || position.sequence > self.read_state.checked() {
                self.holes.push(position, event);
            } else {
                self.pass_to_executor(position, event, service);
            }
            let has_capacity = self.can_read() && !self.holes.is_full();
            next = if has_capacity { self.messages.try_recv().ok() } else { None };
        }
        Ok(())
    }

    /// Passes on the messages that were waiting for the check of a hole, while the scheduler has capacity.
    fn admit_messages(&mut self, service: &ConsumerService) {
        while self.holes.can_pop(&self.read_state)
            && self.can_read()
            && let Some((position, event)) = self.holes.pop()
        {
            self.pass_to_executor(position, event, service);
        }
    }

    fn pass_to_executor(&mut self, position: Position, event: Event, service: &ConsumerService) {
        let arrived = Arrived::of_event(position, event, &service.replays);
        let is_copy = arrived.ignored && arrived.message.replay().is_some();
        let read = self.executor.read(&mut self.scheduler, arrived);
        if read == Read::Ignored && is_copy && !std::mem::replace(&mut self.has_logged_copies, true) {
            tracing::info!(
                target: LOG,
                consumer = service.name,
                sequence = position.sequence,
                hint = %service.hint(Situation::CopiesAreIgnored).printed(),
                "ignoring the copies of a replay"
            );
        }
    }

    /// Starts the next database job, unless one is running.
    /// The order is: the heartbeat, the journal's end, and then the jobs of the executor and the scheduler in turns.
    fn start_next_job(&mut self, service: &ConsumerService) {
        if self.job.is_some() {
            return;
        }
        let job = if self.is_heartbeat_due() {
            Some(self.heartbeat())
        } else if std::mem::take(&mut self.may_ask_journal) && self.journaled.is_behind() {
            Some(self.journal_job(service))
        } else if std::mem::take(&mut self.was_last_job_from_executor) {
            // Alternate, so that neither starves.
            self.storage_job().or_else(|| self.executor_job())
        } else {
            self.executor_job().or_else(|| self.storage_job())
        };
        self.ownership.set_has_job(job.is_some());
        self.job = job.map(|job| RunningJob { sent: self.now(), reply: Box::pin(service.keeper.clone().perform(job)) });
    }

    /// Returns whether to send a heartbeat: soon if the position has advanced, rarely while a batched renewal keeps the
    /// lease fresh, and at once if the lease has expired.
    fn is_heartbeat_due(&self) -> bool {
        let Heartbeat { position, confirmed_at } = self.last_heartbeat;
        let pause = if self.journaled.position().sequence > position.sequence {
            TICK_INTERVAL / 2
        } else if self.ownership.lease_age() < HEARTBEAT_INTERVAL {
            RENEWED_HEARTBEAT_INTERVAL
        } else {
            HEARTBEAT_INTERVAL
        };
        confirmed_at.elapsed() >= pause || !self.ownership.is_lease_valid()
    }

    /// Builds the job that renews the lease and stores the position.
    fn heartbeat(&mut self) -> DbJob {
        let from = self.last_heartbeat.position;
        let to = self.journaled.position();
        let moved = self.scheduler.take_moved_marks(to);
        DbJob::Heartbeat { owned: self.ownership.owned, from, to, keep: self.executor.rows_to_keep(to), moved }
    }

    fn journal_job(&self, service: &ConsumerService) -> DbJob {
        DbJob::JournalEnd(Some(self.ownership.owned), service.broker.stream.clone())
    }

    fn executor_job(&mut self) -> Option<DbJob> {
        self.executor.job(&self.scheduler).inspect(|_| self.was_last_job_from_executor = true)
    }

    /// Returns the scheduler's next job: a blocked command that is due again, a command, or a scan for due events.
    fn storage_job(&mut self) -> Option<DbJob> {
        if self.stopping && !self.has_writes() {
            None
        } else if self.blocked.is_some() {
            self.blocked.take_if(|blocked| blocked.retry_at <= Instant::now()).map(|blocked| *blocked.job)
        } else if std::mem::take(&mut self.was_last_job_scan) {
            // Alternate, because a scan can have hundreds of pages.
            self.command_job().or_else(|| self.due_scan_job())
        } else {
            self.due_scan_job().or_else(|| self.command_job())
        }
    }

    fn due_scan_job(&mut self) -> Option<DbJob> {
        if !self.scheduler.has_stored() {
            return None;
        }
        let job = self.due_scan.job(self.ownership.owned)?;
        self.was_last_job_scan = true;
        Some(job)
    }

    fn command_job(&mut self) -> Option<DbJob> {
        let mut command = self.scheduler.next_command()?;
        // The scheduler measures time from the takeover. The command needs that date to store the times of failures.
        command.set_epoch(self.ownership.date_of(Time::ZERO));
        self.quick_retries.note(&command);
        // These commands make stored events due, so search for them at once.
        if matches!(command, StorageCommand::Wake | StorageCommand::RetryEarly(_)) {
            self.due_scan.hurry();
        }
        Some(DbJob::Command(self.ownership.owned, command))
    }

    /// Handles the database's reply. Returns false if another process is the owner.
    fn handle_db_reply(&mut self, reply: DbReply) -> bool {
        let sent = self.job.take().map(|job| job.sent).unwrap_or_default();
        self.quick_retries.written();
        match reply {
            DbReply::Heartbeat(position) => {
                self.ownership.confirm(sent);
                self.last_heartbeat = Heartbeat { position, confirmed_at: Instant::now() };
            }
            DbReply::JournalEnd(end) => self.journaled.advance(end, self.now()),
            DbReply::Stored => self.scheduler.on_stored(),
            DbReply::Loaded(results) => self.scheduler.on_loaded(results),
            DbReply::Due(page) => {
                self.due_scan.on_due_page(&page);
                page.keys.iter().for_each(|key| self.scheduler.mark_due(key));
            }
            DbReply::Inventory(page) => {
                page.keys.iter().for_each(|key| self.scheduler.mark_due(key));
                if let Some(rows) = self.due_scan.on_inventory_page(page, self.now().saturating_sub(sent)) {
                    self.scheduler.set_stored_count(rows);
                }
            }
            DbReply::Locked(job) => {
                self.blocked = job.map(|job| BlockedJob { retry_at: Instant::now() + NEXT_TICK_DELAY, job });
            }
            DbReply::NotOwner => return false,
            reply => self.executor.answered(&mut self.scheduler, reply),
        }
        true
    }

    fn progress(&self) -> ProgressSnapshot {
        ProgressSnapshot { read: self.read_state.read(), finished: self.scheduler.done_to() }
    }

    /// Asks for the state of the stream, if there is progress to verify or the last inspection is old.
    fn inspect_stream(&mut self, service: &ConsumerService) {
        let progress = self.progress();
        let last = self.last_inspection;
        let is_needed = progress != last.progress || last.began.elapsed() >= IDLE_INSPECTION_INTERVAL;
        if is_needed && self.pending_inspection.is_none() && !self.stopping {
            self.last_inspection = Inspection { began: Instant::now(), progress };
            let broker = service.broker.clone();
            let checked = self.read_state.checked();
            let response = async move { broker.inspect_ahead(progress.finished, checked, progress.read).await };
            self.pending_inspection = Some(Box::pin(response));
        }
    }

    /// Handles the response to an inspection. If the stream has lost nothing, the position may advance to `progress`.
    fn verify(
        &mut self,
        service: &ConsumerService,
        progress: ProgressSnapshot,
        seen: Result<Seen, Refused>,
    ) -> Result<(), OwnershipEnd> {
        let Some(seen) = self.inspection_result(seen)? else { return Ok(()) };
        same_stream(self.created, progress.finished, &seen).map_err(OwnershipEnd::Gap)?;
        let end = self.read_state.check(progress.read, &seen).map_err(OwnershipEnd::Gap)?;
        self.check_removed(service, &seen)?;
        // `end` is the stream's last message, if no message up to it is left for this consumer to read.
        if let Some(last) = end.filter(|_| !self.holes.has_buffered_messages()) {
            self.scheduler.skip_to(last);
        }
        self.journaled.reached(progress.finished);
        self.may_ask_journal = true;
        Ok(())
    }

    /// Handles the response about jumps in the sequence numbers. Fails if events were lost in them.
    fn verify_holes(&mut self, service: &ConsumerService, check: HoleCheck) -> Result<(), OwnershipEnd> {
        let Some(seen) = self.inspection_result(check.seen)? else { return Ok(()) };
        self.read_state.check_holes(check.read, &seen).map_err(OwnershipEnd::Gap)?;
        self.check_removed(service, &seen)
    }

    /// Unwraps the response to an inspection. A failed request is logged and returns `None`; it is retried later.
    fn inspection_result(&mut self, seen: Result<Seen, Refused>) -> Result<Option<Seen>, OwnershipEnd> {
        match seen {
            Ok(seen) => Ok(Some(seen)),
            Err(Refused::NotFound) => Err(OwnershipEnd::Gap(Gap::Recreated)),
            Err(refused) => {
                let fault = refused.fault("look at the stream");
                if self.failed_inspections.should_log(fault.code, Instant::now().into_std()) {
                    tracing::warn!(
                        target: LOG,
                        code = %fault.code,
                        error = fault.summary(),
                        "the consumer's position cannot advance until NATS responds; retrying"
                    );
                }
                Ok(None)
            }
        }
    }

    /// Fails if the last check has found removed messages, and nobody has accepted their loss.
    fn check_removed(&mut self, service: &ConsumerService, seen: &Seen) -> Result<(), OwnershipEnd> {
        match self.read_state.take_removed().filter(|(_, to)| !service.accepts_removed(self.created, *to)) {
            // Include the removed messages that are still ahead, so that an operator has to decide only once.
            Some((from, to)) => {
                Err(OwnershipEnd::Removed { from, to: seen.removed.iter().map(|(_, to)| *to).fold(to, u64::max) })
            }
            None => Ok(()),
        }
    }
}
