//! Fault injection for a consumer that acknowledges messages: triggers the scheduled faults as messages and
//! acknowledgements pass through the proxy.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::database::DatabaseFaults;
use super::processes::ProcessGroup;
use super::proxy::{FaultHook, MessageDelivery, ProxyAction, TaskResponse};
use super::report::FaultCounts;
use super::schedule::{Ack, FaultSchedule, Injection};

/// The step by which `WorkTime::phase` advances. Multiples of this number, modulo 1, are spread evenly between 0 and 1,
/// so that even a few faults hit different moments of an event's processing.
const GOLDEN_RATIO: f64 = 0.618_033_988_749_895;
/// The weight of the latest processing time in the exponential moving average.
const SMOOTHING_FACTOR: f64 = 0.2;

/// How long the consumer usually works on an event.
#[derive(Debug, Default)]
pub(super) struct WorkTime {
    average: Duration,
    /// The time of the last fault, as a fraction of the average.
    phase: f64,
}

impl WorkTime {
    /// Adds a processing time to the average.
    pub(super) fn record(&mut self, took: Duration) {
        let weight = if self.average.is_zero() { 1.0 } else { SMOOTHING_FACTOR };
        self.average = self.average.mul_f64(1.0 - weight) + took.mul_f64(weight);
    }

    /// Returns how long after the start of processing the next fault occurs. Each call returns a different moment.
    pub(super) fn next_moment(&mut self) -> Duration {
        self.phase = (self.phase + GOLDEN_RATIO).fract();
        self.average.mul_f64(self.phase)
    }
}

/// Injects faults into the connection and the processes of the consumer.
#[derive(Debug)]
pub(super) struct Injector {
    state: Mutex<InjectorState>,
    /// Notified when a fault is due in the middle of the work.
    due: Notify,
    database: Arc<DatabaseFaults>,
}

/// What the injector knows about the consumer.
#[derive(Debug)]
pub(super) struct InjectorState {
    pub(super) schedule: FaultSchedule,
    /// The stream of the test.
    stream: String,
    /// The processes that a kill ends.
    pub(super) groups: Vec<ProcessGroup>,
    /// A fault that comes in the middle of the work, and when.
    scheduled_fault: Option<(Instant, Injection)>,
    /// Messages that were delivered and not acknowledged, and when they were delivered.
    unacknowledged: HashMap<MessageDelivery, Instant>,
    /// Messages that killed processes did not acknowledge.
    pub(super) abandoned: Vec<MessageDelivery>,
    /// The fault that happened while the consumer processed an event, by the sequence of the event.
    pub(super) injected: HashMap<u64, Injection>,
    /// How long the consumer usually processes an event at its first delivery.
    work_time: WorkTime,
    pub(super) counts: FaultCounts,
    /// When the last message or acknowledgement passed.
    pub(super) last: Instant,
    /// Another stream that the consumer tried to read.
    pub(super) refused: Option<String>,
    /// The subject on which the consumer has asked for events, if it is a worker.
    pub(super) work_subject: Option<String>,
}

impl Injector {
    /// `phase` is a random fraction that determines the moment of the first fault within an event's processing time.
    pub(super) fn new(schedule: FaultSchedule, phase: f64, stream: &str, database: Arc<DatabaseFaults>) -> Self {
        let state = InjectorState {
            schedule,
            stream: stream.to_owned(),
            groups: Vec::new(),
            scheduled_fault: None,
            unacknowledged: HashMap::new(),
            abandoned: Vec::new(),
            injected: HashMap::new(),
            work_time: WorkTime { phase, ..WorkTime::default() },
            counts: FaultCounts::default(),
            last: Instant::now(),
            refused: None,
            work_subject: None,
        };
        Self { state: Mutex::new(state), due: Notify::new(), database }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, InjectorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the database fail.
    pub(super) fn fail_database(&self, injection: Injection) {
        if injection == Injection::Outage { self.database.begin_outage() } else { self.database.fail_next_commit() }
    }

    /// Waits for a fault that comes in the middle of the work, and returns it.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    pub(super) async fn fault(&self) -> Injection {
        loop {
            let scheduled_fault = self.state().scheduled_fault;
            let Some((at, fault)) = scheduled_fault else {
                self.due.notified().await;
                continue;
            };
            tokio::time::sleep_until(at.into()).await;
            // Return the fault only if it is still scheduled. A kill during the sleep has cancelled it.
            let mut state = self.state();
            if state.scheduled_fault == scheduled_fault {
                state.scheduled_fault = None;
                return fault;
            }
        }
    }
}

impl InjectorState {
    /// Kills all processes at once.
    pub(super) fn kill(&mut self, injection: Injection) {
        self.groups.drain(..).for_each(ProcessGroup::kill);
        self.counts.killed += 1;
        self.record_fault(injection);
        self.abandon();
        // Data that the killed process had sent may still arrive. It must not cause a fault for the next process.
        self.schedule.paused = true;
    }

    /// Records the fault for all events that the consumer is processing.
    pub(super) fn record_fault(&mut self, injection: Injection) {
        for delivery in self.unacknowledged.keys() {
            self.injected.entry(delivery.sequence).or_insert(injection);
        }
    }

    /// Notes that no process works on the delivered events any more.
    pub(super) fn abandon(&mut self) {
        self.abandoned.extend(self.unacknowledged.drain().map(|(delivery, _)| delivery));
        self.scheduled_fault = None;
    }
}

impl FaultHook for Injector {
    fn delivered(&self, delivery: &MessageDelivery) {
        let mut state = self.state();
        let now = Instant::now();
        state.counts.delivered += 1;
        state.last = now;
        state.unacknowledged.insert(delivery.clone(), now);
        if self.database.is_down() {
            return state.record_fault(Injection::Outage);
        }
        // Only one fault is scheduled at a time.
        if state.scheduled_fault.is_some() {
            return;
        }
        let Some(fault) = state.schedule.delivered(&delivery.consumer, delivery.sequence) else { return };
        if fault.is_database_fault() {
            self.fail_database(fault);
            state.record_fault(fault);
        } else {
            state.scheduled_fault = Some((now + state.work_time.next_moment(), fault));
            self.due.notify_one();
        }
    }

    fn acknowledged(&self, delivery: &MessageDelivery) -> ProxyAction {
        let mut state = self.state();
        state.last = Instant::now();
        let ack = if state.injected.get(&delivery.sequence).is_some_and(|fault| fault.is_database_fault()) {
            // The consumer has acknowledged an event whose database work was made to fail. Forward this
            // acknowledgement: the usual redelivery would process the event again, and hide that it was lost.
            self.database.end_outage();
            state.schedule.pass(&delivery.consumer, delivery.sequence)
        } else {
            state.schedule.acknowledged(&delivery.consumer, delivery.sequence)
        };
        // Only the first acknowledgement of an event shows how long the work takes. A redelivery is only deduplicated.
        if let Some(begun) = state.unacknowledged.get(delivery).filter(|_| ack != Ack::Pass) {
            let took = begun.elapsed();
            state.work_time.record(took);
        }
        match ack {
            Ack::Inject(Injection::KillAfterAck) => {
                state.unacknowledged.remove(delivery);
                // For this event, the kill replaces any earlier fault, because the event is not delivered again. For
                // the consumer's other open events, it is a kill in the middle of the work.
                state.injected.insert(delivery.sequence, Injection::KillAfterAck);
                state.kill(Injection::KillAtWork);
                ProxyAction::Pass
            }
            Ack::Inject(fault) => {
                state.kill(fault);
                ProxyAction::Withhold
            }
            ack => {
                state.unacknowledged.remove(delivery);
                if ack == Ack::Pass { ProxyAction::Pass } else { ProxyAction::Again }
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

    fn requested(&self, subject: &str, _: &[TaskResponse]) -> ProxyAction {
        self.state().work_subject = Some(subject.to_owned());
        ProxyAction::Pass
    }
}
