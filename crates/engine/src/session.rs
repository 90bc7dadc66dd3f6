//! One process as the owner: from the first message to the end of the ownership.
//!
//! One loop connects four things: the reader of the stream, the [`Flow`], the [`Outlet`], and the database. The
//! database does one [`Job`] at a time. The heartbeat comes first, and the jobs of flow and outlet take turns.
//!
//! A message reaches the flow only when nothing before it is missing: see [`holes`].
//!
//! The position moves on in four steps, so that it passes no message that the stream has lost, or that a restore moves:
//!
//! 1. The flow has finished everything up to a position.
//! 2. An inspection of the stream shows that nothing is missing up to there.
//! 3. The journal has reached it, if this database has one (`journaled`). No event waits for that.
//! 4. A heartbeat writes it to the database (`last_heartbeat`). The next owner begins there.

mod holes;
mod last_position;
mod quick_retries;
mod search;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use waljet_fault::{Fault, Repeats};
use waljet_stream::{Event, Journaled, Message, Refused};

use self::holes::{HoleCheck, Holes};
use self::quick_retries::QuickRetries;
use self::search::Search;
use crate::LOG;
use crate::database::Takeover;
use crate::hints::Situation;
use crate::keeper::{Job, Reply};
use crate::outlet::{End, Outlet};
use crate::ownership::Ownership;
use crate::rules::gap::{Gap, Reading, Seen, same_stream};
use crate::rules::{Arrived, Command, Flow, Position, REMEMBERED, Read, Time};
use crate::service::{Service, stopped};
use crate::ticks;

/// How often the position moves on.
const TICK: Duration = Duration::from_secs(1);
/// A pause that is over at the next tick. It begins just after one, and an idle owner wakes up only for ticks.
const UNTIL_TICK: Duration = Duration::from_millis(900);
/// How often the database hears of the owner while nothing happens: at every third tick.
const HEARTBEAT: Duration = Duration::from_secs(2).saturating_add(UNTIL_TICK);
/// The same while a [renewal](crate::renewal) keeps the lease. A heartbeat also tests the owner's own connection, and
/// deletes old records of discarded events.
const HEARTBEAT_BESIDE_RENEWALS: Duration = Duration::from_secs(60);
/// How often the stream is looked at while nothing happens.
const IDLE: Duration = Duration::from_secs(5);
/// Messages between the reader and the rules.
const READ_AHEAD: usize = 500;

/// What the reader and the flow had reached at one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Progress {
    /// The sequence of the last message that was read.
    read: u64,
    /// Everything up to here was finished.
    finished: Position,
}

/// A request for the state of the stream. Its answer can verify only the progress that was made before it.
#[derive(Clone, Copy)]
struct Inspection {
    began: Instant,
    progress: Progress,
}

/// What the database has confirmed.
#[derive(Clone, Copy)]
struct Heartbeat {
    position: Position,
    confirmed_at: Instant,
}

/// The job that the database is doing.
struct RunningJob {
    sent: Time,
    reply: BoxFuture<'static, Result<Reply, Fault>>,
}

/// A command that found a row locked. The later commands wait for it.
struct BlockedJob {
    retry_at: Instant,
    job: Box<Job>,
}

pub(crate) struct Session<O> {
    flow: Flow<Event>,
    outlet: O,
    reading: Reading,
    holes: Holes,
    ownership: Arc<Ownership>,
    messages: mpsc::Receiver<Result<(Position, Event), Gap>>,
    /// When the stream was created, which tells it from a later one with the same name.
    created: i64,
    /// The position for the next heartbeat.
    journaled: Journaled,
    /// Whether a tick or an inspection has come since the end of the journal was read.
    may_ask_journal: bool,
    last_heartbeat: Heartbeat,
    search: Search,
    quick_retries: QuickRetries,
    /// Whether the search has had the last job about stored events.
    has_searched_last: bool,
    job: Option<RunningJob>,
    blocked: Option<BlockedJob>,
    /// Whether the outlet has had the last job.
    has_served_outlet: bool,
    last_inspection: Inspection,
    /// The answer to the last inspection, until it has arrived.
    inspecting: Option<BoxFuture<'static, Result<Seen, Refused>>>,
    failed_inspections: Repeats,
    stopping: bool,
    has_logged_copies: bool,
}

/// Waits for what is under way, if anything is.
pub async fn ready<T>(under_way: Option<&mut BoxFuture<'static, T>>) -> T {
    match under_way {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

impl<O: Outlet> Session<O> {
    pub(crate) fn new(
        service: &Service,
        ownership: Arc<Ownership>,
        takeover: &Takeover,
        (flow, outlet): (Flow<Event>, O),
    ) -> Self {
        let since = ownership.since;
        let (sender, messages) = mpsc::channel(READ_AHEAD);
        // A few messages before the position, whose ids are remembered. It ends when nobody takes its messages any
        // more.
        let broker = service.broker.clone().with_only_ids_to(takeover.position.sequence);
        let after = takeover.position.sequence.saturating_sub(REMEMBERED);
        let stream = broker.stream.clone();
        let convert = move |message: Message| (message.position, Event::new(message, &stream).detached());
        tokio::spawn(broker.read(takeover.created, takeover.position, after, sender, convert));
        Self {
            flow,
            outlet,
            reading: Reading::new(takeover.position),
            holes: Holes::new(),
            ownership,
            messages,
            created: takeover.created,
            journaled: Journaled::new(takeover.position),
            may_ask_journal: false,
            last_heartbeat: Heartbeat { position: takeover.position, confirmed_at: since },
            search: Search::new(since),
            quick_retries: QuickRetries::default(),
            has_searched_last: false,
            job: None,
            blocked: None,
            has_served_outlet: false,
            last_inspection: Inspection { began: since, progress: Progress { read: 0, finished: takeover.position } },
            inspecting: None,
            failed_inspections: Repeats::default(),
            stopping: false,
            has_logged_copies: false,
        }
    }

    fn now(&self) -> Time {
        self.ownership.since.elapsed()
    }

    /// Runs until the service stops, another process takes over, or events may be missing.
    pub(crate) async fn run(mut self, service: &mut Service) -> Result<End, Fault> {
        let end = Box::pin(self.serve(service)).await?;
        // A job that is dropped closes the owner's connection, which is still needed to record where it has stopped.
        if let (End::Removed { .. } | End::UnsureType(_), Some(job)) = (&end, &mut self.job) {
            let _ = timeout(TICK, &mut job.reply).await;
        }
        Ok(end)
    }

    async fn serve(&mut self, service: &mut Service) -> Result<End, Fault> {
        let mut tick = ticks(TICK);
        loop {
            if self.stopping && self.outlet.is_drained(&self.flow) && self.job.is_none() && !self.has_writes() {
                return Ok(self.finish(service).await);
            }
            self.admit_messages(service);
            self.holes.begin_check(&self.reading, &service.broker);
            let may_start = !self.stopping && self.ownership.holds();
            self.outlet.start(&mut self.flow, may_start);
            let can_read = self.can_read();
            if can_read && self.holes.can_pop(&self.reading) {
                // The events that have just started have made room.
                continue;
            }
            self.next_job(service);
            tokio::select! {
                waited = self.outlet.wait(&mut self.flow, may_start) => {
                    if let Err(end) = waited {
                        return Ok(end);
                    }
                }
                Some(message) = self.messages.recv(), if can_read && !self.holes.is_full() => {
                    if let Err(gap) = self.read_all(message, service) {
                        return Ok(End::Gap(gap));
                    }
                }
                check = self.holes.answer() => {
                    if let Err(end) = self.verify_holes(service, check) {
                        return Ok(end);
                    }
                }
                reply = ready(self.job.as_mut().map(|job| &mut job.reply)) => {
                    if !self.answered(reply?) {
                        return Ok(End::TakenOver);
                    }
                }
                seen = ready(self.inspecting.as_mut()) => {
                    self.inspecting = None;
                    if let Err(end) = self.verify(service, self.last_inspection.progress, seen) {
                        return Ok(end);
                    }
                }
                Some(key) = self.quick_retries.next() => self.flow.due(&key),
                _ = tick.tick() => {
                    self.inspect_stream(service);
                    self.may_ask_journal |= self.inspecting.is_none();
                }
                () = stopped(&mut service.stop), if !self.stopping => {
                    self.stopping = true;
                    self.outlet.stop();
                }
            }
        }
    }

    /// Returns whether something is still to be written before a stop, such as the time that a handler has asked for.
    fn has_writes(&self) -> bool {
        self.blocked.is_none() && self.flow.has_writes()
    }

    fn can_read(&mut self) -> bool {
        !self.stopping && self.flow.make_room(self.now()) && self.outlet.wants_message(&self.flow)
    }

    /// Takes a message and those that have arrived with it, so that they can share a batch.
    fn read_all(&mut self, first: Result<(Position, Event), Gap>, service: &Service) -> Result<(), Gap> {
        let mut next = Some(first);
        while let Some((position, event)) = next.transpose()? {
            if position.sequence > self.reading.read() {
                self.reading.received(position.sequence);
            }
            if self.holes.holds_messages() || position.sequence > self.reading.checked() {
                self.holes.push(position, event);
            } else {
                self.read(position, event, service);
            }
            next = (self.can_read() && !self.holes.is_full()).then(|| self.messages.try_recv().ok()).flatten();
        }
        Ok(())
    }

    /// Takes the messages that have waited for the check of a hole, as far as there is room.
    fn admit_messages(&mut self, service: &Service) {
        while self.holes.can_pop(&self.reading)
            && self.can_read()
            && let Some((position, event)) = self.holes.pop()
        {
            self.read(position, event, service);
        }
    }

    fn read(&mut self, position: Position, event: Event, service: &Service) {
        let arrived = Arrived::of_event(position, event, &service.replays);
        let is_copy = arrived.ignored && arrived.message.replay().is_some();
        let read = self.outlet.read(&mut self.flow, arrived);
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

    /// Gives the database something to do, if it does nothing.
    fn next_job(&mut self, service: &Service) {
        if self.job.is_some() {
            return;
        }
        let job = if self.is_heartbeat_due() {
            Some(self.heartbeat())
        } else if std::mem::take(&mut self.may_ask_journal) && self.journaled.is_behind() {
            Some(self.journal_job(service))
        } else if std::mem::take(&mut self.has_served_outlet) {
            // By turns, so that neither waits for ever.
            self.storage_job().or_else(|| self.outlet_job())
        } else {
            self.outlet_job().or_else(|| self.storage_job())
        };
        self.ownership.set_has_job(job.is_some());
        self.job = job.map(|job| RunningJob { sent: self.now(), reply: Box::pin(service.keeper.clone().perform(job)) });
    }

    fn is_heartbeat_due(&self) -> bool {
        let Heartbeat { position, confirmed_at } = self.last_heartbeat;
        let pause = if self.journaled.position().sequence > position.sequence {
            TICK / 2
        } else if self.ownership.lease_age() < HEARTBEAT {
            HEARTBEAT_BESIDE_RENEWALS
        } else {
            HEARTBEAT
        };
        confirmed_at.elapsed() >= pause || !self.ownership.holds()
    }

    fn heartbeat(&mut self) -> Job {
        let from = self.last_heartbeat.position;
        let to = self.journaled.position();
        let moved = self.flow.take_moved_marks(to);
        Job::Heartbeat { owned: self.ownership.owned, from, to, keep: self.outlet.rows_to_keep(to), moved }
    }

    fn journal_job(&self, service: &Service) -> Job {
        Job::JournalEnd(Some(self.ownership.owned), service.broker.stream.clone())
    }

    fn outlet_job(&mut self) -> Option<Job> {
        self.outlet.job(&self.flow).inspect(|_| self.has_served_outlet = true)
    }

    fn storage_job(&mut self) -> Option<Job> {
        if self.stopping && !self.has_writes() {
            None
        } else if self.blocked.is_some() {
            self.blocked.take_if(|blocked| blocked.retry_at <= Instant::now()).map(|blocked| *blocked.job)
        } else if std::mem::take(&mut self.has_searched_last) {
            // By turns, since a search can have hundreds of pages.
            self.command_job().or_else(|| self.search_job())
        } else {
            self.search_job().or_else(|| self.command_job())
        }
    }

    fn search_job(&mut self) -> Option<Job> {
        let job = self.flow.has_stored().then(|| self.search.job(self.ownership.owned)).flatten();
        job.inspect(|_| self.has_searched_last = true)
    }

    fn command_job(&mut self) -> Option<Job> {
        let mut command = self.flow.command()?;
        command.set_epoch(self.ownership.date_of(Time::ZERO));
        self.quick_retries.note(&command);
        if matches!(command, Command::Wake | Command::RetryEarly(_)) {
            self.search.hurry();
        }
        Some(Job::Command(self.ownership.owned, command))
    }

    /// Takes the database's answer. Returns false if there is another owner.
    fn answered(&mut self, reply: Reply) -> bool {
        let sent = self.job.take().map(|job| job.sent).unwrap_or_default();
        self.quick_retries.written();
        match reply {
            Reply::Heartbeat(position) => {
                self.ownership.confirm(sent);
                self.last_heartbeat = Heartbeat { position, confirmed_at: Instant::now() };
            }
            Reply::JournalEnd(end) => self.journaled.advance(end, self.now()),
            Reply::Stored => self.flow.stored(),
            Reply::Loaded(answers) => self.flow.loaded(answers),
            Reply::Due(page) => {
                self.search.found(&page);
                page.keys.iter().for_each(|key| self.flow.due(key));
            }
            Reply::Inventory(page) => {
                page.keys.iter().for_each(|key| self.flow.due(key));
                if let Some(rows) = self.search.counted(page, self.now().saturating_sub(sent)) {
                    self.flow.counted(rows);
                }
            }
            Reply::Locked(job) => {
                self.blocked = job.map(|job| BlockedJob { retry_at: Instant::now() + UNTIL_TICK, job });
            }
            Reply::NotOwner => return false,
            reply => self.outlet.answered(&mut self.flow, reply),
        }
        true
    }

    fn progress(&self) -> Progress {
        Progress { read: self.reading.read(), finished: self.flow.done_to() }
    }

    /// Asks for the state of the stream, if there is progress to verify or the last inspection is old.
    fn inspect_stream(&mut self, service: &Service) {
        let progress = self.progress();
        let last = self.last_inspection;
        let is_needed = progress != last.progress || last.began.elapsed() >= IDLE;
        if is_needed && self.inspecting.is_none() && !self.stopping {
            self.last_inspection = Inspection { began: Instant::now(), progress };
            let broker = service.broker.clone();
            let checked = self.reading.checked();
            let answer = async move { broker.inspect_ahead(progress.finished, checked, progress.read).await };
            self.inspecting = Some(Box::pin(answer));
        }
    }

    /// Takes the answer to an inspection. If the stream has lost nothing, the position may follow the progress.
    fn verify(&mut self, service: &Service, progress: Progress, seen: Result<Seen, Refused>) -> Result<(), End> {
        let Some(seen) = self.answer_of(seen)? else { return Ok(()) };
        same_stream(self.created, progress.finished, &seen).map_err(End::Gap)?;
        let end = self.reading.check(progress.read, &seen).map_err(End::Gap)?;
        self.check_removed(service, &seen)?;
        if let Some(last) = end.filter(|_| !self.holes.holds_messages()) {
            self.flow.skip_to(last);
        }
        self.journaled.reached(progress.finished);
        self.may_ask_journal = true;
        Ok(())
    }

    fn verify_holes(&mut self, service: &Service, check: HoleCheck) -> Result<(), End> {
        let Some(seen) = self.answer_of(check.seen)? else { return Ok(()) };
        self.reading.check_holes(check.read, &seen).map_err(End::Gap)?;
        self.check_removed(service, &seen)
    }

    /// Returns what the stream has said. If it has not answered, that is logged, and it is asked again later.
    fn answer_of(&mut self, seen: Result<Seen, Refused>) -> Result<Option<Seen>, End> {
        match seen {
            Ok(seen) => Ok(Some(seen)),
            Err(Refused::NotFound) => Err(End::Gap(Gap::Recreated)),
            Err(refused) => {
                let fault = refused.fault("look at the stream");
                if self.failed_inspections.should_log(fault.code, Instant::now().into_std()) {
                    tracing::warn!(
                        target: LOG,
                        code = %fault.code,
                        error = fault.summary(),
                        "the position does not move on"
                    );
                }
                Ok(None)
            }
        }
    }

    /// Fails if the last check has found removed messages, and nobody has accepted their loss.
    fn check_removed(&mut self, service: &Service, seen: &Seen) -> Result<(), End> {
        match self.reading.take_removed().filter(|(_, to)| !service.accepts_removed(self.created, *to)) {
            // With those that are still ahead, so that an operator has to decide only once.
            Some((from, to)) => {
                Err(End::Removed { from, to: seen.removed.iter().map(|(_, to)| *to).fold(to, u64::max) })
            }
            None => Ok(()),
        }
    }
}
