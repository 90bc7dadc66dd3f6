//! Seeded runs in which databases and streams go back to an earlier time, slots are dropped and moved, and a
//! publication loses its table, while services continue to write. Either the relay stores everything, or it ends with a
//! gap before it confirms anything wrong, and one recovery closes that gap.
//!
//! `WALJET_SIM_SEEDS=5000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pipeline::diagnosis::{Authority, Cause, Diagnosis, Flags, plan};
use waljet_pipeline::error::STREAM_WENT_BACK;
use waljet_pipeline::restore::catch_up::{Policy, after_new_slot};
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, Flaw, MemoryCheckpoints, MemoryDeadLetters, Repair, SimulatedDatabase,
    SimulatedTransaction, SourceFaults, key, options, status_tracker,
};
use waljet_pipeline::{Checkpoints, Confirmed, Pipeline, PipelineOptions, Replace, WindowOptions};

use crate::seeds::{seeds, with_paused_clock};

const SEEDS: u64 = 60;

/// The violations in one run.
#[derive(Debug, Default, PartialEq, Eq)]
struct RecoveryViolations {
    lost: Vec<String>,
    duplicated: Vec<String>,
    violations: Vec<String>,
}

/// Single events or small groups, over about 30 s.
fn transactions(random: &mut fastrand::Rng) -> Vec<SimulatedTransaction> {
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
        SimulatedTransaction { at, commit_lsn, end_lsn: Lsn(lsn), changes }
    };
    (0..100).map(&mut transaction).collect()
}

struct RecoveryWorld {
    database: SimulatedDatabase,
    broker: Broker,
    checkpoints: MemoryCheckpoints,
    random: fastrand::Rng,
    /// The bug that is injected into recoveries, if any.
    flaw: Option<Flaw>,
    /// The steps, to print them for a failing seed.
    log: Vec<String>,
}

impl RecoveryWorld {
    fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let fence = [Fence::ExpectedSequence, Fence::OneInFlight, Fence::OnePerKey][random.usize(..3)];
        let window = Duration::from_millis(random.u64(100..20_000));
        let broker = Broker::new(fence, BrokerFaults::default(), window, random.u64(..));
        let database =
            SimulatedDatabase::new(transactions(&mut random), broker.clone(), SourceFaults::default(), random.u64(..));
        if random.bool() {
            database.show_visible();
        }
        let checkpoints = MemoryCheckpoints::new(0.0, random.u64(..));
        let checkpoints = if random.bool() { checkpoints.in_the_database() } else { checkpoints };
        Self { database, broker, checkpoints, random, flaw: None, log: Vec::new() }
    }

    /// Injects one random incident: an operator's action or a power failure.
    fn disturb(&mut self, round: u32) {
        let (random, database) = (&mut self.random, &self.database);
        let what = random.u32(..8);
        let stored = self.checkpoints.stored();
        let state = stored
            .as_ref()
            .map(|stored| (stored.confirmed.lsn, stored.last_commit.map(|last| last.lsn), stored.visible.as_ref()));
        self.log.push(format!("{what}: slot at {}, stored {state:?}", database.slot_confirmed()));
        match what {
            0 | 1 => {
                let kept = database.go_back(Lsn(random.u64(1..database.slot_confirmed().0 + 2_000)));
                self.checkpoints.go_back(kept);
            }
            2 => self.broker.go_back(random.usize(1..20), random.usize(0..40)),
            3 => self.broker.recreate(random.usize(0..200)),
            4 => database.drop_slot(),
            // A checkpoint outside the database does not show that a slot went back with the database and was then
            // moved forward.
            5 if !self.checkpoints.in_database()
                && stored.is_some_and(|s| database.slot_confirmed() < s.confirmed.lsn) => {}
            5 => database.advance(Lsn(database.slot_confirmed().0 + random.u64(1..5_000))),
            6 => self.broker.change_creation_time(),
            _ => database.commit_unpublished(&format!("unpublished-{round}")),
        }
    }

    /// Runs a relay for a while; returns the gap that ended it.
    async fn relay(&mut self, life: Duration, disturbed: Option<u32>) -> Option<Fault> {
        let ends =
            self.database.parts(self.checkpoints.of_another_process(), MemoryDeadLetters::new(0.0, Duration::ZERO, 0));
        let interval = Duration::from_millis(self.random.u64(1..3_000));
        let options = PipelineOptions { checkpoint_interval: interval, ..options() };
        let pipeline = Pipeline::new(ends, options, status_tracker(WindowOptions::default()), self.random.u64(..));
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
        assert!(is_closed(&fault, Policy::Any), "no recovery closes {fault:?}");
        self.catch_up(Policy::Any).await;
    }

    /// Runs a recovery until one does not crash.
    async fn catch_up(&mut self, policy: Policy) {
        for _ in 0..20 {
            let mut repair = Repair::new(&self.database, &self.broker, &self.checkpoints, self.random.u64(..));
            repair.flaw = self.flaw;
            let crash = Duration::from_millis(if self.random.bool() { self.random.u64(1..200) } else { 60_000 });
            if let Ok(ended) = timeout(crash, repair.run(policy)).await {
                ended.unwrap();
                return;
            }
        }
        panic!("the recovery does not come to its end");
    }

    /// Returns whether the events of each key are stored in the order of their commits.
    fn is_in_order(&self) -> bool {
        let [mut committed, mut stored] = [self.database.ledger(), self.broker.stored()];
        committed.sort_by_key(|id| key(id));
        stored.sort_by_key(|id| key(id));
        committed == stored
    }

    fn totals(&self) -> RecoveryViolations {
        let mut count: HashMap<String, usize> = HashMap::new();
        for id in self.broker.stored() {
            *count.entry(id).or_default() += 1;
        }
        let ledger = self.database.ledger();
        let of = |wanted: fn(usize) -> bool| {
            ledger.iter().filter(|id| wanted(count.get(*id).copied().unwrap_or(0))).cloned().collect()
        };
        RecoveryViolations {
            lost: of(|found| found == 0),
            duplicated: of(|found| found > 1),
            violations: self.database.violations(),
        }
    }
}

async fn run(seed: u64) -> (RecoveryViolations, Vec<String>) {
    let mut world = RecoveryWorld::new(seed);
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

#[test]
fn whatever_goes_back_every_committed_event_is_stored_once_or_a_gap_is_reported_and_closed() {
    for seed in seeds(SEEDS) {
        let (totals, log) = with_paused_clock(|| run(seed));
        assert_eq!(totals, RecoveryViolations::default(), "WALJET_SIM_SEED={seed} repeats it:\n{}", log.join("\n"));
    }
}

/// The slot continues after the events from the tables, and no event has come since. What is written there after the
/// database went back is new.
async fn goes_back_behind_a_recovery(seed: u64) -> RecoveryViolations {
    let mut world = RecoveryWorld::new(seed);
    world.checkpoints = MemoryCheckpoints::new(0.0, seed);
    let transaction = |number: u64| SimulatedTransaction {
        at: Duration::from_secs(number),
        commit_lsn: Lsn(number * 1_000 + 500),
        end_lsn: Lsn(number * 1_000 + 600),
        changes: vec![(number < 3).then(|| format!("event-{number}"))],
    };
    let transactions = (1..100).map(transaction).collect();
    world.database = SimulatedDatabase::new(transactions, world.broker.clone(), SourceFaults::default(), seed);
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
    for seed in seeds(20) {
        assert_eq!(
            with_paused_clock(|| goes_back_behind_a_recovery(seed)),
            RecoveryViolations::default(),
            "seed {seed}"
        );
    }
}

/// The database goes back, services write, and then the slot is created again: before the checkpoint, but after some of
/// the new rows.
async fn new_slot_after_going_back(seed: u64, is_recorded: bool) -> RecoveryViolations {
    let mut world = RecoveryWorld { checkpoints: MemoryCheckpoints::new(0.0, seed), ..RecoveryWorld::new(seed) };
    world.relay(Duration::from_secs(10), None).await;
    let stored = world.checkpoints.stored().unwrap();
    let kept = world.database.go_back(Lsn(world.random.u64(1..=stored.confirmed.lsn.0)));
    world.database.advance(Lsn(world.random.u64(kept.0..=stored.confirmed.lsn.0)));
    let slot = Confirmed { lsn: world.database.slot_confirmed(), ..stored.confirmed };
    if is_recorded && let Some(gap) = after_new_slot(stored, slot) {
        world.checkpoints.save(&gap, Replace::Anything).await.unwrap();
    }
    while let Some(gap) = world.relay(Duration::from_secs(60), None).await {
        world.repair(gap).await;
    }
    world.totals()
}

#[test]
fn a_slot_that_is_created_after_the_database_went_back_hides_no_row() {
    for seed in seeds(SEEDS) {
        let totals = with_paused_clock(|| new_slot_after_going_back(seed, true));
        assert_eq!(totals, RecoveryViolations::default(), "WALJET_SIM_SEED={seed} repeats it");
    }
    assert!((0..SEEDS).any(|seed| !with_paused_clock(|| new_slot_after_going_back(seed, false)).lost.is_empty()));
}

/// Why events have to come from the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GapCause {
    Backfill,
    LostSlot,
    MovedSlot,
    TableNotPublished,
    TableRenamed,
}

/// One gap while services write, and a recovery that crashes now and then. Gaps of the publication need no operator.
async fn one_gap(seed: u64, cause: GapCause, flaw: Option<Flaw>) -> RecoveryWorld {
    let mut world = RecoveryWorld { flaw, ..RecoveryWorld::new(seed) };
    if cause != GapCause::Backfill {
        assert!(world.relay(Duration::from_secs(5), None).await.is_none());
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    let database = &world.database;
    match cause {
        GapCause::Backfill | GapCause::LostSlot => database.drop_slot(),
        GapCause::MovedSlot => database.advance(Lsn(database.slot_confirmed().0 + 2_000)),
        GapCause::TableNotPublished => database.commit_unpublished("unpublished"),
        GapCause::TableRenamed => {
            database.rename_table();
            database.commit_unpublished("unpublished");
        }
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let policy = if matches!(cause, GapCause::TableNotPublished | GapCause::TableRenamed) {
        Policy::Publication
    } else {
        Policy::Any
    };
    if cause == GapCause::Backfill {
        world.catch_up(policy).await;
    } else if let Some(gap) = world.relay(Duration::from_secs(2), None).await {
        assert!(is_closed(&gap, policy), "{gap:?}");
        world.catch_up(policy).await;
    }
    let gap = world.relay(Duration::from_secs(60), None).await;
    assert!(gap.is_none(), "seed {seed}, {cause:?}: one recovery was not enough: {gap:?}");
    world
}

#[test]
fn one_recovery_closes_each_kind_of_gap_in_order_wherever_it_crashes() {
    let causes = [
        GapCause::Backfill,
        GapCause::LostSlot,
        GapCause::MovedSlot,
        GapCause::TableNotPublished,
        GapCause::TableRenamed,
    ];
    for seed in seeds(SEEDS) {
        let cause = causes[seed as usize % causes.len()];
        let world = with_paused_clock(|| one_gap(seed, cause, None));
        assert_eq!(world.totals(), RecoveryViolations::default(), "{cause:?}: WALJET_SIM_SEED={seed} repeats it");
        assert!(world.is_in_order(), "{cause:?}: WALJET_SIM_SEED={seed} repeats it");
    }
}

#[test]
fn the_simulation_detects_a_recovery_that_omits_repeats_or_reorders_rows() {
    let runs = |cause, flaw| (0..50).map(move |seed| with_paused_clock(|| one_gap(seed, cause, Some(flaw))));
    assert!(runs(GapCause::LostSlot, Flaw::OmitsRow).any(|world| !world.totals().lost.is_empty()));
    assert!(runs(GapCause::LostSlot, Flaw::ForgetsStream).any(|world| !world.totals().duplicated.is_empty()));
    assert!(runs(GapCause::TableRenamed, Flaw::IgnoresRename).any(|world| !world.is_in_order()));
}

/// Returns whether events are lost if a server goes back between two runs of a relay with this store.
async fn loses_events(seed: u64, checkpoints: MemoryCheckpoints, go_back: fn(&RecoveryWorld)) -> bool {
    let mut world = RecoveryWorld { checkpoints, ..RecoveryWorld::new(seed) };
    world.relay(Duration::from_secs(10), None).await;
    go_back(&world);
    while let Some(gap) = world.relay(Duration::from_secs(60), None).await {
        world.repair(gap).await;
    }
    !world.totals().lost.is_empty()
}

#[test]
fn the_simulation_detects_a_relay_that_compares_histories_by_numbers() {
    let faults: [fn(&RecoveryWorld); 2] =
        [|world| _ = world.database.go_back(Lsn(3_000)), |world| world.broker.go_back(20, 40)];
    for fault in faults {
        let store = |seed| MemoryCheckpoints::new(0.0, seed);
        assert!((0..10).any(|seed| with_paused_clock(|| loses_events(seed, store(seed).with_numbers_only(), fault))));
        assert!(!(0..10).any(|seed| with_paused_clock(|| loses_events(seed, store(seed), fault))));
    }
}

/// The stream loses its last messages this long after a recovery has begun.
async fn stream_goes_back_during_a_recovery(seed: u64, after: Duration) -> RecoveryViolations {
    let mut world = RecoveryWorld::new(seed);
    world.relay(Duration::from_secs(5), None).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    if world.random.bool() {
        world.database.drop_slot();
    } else {
        world.database.commit_unpublished("unpublished");
    }
    let mut repair = Repair::new(&world.database, &world.broker, &world.checkpoints, seed);
    let power_cut = async {
        tokio::time::sleep(after).await;
        world.broker.go_back(3, 5);
    };
    // If it fails, the next relay reports a gap.
    let _ = tokio::join!(repair.run(Policy::Any), power_cut);
    while let Some(gap) = world.relay(Duration::from_secs(60), None).await {
        world.repair(gap).await;
    }
    world.totals()
}

#[test]
fn a_stream_that_goes_back_at_any_step_of_a_recovery_loses_nothing() {
    for seed in seeds(SEEDS) {
        let totals = with_paused_clock(|| stream_goes_back_during_a_recovery(seed, Duration::from_millis(seed % 200)));
        assert_eq!(totals, RecoveryViolations::default(), "WALJET_SIM_SEED={seed} repeats it");
    }
}

/// A relay has stored events, and then the publication has omitted one. No relay runs.
async fn with_an_unpublished_event(seed: u64) -> RecoveryWorld {
    let mut world = RecoveryWorld::new(seed);
    world.relay(Duration::from_secs(60), None).await;
    world.database.commit_unpublished("unpublished");
    world
}

/// Begins a recovery, which crashes after it has stored that it is not finished.
async fn begin_a_recovery(world: &RecoveryWorld, policy: Policy) {
    let mut repair = Repair::new(&world.database, &world.broker, &world.checkpoints, 0);
    let writes = world.checkpoints.writes();
    let stored = async {
        while world.checkpoints.writes() == writes {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        ended = repair.run(policy) => panic!("it has ended: {ended:?}"),
        () = stored => {}
    }
    assert!(world.checkpoints.stored().unwrap().gap.is_some_and(|gap| gap.contains("was not finished")));
}

#[test]
fn a_stream_that_is_lost_during_an_automatic_recovery_needs_one_decision_of_an_operator() {
    for seed in seeds(20) {
        with_paused_clock(|| async {
            let world = with_an_unpublished_event(seed).await;
            let repair = || Repair::new(&world.database, &world.broker, &world.checkpoints, seed);
            begin_a_recovery(&world, Policy::Publication).await;
            world.broker.recreate(3);
            for _restart in 0..2 {
                let ended = repair().run(Policy::Publication).await;
                assert_eq!(ended.map_err(|fault| fault.code), Err(STREAM_WENT_BACK), "seed {seed}");
            }
            begin_a_recovery(&world, Policy::Any).await;
            repair().run(Policy::Publication).await.unwrap();
            assert_eq!(world.totals(), RecoveryViolations::default(), "seed {seed}");
        });
    }
}

#[test]
fn a_new_leader_that_is_behind_for_a_moment_is_no_gap_for_a_recovery() {
    with_paused_clock(|| async {
        let world = with_an_unpublished_event(1).await;
        let mut repair = Repair::new(&world.database, &world.broker, &world.checkpoints, 1);
        repair.stale_readings.set(3);
        repair.run(Policy::Publication).await.unwrap();
        assert_eq!(world.totals(), RecoveryViolations::default());
    });
}

#[test]
fn another_creation_time_alone_is_no_gap() {
    for seed in seeds(20) {
        with_paused_clock(|| async {
            let mut world = RecoveryWorld::new(seed);
            for _ in 0..4 {
                let gap = world.relay(Duration::from_secs(15), None).await;
                assert!(gap.is_none(), "seed {seed}: {gap:?}");
                world.broker.change_creation_time();
            }
            assert_eq!(world.totals(), RecoveryViolations::default(), "seed {seed}");
        });
    }
}

/// Returns whether the plan for a gap allows a catch-up.
pub(crate) fn is_closed(gap: &Fault, policy: Policy) -> bool {
    let authority = if policy == Policy::Any { Authority::Operator } else { Authority::Nobody };
    let diagnosis = Diagnosis { causes: vec![Cause::of(gap).unwrap_or(Cause::Other)], ..Diagnosis::default() };
    plan(&diagnosis, Flags { authority, ..Flags::default() }).may_fall_back
}
