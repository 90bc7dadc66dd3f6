//! Tracks the state of the pipeline. The health probes, the metrics and the status page all use one [`PipelineStatus`]
//! snapshot.
//!
//! The *source* reads PostgreSQL, and the *sink* publishes to NATS. The *window* holds the unacknowledged events. The
//! *checkpoint* is the saved position up to which all events are stored.

mod lag;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use waljet_event::{History, Lsn, Position, Timestamp};
use waljet_fault::{Code, Fault, Hint, counted};

use self::lag::Lag;
use crate::error::{CONNECTING, SLOT_ACTIVE, STALLED};
use crate::{
    Checkpoint, Metrics, Opened, PublisherMode, ReadBack, ReadBacks, RelayComponent, StatusHistory, WaitingCounts,
    WindowOptions, as_text,
};

/// The relay is not ready if events are waiting and none was acknowledged for this long. A stall must be reported
/// within 10 s.
const STALL_TIMEOUT: Duration = Duration::from_secs(9);

/// The loop of the pipeline runs at least once a second. If it did not run for this long, the relay is not alive.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);

/// A snapshot of a pipeline.
#[derive(Clone, Debug, Serialize)]
pub struct PipelineStatus {
    /// Whether events are published, or would be if there were any.
    pub ready: bool,
    /// Why not.
    pub reason: Option<String>,
    /// The reason's code, which has a section in `docs/reference/errors.md`.
    pub code: Option<String>,
    /// How to fix it.
    pub hint: Option<Hint>,
    /// Whether the loop is running.
    pub live: bool,
    /// The connection to the database.
    pub source: SourceStatus,
    /// The connection to NATS.
    pub sink: SinkStatus,
    /// The unacknowledged events.
    pub window: WindowStatus,
    /// The stored checkpoint.
    pub checkpoint: CheckpointStatus,
    /// The dead letters.
    #[serde(rename = "dead_letter_store")]
    pub dead_letters: DeadLetterStatus,
    /// The totals of the events.
    pub events: EventCounts,
    /// The amount of WAL between the confirmed position and the end of the server's WAL, in bytes; `None` until the
    /// slot was read.
    pub lag_bytes: Option<u64>,
    /// Time since the commit of the oldest event that is not confirmed as stored; `None` until the slot was read.
    pub lag_seconds: Option<f64>,
}

/// The state of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConnectionState {
    /// Not connected yet, or stopped.
    #[default]
    Closed,
    /// Connecting.
    Connecting,
    /// Connected.
    Open,
    /// Waiting before the next attempt.
    Waiting,
    /// An event cannot be published; later events are waiting.
    Blocked,
}

/// The connection to the database.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SourceStatus {
    /// The state of the source's connection.
    pub state: ConnectionState,
    /// What is wrong.
    pub fault: Option<FaultReport>,
    /// The cluster and timeline.
    pub history: Option<History>,
    /// The position up to which WAL was received.
    #[serde(serialize_with = "as_text")]
    pub received_lsn: Option<Lsn>,
    /// The position up to which everything is stored. PostgreSQL is told when the checkpoint has it.
    #[serde(serialize_with = "as_text")]
    pub confirmed_lsn: Option<Lsn>,
}

/// The connection to NATS.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SinkStatus {
    /// The state of the sink's connection.
    pub state: ConnectionState,
    /// What is wrong.
    pub fault: Option<FaultReport>,
    /// The name of the stream.
    pub stream: Option<String>,
    /// How messages are kept in order.
    pub mode: Option<PublisherMode>,
    /// How often the stream was opened. Each time begins a generation of publishing, which lasts until a failure.
    pub generation: u64,
    /// The sequence of the last event that was acknowledged or found in the stream.
    pub last_sequence: Option<u64>,
    /// The position of that event.
    #[serde(serialize_with = "as_text")]
    pub last_position: Option<Position>,
    /// The cost of the last read-back of the stream, and which information the stream no longer had.
    pub read_back: Option<ReadBack>,
    /// The totals of all read-backs.
    pub read_backs: ReadBacks,
}

/// The stored checkpoint.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CheckpointStatus {
    /// The kind of store: `postgres`, `nats` or `none`.
    pub store: &'static str,
    /// The position. The slot is never past it.
    #[serde(serialize_with = "as_text")]
    pub confirmed_lsn: Option<Lsn>,
    /// A sequence that the stream had reached at that time.
    pub stream_sequence: Option<u64>,
    /// How often it was saved since the relay started.
    pub writes: u64,
    /// Why it cannot be stored.
    pub fault: Option<FaultReport>,
}

/// The dead letters, and the events that are parked behind them.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DeadLetterStatus {
    /// The kind of store: `postgres`, `nats` or `none`.
    pub store: &'static str,
    /// Dead letters that wait for an operator.
    pub dead: usize,
    /// Events that are parked behind them.
    pub parked: usize,
    /// Both, by the code of the fault.
    pub reasons: BTreeMap<String, WaitingCounts>,
    /// Why the store is unavailable.
    pub fault: Option<FaultReport>,
    /// Whether events wait for the store.
    #[serde(skip)]
    blocks_events: bool,
}

/// A fault as the views show it.
#[derive(Clone, Debug, Serialize)]
pub struct FaultReport {
    /// The code, which has a section in `docs/reference/errors.md`.
    pub code: Code,
    /// What is wrong, with the causes.
    pub message: String,
    /// How to fix it.
    pub hint: Option<Hint>,
    /// How many attempts in a row have failed.
    pub attempts: u32,
    /// For how long, in seconds.
    pub seconds: f64,
    /// In how many seconds the next attempt starts; `None` during an attempt.
    pub next_attempt_seconds: Option<f64>,
    #[serde(skip)]
    since: Option<Instant>,
    #[serde(skip)]
    next_at: Option<Instant>,
}

/// The unacknowledged events.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct WindowStatus {
    /// Events.
    pub events: usize,
    /// The total size of the events.
    pub bytes: usize,
    /// The limit of events.
    pub max_events: usize,
    /// The limit of bytes.
    pub max_bytes: usize,
    /// The time since the oldest one was received.
    pub oldest_unacked_seconds: f64,
}

/// The totals of the events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct EventCounts {
    /// Events that the stream has stored.
    pub stored: u64,
    /// Events that NATS reported as duplicates.
    pub duplicate: u64,
    /// Events that were found in the stream when it was read back, or that the source sent twice.
    pub skipped: u64,
}

impl EventCounts {
    /// Returns how many events were stored, or found stored.
    #[must_use]
    pub fn settled(self) -> u64 {
        self.stored + self.duplicate + self.skipped
    }
}

/// The options of a [`StatusTracker`].
#[derive(Clone, Debug)]
pub struct StatusTrackerOptions {
    /// The window's limits.
    pub window: WindowOptions,
    /// The address of the database, for messages.
    pub source: String,
    /// The address of NATS, for messages.
    pub sink: String,
    /// The list of the last changes.
    pub changes: StatusHistory,
    /// Reads the wall clock.
    pub clock: fn() -> Timestamp,
}

/// Holds the metrics, and the state that status snapshots are made from. The source task and the sink task update it.
#[derive(Debug)]
pub struct StatusTracker {
    /// The metrics.
    pub metrics: Metrics,
    /// The last changes.
    pub changes: StatusHistory,
    /// The addresses of the database and NATS.
    addresses: [String; 2],
    clock: fn() -> Timestamp,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    source: SourceStatus,
    has_other_reader: bool,
    sink: SinkStatus,
    checkpoint: CheckpointStatus,
    dead_letters: DeadLetterStatus,
    window: WindowStatus,
    oldest_received: Option<Instant>,
    lag: Lag,
    /// When an event was last acknowledged or found in the stream.
    last_progress: Instant,
    /// When the loop last ran.
    alive_at: Instant,
}

impl StatusTracker {
    /// Starts without connections.
    #[must_use]
    pub fn new(metrics: Metrics, options: StatusTrackerOptions) -> Self {
        let now = Instant::now();
        let StatusTrackerOptions { window, source, sink, changes, clock } = options;
        let window =
            WindowStatus { max_events: window.max_events, max_bytes: window.max_bytes, ..WindowStatus::default() };
        let state = State {
            source: SourceStatus::default(),
            has_other_reader: false,
            sink: SinkStatus::default(),
            checkpoint: CheckpointStatus::default(),
            dead_letters: DeadLetterStatus::default(),
            window,
            oldest_received: None,
            lag: Lag::default(),
            last_progress: now,
            alive_at: now,
        };
        Self { metrics, changes, addresses: [source, sink], clock, state: Mutex::new(state) }
    }

    /// Returns a snapshot.
    #[must_use]
    pub fn status(&self) -> PipelineStatus {
        let now = Instant::now();
        let state = self.lock();
        let mut window = state.window;
        window.oldest_unacked_seconds = state.oldest_received.map_or(0.0, |since| seconds(now, since));
        let mut source = state.source.clone();
        let mut sink = state.sink.clone();
        let mut checkpoint = state.checkpoint.clone();
        let mut dead_letters = state.dead_letters.clone();
        let faults = [&mut source.fault, &mut sink.fault, &mut checkpoint.fault, &mut dead_letters.fault];
        for fault in faults.into_iter().flatten() {
            fault.seconds = fault.since.map_or(0.0, |since| seconds(now, since));
            fault.next_attempt_seconds = fault.next_at.filter(|next| *next > now).map(|next| seconds(next, now));
        }
        sink.read_backs = self.metrics.read_backs();
        let why = not_ready(&state, &self.addresses, now);
        let received = state.source.received_lsn.unwrap_or(Lsn::ZERO);
        let events = EventCounts {
            stored: self.metrics.stored.get(),
            duplicate: self.metrics.duplicate.get(),
            skipped: self.metrics.skipped.get(),
        };
        PipelineStatus {
            ready: why.is_none(),
            code: why.as_ref().map(|why| why.code.to_owned()),
            hint: why.as_ref().and_then(|why| why.hint.clone()),
            reason: why.map(|why| why.reason),
            live: now.duration_since(state.alive_at) < LIVENESS_TIMEOUT,
            lag_bytes: state.source.confirmed_lsn.map(|confirmed| state.lag.bytes(received, confirmed)),
            lag_seconds: state.lag.seconds((self.clock)()),
            source,
            sink,
            checkpoint,
            dead_letters,
            window,
            events,
        }
    }

    /// Reports that the loop is running.
    pub fn mark_alive(&self) {
        self.lock().alive_at = Instant::now();
    }

    /// Returns whether the source had another reader, and this relay has not read it since. Unlike the source's fault,
    /// this outlasts an outage of the database.
    #[must_use]
    pub fn has_other_reader(&self) -> bool {
        self.lock().has_other_reader
    }

    pub(crate) fn source_state(&self, end: ConnectionState) {
        let mut state = self.lock();
        state.source.state = end;
        if end == ConnectionState::Open {
            (state.source.fault, state.has_other_reader) = (None, false);
            self.changes.note(RelayComponent::Source, None, "reading the outbox");
        }
    }

    /// Notes a connection that resumes at `confirmed`, to a server whose WAL ends at `wal_end`.
    pub(crate) fn source_connected(&self, history: History, confirmed: Lsn, wal_end: Lsn) {
        let mut state = self.lock();
        state.source.history = Some(history);
        state.source.confirmed_lsn = state.source.confirmed_lsn.max(Some(confirmed));
        state.lag.connected(confirmed, wal_end, (self.clock)());
    }

    /// Notes a fault, and returns the state of the connection before it.
    pub fn source_fault(&self, fault: &Fault) -> ConnectionState {
        let mut state = self.lock();
        self.report(RelayComponent::Source, &mut state.source.fault, fault);
        state.has_other_reader |= fault.code == SLOT_ACTIVE;
        state.lag.lost();
        std::mem::replace(&mut state.source.state, ConnectionState::Waiting)
    }

    /// Notes when the source will be retried.
    pub(crate) fn source_waits(&self, pause: Duration) {
        if let Some(fault) = &mut self.lock().source.fault {
            fault.next_at = Some(Instant::now() + pause);
        }
    }

    /// Notes when the sink will be retried.
    pub(crate) fn sink_waits(&self, pause: Duration) {
        if let Some(fault) = &mut self.lock().sink.fault {
            fault.next_at = Some(Instant::now() + pause);
        }
    }

    /// Notes the current end of the server's WAL.
    pub(crate) fn wal_end(&self, lsn: Lsn) {
        self.lock().lag.ends(lsn, (self.clock)());
    }

    /// Notes up to where the WAL was received.
    pub(crate) fn received(&self, lsn: Lsn) {
        let mut state = self.lock();
        state.source.received_lsn = state.source.received_lsn.max(Some(lsn));
        state.lag.received(lsn);
    }

    /// Notes up to where everything is stored.
    pub(crate) fn confirmed(&self, lsn: Lsn) {
        let mut state = self.lock();
        state.source.confirmed_lsn = state.source.confirmed_lsn.max(Some(lsn));
    }

    pub(crate) fn checkpoint_store(&self, store: &'static str) {
        self.lock().checkpoint.store = store;
    }

    /// Notes the stored checkpoint. `written` is `true` if it was saved just now, and `false` if it was loaded.
    pub(crate) fn checkpoint_saved(&self, saved: &Checkpoint, written: bool) {
        let mut state = self.lock();
        let checkpoint = &mut state.checkpoint;
        checkpoint.confirmed_lsn = Some(saved.confirmed.lsn);
        checkpoint.stream_sequence = saved.stream.as_ref().map(|stream| stream.last_sequence);
        checkpoint.writes += u64::from(written);
        if checkpoint.fault.take().is_some() {
            self.changes.note(RelayComponent::Checkpoint, None, "can be stored again");
        }
        if !written {
            state.lag.loaded(saved.at);
        }
    }

    /// Notes why the checkpoint cannot be stored.
    pub(crate) fn checkpoint_fault(&self, fault: &Fault) {
        self.report(RelayComponent::Checkpoint, &mut self.lock().checkpoint.fault, fault);
    }

    pub(crate) fn dead_letter_store(&self, store: &'static str) {
        self.lock().dead_letters.store = store;
    }

    /// Sets the counts of dead letters by reason, and adds a change to the list if they have risen or fallen.
    pub(crate) fn dead_letters(&self, reasons: &BTreeMap<String, WaitingCounts>) {
        let mut state = self.lock();
        let dead = |of: &BTreeMap<String, WaitingCounts>, reason| of.get(reason).map_or(0, |waiting| waiting.dead);
        let before = &state.dead_letters.reasons;
        if let Some(reason) = reasons.keys().find(|reason| dead(reasons, *reason) > dead(before, *reason)) {
            self.changes.note(
                RelayComponent::DeadLetters,
                Some(reason),
                "an event cannot be published, and became a dead letter",
            );
        } else if before.keys().any(|reason| dead(reasons, reason) < dead(before, reason)) {
            self.changes.note(RelayComponent::DeadLetters, None, "a dead letter was published or discarded");
        }
        state.dead_letters.dead = reasons.values().map(|waiting| waiting.dead).sum();
        state.dead_letters.parked = reasons.values().map(|waiting| waiting.parked).sum();
        state.dead_letters.reasons.clone_from(reasons);
    }

    /// Notes why the dead-letter store is unavailable, and whether events wait for it.
    pub(crate) fn dead_letters_fault(&self, fault: &Fault, blocks_events: bool) {
        let mut state = self.lock();
        self.report(RelayComponent::DeadLetters, &mut state.dead_letters.fault, fault);
        state.dead_letters.blocks_events = blocks_events;
    }

    /// Notes that another relay has taken over the dead letters. That relay reports them now, so the counts are reset.
    pub(crate) fn dead_letters_taken(&self) {
        let mut state = self.lock();
        let letters = &mut state.dead_letters;
        (letters.dead, letters.parked, letters.fault) = (0, 0, None);
        letters.reasons.clear();
        self.changes.note(RelayComponent::DeadLetters, None, "another relay has taken over the dead letters");
    }

    /// Notes that the dead-letter store has responded, which ends its fault.
    pub(crate) fn dead_letters_work(&self) {
        if self.lock().dead_letters.fault.take().is_some() {
            self.changes.note(RelayComponent::DeadLetters, None, "the store is available again");
        }
    }

    pub(crate) fn sink_state(&self, end: ConnectionState) {
        self.lock().sink.state = end;
    }

    /// Notes that a generation is being opened. If the last one has ended without a failure, for example after a
    /// replay, the sink is still connected and the relay stays ready.
    pub(crate) fn sink_opening(&self) {
        let sink = &mut self.lock().sink;
        if sink.state != ConnectionState::Open {
            sink.state = ConnectionState::Connecting;
        }
    }

    pub(crate) fn sink_opened(&self, opened: &Opened) {
        self.metrics.read_back(&opened.read_back);
        let mut state = self.lock();
        let sink = &mut state.sink;
        sink.state = ConnectionState::Open;
        sink.stream = Some(opened.stream.clone());
        if sink.mode.replace(opened.mode) != Some(opened.mode) {
            let what = format!("publishing to stream {:?}, mode {}", opened.stream, opened.mode);
            self.changes.note(RelayComponent::Sink, None, what);
        }
        sink.generation += 1;
        sink.read_back = Some(opened.read_back.clone());
        if let Some(tail) = &opened.tail {
            sink.last_position = Some(tail.position);
            sink.last_sequence = Some(opened.last_sequence);
        }
        // If events are waiting, only an acknowledgement proves that the fault is over.
        if state.window.events == 0 {
            self.sink_healed(&mut state);
        }
    }

    pub(crate) fn sink_fault(&self, fault: &Fault) {
        let mut state = self.lock();
        state.sink.state = ConnectionState::Waiting;
        self.report(RelayComponent::Sink, &mut state.sink.fault, fault);
    }

    pub(crate) fn acknowledged(&self, sequence: u64, position: Position) {
        let mut state = self.lock();
        let sink = &mut state.sink;
        sink.last_sequence = Some(sequence);
        sink.last_position = Some(position);
        sink.state = ConnectionState::Open;
        self.sink_healed(&mut state);
        state.last_progress = Instant::now();
    }

    /// Notes an event that cannot be published. Has no effect if it is repeated for the same event.
    pub(crate) fn sink_blocked(&self, fault: &Fault) {
        let mut state = self.lock();
        let is_same_code = state.sink.fault.as_ref().is_some_and(|known| known.code == fault.code);
        if std::mem::replace(&mut state.sink.state, ConnectionState::Blocked) != ConnectionState::Blocked
            || !is_same_code
        {
            self.report(RelayComponent::Sink, &mut state.sink.fault, fault);
        }
    }

    /// Notes progress other than an acknowledgement, such as a waiting event that was found in the stream.
    pub(crate) fn progress(&self) {
        let mut state = self.lock();
        self.sink_healed(&mut state);
        state.last_progress = Instant::now();
    }

    /// Notes the size of the window, and when its oldest event was received and committed.
    pub(crate) fn window(&self, events: usize, bytes: usize, oldest: (Option<Instant>, Option<Timestamp>)) {
        let mut state = self.lock();
        state.window.events = events;
        state.window.bytes = bytes;
        state.oldest_received = oldest.0;
        state.lag.window(oldest.1);
    }

    /// Notes that events are stored again after a fault.
    fn sink_healed(&self, state: &mut State) {
        if state.sink.fault.take().is_some() {
            self.changes.note(RelayComponent::Sink, None, "publishing again");
        }
    }

    /// Replaces the last fault, and adds a change to the list if the code is a different one.
    fn report(&self, part: RelayComponent, current: &mut Option<FaultReport>, fault: &Fault) {
        let is_same_code = current.as_ref().is_some_and(|known| known.code == fault.code);
        report(current, fault);
        if !is_same_code {
            self.changes.note(part, Some(fault.code.name()), fault.summary());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic elsewhere cannot leave the state incomplete: each update consists of a few assignments.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why the relay is not ready.
struct NotReady {
    code: &'static str,
    reason: String,
    hint: Option<Hint>,
}

impl NotReady {
    /// Combines the failing component, its fault, and the server's address.
    fn of(what: &str, fault: &FaultReport, address: &str) -> Self {
        let address = if fault.message.contains(address) { String::new() } else { format!(" ({address})") };
        let reason = format!("{what}: {}{address} [{}]", fault.message, fault.code);
        Self { code: fault.code.name(), reason, hint: fault.hint.clone() }
    }
}

/// Returns the most useful reason why the relay is not ready; `None` if it is ready.
fn not_ready(state: &State, [source, sink]: &[String; 2], now: Instant) -> Option<NotReady> {
    let ends = [
        ("source", source, state.source.state, &state.source.fault),
        ("sink", sink, state.sink.state, &state.sink.fault),
    ];
    // A known fault is more useful than a connection that is still being made.
    if let Some((end, address, fault)) =
        ends.iter().find_map(|(end, address, _, fault)| Some((end, address, fault.as_ref()?)))
    {
        return Some(NotReady::of(end, fault, address));
    }
    // The sink connects only after it has taken over the dead letters. That commit waits for synchronous standbys.
    let loads_dead_letters = state.source.state == ConnectionState::Open && state.sink.state == ConnectionState::Closed;
    if let Some(fault) =
        state.dead_letters.fault.as_ref().filter(|_| state.dead_letters.blocks_events || loads_dead_letters)
    {
        return Some(NotReady::of("dead letters", fault, ""));
    }
    if loads_dead_letters && state.dead_letters.store == "postgres" {
        let reason = format!("dead letters: waiting for {source} [{CONNECTING}]");
        let hint =
            "pg_stat_activity shows what the server waits for: a lock, or a standby in synchronous_standby_names";
        return Some(NotReady { code: CONNECTING.name(), reason, hint: Some(hint.into()) });
    }
    let unconnected = || ends.iter().filter(|(_, _, at, _)| *at != ConnectionState::Open);
    if let Some((end, ..)) = unconnected().next() {
        let addresses: Vec<&str> = unconnected().map(|(_, address, ..)| address.as_str()).collect();
        let reason = format!("{end}: connecting to {} [{CONNECTING}]", addresses.join(" and "));
        return Some(NotReady { code: CONNECTING.name(), reason, hint: None });
    }
    // A checkpoint fault blocks confirmations, and so counts, only if a checkpoint was ever stored.
    if let Some(fault) = &state.checkpoint.fault
        && state.checkpoint.confirmed_lsn.is_some()
        && fault.since.is_some_and(|since| now.duration_since(since) >= STALL_TIMEOUT)
    {
        return Some(NotReady::of("checkpoint", fault, ""));
    }
    let oldest = state.oldest_received?.max(state.last_progress);
    let waited = now.duration_since(oldest);
    (waited >= STALL_TIMEOUT).then(|| {
        let (events, seconds) = (counted(state.window.events, "event"), waited.as_secs());
        let reason = format!("sink: {events} in flight, and {sink} has acknowledged none for {seconds} s [{STALLED}]");
        NotReady { code: STALLED.name(), reason, hint: None }
    })
}

/// Replaces a component's fault. If the code is the same, the attempts and the duration continue.
fn report(current: &mut Option<FaultReport>, fault: &Fault) {
    let before = current.take().filter(|old| old.code == fault.code);
    let since = before.as_ref().and_then(|old| old.since).unwrap_or_else(Instant::now);
    *current = Some(FaultReport {
        code: fault.code,
        message: fault.summary(),
        hint: fault.advice.clone(),
        attempts: before.map_or(0, |old| old.attempts) + 1,
        seconds: 0.0,
        next_attempt_seconds: None,
        since: Some(since),
        next_at: None,
    });
}

fn seconds(now: Instant, since: Instant) -> f64 {
    now.duration_since(since).as_secs_f64()
}
