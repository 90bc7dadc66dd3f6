//! Decides which fault is injected at which event. It uses no clock, process or connection.
//!
//! The faults are shuffled, and spread evenly over the events. Besides, the first acknowledgement of each event is
//! turned into a redelivery, to test that the consumer recognizes duplicates.

use std::collections::{HashSet, VecDeque};

/// A fault that is injected into the consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Injection {
    /// Killed while it works on an event.
    KillAtWork,
    /// Killed when it acknowledges an event, and NATS does not learn of it.
    KillBeforeAck,
    /// Killed as soon as the acknowledgement is forwarded. An effect that is not committed yet is lost.
    KillAfterAck,
    /// Suspended while it works on an event, for longer than JetStream's `ack_wait`.
    Stop,
    /// The consumer's database is unavailable when it gets an event.
    Outage,
    /// The consumer loses its database connection when it commits.
    FailedCommit,
}

impl Injection {
    /// Whether the database fails, and the process is left alone.
    pub(crate) fn is_database_fault(self) -> bool {
        matches!(self, Self::Outage | Self::FailedCommit)
    }

    fn needs_ack(self) -> bool {
        matches!(self, Self::KillBeforeAck | Self::KillAfterAck)
    }
}

/// The moments at which the consumer can be killed.
const KILLS: [Injection; 3] = [Injection::KillBeforeAck, Injection::KillAtWork, Injection::KillAfterAck];

/// How many events the next process can work on while the first one is stopped.
const EVENTS_DURING_STOP: usize = 20;

/// The decision about an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ack {
    /// The acknowledgement is forwarded to NATS.
    Pass,
    /// NATS is asked to deliver the event once more instead.
    Again,
    /// This fault is injected now.
    Inject(Injection),
}

/// Decides when faults happen, and that each event is delivered twice.
#[derive(Debug)]
pub(crate) struct FaultSchedule {
    /// The remaining faults in order, each with the stream sequence from which it is due.
    due: VecDeque<(u64, Injection)>,
    /// The acknowledged events, as pairs of JetStream consumer and sequence.
    acknowledged: HashSet<(String, u64)>,
    /// Whether faults have to wait, as while a process is stopped or none runs.
    pub paused: bool,
}

impl FaultSchedule {
    /// Distributes this number of kills of each kind, about as many failures of the database, and one stop.
    pub(crate) fn new(events: u64, kills: u32, random: &mut fastrand::Rng) -> Self {
        let mut faults = KILLS.repeat(kills as usize);
        faults.extend([Injection::Outage, Injection::FailedCommit].repeat(kills.div_ceil(2) as usize));
        random.shuffle(&mut faults);
        // The stop comes in the middle, so that events are left for the suspended process when it is resumed.
        faults.insert(faults.len() / 2, Injection::Stop);
        // Each fault gets an equal share of the events, and a random sequence within that share.
        let share = events as f64 / faults.len() as f64;
        let sequence = |at: usize| 1 + ((at as f64 + random.f64()) * share) as u64;
        let due = (0..faults.len()).map(sequence).zip(faults.iter().copied()).collect();
        Self { due, acknowledged: HashSet::new(), paused: false }
    }

    /// Returns the fault to inject while the consumer works on this delivery, if one is due. A redelivery of an
    /// acknowledged event gets none.
    pub(crate) fn delivered(&mut self, consumer: &str, sequence: u64) -> Option<Injection> {
        if self.acknowledged.contains(&(consumer.to_owned(), sequence)) {
            return None;
        }
        self.take(sequence, |fault| !fault.needs_ack())
    }

    /// Decides about an acknowledgement. The first one of an event causes a fault or a redelivery; later ones pass.
    pub(crate) fn acknowledged(&mut self, consumer: &str, sequence: u64) -> Ack {
        if !self.acknowledged.insert((consumer.to_owned(), sequence)) {
            return Ack::Pass;
        }
        let fault = self.take(sequence, Injection::needs_ack);
        fault.map_or(Ack::Again, Ack::Inject)
    }

    /// Records an acknowledgement that must be forwarded without a fault or a redelivery.
    pub(crate) fn pass(&mut self, consumer: &str, sequence: u64) -> Ack {
        self.acknowledged.insert((consumer.to_owned(), sequence));
        Ack::Pass
    }

    /// Takes all faults for a consumer that never acknowledges: one for each part of the events. The part after the
    /// stop has none, nor has the last. Kills that need an acknowledgement become kills during the work.
    pub(crate) fn take_for_parts(&mut self) -> Vec<Option<Injection>> {
        let parts = |(_, fault): (u64, Injection)| match fault {
            Injection::Stop => vec![Some(fault), None],
            _ if fault.needs_ack() => vec![Some(Injection::KillAtWork)],
            _ => vec![Some(fault)],
        };
        self.due.drain(..).flat_map(parts).chain([None]).collect()
    }

    /// Returns how many events are published before the suspended process is resumed. The remaining events are needed
    /// for the later faults.
    pub(crate) fn first_part(&self) -> usize {
        let stop = self.due.iter().find(|(_, fault)| *fault == Injection::Stop);
        stop.map_or(0, |(from, _)| *from as usize + EVENTS_DURING_STOP)
    }

    /// How many events were acknowledged.
    pub(crate) fn done(&self) -> u64 {
        self.acknowledged.len() as u64
    }

    /// Removes and returns the next fault, if it is due at this sequence and `fits` accepts it.
    fn take(&mut self, sequence: u64, fits: impl Fn(Injection) -> bool) -> Option<Injection> {
        let &(from, fault) = self.due.front()?;
        if self.paused || sequence < from || !fits(fault) {
            return None;
        }
        self.due.pop_front();
        Some(fault)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_event_is_delivered_twice_and_each_fault_comes_once() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (events, kills) = (random.u64(100..1000), random.u32(0..10));
            let mut schedule = FaultSchedule::new(events, kills, &mut random);
            assert_eq!(schedule.due.len(), (3 * kills + 2 * kills.div_ceil(2) + 1) as usize);
            assert!(schedule.first_part() > EVENTS_DURING_STOP);
            let (mut seen, mut twice) = (Vec::new(), 0);
            for sequence in 1..=events {
                seen.extend(schedule.delivered("c", sequence));
                match schedule.acknowledged("c", sequence) {
                    Ack::Again => twice += 1,
                    Ack::Inject(fault) => seen.push(fault),
                    Ack::Pass => panic!("event {sequence} was delivered once"),
                }
                assert_eq!(schedule.acknowledged("c", sequence), Ack::Pass);
            }
            // A fault that is due only at the last events may have had no delivery or acknowledgement left to use.
            assert!(schedule.due.len() <= 2, "seed {seed}: {schedule:?}");
            assert!(twice >= events - 2 * u64::from(kills));
            if schedule.due.is_empty() {
                for kill in KILLS {
                    assert_eq!(seen.iter().filter(|fault| **fault == kill).count(), kills as usize, "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn faults_wait_while_a_process_is_stopped() {
        let mut schedule = FaultSchedule::new(1, 0, &mut fastrand::Rng::with_seed(1));
        schedule.paused = true;
        assert_eq!(schedule.delivered("c", 1), None);
        schedule.paused = false;
        assert_eq!(schedule.delivered("c", 1), Some(Injection::Stop));
        assert_eq!(schedule.delivered("c", 1), None);
    }

    #[test]
    fn consumers_of_the_broker_acknowledge_for_themselves() {
        let mut schedule = FaultSchedule::new(100, 0, &mut fastrand::Rng::with_seed(1));
        assert_eq!(schedule.acknowledged("a", 1), Ack::Again);
        assert_eq!(schedule.acknowledged("b", 1), Ack::Again);
        assert_eq!(schedule.acknowledged("a", 1), Ack::Pass);
    }
}
