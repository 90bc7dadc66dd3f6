//! One simulated process of a service: its stream reader, its handlers, and its database commands.

use std::sync::Arc;

use waljet_engine::rules::gap::{GapDetector, Seen, same_stream};
use waljet_engine::rules::{
    EventLocation, FailedTry, FailureKind, KeyedScheduler, Opened, Position, Read, Retries, SchedulerLimits,
    StorageCommand, Time,
};
use waljet_stream::{JournalEnd, Journaled};

use super::counts::FaultTally;
use super::database::{ClaimResult, SimDatabase, SimTransaction};
use super::dispatcher::Dispatcher;
use super::stream::{SimMessage, SimStream};
use super::worker_set::SimWorkerSet;

/// Few lanes and short times, so that every limit is reached.
const LIMITS: SchedulerLimits = SchedulerLimits {
    lanes: 4,
    retries: Retries { quick_for: Time::from_millis(200), attempts: 5, ..Retries::DEFAULT },
    queued: 8,
    queued_bytes: 32 << 20,
    window: 12,
};

/// Why a process stops.
#[derive(Debug)]
pub(super) enum ExitReason {
    TakenOver,
    Gap,
}

/// A handler call in progress, with its event.
#[derive(Debug)]
struct RunningHandler {
    key: Arc<str>,
    location: EventLocation,
    message: Arc<SimMessage>,
    /// Set once the event is claimed.
    transaction: Option<SimTransaction>,
}

#[derive(Debug)]
pub(super) struct SimProcess {
    pub(super) epoch: u64,
    created: i64,
    lanes: KeyedScheduler<SimMessage>,
    read_state: GapDetector,
    journaled: Journaled,
    /// The sequence after which the reader continues. It moves back when the reader starts again.
    cursor: u64,
    /// The furthest message that was read, by which the reader recognizes the stream after a restart.
    last: Position,
    /// The stream's number of restarts when the reader last checked it.
    restarts: u32,
    handlers: Vec<RunningHandler>,
    /// Set if the process dispatches its events to workers.
    dispatcher: Option<Dispatcher>,
    /// The last observation of the stream: the last sequence read and the finished position just before it, and what
    /// NATS reported.
    observation: Option<(u64, Position, Seen)>,
    /// A command whose reply got lost: it is sent again.
    unacknowledged: Option<StorageCommand<SimMessage>>,
    pub(super) frozen: bool,
}

impl SimProcess {
    pub(super) fn new(epoch: u64, stream: &SimStream, opened: Opened) -> Self {
        let position = opened.done_to;
        Self {
            epoch,
            created: stream.created,
            last: position,
            restarts: stream.restarts,
            lanes: KeyedScheduler::new(opened, LIMITS),
            read_state: GapDetector::new(position),
            journaled: Journaled::new(position),
            // Start before the position, to fill the window that detects duplicates.
            cursor: position.sequence.saturating_sub(waljet_engine::rules::REMEMBERED),
            handlers: Vec::new(),
            dispatcher: None,
            observation: None,
            unacknowledged: None,
            frozen: false,
        }
    }

    /// Makes the process dispatch its events to workers.
    pub(super) fn dispatching(mut self, database: &SimDatabase, now: Time) -> Self {
        self.dispatcher = Some(Dispatcher::new(self.epoch, &mut self.lanes, database, now));
        self
    }

    /// Runs one step of the dispatcher.
    pub(super) fn dispatch(
        &mut self,
        world: (&SimStream, &mut SimDatabase, &mut SimWorkerSet),
        now: Time,
        random: &mut fastrand::Rng,
    ) {
        if let Some(dispatcher) = &mut self.dispatcher {
            dispatcher.step(&mut self.lanes, world, now, random);
        }
    }

    pub(super) fn check_invariants(&self) {
        match &self.dispatcher {
            Some(dispatcher) => dispatcher.rules.check_invariants(&self.lanes),
            None => self.lanes.check_invariants(),
        }
    }

    pub(super) fn is_idle(&self, stream: &SimStream) -> bool {
        self.lanes.done_to().sequence >= self.cursor && !self.lanes.has_stored() && stream.next(self.cursor).is_none()
    }

    /// Crashes the process, which loses its memory. The database notices that its connections are closed.
    pub(super) fn crash(self, database: &mut SimDatabase) {
        for transaction in self.handlers.iter().filter_map(|handler| handler.transaction) {
            database.roll_back(transaction);
        }
    }

    /// Runs one randomly chosen step. With `chaos`, the step may suffer a fault.
    pub(super) fn step(
        &mut self,
        stream: &SimStream,
        database: &mut SimDatabase,
        now: Time,
        random: &mut fastrand::Rng,
        chaos: bool,
        counts: &mut FaultTally,
    ) -> Result<(), ExitReason> {
        if self.dispatcher.as_ref().is_some_and(Dispatcher::has_left) {
            return Err(ExitReason::TakenOver);
        }
        match random.u8(..10) {
            0..=2 => self.read(stream, now, random, chaos, counts),
            3..=6 if self.dispatcher.is_some() => Ok(()),
            3..=6 => {
                self.start(now);
                self.handle(database, now, random, chaos, counts)
            }
            7 | 8 => self.command(database, now, random, chaos, counts),
            _ => self.heartbeat(stream, database, now),
        }
    }

    /// Reads the next message, if there is room for it. First checks that a restarted stream has lost nothing.
    fn read(
        &mut self,
        stream: &SimStream,
        now: Time,
        random: &mut fastrand::Rng,
        chaos: bool,
        counts: &mut FaultTally,
    ) -> Result<(), ExitReason> {
        if self.restarts != stream.restarts {
            same_stream(self.created, self.last, &stream.seen(self.last)).map_err(|_| ExitReason::Gap)?;
            self.restarts = stream.restarts;
        }
        if chaos && random.u8(..50) == 0 {
            // The reader begins again, and gets messages a second time.
            self.cursor = self.cursor.saturating_sub(random.u64(..5));
        }
        let has_capacity = self.lanes.try_free_capacity(now);
        if !has_capacity
            || self.dispatcher.as_ref().is_some_and(|dispatcher| !dispatcher.rules.wants_message(&self.lanes))
        {
            return Ok(());
        }
        let Some(message) = stream.next(self.cursor) else { return Ok(()) };
        self.cursor = message.position.sequence;
        self.last = if self.cursor > self.last.sequence { message.position } else { self.last };
        if message.position.sequence > self.read_state.read() {
            self.read_state.received(message.position.sequence);
        }
        let read = match &mut self.dispatcher {
            Some(dispatcher) => dispatcher.rules.read(&mut self.lanes, message.arrived(), message.position.stored_at),
            None => self.lanes.accept_message(message.arrived()),
        };
        counts.known += u64::from(read != Read::New);
        Ok(())
    }

    fn start(&mut self, now: Time) {
        if let Some(work) = self.lanes.start_next(now) {
            self.handlers.push(RunningHandler {
                key: work.key,
                location: work.location,
                message: work.message,
                transaction: None,
            });
        }
    }

    /// Takes one handler a step further: it claims its event, or it fails, or it commits.
    fn handle(
        &mut self,
        database: &mut SimDatabase,
        now: Time,
        random: &mut fastrand::Rng,
        chaos: bool,
        counts: &mut FaultTally,
    ) -> Result<(), ExitReason> {
        if self.handlers.is_empty() {
            return Ok(());
        }
        let index = random.usize(..self.handlers.len());
        let handler = &mut self.handlers[index];
        let location = handler.location;
        let event = handler.message.event.unwrap_or_default();
        let key = &handler.key.clone();
        let Some(transaction) = handler.transaction else {
            let transaction = SimTransaction { epoch: self.epoch, task: 0, location };
            match database.begin(transaction) {
                ClaimResult::TakenOver => return Err(ExitReason::TakenOver),
                ClaimResult::Waits => {}
                ClaimResult::New => handler.transaction = Some(transaction),
                ClaimResult::Done => {
                    self.handlers.swap_remove(index);
                    self.lanes.record_success(key, 1);
                }
            }
            return Ok(());
        };
        self.handlers.swap_remove(index);
        // One event in seven cannot be processed until the chaos is over.
        let is_poison = chaos && (event.0 + event.1 as usize).is_multiple_of(7);
        // 0: the handler fails. 1: the server fails. 3: the reply to the commit is lost. Anything else succeeds.
        let dice = if chaos { random.u8(..20) } else { 20 };
        if is_poison || dice < 2 {
            database.roll_back(transaction);
            let failure = if is_poison || dice == 0 { FailureKind::Event } else { FailureKind::Server };
            self.lanes.record_failure(key, FailedTry::new(failure, String::new()), now);
        } else if !database.commit(transaction, event) || dice == 3 {
            counts.lost_replies += 1;
            self.lanes.record_failure(key, FailedTry::new(FailureKind::Server, String::new()), now);
        } else {
            self.lanes.record_success(key, 1);
        }
        Ok(())
    }

    /// Runs the next database command, or else looks for events that have become due.
    fn command(
        &mut self,
        database: &mut SimDatabase,
        now: Time,
        random: &mut fastrand::Rng,
        chaos: bool,
        counts: &mut FaultTally,
    ) -> Result<(), ExitReason> {
        let Some(command) = self.unacknowledged.take().or_else(|| self.lanes.next_command()) else {
            for key in database.due(self.epoch, now) {
                self.lanes.mark_due(&key);
            }
            self.lanes.set_stored_count(database.stored());
            return Ok(());
        };
        if database.is_locked(&command) {
            self.unacknowledged = Some(command);
            return Ok(());
        }
        let loaded = database.perform(self.epoch, &command, now);
        // The command has run, but its reply is lost, so it is sent again.
        if chaos && random.u8(..10) == 0 {
            self.unacknowledged = Some(command);
            return Ok(());
        }
        match command {
            _ if self.epoch != database.epoch => return Err(ExitReason::TakenOver),
            StorageCommand::Store(events) => {
                counts.stored += events.len() as u64;
                self.lanes.on_stored();
            }
            StorageCommand::Postpone(..)
            | StorageCommand::Delete(_)
            | StorageCommand::Wake
            | StorageCommand::RetryEarly(_) => {}
            StorageCommand::Load { .. } => self.lanes.on_loaded(loaded),
        }
        Ok(())
    }

    /// Alternates between observing the stream and advancing the stored position.
    fn heartbeat(&mut self, stream: &SimStream, database: &mut SimDatabase, now: Time) -> Result<(), ExitReason> {
        let Some((read, position, seen)) = self.observation.take() else {
            let position = self.lanes.done_to();
            self.observation = Some((self.read_state.read(), position, stream.seen(position)));
            return Ok(());
        };
        same_stream(self.created, position, &seen).map_err(|_| ExitReason::Gap)?;
        let idle = self.read_state.check(read, &seen).map_err(|_| ExitReason::Gap)?;
        if let Some(last) = idle {
            self.lanes.skip_to(last);
        }
        self.journaled.reached(position);
        self.journaled.advance(stream.journal_end.map(|sequence| JournalEnd { sequence, is_built_in: true }), now);
        let position = self.journaled.position();
        database.move_marks(self.epoch, &self.lanes.take_moved_marks(position));
        let keep = self.dispatcher.as_mut().map(|dispatcher| dispatcher.rules.rows_to_keep(position.sequence));
        if database.heartbeat(self.epoch, position, &keep.unwrap_or_default()) {
            Ok(())
        } else {
            Err(ExitReason::TakenOver)
        }
    }
}
