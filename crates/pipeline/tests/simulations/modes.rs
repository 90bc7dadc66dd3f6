//! Seeded runs in which the publisher mode changes, on the relay's own stream and on a shared one. Each relay is killed
//! while the stream is full, so that events which have overtaken others are left unconfirmed. Further runs have a
//! work queue whose other publisher uses the same ids, and a database that is restored together with its checkpoint.
//!
//! `WALJET_SIM_SEEDS=5000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pipeline::error::DATABASE_CHANGED;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, MemoryDeadLetters, SimulatedDatabase, SimulatedTransaction,
    SourceFaults, key, options, status_tracker,
};
use waljet_pipeline::{DeadLetterOrder, DeadLetterState, Pipeline, WindowOptions};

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
        let checkpoints = MemoryCheckpoints::new(0.0, seed).checked_against(&broker);
        let checkpoints = if random.bool() { checkpoints.in_the_database() } else { checkpoints };
        Self { broker, database, checkpoints, dead_letters, random }
    }

    /// Runs a relay until `script` ends. Then it is stopped, or else killed.
    async fn relay(&self, is_stopped: bool, script: impl Future<Output = ()>) {
        self.try_relay(is_stopped, script).await.unwrap();
    }

    async fn try_relay(&self, is_stopped: bool, script: impl Future<Output = ()>) -> Result<(), Fault> {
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
            result = pipeline.run(stopped) => result.map(|stopped| assert!(stopped.drained)),
            () = end => Ok(()),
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
    let mut violations = world.violations(&HashSet::new());
    // After a clean stop, nothing is left to read back.
    let (saved, tail) = (world.checkpoints.stored().unwrap().watermark(), world.broker.mark().event.unwrap());
    violations.extend(
        saved.is_none_or(|saved| saved.sequence < tail.sequence).then(|| format!("{saved:?} is before {tail}")),
    );
    violations
}

/// The consumer of a work queue removes messages in any order. While no relay runs after a clean stop, another
/// publisher takes the ids of some new events. Exactly those must become dead letters.
async fn share_a_work_queue(seed: u64) -> Vec<String> {
    let mut world = World::new(seed, Duration::from_secs(3600));
    let (broker, mut taken) = (world.broker.clone(), HashSet::new());
    broker.share();
    broker.remove_consumed();
    let consume = async |time: Duration, mut random: fastrand::Rng| {
        for _ in 0..time.as_millis() / 50 {
            sleep(Duration::from_millis(50)).await;
            let last = broker.mark().last_sequence;
            let sequence = random.u64(last.saturating_sub(8)..=last);
            broker.remove(if random.bool() { 1..=sequence } else { sequence..=sequence });
        }
    };
    for _ in 0..8 {
        let random = &mut world.random;
        broker.set_fence(SHARED_MODES[random.usize(..SHARED_MODES.len())]);
        let (is_stopped, life) = (random.bool(), Duration::from_millis(random.u64(2_000..5_000)));
        let consumer = consume(life, random.fork());
        world.relay(is_stopped, consumer).await;
        if is_stopped {
            let ledger = world.database.ledger();
            let unsent = ledger.iter().filter(|id| !broker.contains(id) && !taken.contains(*id));
            for id in Vec::from_iter(unsent.take(6).filter(|_| world.random.bool())) {
                let sequence = broker.publish_foreign(id).unwrap();
                broker.remove(sequence..=sequence);
                taken.insert(id.clone());
            }
        }
        sleep(Duration::from_secs(4)).await;
    }
    world.relay(true, sleep(Duration::from_secs(90))).await;
    // As long as NATS knows the id, a retry must not count as stored either.
    let dead_letters = || world.dead_letters.in_state(&[DeadLetterState::Dead]);
    dead_letters().into_iter().for_each(|(number, _)| world.dead_letters.retry(number));
    world.relay(true, sleep(Duration::from_secs(120))).await;
    let dead: HashSet<_> = dead_letters().into_iter().map(|(_, id)| id).collect();
    let mut violations = world.violations(&dead);
    violations.extend(dead.difference(&taken).map(|id| format!("{id} is a false dead letter")));
    violations
}

/// The database goes back to a snapshot that has the checkpoint, and writes as much WAL again.
async fn restore_a_snapshot(seed: u64) -> Vec<String> {
    let mut world = World::new(seed, DUPLICATE_WINDOW);
    world.checkpoints = world.checkpoints.in_the_database();
    world.broker.set_fence(OWN_MODES[world.random.usize(..OWN_MODES.len())]);
    let mut life = || Duration::from_millis(world.random.u64(2_000..8_000));
    let (first, second) = (life(), life());
    world.relay(seed.is_multiple_of(2), sleep(first)).await;
    let (snapshot, wal_end) = (world.checkpoints.backup(), world.database.wal_end());
    let slot = world.database.slot_confirmed();
    world.relay(seed.is_multiple_of(3), sleep(second)).await;
    world.database.go_back(wal_end);
    world.database.delay_rewritten_commits(60_000_000);
    world.database.forget(slot);
    world.checkpoints.restore(&snapshot);
    // The messages in flight arrive.
    sleep(Duration::from_secs(1)).await;
    let stored = world.broker.by_sequence();
    // A relay that does not reach NATS must leave the evidence to the next one.
    if world.random.bool() {
        world.broker.set_faults(BrokerFaults { refused: 1.0, ..BrokerFaults::default() });
        world.relay(false, sleep(Duration::from_secs(10))).await;
        world.broker.heal();
    }
    let code = world.try_relay(true, sleep(Duration::from_secs(20))).await.err().map(|fault| fault.code);
    let has_gap = world.checkpoints.stored().unwrap().gap.is_some();
    let published = world.broker.by_sequence().len() - stored.len();
    let is_right = code == Some(DATABASE_CHANGED) && has_gap && published == 0;
    Vec::from_iter((!is_right).then(|| format!("ended with {code:?}; gap stored: {has_gap}; published: {published}")))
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

#[test]
fn on_a_work_queue_exactly_the_events_whose_ids_were_taken_become_dead_letters() {
    check(share_a_work_queue);
}

#[test]
fn a_stored_event_whose_commit_a_snapshot_has_lost_is_a_gap_before_anything_is_published() {
    check(restore_a_snapshot);
}
