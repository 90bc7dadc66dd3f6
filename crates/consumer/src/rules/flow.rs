//! Which event may start, and what happens after it.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::mem::take;
use std::sync::Arc;

use super::lane::{Held, Item, Lane, State};
use super::recent::Recent;
use super::retry::Next;
use super::window::Window;
use super::{Arrived, Failure, Loaded, Position, Retries, Ticket, Time, Tried, Tries, Waiting};

/// The most bytes of events that have not started.
const QUEUED_BYTES: usize = 32 << 20;
/// How many events are stored at once, and how many bytes.
const STORED_AT_ONCE: (usize, usize) = (500, 4 << 20);

/// What limits a flow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// How many events are processed at the same time.
    pub(crate) lanes: usize,
    pub(crate) retries: Retries,
    /// The most events in memory that have not started.
    pub(crate) queued: usize,
    /// The most messages after the first unfinished one. The database has a row for each that is finished.
    pub(crate) window: usize,
}

impl Limits {
    /// The limits of memory and tables are the same for all services.
    pub(crate) fn new(lanes: usize, retries: Retries) -> Self {
        Self { lanes, retries, queued: 2_000, window: 20_000 }
    }
}

/// What the database knows when a process becomes the owner.
#[derive(Debug, Default)]
pub(crate) struct Opened {
    /// Everything up to here is finished.
    pub(crate) done_to: Position,
    /// What is finished after it.
    pub(crate) done: HashSet<Position>,
    /// The keys that have stored events.
    pub(crate) held: Vec<Arc<str>>,
}

/// What the database has to do, in this order.
#[derive(Debug)]
pub(crate) enum Command<M> {
    /// Store these events, except those that are finished. Answer with [`Flow::stored`].
    Store(Vec<Waiting<M>>),
    /// Record that a stored event failed again.
    Postpone(i64, Tried),
    /// Read the first stored events of this key. Answer with [`Flow::loaded`].
    Load(Arc<str>),
}

/// An event to process.
#[derive(Debug)]
pub(crate) struct Work<M> {
    pub(crate) ticket: Ticket,
    pub(crate) message: Arc<M>,
}

/// What became of a message that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    /// It will be processed.
    New,
    /// It was processed before.
    Known,
    /// It is a copy by `waljet replay`.
    Ignored,
}

/// The events between the stream and the handlers.
#[derive(Debug)]
pub(crate) struct Flow<M> {
    limits: Limits,
    window: Window,
    recent: Recent,
    /// What an earlier owner has finished and this one has not read yet.
    done: HashSet<Position>,
    lanes: HashMap<Arc<str>, Lane<M>>,
    /// The lanes whose first event can start.
    ready: VecDeque<Arc<str>>,
    /// The lanes whose first event is tried again later.
    paused: BTreeMap<(Time, Ticket), Arc<str>>,
    running: HashMap<Ticket, Arc<str>>,
    /// What has to be stored, in order, and what is being stored.
    to_store: VecDeque<Waiting<M>>,
    storing: Vec<(u64, Arc<str>)>,
    commands: VecDeque<Command<M>>,
    has_stored_last: bool,
    queued_bytes: usize,
    queued: usize,
    succeeded: u64,
    held: usize,
}

impl<M> Flow<M> {
    pub(crate) fn new(opened: Opened, limits: Limits) -> Self {
        let held = opened.held.len();
        let lane = |key| (key, Lane { held: Some(Held::default()), ..Lane::default() });
        Self {
            limits,
            window: Window::new(opened.done_to),
            recent: Recent::default(),
            done: opened.done,
            lanes: opened.held.into_iter().map(lane).collect(),
            ready: VecDeque::new(),
            paused: BTreeMap::new(),
            running: HashMap::new(),
            to_store: VecDeque::new(),
            storing: Vec::new(),
            commands: VecDeque::new(),
            has_stored_last: false,
            queued_bytes: 0,
            queued: 0,
            succeeded: 0,
            held,
        }
    }

    /// Returns the last position up to which everything is finished.
    pub(crate) fn done_to(&self) -> Position {
        self.window.done_to()
    }

    /// Moves the position on to where nothing more has to be read, if everything is finished.
    pub(crate) fn skip_to(&mut self, position: Position) {
        self.window.skip_to(position);
    }

    /// Returns how many events are with handlers.
    pub(crate) fn running(&self) -> usize {
        self.running.len()
    }

    /// Returns whether the database has events that are tried later, or dead letters.
    pub(crate) fn has_stored(&self) -> bool {
        self.held > 0
    }

    /// Returns whether more can be read. If not, events that have failed make room.
    pub(crate) fn make_room(&mut self, now: Time) -> bool {
        let is_full = |flow: &Self| {
            flow.queued >= flow.limits.queued
                || flow.queued_bytes >= QUEUED_BYTES
                || flow.window.len() >= flow.limits.window
        };
        if !is_full(self) {
            return true;
        }
        for ((at, ticket), key) in take(&mut self.paused) {
            let tries = self.lanes.get(&key).and_then(|lane| lane.events.front()).map(|item| item.tries);
            match (ticket, tries) {
                (Ticket::Stream(_), Some(tries)) if tries.attempts > 0 => {
                    let reason = "it failed, and other events needed the room".to_owned();
                    let next = Some(at.saturating_sub(now).max(tries.wait(self.limits.retries)));
                    self.set_aside(&key, Tried { attempts: tries.attempts, next, reason });
                }
                _ => drop(self.paused.insert((at, ticket), key)),
            }
        }
        !is_full(self)
    }

    /// Takes a message from the stream.
    pub(crate) fn read(&mut self, arrived: Arrived<M>) -> Read {
        let sequence = arrived.position.sequence;
        let is_first = self.recent.insert(&arrived.id);
        if !self.window.push(arrived.position) {
            return Read::Known;
        }
        if self.done.remove(&arrived.position) || !is_first || arrived.ignored {
            self.window.finish(sequence);
            return if is_first && arrived.ignored { Read::Ignored } else { Read::Known };
        }
        // Earlier events of the aggregate may have come without its type.
        let key = match arrived.short_key {
            Some(short) if self.lanes.contains_key(&short) => short,
            _ => arrived.key,
        };
        self.queued += 1;
        self.queued_bytes += arrived.size;
        let lane = self.lanes.entry(key.clone()).or_default();
        if let Some(held) = &mut lane.held {
            held.unstored += 1;
            let (position, size, message) = (arrived.position, arrived.size, arrived.message);
            self.to_store.push_back(Waiting { position, key, size, message, tried: None });
            return Read::New;
        }
        let ticket = Ticket::Stream(arrived.position);
        lane.events.push_back(Item { ticket, size: arrived.size, message: arrived.message, tries: Tries::default() });
        self.go_on(&key);
        Read::New
    }

    /// Returns when the next event can start: at once, later, or when something else has happened.
    pub(crate) fn next_start(&self) -> Option<Time> {
        if self.running.len() >= self.limits.lanes {
            return None;
        }
        let paused = self.paused.first_key_value().map(|((at, _), _)| *at);
        if self.ready.is_empty() { paused } else { Some(Time::ZERO) }
    }

    /// Returns the next event to process. Never two of one key at once.
    pub(crate) fn start(&mut self, now: Time) -> Option<Work<M>> {
        while let Some(entry) = self.paused.first_entry().filter(|entry| entry.key().0 <= now) {
            let key = entry.remove();
            if let Some(lane) = self.lanes.get_mut(&key) {
                lane.state = State::Ready;
                self.ready.push_back(key);
            }
        }
        if self.running.len() >= self.limits.lanes {
            return None;
        }
        let key = self.ready.pop_front()?;
        let lane = self.lanes.get_mut(&key)?;
        let item = lane.events.front()?;
        lane.state = State::Running;
        self.running.insert(item.ticket, key);
        Some(Work { ticket: item.ticket, message: item.message.clone() })
    }

    /// The effect of an event is committed, or was before.
    pub(crate) fn succeeded(&mut self, ticket: Ticket) {
        let Some(key) = self.running.remove(&ticket) else { return };
        self.succeeded += 1;
        if let Ticket::Stream(position) = ticket {
            self.window.finish(position.sequence);
        }
        let Some(lane) = self.lanes.get_mut(&key) else { return };
        lane.state = State::Idle;
        if let Some(item) = lane.events.pop_front() {
            self.forget(item.size);
        }
        self.go_on(&key);
    }

    /// An event has no effect yet.
    pub(crate) fn failed(&mut self, ticket: Ticket, failure: Failure, reason: String, now: Time) {
        let Some(key) = self.running.remove(&ticket) else { return };
        let Some(lane) = self.lanes.get_mut(&key) else { return };
        lane.state = State::Idle;
        let Some(item) = lane.events.front_mut() else { return };
        let next = item.tries.failed(failure, now, self.succeeded, self.limits.retries);
        let attempts = item.tries.attempts;
        match next {
            Next::Again(pause) => {
                let at = now + pause;
                lane.state = State::Paused(at);
                self.paused.insert((at, ticket), key);
            }
            Next::Store(pause) => self.set_aside(&key, Tried { attempts, next: Some(pause), reason }),
            Next::Dead => self.set_aside(&key, Tried { attempts, next: None, reason }),
        }
    }

    /// Returns what the database has to do next.
    pub(crate) fn command(&mut self) -> Option<Command<M>> {
        // By turns, so that neither waits for ever.
        let can_store = !self.to_store.is_empty() && self.storing.is_empty();
        self.has_stored_last = can_store && (self.commands.is_empty() || !self.has_stored_last);
        if !self.has_stored_last {
            return self.commands.pop_front();
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(event) = self.to_store.pop_front() {
            bytes += event.size;
            self.storing.push((event.position.sequence, event.key.clone()));
            batch.push(event);
            if batch.len() >= STORED_AT_ONCE.0 || bytes >= STORED_AT_ONCE.1 {
                break;
            }
        }
        self.forget_many(batch.len(), bytes);
        Some(Command::Store(batch))
    }

    /// The events of the last [`Command::Store`] are stored.
    pub(crate) fn stored(&mut self) {
        for (sequence, key) in take(&mut self.storing) {
            self.window.finish(sequence);
            let Some(held) = self.lanes.get_mut(&key).and_then(|lane| lane.held.as_mut()) else { continue };
            held.unstored = held.unstored.saturating_sub(1);
            if held.unstored == 0 && take(&mut held.load_again) {
                self.load(&key);
            }
        }
    }

    /// The time of a stored event has come, or an operator wants it to be tried.
    pub(crate) fn due(&mut self, key: &Arc<str>) {
        if !self.lanes.contains_key(key) {
            self.held += 1;
            self.lanes.insert(key.clone(), Lane { held: Some(Held::default()), ..Lane::default() });
        }
        self.load(key);
    }

    /// Takes the answer to [`Command::Load`].
    pub(crate) fn loaded(&mut self, key: &Arc<str>, loaded: Loaded<M>) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        let Some(held) = &mut lane.held else { return };
        held.loading = false;
        match loaded {
            Loaded::Blocked => {}
            Loaded::Nothing if held.unstored > 0 => held.load_again = true,
            Loaded::Nothing => {
                self.lanes.remove(key);
                self.held -= 1;
            }
            Loaded::Events(events) => {
                for event in events {
                    self.queued += 1;
                    self.queued_bytes += event.size;
                    let (ticket, tries) = (Ticket::Stored(event.row), Tries::stored(event.attempts));
                    lane.events.push_back(Item { ticket, size: event.size, message: event.message, tries });
                }
                self.go_on(key);
            }
        }
    }

    /// Lets the next event of a key start, if it has one.
    fn go_on(&mut self, key: &Arc<str>) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        if lane.state != State::Idle {
            return;
        }
        if !lane.events.is_empty() {
            lane.state = State::Ready;
            self.ready.push_back(key.clone());
        } else if lane.held.is_some() {
            self.load(key);
        } else {
            self.lanes.remove(key);
        }
    }

    fn load(&mut self, key: &Arc<str>) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        let Some(held) = &mut lane.held else { return };
        if lane.events.is_empty() && !held.loading {
            held.loading = true;
            self.commands.push_back(Command::Load(key.clone()));
        }
    }

    /// Lets an event wait in the database, with all that come after it.
    fn set_aside(&mut self, key: &Arc<str>, tried: Tried) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        lane.state = State::Idle;
        if lane.held.is_none() {
            self.held += 1;
        }
        let held = lane.held.get_or_insert_default();
        let mut tried = Some(tried);
        for Item { ticket, size, message, .. } in take(&mut lane.events) {
            match ticket {
                Ticket::Stream(position) => {
                    held.unstored += 1;
                    let waiting = Waiting { position, key: key.clone(), size, message, tried: tried.take() };
                    self.to_store.push_back(waiting);
                }
                // The others of the database are there still.
                Ticket::Stored(row) => {
                    self.queued -= 1;
                    self.queued_bytes -= size;
                    self.commands.extend(tried.take().map(|tried| Command::Postpone(row, tried)));
                }
            }
        }
    }

    fn forget(&mut self, size: usize) {
        self.forget_many(1, size);
    }

    fn forget_many(&mut self, events: usize, bytes: usize) {
        self.queued -= events;
        self.queued_bytes -= bytes;
    }
}
