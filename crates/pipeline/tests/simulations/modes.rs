//! Seeded runs in which the publisher mode changes, on the relay's own stream and on a shared one. Each relay is killed
//! while the stream is full, so that events which have overtaken others are left unconfirmed.
//!
//! `WALJET_SIM_SEEDS=5000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use waljet_event::Lsn;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, MemoryDeadLetters, SimulatedDatabase, SimulatedTransaction,
    SourceFaults, key, options, status_tracker,
};
use waljet_pipeline::{DeadLetterOrder, Pipeline, WindowOptions};

use crate::seeds::{seeds, with_paused_clock};

const SEEDS: u64 = 40;
const MAX_WINDOW: usize = 40;

/// Longer than any message is delayed.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(10);

/// The modes that keep the order beside other publishers, and all that `auto` chooses.
const SHARED_MODES: [Fence; 3] = [Fence::OnePerKey, Fence::Batches, Fence::OneInFlight];
const OWN_MODES: [Fence; 4] = [Fence::OnePerKey, Fence::Batches, Fence::OneInFlight, Fence::ExpectedSequence];

struct World {
    broker: Broker,
    database: SimulatedDatabase,
    checkpoints: MemoryCheckpoints,
    dead_letters: MemoryDeadLetters,
    random: fastrand::Rng,
}

impl World {
    /// Commits small transactions for a minute. Few keys have most of the events, so that the others overtake them.
    fn new(seed: u64, duplicate_window: Duration) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut events = 0;
        let transaction = |number: u64| {
            let event = |_| {
                events += 1;
                Some(format!("event-{}", events * 7 + random.u64(..7).min(random.u64(..7))))
            };
            let changes = (0..=(number + seed) % 4).map(event).collect();
            let (commit_lsn, end_lsn) = (Lsn(number * 800), Lsn(number * 800 + 96));
            SimulatedTransaction { at: Duration::from_millis(number * 500), commit_lsn, end_lsn, changes }
        };
        let transactions = (1..=120).map(transaction).collect();
        let broker = Broker::new(Fence::OnePerKey, BrokerFaults::default(), duplicate_window, seed);
        broker.limit_windows(MAX_WINDOW);
        let database = SimulatedDatabase::new(transactions, broker.clone(), SourceFaults::default(), seed);
        let dead_letters = MemoryDeadLetters::new(0.0, Duration::from_millis(3), seed);
        database.set_dead_letters(dead_letters.clone(), []);
        let checkpoints = MemoryCheckpoints::new(0.0, seed);
        let checkpoints = if random.bool() { checkpoints.in_the_database() } else { checkpoints };
        Self { broker, database, checkpoints, dead_letters, random }
    }

    /// Runs a relay until `script` ends. Then it is stopped, or else killed.
    async fn relay(&self, is_stopped: bool, script: impl Future<Output = ()>) {
        let mut options = options();
        options.window.max_events = self.random.clone().usize(1..=MAX_WINDOW);
        options.dead_letters.order = DeadLetterOrder::Pass;
        let parts = self.database.parts(self.checkpoints.of_another_process(), self.dead_letters.clone());
        let pipeline = Pipeline::new(parts, options, status_tracker(WindowOptions::default()), 1);
        let (stop, stopped) = watch::channel(false);
        let end = async {
            script.await;
            if is_stopped {
                stop.send_replace(true);
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            result = pipeline.run(stopped) => assert!(result.unwrap().drained),
            () = end => {}
        }
    }

    /// Returns the events that are stored twice, out of the order of their key, or not at all.
    fn violations(&self, excused: &HashSet<String>) -> Vec<String> {
        let (ledger, mut violations) = (self.database.ledger(), self.database.violations());
        let (mut seen, mut last) = (HashSet::new(), HashMap::new());
        for id in self.broker.stored() {
            let index = ledger.iter().position(|committed| *committed == id);
            if !seen.insert(id.clone()) {
                violations.push(format!("{id} is stored twice"));
            } else if last.insert(key(&id), index) > Some(index) {
                violations.push(format!("{id} is out of order"));
            }
        }
        let lost = ledger.iter().filter(|id| !seen.contains(*id) && !excused.contains(*id));
        violations.extend(lost.map(|id| format!("{id} is lost")));
        violations
    }
}

async fn change_modes(seed: u64, is_shared: bool) -> Vec<String> {
    let mut world = World::new(seed, DUPLICATE_WINDOW);
    let modes: &[Fence] = if is_shared { &SHARED_MODES } else { &OWN_MODES };
    if is_shared {
        world.broker.share();
    }
    for _ in 0..12 {
        let (broker, random) = (world.broker.clone(), &mut world.random);
        let mut chance = |limit: f64| if random.bool() { random.f64() * limit } else { 0.0 };
        let (message_lost, ack_lost, disconnect) = (chance(0.02), chance(0.02), chance(0.1));
        let other_publisher = if is_shared { chance(0.3) } else { 0.0 };
        broker.set_faults(BrokerFaults {
            message_lost,
            ack_lost,
            disconnect,
            other_publisher,
            ..BrokerFaults::default()
        });
        broker.set_fence(if random.bool() { Fence::OnePerKey } else { modes[random.usize(..modes.len())] });
        broker.fill_after(random.usize(1..40));
        let (next_mode, life) = (modes[random.usize(..modes.len())], Duration::from_millis(random.u64(100..4_000)));
        // A late message of another mode would confuse a chain as another publisher does. So only a shared stream,
        // which gets no chain, changes its mode while messages are on their way.
        let pause = if is_shared && random.bool() { Duration::ZERO } else { DUPLICATE_WINDOW * 2 };
        let script = async {
            sleep(life).await;
            if is_shared {
                broker.set_fence(next_mode);
            }
            sleep(life).await;
        };
        world.relay(false, script).await;
        sleep(pause).await;
        broker.heal();
    }
    world.relay(true, sleep(Duration::from_secs(90))).await;
    world.violations(&HashSet::new())
}

fn check<F: Future<Output = Vec<String>>>(run: impl Fn(u64) -> F + Sync) {
    let failed = |seed| Some((seed, with_paused_clock(|| run(seed)))).filter(|(_, violations)| !violations.is_empty());
    let failures: Vec<_> = seeds(SEEDS).filter_map(failed).take(5).collect();
    assert!(failures.is_empty(), "repeat with WALJET_SIM_SEED: {failures:?}");
}

#[test]
fn after_any_change_of_mode_each_event_is_stored_once_and_in_the_order_of_its_key() {
    check(|seed| change_modes(seed, false));
}

#[test]
fn after_any_change_of_mode_a_shared_stream_has_each_event_once_and_in_the_order_of_its_key() {
    check(|seed| change_modes(seed, true));
}
