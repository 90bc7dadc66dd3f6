//! The dispatcher's view of one worker: its liveness, its health, and how many more tasks it can take.
//!
//! Each request of a worker is a heartbeat, and lists the tasks that the worker is running. The time without a request
//! is its *silence*, measured in *ticks* of about one second. As the silence grows, the worker first gets no new tasks,
//! then counts as *away*, and finally loses its tasks to other workers.
//!
//! A *former owner* is a dispatcher that served the consumer before this one. The tasks that it sent and that are still
//! running are *inherited*. They use the worker's capacity, and the same work must not be started again meanwhile.

use std::time::Duration;

use waljet_engine::protocol::DEFAULT_SILENCE_TIMEOUT;
use waljet_engine::rules::Time;

use super::super::clock::{Clock, Tick};
use super::super::failure_history::CrashCount;
use super::super::handler::Label;
use super::super::request::{ListedTask, Topic, WorkerOptions};
use super::pool::{FULL, WorkerStatus};

/// After this many ticks without a request, a worker gets no tasks.
const ABSENT_AFTER_TICKS: Tick = 3;
/// After this many ticks without a request, a worker no longer counts as running. Its tasks are reassigned, unless it
/// has set a longer `max_silence`.
const SILENT_AFTER_TICKS: Tick = DEFAULT_SILENCE_TIMEOUT.as_secs();
/// A worker may be broken after this many failures in a row.
const UNHEALTHY_AFTER_FAILURES: u32 = 3;
/// A worker's speed is measured over this time.
const SPEED_WINDOW: Duration = Duration::from_millis(50);
/// A worker is sent 1/N of what it finishes in one [`SPEED_WINDOW`] in advance. This pipelining hides the network round
/// trip, and lets many tasks share a message.
const QUEUE_AHEAD_DIVISOR: usize = 2;
/// The maximum number of tasks sent in advance, per unit of the worker's concurrency.
const MAX_QUEUED_PER_SLOT: usize = 4;

/// What the dispatcher knows about a worker. Only [`Workers`](super::Workers) can change it.
#[derive(Debug, Default)]
pub(crate) struct WorkerState {
    options: WorkerOptions,
    concurrency: usize,
    last_request: Tick,
    /// Whether the worker has been silent for more than [`SILENT_AFTER_TICKS`]. It is then remembered only because its
    /// `max_silence` may let it keep its tasks for longer.
    is_away: bool,
    /// Whether NATS has reported that nobody subscribes to the worker's address.
    is_unreachable: bool,
    /// The number of the worker's open tasks.
    tasks: usize,
    /// The number of open tasks for each [`CrashCount`], which says how often a worker has crashed while it had the
    /// task's events. This keeps possible poison events apart from each other.
    by_crash_count: [usize; 3],
    /// The number of tasks that the worker still runs, but that a former owner sent or this owner has abandoned.
    other_tasks: usize,
    /// For each of the `other_tasks` that counts against a `max_running` limit: the label that identifies the limit.
    inherited_calls: Vec<Label>,
    /// The topics (aggregates or handlers) of the tasks that a former owner sent.
    inherited_topics: Vec<Topic>,
    /// How many tasks the worker's last request listed.
    listed: usize,
    /// The number of consecutive failures.
    failures_in_a_row: u32,
    /// The tick of its last task.
    last_served: Option<Tick>,
    speed: Speed,
}

/// Queries for the other components.
impl WorkerState {
    pub(crate) fn options(&self) -> &WorkerOptions {
        &self.options
    }

    pub(crate) fn concurrency(&self) -> usize {
        self.concurrency
    }

    pub(crate) fn last_request(&self) -> Tick {
        self.last_request
    }

    /// Returns whether the worker has failed so often in a row that other workers are preferred.
    pub(crate) fn is_unhealthy(&self) -> bool {
        self.failures_in_a_row >= UNHEALTHY_AFTER_FAILURES
    }

    /// Returns whether the worker has a possible poison event: a task with at least this crash count.
    pub(crate) fn has_suspect(&self, crash_count: CrashCount) -> bool {
        self.by_crash_count[crash_count as usize..].iter().any(|tasks| *tasks > 0)
    }

    /// Returns whether the worker reports that it still runs a former owner's task with this topic.
    pub(super) fn still_runs(&self, topic: Topic) -> bool {
        self.inherited_topics.contains(&topic)
    }

    pub(super) fn has_inherited_task(&self) -> bool {
        !self.inherited_topics.is_empty()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.tasks + self.other_tasks == 0
    }

    /// Returns whether the worker has probably exited: its last request said that it was stopping and listed no task,
    /// and more than a tick has passed since.
    pub(crate) fn has_ended(&self, tick: Tick) -> bool {
        self.concurrency == 0 && self.listed == 0 && tick - self.last_request > 1
    }

    /// Returns by how many ticks the worker's `max_silence` exceeds the default.
    pub(crate) fn extra_silence(&self) -> Tick {
        (self.options.max_silence.as_millis().div_ceil(1000) as Tick).saturating_sub(SILENT_AFTER_TICKS)
    }

    /// Returns whether the worker has been silent for so long that it loses its tasks.
    pub(crate) fn is_given_up(&self, tick: Tick) -> bool {
        tick - self.last_request > SILENT_AFTER_TICKS + self.extra_silence()
    }

    /// Returns the worker's load, in thousandths of its concurrency. `None` if it can take no task.
    fn load(&self, clock: Clock) -> Option<usize> {
        // A fast worker may have this many tasks queued beyond its concurrency.
        let extra_tasks =
            (self.speed.at(clock.now).previous / QUEUE_AHEAD_DIVISOR).min(MAX_QUEUED_PER_SLOT * self.concurrency);
        let tasks = self.tasks + self.other_tasks;
        let is_present = !self.is_unreachable && clock.tick - self.last_request <= ABSENT_AFTER_TICKS;
        (is_present && tasks < self.concurrency + extra_tasks).then(|| FULL * tasks / self.concurrency)
    }

    /// Returns how many further tasks the worker would start at once.
    pub(in super::super) fn free_capacity(&self, clock: Clock) -> usize {
        self.load(clock).map_or(0, |_| self.concurrency.saturating_sub(self.tasks + self.other_tasks))
    }

    /// Returns the status by which the worker's pool sorts it.
    pub(super) fn status(&self, clock: Clock) -> WorkerStatus {
        WorkerStatus {
            load: self.load(clock),
            free_capacity: self.free_capacity(clock),
            last_served: self.last_served,
            is_unhealthy: self.is_unhealthy(),
        }
    }
}

/// Updates by [`Workers`](super::Workers).
impl WorkerState {
    pub(super) fn handle_request(&mut self, concurrency: usize, tick: Tick) {
        self.concurrency = concurrency;
        self.last_request = tick;
        self.is_away = false;
        self.is_unreachable = false;
    }

    pub(super) fn set_options(&mut self, options: WorkerOptions) {
        self.options = options;
    }

    /// Returns whether the worker is neither stopping nor silent, so that its handlers count for routing.
    pub(super) fn is_running(&self) -> bool {
        self.concurrency > 0 && !self.is_away
    }

    pub(super) fn is_away(&self) -> bool {
        self.is_away
    }

    pub(super) fn has_open_task(&self) -> bool {
        self.tasks > 0
    }

    /// Returns whether the worker has just exceeded the default heartbeat timeout.
    pub(super) fn notice_silence(&mut self, tick: Tick) -> bool {
        let has_just_left = !self.is_away && tick - self.last_request > SILENT_AFTER_TICKS;
        self.is_away |= has_just_left;
        has_just_left
    }

    /// Restarts the heartbeat timeout, so that the worker has time to reconnect after a NATS outage.
    pub(super) fn reset_silence(&mut self, tick: Tick) {
        // A worker that was already silent before the outage gets only the default timeout again, and not its whole
        // `max_silence`. Otherwise repeated short outages could leave tasks with a dead worker forever.
        let excused_until = if self.is_away { tick.saturating_sub(self.extra_silence()) } else { tick };
        self.last_request = self.last_request.max(excused_until);
    }

    pub(super) fn note_unreachable(&mut self) {
        self.is_unreachable = true;
    }

    pub(super) fn note_start(&mut self, crash_count: CrashCount, tick: Tick) {
        self.tasks += 1;
        self.by_crash_count[crash_count as usize] += 1;
        self.last_served = Some(tick);
    }

    pub(super) fn note_end(&mut self, crash_count: CrashCount) {
        self.tasks -= 1;
        self.by_crash_count[crash_count as usize] -= 1;
    }

    pub(super) fn note_finished(&mut self, now: Time) {
        self.speed = self.speed.at(now);
        self.speed.current += 1;
    }

    pub(super) fn note_success(&mut self) {
        self.failures_in_a_row = 0;
    }

    pub(super) fn note_failure(&mut self) {
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
    }

    /// Records that the worker's request lists `listed` tasks, of which `others` are not open tasks of this dispatcher.
    /// Returns whether `inherited_calls` has changed.
    pub(super) fn note_listed(&mut self, listed: usize, others: &[ListedTask]) -> bool {
        let labels: Vec<_> = others.iter().filter_map(|task| task.label).collect();
        let has_changed = labels != self.inherited_calls;
        self.listed = listed;
        self.other_tasks = others.len();
        self.inherited_calls = labels;
        // A listed task has a number only if this dispatcher sent it.
        self.inherited_topics =
            others.iter().filter(|task| task.number.is_none()).filter_map(|task| task.topic).collect();
        has_changed
    }

    pub(super) fn inherited_calls(&self) -> &[Label] {
        &self.inherited_calls
    }

    /// Panics unless the worker counts exactly one open task for each of these crash counts.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants(&self, tasks: &[CrashCount]) {
        assert_eq!(self.tasks, tasks.len(), "the open tasks of a worker");
        let count = |level: usize| tasks.iter().filter(|crash_count| **crash_count as usize == level).count();
        assert_eq!(self.by_crash_count, std::array::from_fn(count), "the suspects of a worker");
    }
}

/// How many tasks a worker has finished in one [`SPEED_WINDOW`], and in the period before it.
#[derive(Clone, Copy, Debug, Default)]
struct Speed {
    /// The number of the current window, counted from time zero.
    period: u128,
    current: usize,
    previous: usize,
}

impl Speed {
    /// Returns the counts for the period of this time.
    fn at(self, now: Time) -> Self {
        let period = now.as_millis() / SPEED_WINDOW.as_millis();
        if period == self.period {
            self
        } else {
            Self { period, current: 0, previous: if period == self.period + 1 { self.current } else { 0 } }
        }
    }
}
