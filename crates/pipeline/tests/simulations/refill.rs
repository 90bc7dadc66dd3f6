//! A stream loses messages again and again, while relays crash at any step. Each event keeps its sequence.

mod new_sequences;
mod power_cuts;

use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::{Action, Fault};
use waljet_pipeline::diagnosis::Cause;
use waljet_pipeline::journal::{Journal, Recorder};
use waljet_pipeline::restore::{Refill, RefillBlockReason, RefillPolicy};
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, MemoryJournal, Repair, SimulatedDatabase, SimulatedTransaction,
    SourceFaults, key, options, status_tracker,
};
use waljet_pipeline::{Checkpoints, DeadLetterState, Pipeline, WindowOptions};

use crate::seeds::{seeds, with_paused_clock};

const EVENTS: u64 = 300;

/// The time in which the events are committed.
const COMMIT_PERIOD: Duration = Duration::from_secs(30);

/// A time in which a relay finishes all that it has to do, if nothing fails.
const SETTLE_PERIOD: Duration = Duration::from_secs(120);

struct RefillWorld {
    servers: Repair,
    journal: MemoryJournal,
    policy: RefillPolicy,
    /// Whether lost events get new sequences if a refill is not possible.
    republishes: bool,
}

/// Why a relay has ended.
#[derive(Debug, PartialEq)]
enum RelayExit {
    Blocked(RefillBlockReason),
    Fault(String),
}

impl RefillWorld {
    /// Starts servers whose requests fail with this probability.
    fn new(fence: Fence, failing: f64, seed: u64) -> Self {
        let some = failing / 10.0;
        let faults = BrokerFaults {
            message_lost: some,
            ack_lost: some,
            disconnect: some,
            refused: failing,
            ..Default::default()
        };
        let broker = Broker::new(fence, faults, Duration::from_secs(3600), seed);
        let transaction = |number: u64| SimulatedTransaction {
            at: COMMIT_PERIOD / EVENTS as u32 * 3 * number as u32,
            commit_lsn: Lsn(number * 1_000),
            end_lsn: Lsn(number * 1_000 + 96),
            changes: (3 * number - 2..=3 * number).map(|event| Some(format!("event-{event}"))).collect(),
        };
        let faults = SourceFaults { lost: some, refused: failing, garbled: 0.0 };
        let database =
            SimulatedDatabase::new((1..=EVENTS / 3).map(transaction).collect(), broker.clone(), faults, seed);
        let servers = Repair::new(&database, &broker, &MemoryCheckpoints::new(failing, seed).in_the_database(), seed);
        database.set_dead_letters(servers.dead_letters.clone(), []);
        let journal = MemoryJournal::new(&servers.checkpoints, failing, seed);
        Self { journal, servers, policy: RefillPolicy::Given, republishes: false }
    }

    /// Starts servers that do not fail, and lets a relay store all events.
    async fn filled() -> Self {
        let world = Self::new(Fence::ExpectedSequence, 0.0, 1);
        assert_eq!(world.run_for(SETTLE_PERIOD).await, None);
        world
    }

    /// Runs a process, and kills it after a time.
    async fn run_for(&self, time: Duration) -> Option<RelayExit> {
        timeout(time, Box::pin(self.process())).await.ok()
    }

    /// Alternates between publishing and refilling, as `waljet run` does.
    async fn process(&self) -> RelayExit {
        loop {
            let faults = [self.publish().await];
            if Cause::of(&faults[0]) != Some(Cause::StreamWentBack) {
                return RelayExit::Fault(faults[0].summary());
            }
            loop {
                match Box::pin(self.refill()).await {
                    Ok(Ok(_)) => break,
                    Ok(Err(block_reason)) => return RelayExit::Blocked(block_reason),
                    Err(fault) if fault.action == Action::Retry => sleep(Duration::from_millis(100)).await,
                    Err(fault) => return RelayExit::Fault(fault.summary()),
                }
            }
        }
    }

    async fn publish(&self) -> Fault {
        let Repair { database, broker, checkpoints, seed, .. } = &self.servers;
        let parts = database.parts(checkpoints.of_another_process(), self.servers.checked_dead_letters());
        let pipeline = Pipeline::new(parts, options(), status_tracker(WindowOptions::default()), *seed);
        let (_stop, stopped) = watch::channel(false);
        let recorder = Recorder::new(self.journal.clone(), broker.clone());
        Box::pin(pipeline.with_journal(recorder).run(stopped)).await.unwrap_err()
    }

    async fn refill(&self) -> Result<Result<u64, RefillBlockReason>, Fault> {
        let Repair { database, broker, checkpoints, .. } = &self.servers;
        let Some(checkpoint) = checkpoints.of_another_process().load().await? else {
            return Ok(Err(RefillBlockReason::NoJournal));
        };
        let mut refill = Refill {
            journal: &self.journal,
            stream: broker,
            sink: broker.sink(),
            originals: database.originals(),
            cache: None,
        };
        let servers = (&&self.servers, &checkpoint);
        match refill.repair(servers, (self.policy, Timestamp(0)), &mut |_| {}).await? {
            Err(block_reason) if self.republishes && block_reason.allows_new_sequences() => {
                refill.sink = broker.sink_by_id();
                let options = (block_reason, self.policy, Timestamp(0));
                match refill.republish(servers, options, &mut |_| {}).await? {
                    Ok(done) => Ok(refill.finish_republishing(servers, &done).await?.map(|()| 0)),
                    Err(block_reason) => Ok(Err(block_reason)),
                }
            }
            refilled => Ok(refilled),
        }
    }

    fn retry_dead_letters(&self) {
        for (number, id) in self.servers.dead_letters.in_state(&[DeadLetterState::Dead]) {
            self.servers.broker.accept(&id);
            self.servers.dead_letters.retry(number);
        }
    }

    fn heal(&self) {
        self.servers.broker.heal();
        self.servers.database.heal();
        self.servers.checkpoints.heal();
        self.journal.heal();
    }

    fn stream(&self) -> Vec<Option<String>> {
        self.servers.broker.by_sequence()
    }

    /// Returns the events that must keep their sequences. In `lanes` mode, the source does not repeat their order, so
    /// that holds only up to the checkpoint.
    fn with_fixed_sequences(&self, fence: Fence) -> Vec<Option<String>> {
        let mut stream = self.stream();
        if fence == Fence::OnePerKey {
            let checkpoint = self.servers.checkpoints.stored().and_then(|stored| stored.stream);
            stream.truncate(checkpoint.map_or(0, |mark| mark.last_sequence as usize));
        }
        stream
    }
}

/// Lets the stream lose messages at random times, with and without a crash of the relay. Returns what is wrong then.
async fn simulate(seed: u64, prepare: fn(&RefillWorld)) -> Result<(), String> {
    simulate_in(in_total_order(seed), seed, prepare).await
}

fn in_total_order(seed: u64) -> Fence {
    [Fence::ExpectedSequence, Fence::OneInFlight, Fence::Atomic][seed as usize % 3]
}

async fn simulate_in(fence: Fence, seed: u64, prepare: fn(&RefillWorld)) -> Result<(), String> {
    let mut random = fastrand::Rng::with_seed(seed);
    let world = RefillWorld::new(fence, if random.bool() { 0.0 } else { 0.03 }, seed);
    let broker = &world.servers.broker;
    prepare(&world);
    broker.too_large((0..random.usize(..6)).map(|_| format!("event-{}", random.u64(1..=EVENTS))));
    // What readers may have seen.
    let mut seen = Vec::new();
    let mut ended = world.run_for(Duration::from_secs(3)).await;
    let mut process = Box::pin(world.process());
    for _ in 0..60 {
        // Many steps of a refill take a few milliseconds.
        let time = Duration::from_millis(if random.bool() { random.u64(1..120) } else { random.u64(1..2_500) });
        ended = ended.or(timeout(time, &mut process).await.ok());
        if let Some(end) = ended {
            return Err(format!("the relay has ended: {end:?}"));
        }
        seen.push(world.with_fixed_sequences(fence));
        match random.u8(..8) {
            0 => broker.recreate(0),
            1 | 2 => broker.go_back(random.usize(1..40), 0),
            3 => world.retry_dead_letters(),
            _ => {}
        }
        if random.bool() {
            process = Box::pin(world.process());
        }
    }
    drop(process);
    finish(&world, &seen).await
}

/// Lets a relay work without faults, and compares the stream with the database, and with what readers may have `seen`.
async fn finish(world: &RefillWorld, seen: &[Vec<Option<String>>]) -> Result<(), String> {
    let broker = &world.servers.broker;
    world.heal();
    broker.too_large([]);
    for _ in 0..2 {
        world.retry_dead_letters();
        world.run_for(SETTLE_PERIOD).await.map_or(Ok(()), |end| Err(format!("the last relay has ended: {end:?}")))?;
    }
    let stream = world.stream();
    if let Some(changed) = seen.iter().find_map(|before| {
        (0..before.len()).find(|index| before[*index].is_some() && before.get(*index) != stream.get(*index))
    }) {
        let had: Vec<_> = seen.iter().filter_map(|before| before.get(changed)?.as_deref()).collect();
        let entries = world.journal.entries().into_iter().filter(|entry| had.contains(&&*entry.id));
        let journaled: Vec<_> = entries.map(|entry| (entry.sequence, entry.id, entry.origin)).collect();
        let now = stream.get(changed);
        return Err(format!("sequence {} has got another event: {now:?}; the journal has {journaled:?}", changed + 1));
    }
    let [mut committed, mut stored] = [world.servers.database.ledger(), broker.stored()];
    committed.sort_by_key(|id| key(id));
    stored.sort_by_key(|id| key(id));
    let violations = world.servers.database.violations();
    if stored == committed && violations.is_empty() {
        Ok(())
    } else {
        Err(format!("stored: {stored:?}, {violations:?}"))
    }
}

#[test]
fn whatever_the_stream_loses_and_whenever_relays_crash_each_event_keeps_its_sequence() {
    let failed = |seed| Some(format!("seed {seed}: {}", with_paused_clock(|| simulate(seed, |_| {})).err()?));
    let failures: Vec<_> = seeds(60).filter_map(failed).collect();
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn in_lanes_mode_each_event_up_to_the_checkpoint_keeps_its_sequence() {
    let simulated = |seed| with_paused_clock(|| simulate_in(Fence::OnePerKey, seed, |_| {}));
    let failures: Vec<_> =
        seeds(40).filter_map(|seed| Some(format!("seed {seed}: {}", simulated(seed).err()?))).collect();
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

/// With the first three seeds, the stream is lost just after a refill that had nothing to do. With the last one, it
/// loses messages while the refill checks its plan.
#[test]
fn a_second_loss_between_two_requests_of_a_refill_is_no_obstacle() {
    for seed in [518, 841, 980, 1304] {
        assert_eq!(with_paused_clock(|| simulate(seed, |_| {})), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_retried_dead_letter_keeps_its_sequence_if_it_is_lost_before_its_acknowledgement_arrives() {
    assert_eq!(with_paused_clock(|| simulate(1842, |_| {})), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_that_is_discarded_after_a_failed_retry_stays_out_of_the_stream() {
    let world = RefillWorld::new(Fence::ExpectedSequence, 0.0, 1);
    let Repair { broker, dead_letters, .. } = &world.servers;
    broker.refuse([format!("event-{EVENTS}")]);
    let mut process = Box::pin(world.process());
    assert!(timeout(SETTLE_PERIOD, &mut process).await.is_err());
    let (number, id) = dead_letters.in_state(&[DeadLetterState::Dead]).remove(0);
    dead_letters.retry(number);
    assert!(timeout(SETTLE_PERIOD, &mut process).await.is_err());
    dead_letters.discard(number);
    assert!(timeout(SETTLE_PERIOD, process).await.is_err());
    broker.accept(&id);
    let before = world.stream();
    assert_eq!((world.run_for(SETTLE_PERIOD).await, world.stream()), (None, before));
}

#[test]
fn the_simulation_finds_a_journal_that_is_not_written_before_dead_letters_return() {
    assert!((0..300).any(|seed| with_paused_clock(|| simulate(seed, |world| world.journal.forget_plans())).is_err()));
}

#[tokio::test(start_paused = true)]
async fn a_refill_sends_each_lost_message_once() {
    let world = RefillWorld::filled().await;
    let (before, sent) = (world.stream(), world.servers.broker.messages_sent());
    world.servers.broker.go_back(100, 0);
    assert_eq!(world.run_for(SETTLE_PERIOD).await, None);
    assert_eq!((world.stream(), world.servers.broker.messages_sent() - sent), (before, 100));
}

#[tokio::test(start_paused = true)]
async fn a_new_stream_is_filled_only_with_consent() {
    let mut world = RefillWorld { policy: RefillPolicy::None, ..RefillWorld::filled().await };
    let before = world.stream();
    world.servers.broker.recreate(0);
    assert_eq!(
        (world.run_for(SETTLE_PERIOD).await, world.stream()),
        (Some(RelayExit::Blocked(RefillBlockReason::NewStream)), Vec::new())
    );
    world.policy = RefillPolicy::Given;
    assert_eq!((world.run_for(SETTLE_PERIOD).await, world.stream()), (None, before));
}

#[tokio::test(start_paused = true)]
async fn the_sequences_of_missing_rows_stay_empty_only_with_consent() {
    let mut world = RefillWorld { policy: RefillPolicy::None, ..RefillWorld::filled().await };
    let mut expected = world.stream();
    let rows: HashSet<_> = [250, 251, 299].into_iter().filter_map(|index| expected[index].take()).collect();
    world.servers.database.set_deleted_rows(rows);
    world.servers.broker.go_back(100, 0);
    assert_eq!(world.run_for(SETTLE_PERIOD).await, Some(RelayExit::Blocked(RefillBlockReason::MissingRows(3))));
    world.policy = RefillPolicy::Given;
    assert_eq!((world.run_for(SETTLE_PERIOD).await, world.stream()), (None, expected));
}

#[tokio::test(start_paused = true)]
async fn messages_that_were_purged_or_deleted_do_not_come_back() {
    let world = RefillWorld::filled().await;
    let mut process = Box::pin(world.process());
    assert!(timeout(SETTLE_PERIOD, &mut process).await.is_err());
    world.servers.broker.remove(1..=40);
    world.servers.broker.remove(100..=102);
    assert!(timeout(SETTLE_PERIOD, process).await.is_err());
    let before = world.stream();
    world.servers.broker.recreate(0);
    assert_eq!((world.run_for(SETTLE_PERIOD).await, world.stream()), (None, before));
}

#[tokio::test(start_paused = true)]
async fn sequences_that_another_publisher_has_used_are_not_refilled() {
    let world = RefillWorld::filled().await;
    world.servers.broker.go_back(10, 3);
    let before = world.stream();
    assert_eq!(
        (world.run_for(SETTLE_PERIOD).await, world.stream()),
        (Some(RelayExit::Blocked(RefillBlockReason::SequencesAreUsed)), before)
    );
}

#[tokio::test(start_paused = true)]
async fn the_sequences_of_a_replay_stay_empty_without_consent_and_go_to_no_event() {
    for lost in [5, 20, 30] {
        let world = RefillWorld { policy: RefillPolicy::None, ..RefillWorld::filled().await };
        let mut process = Box::pin(world.process());
        assert!(timeout(SETTLE_PERIOD, &mut process).await.is_err());
        world.servers.broker.replay(20);
        assert!(timeout(SETTLE_PERIOD, &mut process).await.is_err());
        let mut expected = world.stream();
        expected[EVENTS as usize + 20 - lost.min(20)..].fill(None);
        world.servers.broker.go_back(lost, 0);
        assert_eq!((timeout(SETTLE_PERIOD, process).await.ok(), world.stream()), (None, expected), "{lost} are lost");
    }
}

#[tokio::test(start_paused = true)]
async fn what_a_restart_of_the_broker_has_lost_comes_back_in_a_new_stream_and_what_was_deleted_does_not() {
    for (lost, relay_survives) in
        [1..=40, 100..=140, 280..=300].into_iter().flat_map(|lost| [(lost.clone(), true), (lost, false)])
    {
        let world = RefillWorld::filled().await;
        let (broker, mut expected, mut process) = (&world.servers.broker, world.stream(), Box::pin(world.process()));
        assert!(timeout(SETTLE_PERIOD, &mut process).await.is_err());
        broker.remove(lost.clone());
        broker.go_back(0, 0);
        if !relay_survives {
            process = Box::pin(world.process());
        }
        assert!(timeout(SETTLE_PERIOD, &mut process).await.is_err());
        broker.remove(141..=141);
        expected[140] = None;
        assert!(timeout(SETTLE_PERIOD, process).await.is_err());
        broker.recreate(0);
        assert_eq!(
            (world.run_for(SETTLE_PERIOD).await, world.stream()),
            (None, expected),
            "{lost:?}, {relay_survives}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_killed_refill_has_noted_the_sequences_that_it_has_left_empty() {
    let world = RefillWorld::filled().await;
    world.servers.database.set_deleted_rows(world.stream()[210].take().into_iter().collect::<HashSet<_>>());
    world.servers.broker.go_back(100, 0);
    let mut process = Box::pin(world.process());
    while world.stream().len() < 211 {
        assert!(timeout(Duration::from_millis(1), &mut process).await.is_err());
    }
    drop(process);
    assert!(world.journal.head().await.unwrap().unwrap().is_deleted(211));
}
