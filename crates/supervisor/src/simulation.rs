//! A deterministic simulation of leader election: three processes share a database through deployments, crashes,
//! freezes and broken stores. The main invariant is that two stores never lead at once.
//!
//! [`Lifecycle`] and [`Standby`] are the real ones. The work of each state takes a random time. Whether the ticket of a
//! job that survives a handover can be claimed twice is the subject of the dispatcher's simulation. Here, such a job
//! must keep its dispatcher, without which it would be started again.

use std::time::Duration;

use fastrand::Rng;
use waljet_postgres::installation::served::STORE_LEASE;

use crate::standby::{Standby, StandbyAction};
use crate::state::{Lifecycle, LifecycleEvent, LifecycleState};

/// The simulated time between two steps.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// How long faults are injected. Afterwards the processes must come to rest.
const FAULT_PERIOD: Duration = Duration::from_secs(600);
/// The longest time that the work of one state takes.
const MAX_WORK_PERIOD: Duration = Duration::from_secs(6);
/// The longest time that a worker's job takes.
const MAX_JOB_PERIOD: Duration = Duration::from_secs(120);

#[derive(Default)]
struct SimulatedProcess {
    /// The process's unique name in the lease.
    name: u64,
    life: Lifecycle,
    standby: Standby,
    /// When the work of the current state is done.
    work_ends: Duration,
    /// Whether its parts take events from its store.
    leads: bool,
    has_dispatcher: bool,
    /// Whether its store may have events that the journal lacks.
    has_used_store: bool,
    /// When the worker's running job ends.
    job_ends: Duration,
    is_asked_to_stop: bool,
    frozen_until: Duration,
    /// Whether it was frozen since it last renewed its lease. Only the leases of its parts protect against that.
    was_frozen: bool,
    /// Whether a fault has ended the current cycle.
    has_lost_cycle: bool,
    fails_checks: bool,
}

/// What the processes share.
struct SimulatedCluster {
    random: Rng,
    now: Duration,
    /// The holder, and its last renewal.
    lease: Option<(u64, Duration)>,
    /// How many processes finished their jobs while another one held the lease. With `expired_leases`, it shows that
    /// the runs have reached the interesting cases.
    jobs_beside_new_leader: u32,
    expired_leases: u32,
}

impl SimulatedCluster {
    /// Returns a random time between now and `max` from now.
    fn within(&mut self, max: Duration) -> Duration {
        self.now + max.mul_f64(self.random.f64())
    }

    fn start_process(&mut self) -> SimulatedProcess {
        SimulatedProcess {
            name: self.random.u64(..),
            fails_checks: self.random.u8(..4) == 0,
            ..SimulatedProcess::default()
        }
    }

    /// Injects at most one random event. Out of 1500 ticks: 1 crash, 1 freeze, 2 broken stores, 6 requests to stop, 30
    /// new jobs (only for the leader) and 1 failed poll.
    fn disturb(&mut self, process: &mut SimulatedProcess) {
        match self.random.u32(..1500) {
            0 => *process = self.start_process(),
            1 => (process.frozen_until, process.was_frozen) = (self.within(4 * STORE_LEASE), true),
            2 | 3 => {
                process.has_lost_cycle |= !process.is_asked_to_stop;
                self.send_event(process, LifecycleEvent::StoreBroke);
            }
            4..10 => {
                process.is_asked_to_stop = true;
                self.send_event(process, LifecycleEvent::Stop);
            }
            10..40 if process.life.state() == LifecycleState::Leading => process.job_ends = self.within(MAX_JOB_PERIOD),
            40 => process.standby.record_failed_poll(),
            _ => {}
        }
    }

    fn send_event(&mut self, process: &mut SimulatedProcess, event: LifecycleEvent) {
        let before = process.life.state();
        process.life.handle(event);
        if process.life.state() != before {
            process.work_ends = self.within(MAX_WORK_PERIOD);
        }
    }

    fn advance(&mut self, process: &mut SimulatedProcess) {
        if process.life.state().keeps_lease() {
            self.renew_lease(process);
        }
        if process.is_asked_to_stop && self.now >= process.job_ends {
            self.send_event(process, LifecycleEvent::CommandEnded);
        }
        if self.now >= process.work_ends && self.finish_work(process) {
            self.send_event(process, LifecycleEvent::Done);
        }
    }

    fn renew_lease(&mut self, process: &mut SimulatedProcess) {
        if self.lease.is_some_and(|(holder, _)| holder == process.name) {
            (self.lease, process.was_frozen) = (Some((process.name, self.now)), false);
        } else {
            process.has_lost_cycle = true;
            self.send_event(process, LifecycleEvent::Outdated);
            assert_eq!(process.life.state(), LifecycleState::Stopping, "it goes on without its lease");
        }
    }

    /// Does what the supervisor does in a state. Returns whether that is done.
    fn finish_work(&mut self, process: &mut SimulatedProcess) -> bool {
        match process.life.state() {
            LifecycleState::Starting => (process.has_used_store, process.standby) = (false, Standby::default()),
            LifecycleState::SettingUp | LifecycleState::Recovering => {}
            LifecycleState::StandingBy => return self.poll_lease(process),
            LifecycleState::Leading | LifecycleState::FinishingJobs => return false,
            LifecycleState::Draining => process.leads = false,
            LifecycleState::HandingOver | LifecycleState::Releasing => {
                self.lease = self.lease.filter(|lease| lease.0 != process.name);
            }
            LifecycleState::Stopping | LifecycleState::Exiting => {
                assert!(
                    self.now >= process.job_ends || process.has_lost_cycle,
                    "a healthy job has lost its dispatcher"
                );
                let has_successor = process.life.state() == LifecycleState::Exiting && self.lease.is_some();
                self.jobs_beside_new_leader += u32::from(has_successor);
                (process.leads, process.has_dispatcher, process.job_ends) = (false, false, self.now);
            }
            LifecycleState::Ended => {
                assert!(process.is_asked_to_stop && !process.has_dispatcher, "it has ended too early");
                assert!(self.lease.is_none_or(|(holder, _)| holder != process.name), "it has left its lease behind");
                *process = self.start_process();
                return false;
            }
        }
        true
    }

    /// Returns whether it has taken the lease.
    fn poll_lease(&mut self, process: &mut SimulatedProcess) -> bool {
        let (standby, now) = (&mut process.standby, self.now);
        let is_taken = self.lease.is_some_and(|(_, renewed)| now < renewed + STORE_LEASE);
        match if is_taken { standby.lease_is_taken(now) } else { standby.lease_is_free(now) } {
            StandbyAction::Wait | StandbyAction::WarnOfLongWait => {}
            StandbyAction::Check => standby.checked(now, &if process.fails_checks { Err(()) } else { Ok(()) }),
            StandbyAction::TakeLease => {
                assert!(!process.has_used_store, "it leads with the store of an earlier turn");
                self.expired_leases += u32::from(self.lease.replace((process.name, now)).is_some());
                (process.leads, process.has_dispatcher, process.has_used_store) = (true, true, true);
                (process.was_frozen, process.has_lost_cycle) = (false, false);
                return true;
            }
        }
        false
    }
}

fn simulate(seed: u64) -> SimulatedCluster {
    let random = Rng::with_seed(seed);
    let mut world =
        SimulatedCluster { random, now: Duration::ZERO, lease: None, jobs_beside_new_leader: 0, expired_leases: 0 };
    let mut processes = [(); 3].map(|()| world.start_process());
    while world.now < FAULT_PERIOD + 2 * MAX_JOB_PERIOD {
        world.now += TICK_INTERVAL;
        world.random.shuffle(&mut processes);
        for process in &mut processes {
            if world.now >= process.frozen_until {
                world.advance(process);
            }
            if world.now < FAULT_PERIOD {
                world.disturb(process);
            }
        }
        let leaders = processes.iter().filter(|process| process.leads && !process.was_frozen).count();
        assert!(leaders <= 1, "two stores lead at {:?}", world.now);
    }
    let count = |state| processes.iter().filter(|process| process.life.state() == state).count();
    assert_eq!((count(LifecycleState::Leading), count(LifecycleState::StandingBy)), (1, 2), "they do not come to rest");
    assert!(processes.iter().all(|process| !process.is_asked_to_stop), "a request to stop was forgotten");
    world
}

#[test]
fn two_stores_never_lead_at_once_and_a_job_survives_a_handover() {
    let (mut jobs, mut takeovers) = (0, 0);
    for seed in 0..100 {
        let world = std::panic::catch_unwind(|| simulate(seed)).unwrap_or_else(|_| panic!("seed {seed} has failed"));
        jobs += world.jobs_beside_new_leader;
        takeovers += world.expired_leases;
    }
    assert!(jobs > 100 && takeovers > 100, "the runs had only {jobs} such jobs, and {takeovers} expired leases");
}
