//! Which event may start, and what happens after it.
//!
//! Each key has a [`Lane`], whose events start one after the other. An event that fails pauses its lane. If it keeps
//! failing, it goes to the database with all later events of its key ([`storage`]), and the lane is *held* until the
//! database has none left. The stream's position moves on over the events that are done or stored ([`Window`]). Memory
//! is limited, so lanes that are in the way are stored early ([`room`]).

mod room;
mod storage;

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::mem::take;
use std::sync::Arc;

use self::room::Amount;
pub(crate) use self::storage::{Command, NO_HANDLER};
use super::lane::{Held, Item, Lane, State};
use super::ready::Ready;
use super::recent::Recent;
use super::retry::Next;
use super::window::Window;
use super::{Arrived, Failure, Place, Position, Retries, Time, Tried, Tries, Waiting};

/// With so many bytes of events in memory, nothing more is read.
const QUEUED_BYTES: usize = 32 << 20;

/// What limits a flow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// How many events are processed at the same time.
    pub(crate) lanes: usize,
    pub(crate) retries: Retries,
    /// With so many events in memory that have not started, nothing more is read. Stored events are loaded up to half
    /// of this, however many there are of the stream, so that neither kind can keep the other out.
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

/// An event to process.
#[derive(Debug)]
pub(crate) struct Work<M> {
    pub(crate) key: Arc<str>,
    pub(crate) place: Place,
    pub(crate) kind: Arc<str>,
    /// The first one is 1.
    pub(crate) attempt: u32,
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
    pub(crate) limits: Limits,
    window: Window,
    recent: Recent,
    /// What an earlier owner has finished and this one has not read yet.
    done: HashSet<Position>,
    lanes: HashMap<Arc<str>, Lane<M>>,
    ready: Ready,
    /// The lanes whose first event is tried again later.
    paused: BTreeSet<(Time, Arc<str>)>,
    /// What has to be stored, in order, and what is being stored.
    to_store: VecDeque<Waiting<M>>,
    storing: Vec<(u64, Arc<str>)>,
    commands: VecDeque<Command<M>>,
    has_stored_last: bool,
    /// The lanes whose stored events wait for room in memory, and the stored events there that have not started.
    to_load: VecDeque<Arc<str>>,
    loaded: Amount,
    /// When [`Flow::make_room`] next looks for events that are in the way.
    next_eviction: Time,
    /// The events in memory, and how many of them are with handlers.
    events: usize,
    running: usize,
    bytes: usize,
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
            ready: Ready::default(),
            paused: BTreeSet::new(),
            to_store: VecDeque::new(),
            storing: Vec::new(),
            commands: VecDeque::new(),
            has_stored_last: false,
            to_load: VecDeque::new(),
            loaded: Amount::default(),
            next_eviction: Time::ZERO,
            events: 0,
            running: 0,
            bytes: 0,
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
        self.running
    }

    /// Returns how many events of the stream are in memory and have not started.
    pub(crate) fn waiting_from_stream(&self) -> usize {
        self.events - self.running - self.loaded.events
    }

    /// Returns how many lanes have an event that can start.
    pub(crate) fn ready_lanes(&self) -> usize {
        self.ready.len()
    }

    /// Returns whether the database has events that are tried later, or dead letters.
    pub(crate) fn has_stored(&self) -> bool {
        self.held > 0
    }

    /// Returns whether nothing more can be read.
    pub(crate) fn is_full(&self) -> bool {
        self.events - self.running + self.to_load.len() >= self.limits.queued
            || self.bytes >= QUEUED_BYTES
            || self.window.len() >= self.limits.window
    }

    /// Takes a message from the stream.
    pub(crate) fn read(&mut self, arrived: Arrived<M>) -> Read {
        let read = self.admit(&arrived);
        if read == Read::New {
            self.enqueue(arrived);
        }
        read
    }

    /// Puts a message into the window. A new one holds back the position until it is enqueued or passed over.
    pub(crate) fn admit(&mut self, arrived: &Arrived<M>) -> Read {
        let is_first = self.recent.insert(&arrived.id);
        if !self.window.push(arrived.position) {
            return Read::Known;
        }
        if self.done.remove(&arrived.position) || !is_first || arrived.ignored {
            self.pass_over(arrived.position);
            return if is_first && arrived.ignored { Read::Ignored } else { Read::Known };
        }
        Read::New
    }

    /// A message needs no handler.
    pub(crate) fn pass_over(&mut self, position: Position) {
        self.window.finish(position.sequence);
    }

    /// Puts a new event at the end of its lane.
    pub(crate) fn enqueue(&mut self, arrived: Arrived<M>) {
        let Arrived { position, key, short_key, kind, size, message, .. } = arrived;
        // Earlier events of the aggregate may have come without its type.
        let key = short_key.filter(|short| self.lanes.contains_key(short)).unwrap_or(key);
        self.events += 1;
        self.bytes += size;
        let lane = self.lanes.entry(key.clone()).or_default();
        if let Some(held) = &mut lane.held {
            held.unstored += 1;
            self.to_store.push_back(Waiting { position, key, size, message, tried: None });
            return;
        }
        let (place, tries) = (Place::Stream(position), Tries::default());
        lane.events.push_back(Item { place, kind, size, message, tries, is_single: false });
        self.go_on(&key);
    }

    /// Returns when the next event can start: at once, later, or when something else has happened.
    pub(crate) fn next_start(&self) -> Option<Time> {
        let next = if self.ready.is_empty() { self.next_resumption() } else { Some(Time::ZERO) };
        next.filter(|_| self.running < self.limits.lanes)
    }

    /// Returns when the next pause ends.
    pub(crate) fn next_resumption(&self) -> Option<Time> {
        self.paused.first().map(|(at, _)| *at)
    }

    /// Returns the next event to process. Never two of one key at once.
    pub(crate) fn start(&mut self, now: Time) -> Option<Work<M>> {
        self.resume(now);
        let key = self.ready.first().filter(|_| self.running < self.limits.lanes)?.clone();
        self.start_run(&key, 1).pop()
    }

    /// Ends the pauses whose time is over.
    pub(crate) fn resume(&mut self, now: Time) {
        while let Some(key) = self.paused.first().filter(|(at, _)| *at <= now).map(|(_, key)| key.clone()) {
            self.make_idle(&key);
            self.go_on(&key);
        }
    }

    /// Returns the types of the events that can start, beginning with the one that has waited longest.
    pub(crate) fn ready_kinds(&self) -> Vec<Arc<str>> {
        self.ready.kinds()
    }

    /// Returns one of the lanes whose first event has this type and can start.
    pub(crate) fn ready_lane(&self, kind: &str, index: usize) -> Option<(&Arc<str>, &VecDeque<Item<M>>)> {
        let key = self.ready.get(kind, index)?;
        Some((key, &self.lanes.get(key)?.events))
    }

    /// Returns the first event of a lane.
    pub(crate) fn first(&self, key: &str) -> Option<&Item<M>> {
        self.lanes.get(key)?.events.front()
    }

    /// Starts the first events of a lane that is ready, for one transaction.
    pub(crate) fn start_run(&mut self, key: &Arc<str>, events: usize) -> Vec<Work<M>> {
        let Some(lane) = self.make_idle(key) else { return Vec::new() };
        let work = |item: &Item<M>| Work {
            key: key.clone(),
            place: item.place,
            kind: item.kind.clone(),
            attempt: item.tries.attempts + 1,
            message: item.message.clone(),
        };
        let run: Vec<_> = lane.events.iter().take(events).map(work).collect();
        lane.state = State::Running(run.len());
        let started = Amount::of_stored(lane.events.iter().take(events));
        self.loaded -= started;
        self.running += run.len();
        run
    }

    /// Lets none of the running events of a lane be in a batch again.
    pub(crate) fn split_run(&mut self, key: &str) {
        if let Some(Lane { state: State::Running(run), events, .. }) = self.lanes.get_mut(key) {
            events.iter_mut().take(*run).for_each(|item| item.is_single = true);
        }
    }

    /// The effects of so many of the running events of a lane are committed. The others start again, without an
    /// attempt.
    pub(crate) fn succeeded(&mut self, key: &Arc<str>, events: usize) {
        self.succeeded += events as u64;
        self.remove_first(key, events);
    }

    /// The running events of a lane have had no effect. They start again, without an attempt.
    pub(crate) fn start_again(&mut self, key: &Arc<str>) {
        self.remove_first(key, 0);
    }

    /// The first event of a lane has no effect yet.
    pub(crate) fn failed(&mut self, key: &Arc<str>, failure: Failure, reason: String, now: Time) {
        let (succeeded, retries) = (self.succeeded, self.limits.retries);
        let Some(lane) = self.make_idle(key) else { return };
        let Some(item) = lane.events.front_mut() else { return };
        let next = item.tries.failed(failure, now, succeeded, retries);
        let attempts = item.tries.attempts;
        match next {
            Next::Again(pause) => {
                lane.state = State::Paused(now + pause);
                self.paused.insert((now + pause, key.clone()));
            }
            Next::Store(pause) => self.set_aside(key, Tried { attempts, next: Some(pause), reason }),
            Next::Dead => self.set_aside(key, Tried { attempts, next: None, reason }),
        }
    }

    fn remove_first(&mut self, key: &Arc<str>, events: usize) {
        self.make_idle(key);
        let Some(lane) = self.lanes.get_mut(key) else { return };
        self.loaded -= Amount::of_stored(lane.events.iter().take(events));
        for item in lane.events.drain(..events.min(lane.events.len())) {
            self.events -= 1;
            self.bytes -= item.size;
            if let Place::Stream(position) = item.place {
                self.window.finish(position.sequence);
            }
        }
        if take(&mut lane.is_in_the_way) && !lane.events.is_empty() {
            self.move_out_of_the_way(key);
        } else {
            self.go_on(key);
        }
    }

    /// Ends whatever happens in a lane. The caller decides what happens next.
    fn make_idle(&mut self, key: &Arc<str>) -> Option<&mut Lane<M>> {
        let lane = self.lanes.get_mut(key)?;
        match take(&mut lane.state) {
            State::Idle => {}
            State::Ready => self.ready.remove(&lane.events.front()?.kind, key),
            State::Running(events) => {
                self.running -= events;
                self.loaded += Amount::of_stored(lane.events.iter().take(events));
            }
            State::Paused(at) => drop(self.paused.remove(&(at, key.clone()))),
        }
        Some(lane)
    }

    /// Lets the next event of a key start, if it has one.
    fn go_on(&mut self, key: &Arc<str>) {
        let Some(lane) = self.lanes.get_mut(key).filter(|lane| lane.state == State::Idle) else { return };
        if let Some(first) = lane.events.front() {
            lane.state = State::Ready;
            self.ready.push(&first.kind, key.clone());
        } else if lane.held.is_some() {
            self.load(key);
        } else {
            self.lanes.remove(key);
        }
    }
}
