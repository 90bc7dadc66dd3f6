//! Seeded runs in which databases and streams go back to an earlier time, slots are dropped and moved, and a publication loses its table,
//! while services continue to write. Either the relay stores everything, or it ends with a gap before it confirms anything wrong, and one
//! recovery closes that gap.
//!
//! `WALJET_SIM_SEEDS=5000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test reports by panicking")]

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pipeline::recovery::{Policy, closes};
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Database, Fence, MemoryCheckpoints, MemoryDeadLetters, Repair, SourceFaults, Transaction,
    monitor, options,
};
use waljet_pipeline::{Checkpoints, Pipeline, PipelineOptions, PipelineParts, WindowOptions};

const SEEDS: u64 = 200;

/// The violations in one run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Totals {
    lost: Vec<String>,
    duplicated: Vec<String>,
    violations: Vec<String>,
}

/// Single events or small groups, over about 30 s.
fn transactions(random: &mut fastrand::Rng) -> Vec<Transaction> {
    let (mut lsn, mut at, mut number) = (1_000, Duration::ZERO, 0);
    let mut transaction = |_| {
        at += Duration::from_millis(random.u64(0..600));
        let event = |_| {
            number += 1;
            Some(format!("event-{number}"))
        };
        let changes = (0..random.usize(0..4)).map(event).collect();
        let commit_lsn = Lsn(lsn + random.u64(5..500));
        lsn = commit_lsn.0 + random.u64(1..100);
        Transaction { at, commit_lsn, end_lsn: Lsn(lsn), changes }
    };
    (0..100).map(&mut transaction).collect()
}

struct World {
    database: Database,
    broker: Broker,
    checkpoints: MemoryCheckpoints,
    random: fastrand::Rng,
    /// The steps, to print them for a failing seed.
    log: Vec<String>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let fence = [Fence::ExpectedSequence, Fence::OneInFlight, Fence::OnePerKey][random.usize(..3)];
        let window = Duration::from_millis(random.u64(100..20_000));
        let broker = Broker::new(fence, BrokerFaults::default(), window, random.u64(..));
        let database =
            Database::new(transactions(&mut random), broker.clone(), SourceFaults::default(), random.u64(..));
        if random.bool() {
            database.show_visible();
        }
        let checkpoints = MemoryCheckpoints::new(0.0, random.u64(..));
        let checkpoints = if random.bool() { checkpoints.in_the_database() } else { checkpoints };
        Self { database, broker, checkpoints, random, log: Vec::new() }
    }

    /// One of the things that operators and power failures do.
    fn disturb(&mut self, round: u32) {
        let (random, database) = (&mut self.random, &self.database);
        let what = random.u32(..7);
        let stored = self.checkpoints.stored();
        let state = stored
            .as_ref()
            .map(|stored| (stored.confirmed.lsn, stored.last_commit.map(|last| last.lsn), stored.visible.as_ref()));
        self.log.push(format!("{what}: slot at {}, stored {state:?}", database.slot_confirmed()));
        // Outside the database, a checkpoint after a recovery from the tables knows only the position where these end, until the next event.
        let knows = self.checkpoints.in_database() || stored.as_ref().is_none_or(|stored| stored.last_commit.is_some());
        let last = stored.as_ref().and_then(|stored| stored.last_commit).filter(|last| !last.is_transaction());
        let first = last.filter(|_| !self.checkpoints.in_database()).map_or(1, |last| last.lsn.0 + 1);
        match what {
            0 | 1 if !knows => {}
            0 | 1 => {
                let kept = database.go_back(Lsn(random.u64(first..database.slot_confirmed().0.max(first + 1) + 2_000)));
                self.checkpoints.go_back(kept);
            }
            2 => self.broker.go_back(random.usize(1..20), random.usize(0..40)),
            3 => self.broker.recreate(random.usize(0..200)),
            4 => database.drop_slot(),
            // Nor can it detect that a slot was moved if the slot had gone back with the database before.
            5 if !self.checkpoints.in_database()
                && stored.is_some_and(|s| database.slot_confirmed() < s.confirmed.lsn) => {}
            5 => database.advance(Lsn(database.slot_confirmed().0 + random.u64(1..5_000))),
            _ => database.commit_unpublished(&format!("unpublished-{round}")),
        }
    }

    /// Runs a relay for a while; returns the gap that ended it.
    async fn relay(&mut self, life: Duration, disturbed: Option<u32>) -> Option<Fault> {
        let ends = PipelineParts {
            source: self.database.source(),
            sink: self.broker.sink(),
            checkpoints: self.checkpoints.of_another_process(),
            dead_letters: MemoryDeadLetters::new(0.0, Duration::ZERO, 0),
        };
        let interval = Duration::from_millis(self.random.u64(1..3_000));
        let options = PipelineOptions { checkpoint_interval: interval, ..options() };
        let pipeline = Pipeline::new(ends, options, monitor(WindowOptions::default()), self.random.u64(..));
        let (stop, stopped) = watch::channel(false);
        let clean = self.random.bool();
        let script = async {
            tokio::time::sleep(life / 2).await;
            if let Some(number) = disturbed {
                self.disturb(number);
            }
            tokio::time::sleep(life / 2).await;
            if clean {
                stop.send_replace(true);
                tokio::time::sleep(Duration::from_secs(10)).await;
            }
        };
        tokio::select! {
            biased;
            ended = pipeline.run(stopped) => ended.err(),
            () = script => None,
        }
    }

    /// Closes a gap, with crashes in between.
    async fn repair(&mut self, fault: Fault) {
        self.log.push(format!("{}: {}", fault.code, fault.message));
        assert!(closes(std::slice::from_ref(&fault), Policy::Any), "no recovery closes {fault:?}");
        for _ in 0..20 {
            let mut repair = Repair::new(&self.database, &self.broker, &self.checkpoints, self.random.u64(..));
            let crash = Duration::from_millis(if self.random.bool() { self.random.u64(1..200) } else { 60_000 });
            if let Ok(ended) = timeout(crash, repair.run(Policy::Any)).await {
                ended.unwrap();
                return;
            }
        }
        panic!("the recovery does not come to its end");
    }

    fn totals(&self) -> Totals {
        let mut count: HashMap<String, usize> = HashMap::new();
        for id in self.broker.stored() {
            *count.entry(id).or_default() += 1;
        }
        let ledger = self.database.ledger();
        let of = |wanted: fn(usize) -> bool| {
            ledger.iter().filter(|id| wanted(count.get(*id).copied().unwrap_or(0))).cloned().collect()
        };
        Totals {
            lost: of(|found| found == 0),
            duplicated: of(|found| found > 1),
            violations: self.database.violations(),
        }
    }
}

async fn run(seed: u64) -> (Totals, Vec<String>) {
    let mut world = World::new(seed);
    let troubled = Instant::now() + Duration::from_secs(40);
    let mut number = 0;
    while Instant::now() < troubled {
        number += 1;
        let life = Duration::from_millis(world.random.u64(100..12_000));
        let disturbed = world.random.bool().then_some(number);
        if let Some(gap) = world.relay(life, disturbed).await {
            world.repair(gap).await;
        }
        if world.random.u8(..) < 80 {
            world.disturb(1_000 + number);
        }
    }
    // The effect of the last steps may only show now.
    for _ in 0..10 {
        match world.relay(Duration::from_secs(60), None).await {
            Some(gap) => world.repair(gap).await,
            None => break,
        }
    }
    (world.totals(), world.log)
}

/// Runs one seed with a paused clock.
fn judge(seed: u64) -> (Totals, Vec<String>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(run(seed))
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

#[test]
fn whatever_goes_back_every_committed_event_is_stored_once_or_a_gap_is_reported_and_closed() {
    let seeds = match number("WALJET_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("WALJET_SIM_SEEDS").unwrap_or(SEEDS),
    };
    for seed in seeds {
        let (totals, log) = judge(seed);
        assert_eq!(totals, Totals::default(), "WALJET_SIM_SEED={seed} repeats it:\n{}", log.join("\n"));
    }
}

/// The slot continues after the events from the tables, and no event has come since. What is written there after the database went back is new.
async fn goes_back_behind_a_recovery(seed: u64) -> Totals {
    let mut world = World::new(seed);
    world.checkpoints = MemoryCheckpoints::new(0.0, seed);
    let transaction = |number: u64| Transaction {
        at: Duration::from_secs(number),
        commit_lsn: Lsn(number * 1_000 + 500),
        end_lsn: Lsn(number * 1_000 + 600),
        changes: vec![(number < 3).then(|| format!("event-{number}"))],
    };
    let transactions = (1..100).map(transaction).collect();
    world.database = Database::new(transactions, world.broker.clone(), SourceFaults::default(), seed);
    world.relay(Duration::from_secs(5), None).await;
    world.database.commit_unpublished("unpublished");
    let gap = world.relay(Duration::from_secs(5), None).await.unwrap();
    world.repair(gap).await;
    let end = world.checkpoints.stored().unwrap().last_commit.unwrap().lsn;
    world.relay(Duration::from_secs(20), None).await;
    assert!(world.database.slot_confirmed() > Lsn(end.0 + 5_000), "the slot did not follow the WAL");
    world.database.go_back(Lsn(end.0 + 2_000));
    while let Some(gap) = world.relay(Duration::from_secs(60), None).await {
        world.repair(gap).await;
    }
    world.totals()
}

#[test]
fn what_is_written_after_a_database_went_back_behind_a_recovery_is_stored() {
    for seed in 0..20 {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        assert_eq!(runtime.block_on(goes_back_behind_a_recovery(seed)), Totals::default(), "seed {seed}");
    }
}
