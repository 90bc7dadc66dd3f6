//! Injects the faults of the schedule as messages and acknowledgements pass by.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use waljet_jetstream::trial::{Answer, Delivery, Interference};

use super::processes::Group;
use super::schedule::{Ack, Injection, Schedule};

/// The fractional parts of its multiples are spread evenly between 0 and 1, for any number of multiples.
const GOLDEN: f64 = 0.618_033_988_749_895;
/// The weight of the latest processing time in the average.
const SHARE: f64 = 0.2;

/// Injects faults into the connection and the processes of the consumer.
#[derive(Debug)]
pub(super) struct Injector {
    state: Mutex<State>,
    /// Notified when a fault is due in the middle of the work.
    due: Notify,
}

/// The state of the consumer.
#[derive(Debug)]
pub(super) struct State {
    pub(super) schedule: Schedule,
    /// The time of the next fault, as a fraction of the usual processing time.
    part: f64,
    /// The stream of the test.
    stream: String,
    /// The processes that a kill ends.
    pub(super) groups: Vec<Group>,
    /// A fault that comes in the middle of the work, and when.
    next: Option<(Instant, Injection)>,
    /// Messages that were delivered and not acknowledged, and when they were delivered.
    open: HashMap<Delivery, Instant>,
    /// Messages that killed processes did not acknowledge.
    pub(super) abandoned: Vec<Delivery>,
    /// The fault that happened while the consumer processed an event, by the sequence of the event.
    pub(super) injected: HashMap<u64, Injection>,
    /// How long the consumer usually processes an event at its first delivery.
    work: Duration,
    /// How many messages were delivered.
    pub(super) delivered: u64,
    /// How many times it was killed.
    pub(super) killed: u64,
    /// When the last message or acknowledgement passed.
    pub(super) last: Instant,
    /// Another stream that it wanted to read.
    pub(super) refused: Option<String>,
}

impl Injector {
    pub(super) fn new(schedule: Schedule, part: f64, stream: &str) -> Self {
        let state = State {
            schedule,
            part,
            stream: stream.to_owned(),
            groups: Vec::new(),
            next: None,
            open: HashMap::new(),
            abandoned: Vec::new(),
            injected: HashMap::new(),
            work: Duration::ZERO,
            delivered: 0,
            killed: 0,
            last: Instant::now(),
            refused: None,
        };
        Self { state: Mutex::new(state), due: Notify::new() }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a fault that comes in the middle of the work, and returns it.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    pub(super) async fn fault(&self) -> Injection {
        loop {
            let next = self.state().next;
            let Some((at, fault)) = next else {
                self.due.notified().await;
                continue;
            };
            tokio::time::sleep_until(at.into()).await;
            // It may have been killed meanwhile.
            let mut state = self.state();
            if state.next == next {
                state.next = None;
                return fault;
            }
        }
    }
}

impl State {
    /// Kills all processes at once.
    pub(super) fn kill(&mut self, how: Injection) {
        self.groups.drain(..).for_each(Group::kill);
        self.killed += 1;
        self.hit(how);
        self.abandoned.extend(self.open.drain().map(|(delivery, _)| delivery));
        self.next = None;
        // Data that it had already sent may still arrive. It must not cause a fault for the next process.
        self.schedule.paused = true;
    }

    /// Records the fault for all events that the consumer is processing.
    pub(super) fn hit(&mut self, how: Injection) {
        for delivery in self.open.keys() {
            self.injected.entry(delivery.sequence).or_insert(how);
        }
    }

    /// Adds a processing time to the average.
    fn learn(&mut self, took: Duration) {
        self.work = if self.work.is_zero() { took } else { self.work.mul_f64(1.0 - SHARE) + took.mul_f64(SHARE) };
    }
}

impl Interference for Injector {
    fn delivered(&self, delivery: &Delivery) {
        let mut state = self.state();
        let now = Instant::now();
        state.delivered += 1;
        state.last = now;
        state.open.insert(delivery.clone(), now);
        if state.next.is_none()
            && let Some(fault) = state.schedule.delivered(&delivery.consumer, delivery.sequence)
        {
            state.part = (state.part + GOLDEN).fract();
            state.next = Some((now + state.work.mul_f64(state.part), fault));
            self.due.notify_one();
        }
    }

    fn acknowledged(&self, delivery: &Delivery) -> Answer {
        let mut state = self.state();
        state.last = Instant::now();
        let ack = state.schedule.acknowledged(&delivery.consumer, delivery.sequence);
        if let Some(begun) = state.open.get(delivery).filter(|_| ack != Ack::Pass) {
            let took = begun.elapsed();
            state.learn(took);
        }
        match ack {
            Ack::Inject(Injection::KillAfterAck) => {
                state.open.remove(delivery);
                // This replaces an earlier fault: after this one, the event is not delivered again.
                state.injected.insert(delivery.sequence, Injection::KillAfterAck);
                state.kill(Injection::KillAtWork);
                Answer::Pass
            }
            Ack::Inject(fault) => {
                state.kill(fault);
                Answer::Withhold
            }
            ack => {
                state.open.remove(delivery);
                if ack == Ack::Pass { Answer::Pass } else { Answer::Again }
            }
        }
    }

    fn may_read(&self, stream: &str) -> bool {
        let mut state = self.state();
        let allowed = state.stream == stream;
        if !allowed {
            state.refused = Some(stream.to_owned());
        }
        allowed
    }
}
