//! Deterministic simulation tests: they run the rules with crashes, frozen processes, lost replies and a stream that
//! loses messages, all chosen by a seed.
//!
//! `WALJET_SIM_SEED=17` runs one seed, `WALJET_SIM_SEEDS=100000` runs more of them.

#![allow(clippy::print_stdout, reason = "a test reports by printing")]

mod counts;
mod database;
mod digest;
mod directed;
mod dispatcher;
mod process;
mod releases;
mod stream;
mod timed;
mod worker_set;
mod world;

use std::collections::BTreeMap;

use self::counts::FaultTally;
use self::worker_set::Incident;
use self::world::SimWorld;

/// How many seeds a test run has. Together they take about half a minute.
const SEEDS: u64 = 2_000;
const SEEDS_WITH_WORKERS: u64 = 150;
const SEEDS_WITH_JOBS: u64 = 20;
const SEEDS_WITH_DEPLOYMENTS: u64 = 25;
const SEEDS_WITH_RELEASES: u64 = 12;
const SEEDS_WITH_RESTORES: u64 = 40;

/// Prints the seed if the rules themselves panic.
struct SeedReporter(u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("WALJET_SIM_SEED={}", self.0);
        }
    }
}

/// Reads a number from an environment variable.
fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns the seeds to run: `default_count` of them, unless environment variables select others.
fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let first = number("WALJET_SIM_FIRST_SEED").unwrap_or(0);
    let count = number("WALJET_SIM_SEEDS").unwrap_or(default_count);
    number("WALJET_SIM_SEED").map_or(first..first + count, |seed| seed..seed + 1)
}

/// Runs the seeds, and passes each finished world to `add`. Returns whether at least the usual number of seeds ran.
fn run(default_count: u64, new: impl Fn(u64) -> SimWorld, mut add: impl FnMut(&SimWorld)) -> bool {
    let seeds = seeds(default_count);
    for seed in seeds.clone() {
        let _named = SeedReporter(seed);
        let mut world = new(seed);
        if let Err(error) = world.run() {
            panic!("WALJET_SIM_SEED={seed}: {error}");
        }
        add(&world);
    }
    seeds.count() as u64 >= default_count
}

/// Handlers run in the consumer's own processes, which crash, freeze and replace each other.
#[test]
fn each_event_has_its_effect_once_and_in_order() {
    let mut total = FaultTally::default();
    let ran_all_seeds = run(SEEDS, SimWorld::new, |world| total.add(&world.counts));
    println!("{total:?}");
    // A simulation in which nothing happens proves nothing.
    assert!(!ran_all_seeds || total.all().iter().all(|count| *count > 0), "{total:?}");
}

/// Dispatchers give the events to unreliable workers. Each kind of incident has to occur in some seed.
#[test]
fn each_event_has_its_effect_once_and_in_order_whatever_workers_do() {
    let mut total = BTreeMap::<Incident, u64>::new();
    let add = |world: &SimWorld| {
        let incidents = world.worker_set.iter().flat_map(|worker_set| &worker_set.incidents);
        incidents.for_each(|incident| *total.entry(*incident).or_default() += 1);
    };
    let ran_all_seeds = run(SEEDS_WITH_WORKERS, |seed| SimWorld::new(seed).with_workers(), add);
    println!("{total:?}");
    assert!(!ran_all_seeds || total.len() == Incident::COUNT, "{total:?}");
}

/// The database is restored repeatedly, and the stream is refilled from it. Every tenth seed has workers.
#[test]
fn each_event_has_its_effect_once_and_in_order_after_restores_of_the_database() {
    let new = |seed: u64| {
        let world = SimWorld::new(seed).with_restores();
        if seed.is_multiple_of(10) { world.with_workers() } else { world }
    };
    run(SEEDS_WITH_RESTORES, new, |_| ());
}

/// Dispatchers keep stopping while long jobs run. At least one job has to commit under a later owner.
#[test]
fn a_job_that_outlives_its_dispatcher_has_its_effect_once_and_in_order() {
    let mut survivors = 0;
    let add = |world: &SimWorld| {
        let incidents = world.worker_set.iter().flat_map(|worker_set| &worker_set.incidents);
        survivors += incidents.filter(|incident| **incident == Incident::CommittedAfterHandover).count();
    };
    let ran_all_seeds = run(SEEDS_WITH_DEPLOYMENTS, |seed| SimWorld::new(seed).with_workers().with_deployments(), add);
    println!("{survivors} jobs have committed under a later owner");
    assert!(!ran_all_seeds || survivors > 0);
}

/// Types are declared, backfilled, skipped and dropped at random, before or after their events are published.
#[test]
fn each_event_has_its_effect_once_whether_its_publisher_or_its_handler_is_deployed_first() {
    let mut total = [0; 3];
    let new = |seed| SimWorld::new(seed).with_workers().with_releases();
    let ran_all_seeds = run(SEEDS_WITH_RELEASES, new, |world| {
        total.iter_mut().zip(world.backfilled()).for_each(|(sum, more)| *sum += more);
    });
    println!("events of backfills that were given, shelved and taken back: {total:?}");
    assert!(!ran_all_seeds || !total.contains(&0));
}

#[test]
fn a_new_type_gets_its_earlier_events_before_its_newer_ones_without_a_request() {
    run(SEEDS_WITH_RELEASES, |seed| SimWorld::new(seed).with_workers().with_automatic_backfill(), |_| {});
}

/// With this seed, an event arrives between the declarations of `order.paid` and `order.*`, and both lose their
/// handlers.
#[test]
fn the_backfill_of_a_wider_pattern_does_not_let_later_events_overtake_those_of_an_earlier_type() {
    assert_eq!(SimWorld::new(16).with_workers().with_releases().run(), Ok(()));
}

/// With these seeds, an operator deletes shelved rows that the owner has no other reason to load.
#[test]
fn the_owner_forgets_shelved_keys_whose_rows_were_deleted() {
    for seed in [1137, 1531] {
        assert_eq!(SimWorld::new(seed).with_workers().with_releases().run(), Ok(()), "seed {seed}");
    }
}

/// Most handlers have `on_dead="pass"`, so later events may overtake a dead letter, but no other event.
#[test]
fn each_event_has_its_effect_once_and_only_a_stored_dead_letter_is_passed() {
    let mut passed = 0;
    let new = |seed: u64| {
        let world = SimWorld::new(seed).with_workers().with_jobs();
        if seed.is_multiple_of(3) { world.with_deployments() } else { world }
    };
    let ran_all_seeds = run(SEEDS_WITH_JOBS, new, |world| passed += world.passed());
    println!("{passed} dead letters were passed");
    assert!(!ran_all_seeds || passed > 0);
}

/// Ten seeds run twice each, and have to make the same decisions both times.
#[test]
fn a_seed_repeats_its_run_exactly() {
    let digest = |seed| {
        let mut world = SimWorld::new(seed).with_workers();
        world.run().unwrap();
        world.digest()
    };
    let first: Vec<_> = (0..10).map(digest).collect();
    let second: Vec<_> = (0..10).map(digest).collect();
    assert_eq!(first, second);
    assert_ne!(first[0], first[1], "the digest does not depend on the run");
}
