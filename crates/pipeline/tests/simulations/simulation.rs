//! Seeded runs of the whole pipeline with a faulty database, a faulty broker, and a wall clock that jumps.
//!
//! `WALJET_SIM_SEEDS=100000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use waljet_event::{Lsn, Timestamp};
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, MemoryDeadLetters, SimulatedDatabase, SimulatedTransaction,
    SourceFaults, Together, key, options, status_tracker,
};
use waljet_pipeline::{DeadLetterOrder, DeadLetterState, Pipeline, PipelineOptions, ReplayWindow, WindowOptions};

use crate::seeds::{seeds, with_paused_clock};

const SEEDS: u64 = 40;

/// The violations in one run.
#[derive(Debug, Default, PartialEq, Eq)]
struct RunViolations {
    lost: usize,
    duplicated: usize,
    reordered: usize,
    /// Transactions that a reader may see only partly.
    torn: usize,
    violations: Vec<String>,
}

/// In runs with batches, a window always has space for this many events.
const MIN_WINDOW_EVENTS: usize = 5;

thread_local! {
    /// How often the clock was read in a run.
    static CLOCK_READS: Cell<i64> = const { Cell::new(0) }
}

/// A wall clock that jumps by years, back and forth, at every reading: nothing that is stored or confirmed may depend
/// on it.
fn stepping_clock() -> Timestamp {
    let reads = CLOCK_READS.replace(CLOCK_READS.get() + 1);
    let years = (reads * 7_919) % 200 - 100;
    Timestamp(years * 365 * 86_400 * 1_000_000)
}

fn random_options(random: &mut fastrand::Rng, fence: Fence) -> PipelineOptions {
    PipelineOptions {
        window: match fence {
            // After a reconnect, up to 64 KiB of skipped changes count for the next event.
            Fence::Atomic | Fence::Torn => WindowOptions {
                max_events: random.usize(MIN_WINDOW_EVENTS..100),
                max_bytes: random.usize(70_000..100_000),
            },
            _ => WindowOptions { max_events: random.usize(1..100), max_bytes: random.usize(1..100_000) },
        },
        drain_timeout: Duration::from_secs(4),
        checkpoint_interval: Duration::from_millis(random.u64(1..3_000)),
        replay_window: if random.bool() {
            let max_bytes = random.bool().then(|| random.u64(0..20_000));
            ReplayWindow { age: Duration::from_millis(random.u64(1..20_000)), max_bytes }
        } else {
            ReplayWindow::default()
        },
        clock: stepping_clock,
        ..options()
    }
}

/// Transactions of different sizes over about 30 s. Some contain rows of another table, and some contain nothing else.
fn transactions(random: &mut fastrand::Rng) -> Vec<SimulatedTransaction> {
    let mut lsn = 1_000;
    let mut at = Duration::ZERO;
    let mut number = 0;
    let mut transaction = |_| {
        at += Duration::from_millis(random.u64(0..600));
        let size = if random.u8(..) < 8 { random.usize(50..300) } else { random.usize(0..5) };
        let changes = (0..size)
            .map(|_| {
                number += 1;
                (random.u8(..) > 40).then(|| format!("event-{number}"))
            })
            .collect();
        let commit_lsn = Lsn(lsn + random.u64(1..500));
        lsn = commit_lsn.0 + random.u64(1..100);
        SimulatedTransaction { at, commit_lsn, end_lsn: Lsn(lsn), changes }
    };
    (0..100).map(&mut transaction).collect()
}

fn faults(random: &mut fastrand::Rng, fence: Fence) -> (BrokerFaults, SourceFaults) {
    let mut chance = |limit: f64| if random.bool() { random.f64() * limit } else { 0.0 };
    let broker = BrokerFaults {
        message_lost: chance(0.02),
        ack_lost: chance(0.02),
        disconnect: chance(0.02),
        refused: chance(0.5),
        full: chance(0.01),
        // A chain of expected sequences is only correct without other publishers.
        other_publisher: if is_shared(fence) { chance(0.1) } else { 0.0 },
    };
    let source = SourceFaults { lost: chance(0.02), refused: chance(0.5), garbled: chance(0.02) };
    (broker, source)
}

/// Returns whether others publish to the stream.
fn is_shared(fence: Fence) -> bool {
    matches!(fence, Fence::OneInFlight | Fence::OnePerKey)
}

async fn run(seed: u64, fence: Fence, order: Option<DeadLetterOrder>) -> RunViolations {
    CLOCK_READS.set(0);
    let mut random = fastrand::Rng::with_seed(seed);
    let (broker_faults, source_faults) = faults(&mut random, fence);
    let window = match fence {
        // Longer than any message can be delayed.
        Fence::OneInFlight | Fence::OnePerKey => Duration::from_secs(20),
        Fence::Batches | Fence::ExpectedSequence | Fence::Blind | Fence::Missing | Fence::Atomic | Fence::Torn => {
            Duration::from_millis(random.u64(100..20_000))
        }
    };
    let broker = Broker::new(fence, broker_faults, window, random.u64(..));
    broker.limit_windows(100);
    if is_shared(fence) {
        broker.share();
    }
    if order.is_some() {
        broker.delay_only_within_duplicate_window();
    }
    let transactions = transactions(&mut random);
    let committed: Vec<Vec<String>> =
        transactions.iter().map(|tx| tx.changes.iter().flatten().cloned().collect()).collect();
    let database = SimulatedDatabase::new(transactions, broker.clone(), source_faults, random.u64(..));

    let failing = if random.bool() { random.f64() * 0.98 } else { 0.0 };
    let slow = Duration::from_millis([3, 1_500][random.usize(..2)]);
    let dead_letters = MemoryDeadLetters::new(failing * 0.5, slow, random.u64(..));
    // A small limit is reached again and again.
    let max_dead_letters = [100_000, random.usize(1..30)][random.usize(..2)];
    // With few dead letters, most keys have none; with many, dead letters wait for other dead letters.
    let share = if order.is_some() { [1, 8][random.usize(..2)] } else { 0 };
    let unpublishable = Unpublishable::new(share, &committed, fence, &mut random);
    unpublishable.put(&database, &broker, &dead_letters);
    let checkpoints = MemoryCheckpoints::new(failing, random.u64(..)).checked_against(&broker);

    // Faults and crashes for a while, and then neither, until everything must be stored.
    let troubled = Instant::now() + Duration::from_secs(60);
    let mut given_up = Instant::now() + Duration::from_secs(600);
    loop {
        let status_tracker = status_tracker(WindowOptions::default());
        let ends = database.parts(checkpoints.clone(), dead_letters.clone());
        let mut options = random_options(&mut random, fence);
        options.dead_letters.order = order.unwrap_or_default();
        options.dead_letters.max_events = max_dead_letters;
        let pipeline = Pipeline::new(ends, options, Arc::clone(&status_tracker), random.u64(..));
        let (stop, stopped) = watch::channel(false);
        let healed = Instant::now() >= troubled;
        let life = Duration::from_millis(if healed { 60_000 } else { random.u64(10..15_000) });
        let clean = random.bool();
        // A crashed server forgets confirmed positions, and the relay may survive that.
        let forget = (!healed && random.bool()).then(|| Duration::from_millis(random.u64(1..8_000)));
        let back_to = Lsn(random.u64(1..database.slot_confirmed().0.max(2)));
        let heal_after = Duration::from_millis(random.u64(0..10_000));
        let end = async {
            if healed {
                // In the middle of a process's life: its state from the time of the faults must not have a lasting
                // effect.
                tokio::time::sleep(heal_after).await;
                database.heal();
                broker.heal();
                checkpoints.heal();
                dead_letters.heal();
            }
            if let Some(after) = forget.filter(|after| *after < life) {
                tokio::time::sleep(after).await;
                database.forget(back_to);
                database.disconnect();
            }
            tokio::time::sleep(life.saturating_sub(forget.unwrap_or_default())).await;
            // With a limit of one dead letter and a slow store, many dead letters take long, and new ones may follow.
            for _ in 0..if healed && order.is_some() { 100 } else { 0 } {
                let given_up = ids(&dead_letters, &[DeadLetterState::Discarded]);
                if dead_letters.open() == 0 && lost(&database.ledger(), &broker.stored(), &given_up) == 0 {
                    break;
                }
                tokio::time::sleep(life).await;
            }
            if clean {
                stop.send_replace(true);
                tokio::time::sleep(Duration::from_secs(10)).await;
            }
        };
        let operator = unpublishable.operate(&broker, &dead_letters, healed, random.u64(..));
        tokio::select! {
            biased;
            result = pipeline.run(stopped) => { result.unwrap(); }
            () = end => {}
            () = operator => {}
        }
        if random.u8(..) < 60 {
            database.forget(Lsn(random.u64(1..database.slot_confirmed().0.max(2))));
        }
        if healed {
            given_up = given_up.min(Instant::now());
        }
        if Instant::now() >= given_up {
            break;
        }
    }
    let mut violations = database.violations();
    if dead_letters.open() > 0 {
        violations.push(format!("{} dead letters are left", dead_letters.open()));
    }
    let dead_events = DeadEvents::new(&dead_letters, &unpublishable.moved.borrow(), order);
    let mut totals = totals(&database.ledger(), &broker.stored(), violations, fence, &dead_events);
    if matches!(fence, Fence::Atomic | Fence::Torn) {
        totals.torn = torn(&committed, &broker.stored_together(), &dead_events);
    }
    totals
}

/// Counts the groups of stored events that are an incomplete transaction, if they do not say so, or if the transaction
/// should be complete.
fn torn(committed: &[Vec<String>], stored: &[Together], dead_events: &DeadEvents) -> usize {
    let whole: HashMap<&String, &Vec<String>> =
        committed.iter().flat_map(|ids| ids.iter().map(move |id| (id, ids))).collect();
    let torn = |together: &&Together| {
        let transaction = whole[&together.ids[0]];
        // A transaction is not stored as a whole without its dead letters, nor with events that had to be parked.
        let needless = transaction.len() <= MIN_WINDOW_EVENTS && !transaction.iter().any(|id| dead_events.concerns(id));
        if together.split { needless } else { together.ids != *transaction }
    };
    stored.iter().filter(torn).count()
}

/// The events that became dead letters.
struct DeadEvents {
    all: HashSet<String>,
    /// The events that an operator discarded.
    given_up: HashSet<String>,
    /// The events whose key an operator changed.
    moved: HashSet<String>,
    /// The keys whose events may have been parked.
    blocked: HashSet<String>,
    order: Option<DeadLetterOrder>,
}

impl DeadEvents {
    fn new(dead_letters: &MemoryDeadLetters, moved: &[(String, String)], order: Option<DeadLetterOrder>) -> Self {
        let all = ids(dead_letters, &DeadLetterState::ALL);
        let parks = order == Some(DeadLetterOrder::Park);
        let (moved, new_keys): (HashSet<_>, Vec<_>) = moved.iter().cloned().unzip();
        let blocked = all.iter().map(|id| key(id)).chain(new_keys).filter(|_| parks).collect();
        Self { all, given_up: ids(dead_letters, &[DeadLetterState::Discarded]), moved, blocked, order }
    }

    /// Returns whether an event became a dead letter, or may have been parked.
    fn concerns(&self, id: &String) -> bool {
        self.all.contains(id) || self.blocked.contains(&key(id))
    }
}

fn ids(dead_letters: &MemoryDeadLetters, states: &[DeadLetterState]) -> HashSet<String> {
    dead_letters.in_state(states).into_iter().map(|(_, id)| id).collect()
}

/// Events that can never be published as they are.
struct Unpublishable {
    /// The events with invalid rows.
    malformed: Vec<String>,
    /// The events that are too large to be sent.
    too_large: Vec<String>,
    /// The events that the broker rejects.
    refused: Vec<String>,
    /// The events whose key an operator has changed, each with the new key. One event may be moved several times.
    moved: RefCell<Vec<(String, String)>>,
}

impl Unpublishable {
    /// Chooses this many of 256 events.
    fn new(share: u8, committed: &[Vec<String>], fence: Fence, random: &mut fastrand::Rng) -> Self {
        let mut unpublishable =
            Self { malformed: Vec::new(), too_large: Vec::new(), refused: Vec::new(), moved: RefCell::default() };
        // A broker does not say which event of a batch it rejects.
        let kinds = if matches!(fence, Fence::Atomic | Fence::Torn) { 2 } else { 3 };
        for id in committed.iter().flatten() {
            if random.u8(..) >= share {
                continue;
            }
            let kind = random.u8(..kinds);
            [&mut unpublishable.malformed, &mut unpublishable.too_large, &mut unpublishable.refused][usize::from(kind)]
                .push(id.clone());
        }
        unpublishable
    }

    fn put(&self, database: &SimulatedDatabase, broker: &Broker, dead_letters: &MemoryDeadLetters) {
        database.set_dead_letters(dead_letters.clone(), self.malformed.iter().cloned());
        broker.too_large(self.too_large.iter().cloned());
        broker.refuse(self.refused.iter().cloned());
    }

    /// Retries and discards dead letters at random; if `corrects` is set, all of them are corrected in the end. Does
    /// not return.
    async fn operate(&self, broker: &Broker, dead_letters: &MemoryDeadLetters, corrects: bool, seed: u64) {
        let mut random = fastrand::Rng::with_seed(seed);
        loop {
            tokio::time::sleep(Duration::from_millis(random.u64(100..2_000))).await;
            if !corrects && random.u8(..) < 20 {
                dead_letters.take_over();
            }
            for (number, id) in dead_letters.in_state(&[DeadLetterState::Dead, DeadLetterState::Retry]) {
                match random.u8(..) {
                    ..150 if !corrects => {}
                    150..180 if !corrects => dead_letters.retry(number),
                    180..200 => dead_letters.discard(number),
                    _ => {
                        dead_letters.edit(number, |event| {
                            event.event_type = Some("created".into());
                            if random.u8(..) < 30 {
                                let other = key(&format!("event-{}", random.u8(..)));
                                event.aggregate_id = Some(other.clone().into());
                                self.moved.borrow_mut().push((id.clone(), other));
                            }
                        });
                        broker.accept(&id);
                        dead_letters.retry(number);
                    }
                }
            }
        }
    }
}

fn totals(
    committed: &[String],
    stored: &[String],
    violations: Vec<String>,
    fence: Fence,
    dead_events: &DeadEvents,
) -> RunViolations {
    let indexes: HashMap<_, _> = committed.iter().zip(0..).collect();
    let mut seen = HashSet::new();
    let mut last: HashMap<String, usize> = HashMap::new();
    let mut reordered = 0;
    for id in stored.iter().filter(|id| seen.insert(*id)) {
        let was_aside = dead_events.all.contains(id);
        let mut follows = |order: String| {
            let before = last.insert(order, indexes[id]);
            reordered += usize::from(before.is_some_and(|before| before > indexes[id]));
        };
        // A dead letter and the events parked behind it keep their order within their key; all other keys keep the
        // order of all events. An event that was discarded after it was sent may arrive at any time, and one whose key
        // was changed has another order.
        let free = dead_events.given_up.contains(id) || dead_events.moved.contains(id);
        if !was_aside || (dead_events.order == Some(DeadLetterOrder::Park) && !free) {
            follows(key(id));
        }
        if !dead_events.concerns(id) && fence != Fence::OnePerKey {
            follows(String::new());
        }
    }
    let lost = lost(committed, stored, &dead_events.given_up);
    let duplicated = stored.len() - seen.len();
    RunViolations { lost, duplicated, reordered, torn: 0, violations }
}

/// Returns how many events are neither stored nor discarded.
fn lost(committed: &[String], stored: &[String], given_up: &HashSet<String>) -> usize {
    let there: HashSet<_> = stored.iter().chain(given_up).collect();
    committed.iter().filter(|id| !there.contains(id)).count()
}

fn simulate(seed: u64, fence: Fence, order: Option<DeadLetterOrder>) -> RunViolations {
    with_paused_clock(|| run(seed, fence, order))
}

fn check(fence: Fence) {
    check_with(fence, None);
}

fn check_with(fence: Fence, order: Option<DeadLetterOrder>) {
    let Range { start, end } = seeds(SEEDS);
    // Runs with dead letters take longer. In a short run, the fences also share the seeds.
    let share = if order.is_some() { 5 } else { 1 } * if end - start < SEEDS { 4 } else { 1 };
    for seed in start..start + (end - start).div_ceil(share) {
        let totals = simulate(seed, fence, order);
        assert_eq!(totals, RunViolations::default(), "{fence:?} {order:?}: repeat with WALJET_SIM_SEED={seed}");
    }
}

#[test]
fn whatever_fails_every_event_is_stored_once_and_in_order() {
    check(Fence::ExpectedSequence);
}

#[test]
fn in_fast_batches_every_event_is_stored_once_and_in_order() {
    check(Fence::Batches);
}

#[test]
fn beside_another_publisher_one_message_at_a_time_is_stored_once_and_in_order() {
    check(Fence::OneInFlight);
}

#[test]
fn beside_another_publisher_one_message_of_each_key_is_stored_once_and_in_the_order_of_its_key() {
    check(Fence::OnePerKey);
}

#[test]
fn in_batches_every_transaction_is_stored_once_and_as_a_whole_or_marked_as_split() {
    check(Fence::Atomic);
}

#[test]
fn dead_letters_block_only_their_own_keys_whatever_fails() {
    for fence in [Fence::Batches, Fence::ExpectedSequence, Fence::OneInFlight, Fence::OnePerKey, Fence::Atomic] {
        check_with(fence, Some(DeadLetterOrder::Park));
    }
}

/// With this seed, an event has to be parked while the rest of its batch waits for space in the window.
#[test]
fn a_batch_is_abandoned_if_one_of_its_events_is_parked_after_it_has_begun() {
    assert_eq!(simulate(223, Fence::Atomic, Some(DeadLetterOrder::Park)), RunViolations::default());
}

#[test]
fn with_order_pass_dead_letters_block_no_events_whatever_fails() {
    for fence in [Fence::ExpectedSequence, Fence::OnePerKey] {
        check_with(fence, Some(DeadLetterOrder::Pass));
    }
}

/// Checks that a mistake shows in more than 10 of these runs. With few seeds, it need not show as often.
fn detects(fence: Fence, runs: u64, shows: fn(&RunViolations) -> bool) {
    let wanted = seeds(SEEDS).count().min(100) / 10 + 1;
    let found = (0..runs).filter(|seed| shows(&simulate(*seed, fence, None))).take(wanted).count();
    assert_eq!(found, wanted, "too few of {runs} runs with {fence:?} went wrong: the simulation sees too little");
}

#[test]
fn the_simulation_detects_a_stream_that_stores_parts_of_batches() {
    detects(Fence::Torn, 80, |totals| totals.torn > 0);
}

#[test]
fn the_simulation_detects_a_stream_that_reorders_messages() {
    detects(Fence::Missing, 50, |totals| totals.reordered > 0);
}

#[test]
fn the_simulation_detects_a_stream_that_is_not_read_back() {
    detects(Fence::Blind, 50, |totals| totals.duplicated > 0);
}

#[test]
fn a_run_repeats_from_its_seed() {
    assert_eq!(simulate(3, Fence::Missing, None), simulate(3, Fence::Missing, None));
}
