//! A per-key FIFO scheduler: it decides which event may start, and what happens after a success or a failure.
//!
//! Each key (an aggregate) has a [`Lane`], a queue whose events run one after another. A failed event pauses its lane.
//! If the event keeps failing, it is moved to the database with all later events of its key ([`storage`]), and the key
//! is *held* until the database has none left. The consumer's position advances over the events that are done or stored
//! ([`Window`]). Memory is bounded: a full scheduler stops the reader, and spills lanes that block others to the
//! database ([`backpressure`]). Spilled lanes keep their position in their queue ([`backlog`]).
//!
//! An event leaves the scheduler permanently in four ways: [`KeyedScheduler::record_success`],
//! [`KeyedScheduler::pass_over`], [`KeyedScheduler::discard_first`] and [`skipping`]. Code that only decides when
//! events start gets a [`SchedulerView`], which offers none of the four.

mod backfill;
mod backlog;
mod backpressure;
mod invariants;
mod loading;
mod passing;
mod schedule;
mod sharing;
mod skipping;
mod storage;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem::take;
use std::sync::Arc;

use waljet_stream::EventKey;

use self::backlog::QueueOrder;
use self::backpressure::MemoryUsage;
use self::loading::Loads;
use self::passing::passed_aggregate;
pub use self::schedule::SchedulerView;
use self::storage::StoringEvent;
pub use self::storage::{EarlyRetry, StorageCommand};
use super::lane::{Item, Lane, LaneState, StoredKeyState};
use super::marks::{IdHash, Marks, MovedMark};
use super::queues::Queues;
use super::recent::Recent;
use super::retry::{FailureContext, FailureKind, RetryDecision};
use super::window::Window;
use super::{Arrived, AttemptCounts, EventLocation, EventToStore, FailedTry, OnDead, Position, QueueId, Retries, Time};

/// The concurrency, retry and memory limits of a scheduler.
#[derive(Clone, Copy, Debug)]
pub struct SchedulerLimits {
    /// How many events are processed at the same time.
    pub lanes: usize,
    /// How often and for how long an event is tried.
    pub retries: Retries,
    /// Reading stops when this many events in memory have not started. Stored events are loaded up to half of this
    /// limit, regardless of the events from the stream, so that neither kind can starve the other.
    pub queued: usize,
    /// Reading stops when the events in memory have this many bytes.
    pub queued_bytes: usize,
    /// The maximum number of messages after the first unfinished one. The database has a row for each of them that is
    /// finished.
    pub window: usize,
}

impl SchedulerLimits {
    /// Returns the default limits for memory and tables.
    pub fn new(lanes: usize, retries: Retries) -> Self {
        Self { lanes, retries, queued: 2_000, queued_bytes: 32 << 20, window: 20_000 }
    }
}

/// The state that a new owner reads from the database.
#[derive(Debug, Default)]
pub struct Opened {
    /// Everything up to here is finished.
    pub done_to: Position,
    /// The finished events after `done_to`.
    pub done: HashSet<Position>,
    /// The entries of `done` that also apply if their events are republished at other sequences, by event id.
    pub done_ids: BTreeMap<IdHash, Position>,
    /// The keys that have stored events.
    pub held: Vec<Arc<str>>,
}

/// An event to process.
#[derive(Debug)]
pub struct Work<M> {
    /// The ordering key: aggregate type and id.
    pub key: Arc<str>,
    /// Where the event is kept until it is done.
    pub location: EventLocation,
    /// The event's type, such as `order.created`.
    pub kind: Arc<str>,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// Whether the event becomes a dead letter if this attempt fails.
    pub is_last_attempt: bool,
    /// The event itself. The rules do not look into it.
    pub message: Arc<M>,
}

/// How the scheduler has classified a message from the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Read {
    /// The event will be processed.
    New,
    /// The message is a duplicate, or its event was already processed.
    Known,
    /// The message is a marker, or a copy from a `waljet replay` that the consumer has not accepted.
    Ignored,
}

/// Queues the events between the stream and the handlers, in order for each key.
#[derive(Debug)]
pub struct KeyedScheduler<M> {
    /// The scheduler's limits. A dispatcher updates the number of attempts when the declaration changes.
    pub limits: SchedulerLimits,
    /// Returns whether a message is a run of a repeating timer.
    pub(crate) is_scheduled_run: fn(&M) -> bool,
    window: Window,
    recent: Recent,
    /// The events that an earlier owner (a process that ran this consumer) has finished, and this one has not read yet.
    done: Marks,
    lanes: HashMap<Arc<str>, Lane<M>>,
    /// The keys that have events in the database.
    held: HashMap<Arc<str>, StoredKeyState>,
    /// The aggregates of the [passed](passing) dead letters that are running.
    retrying_aggregates: HashSet<String>,
    /// The run queues. `waiting` has the keys whose first event could start, whether it is in memory or only in the
    /// database. `ready` is the subset that has this event in memory.
    waiting: Queues,
    ready: Queues,
    /// The queues in which a lane has become ready, or has stopped being ready. `None` until a caller first asks for
    /// them.
    changed_queues: Option<BTreeSet<QueueId>>,
    queue_order: QueueOrder,
    /// The lanes whose first event is retried later, each with the end of its pause.
    paused: BTreeSet<(Time, Arc<str>)>,
    /// The events to store, in order. A skipped event does not block its key.
    to_store: VecDeque<EventToStore<M>>,
    /// The batch that the database is writing now.
    storing: Vec<StoringEvent>,
    commands: VecDeque<StorageCommand<M>>,
    /// Whether the last command was a `Store`, so that another kind comes next.
    was_last_command_store: bool,
    /// The approximate number of stored events, including those that are still being written.
    stored_events: usize,
    loads: Loads,
    /// The stored events in memory that have not started.
    loaded: MemoryUsage,
    /// Whether events were stored or loaded since [`SchedulerView::take_change`].
    has_changed: bool,
    /// When [`KeyedScheduler::try_free_capacity`] next looks for lanes to evict.
    next_eviction: Time,
    /// The events in memory, and how many of them are with handlers.
    events: usize,
    running: usize,
    /// The size of the events in memory.
    bytes: usize,
    succeeded: u64,
    attempts: AttemptCounts,
}

impl<M> KeyedScheduler<M> {
    /// Creates a scheduler from the state in the database.
    pub fn new(opened: Opened, limits: SchedulerLimits) -> Self {
        Self {
            limits,
            is_scheduled_run: |_| false,
            window: Window::new(opened.done_to),
            recent: Recent::default(),
            done: Marks::new(opened.done, opened.done_ids),
            lanes: HashMap::new(),
            stored_events: opened.held.len(),
            held: opened.held.into_iter().map(|key| (key, StoredKeyState::default())).collect(),
            retrying_aggregates: HashSet::new(),
            waiting: Queues::default(),
            ready: Queues::default(),
            changed_queues: None,
            queue_order: QueueOrder::default(),
            paused: BTreeSet::new(),
            to_store: VecDeque::new(),
            storing: Vec::new(),
            commands: VecDeque::new(),
            was_last_command_store: false,
            loads: Loads::default(),
            loaded: MemoryUsage::default(),
            has_changed: false,
            next_eviction: Time::ZERO,
            events: 0,
            running: 0,
            bytes: 0,
            succeeded: 0,
            attempts: AttemptCounts::default(),
        }
    }

    /// Returns a restricted view for code that only decides when events start.
    pub fn schedule(&mut self) -> SchedulerView<'_, M> {
        SchedulerView { scheduler: self }
    }

    /// Returns the last position up to which everything is finished.
    pub fn done_to(&self) -> Position {
        self.window.done_to()
    }

    /// Returns the rows of `waljet.consumer_done` that must move to other sequences. The caller must move them in the
    /// transaction that stores `position`.
    pub fn take_moved_marks(&mut self, position: Position) -> Vec<MovedMark> {
        self.done.take_moved(position)
    }

    /// Advances the position over messages that are not for this consumer, if all messages that were read are finished.
    pub fn skip_to(&mut self, position: Position) {
        self.window.skip_to(position);
    }

    /// Returns the sequence of the last message that was read.
    pub fn last_read(&self) -> u64 {
        self.window.last()
    }

    /// Returns whether a key has unfinished events, for which a new event would have to wait.
    pub fn has_events_of(&self, key: &str) -> bool {
        self.lanes.contains_key(key) || self.held.contains_key(key)
    }

    /// Returns how many events are with handlers.
    pub fn running(&self) -> usize {
        self.running
    }

    /// Returns how many events of the stream are in memory and have not started.
    pub fn waiting_from_stream(&self) -> usize {
        self.events - self.running - self.loaded.events
    }

    /// Returns how many lanes have an event that can start.
    pub fn ready_lanes(&self) -> usize {
        self.ready.len()
    }

    /// Returns whether the database has events that are tried later, or dead letters.
    pub fn has_stored(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns whether a limit is reached, so that reading must stop (backpressure).
    pub fn is_full(&self) -> bool {
        self.has_used_quarters(4)
    }

    /// Returns whether three quarters of a limit are used. This is steadier than [`Self::is_full`], which turns false
    /// whenever an event starts.
    pub fn is_nearly_full(&self) -> bool {
        self.has_used_quarters(3)
    }

    /// Returns whether at least `quarters` quarters of any limit are used: of the events, the bytes or the window.
    fn has_used_quarters(&self, quarters: usize) -> bool {
        let events = self.events - self.running + self.loads.needed.len();
        let limits = [
            (events, self.limits.queued),
            (self.bytes, self.limits.queued_bytes),
            (self.window.len(), self.limits.window),
        ];
        limits.iter().any(|(used, limit)| 4 * used >= quarters * limit)
    }

    /// Accepts a message from the stream, and enqueues its event if it is new.
    pub fn accept_message(&mut self, arrived: Arrived<M>) -> Read {
        let read = self.admit(&arrived);
        if read == Read::New {
            self.enqueue(arrived);
        }
        read
    }

    /// Deduplicates a message and adds it to the window. A new message holds back the position until its event is
    /// finished or passed over.
    pub fn admit(&mut self, arrived: &Arrived<M>) -> Read {
        let is_first = self.recent.insert(&arrived.id);
        if !self.window.push(arrived.position) {
            return Read::Known;
        }
        // `take` comes first, because it must consume an earlier owner's mark even if the message is a duplicate.
        if self.done.take(arrived.position, &arrived.id) || !is_first || arrived.ignored {
            self.pass_over(arrived.position);
            return if is_first && arrived.ignored { Read::Ignored } else { Read::Known };
        }
        Read::New
    }

    /// Marks a message as finished without running a handler.
    pub fn pass_over(&mut self, position: Position) {
        self.window.finish(position.sequence);
    }

    /// Puts a new event at the end of its lane.
    pub fn enqueue(&mut self, arrived: Arrived<M>) {
        let Arrived { position, key, short_key, kind, tenant, size, message, .. } = arrived;
        let key = self.key_in_use(key, short_key.as_ref());
        self.events += 1;
        self.bytes += size;
        // The key has stored events, so the new one is stored behind them.
        if let Some(held) = self.held.get_mut(&key) {
            held.unstored += 1;
            self.stored_events += 1;
            self.to_store.push_back(EventToStore { position, key, size, message, tried: None, skipped: None });
            return;
        }
        let lane = self.lanes.entry(key.clone()).or_insert_with(|| Lane::new(self.queue_order.last()));
        lane.events.push_back(Item::new(EventLocation::Stream(position), kind, tenant, size, message));
        if lane.state == LaneState::Idle {
            self.make_ready(&key);
        }
    }

    /// Returns the key for a new event, which must be the one under which the earlier events of its aggregate wait.
    /// That is normally `key`. It is `short_key` if they arrived without the aggregate type, and a truncated key if
    /// they were stored by a version that truncated long keys.
    pub fn key_in_use(&self, key: Arc<str>, short_key: Option<&Arc<str>>) -> Arc<str> {
        if let Some(short) = short_key.filter(|short| self.has_events_of(short)) {
            return short.clone();
        }
        let is_in_use = |truncated: &&str| self.has_events_of(truncated) && !self.has_events_of(&key);
        let truncated =
            short_key.into_iter().chain([&key]).filter_map(|key| EventKey::cut_off(key)).find(is_in_use).map(Arc::from);
        truncated.unwrap_or(key)
    }

    /// Returns when the next event can start: zero for now, a later time, or `None` if something else must happen
    /// first.
    pub fn next_start(&self) -> Option<Time> {
        let next = if self.startable_lanes().next().is_none() { self.next_resumption() } else { Some(Time::ZERO) };
        next.filter(|_| self.running < self.limits.lanes)
    }

    /// Returns when the next pause ends.
    pub fn next_resumption(&self) -> Option<Time> {
        self.paused.first().map(|(at, _)| *at)
    }

    /// Starts the next event, and returns it. Two events of one key never run at once.
    pub fn start_next(&mut self, now: Time) -> Option<Work<M>> {
        self.schedule().resume(now);
        let (_, key) =
            self.startable_lanes().min_by_key(|(turn, _)| *turn).filter(|_| self.running < self.limits.lanes)?;
        let key = key.clone();
        self.schedule().start_run(&key, 1).pop()
    }

    /// Returns the first startable lane of each queue, with its rank (`turn`).
    fn startable_lanes(&self) -> impl Iterator<Item = (u64, &Arc<str>)> {
        let first = |queue| self.ready.all(queue).find(|(_, key)| !self.is_aggregate_busy(key));
        self.ready.names().filter_map(first).map(|(position, key)| (position.turn, key))
    }

    /// Returns the events of a key that are in memory.
    pub fn events_of(&self, key: &str) -> impl Iterator<Item = &Item<M>> + use<'_, M> {
        self.lanes.get(key).into_iter().flat_map(|lane| &lane.events)
    }

    /// Returns whether a key has further events behind the running ones, in memory or in the database.
    pub fn has_events_behind(&self, key: &str, running: usize) -> bool {
        self.events_of(key).nth(running).is_some() || self.held.contains_key(key)
    }

    /// Returns the first event of a lane.
    pub fn first(&self, key: &str) -> Option<&Item<M>> {
        self.events_of(key).next()
    }

    /// Records that the first `events` running events of a lane have committed. The other running events start again,
    /// without counting an attempt.
    pub fn record_success(&mut self, key: &Arc<str>, events: usize) {
        self.succeeded += events as u64;
        for item in self.lanes.get(key).into_iter().flat_map(|lane| &lane.events).take(events) {
            self.attempts.add(item.tries.record.attempts + 1);
        }
        self.remove_first(key, events);
    }

    /// Returns a histogram of the attempts that successful events have needed.
    pub fn attempts(&self) -> AttemptCounts {
        self.attempts
    }

    /// Requeues the running events of a lane after a rollback, without counting an attempt.
    pub fn start_again(&mut self, key: &Arc<str>) {
        self.remove_first(key, 0);
    }

    /// Records a failure of the first event of a lane. Returns whether the event is now a dead letter.
    pub fn record_failure(&mut self, key: &Arc<str>, failed_try: FailedTry, now: Time) -> bool {
        self.record_failure_with(self.limits.retries, key, failed_try, now)
    }

    /// Like [`KeyedScheduler::record_failure`], for an event whose handler has its own retry rules.
    pub fn record_failure_with(&mut self, retries: Retries, key: &Arc<str>, failed_try: FailedTry, now: Time) -> bool {
        // A hash is random enough for jitter, and a simulation can repeat it.
        let random = BuildHasherDefault::<DefaultHasher>::default().hash_one((key, now)) as u16;
        let context = FailureContext { now, succeeded: self.succeeded, random };
        let is_scheduled_run = self.is_scheduled_run;
        let Some(lane) = self.make_idle(key) else { return false };
        let Some(item) = lane.events.front_mut() else { return false };
        let attempt = item.tries.record.attempts + 1;
        let location = item.location;
        item.last_tries.get_or_insert_default().add(attempt, now, &failed_try.reason, failed_try.stack.as_deref());
        let next = item.tries.on_failure(&failed_try, context, retries);
        // All runs of a schedule share an aggregate, so one rejected run would otherwise end the schedule. A run
        // that crashes workers does end it, because the next one would crash them again.
        let is_passed = retries.on_dead == OnDead::Pass
            || (failed_try.failure == FailureKind::Rejected && is_scheduled_run(&item.message));
        item.reason = Some(failed_try.reason);
        match next {
            RetryDecision::Again(pause) => {
                lane.state = LaneState::Paused(now + pause);
                self.paused.insert((now + pause, key.clone()));
            }
            RetryDecision::Store(pause) => self.spill_lane(key, Some(pause)),
            RetryDecision::Dead if is_passed => self.pass_dead_letter(key, location),
            RetryDecision::Dead => self.spill_lane(key, None),
        }
        next == RetryDecision::Dead
    }

    fn first_mut(&mut self, key: &str) -> Option<&mut Item<M>> {
        self.lanes.get_mut(key)?.events.front_mut()
    }

    /// Removes the first `events` events of a lane as finished. Then requeues the lane or, if it is empty, loads the
    /// key's next stored events.
    fn remove_first(&mut self, key: &Arc<str>, events: usize) {
        self.make_idle(key);
        let Some(lane) = self.lanes.get_mut(key) else { return };
        let stored = MemoryUsage::of_stored(lane.events.iter().take(events));
        self.loaded -= stored;
        self.stored_events = self.stored_events.saturating_sub(stored.events);
        for item in lane.events.drain(..events.min(lane.events.len())) {
            self.events -= 1;
            self.bytes -= item.size;
            if let EventLocation::Stream(position) = item.location {
                self.window.finish(position.sequence);
            }
        }
        if lane.events.is_empty() {
            self.lanes.remove(key);
            return self.load_next(key);
        }
        // A lane that has made progress goes to the back of its queue. One that was rolled back keeps its rank.
        if events > 0 {
            lane.turn = self.queue_order.last();
        }
        let must_spill = take(&mut lane.must_spill);
        self.make_ready(key);
        if must_spill {
            self.move_to_backlog(key);
        }
    }

    /// Requeues a paused lane behind all others.
    ///
    /// An event that was only interrupted, for example by the death of its worker, keeps its rank: under a rate limit,
    /// the others can take hours. It keeps the rank only once, or events that are always interrupted would use up the
    /// rate.
    fn end_pause(&mut self, key: &Arc<str>) {
        let turn = self.queue_order.last();
        if let Some(lane) = self.make_idle(key) {
            if !lane.events.front().is_some_and(|first| first.tries.was_interrupted_once()) {
                lane.turn = turn;
            }
            self.make_ready(key);
        }
    }

    /// Removes a lane from the indexes of its current state, and makes it idle. The caller sets the next state.
    fn make_idle(&mut self, key: &Arc<str>) -> Option<&mut Lane<M>> {
        let lane = self.lanes.get_mut(key)?;
        match take(&mut lane.state) {
            LaneState::Idle => {}
            LaneState::Ready => {
                let (queue, position) = self.queue_order.position_of(lane)?;
                self.waiting.remove(&queue, &position);
                self.ready.remove(&queue, &position);
                if let Some(changed) = &mut self.changed_queues {
                    changed.insert(queue);
                }
            }
            LaneState::Running(events) => {
                self.running -= events;
                if let Some(aggregate) = passed_aggregate(key) {
                    self.retrying_aggregates.remove(aggregate);
                }
                self.loaded += MemoryUsage::of_stored(lane.events.iter().take(events));
            }
            LaneState::Paused(at) => drop(self.paused.remove(&(at, key.clone()))),
        }
        Some(lane)
    }

    /// Puts an idle lane into its queue.
    fn make_ready(&mut self, key: &Arc<str>) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        let Some((queue, position)) = self.queue_order.position_of(lane) else { return };
        lane.state = LaneState::Ready;
        if let Some(changed) = &mut self.changed_queues {
            changed.insert(queue.clone());
        }
        self.waiting.insert(queue.clone(), position.clone(), key.clone());
        self.ready.insert(queue, position, key.clone());
    }
}
