//! Seeded runs that measure how many messages are resent after each kind of fault. The work must be proportional to the
//! number of unconfirmed events.
//!
//! `WALJET_SIM_SEEDS=1000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use waljet_event::Lsn;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MAX_IN_FLIGHT, MemoryDeadLetters, SimulatedDatabase, SimulatedTransaction,
    SourceFaults, key, options, status_tracker,
};
use waljet_pipeline::{DeadLetterOrder, DeadLetterState, NoCheckpoints, Pipeline, Sink, WindowOptions};

use crate::seeds::{seeds, with_paused_clock};

const EVENTS: usize = 240;

/// The maximum number of sends per event: one that is wasted behind a rejected message, one in a rejected batch, and
/// the one that is stored.
const MESSAGES_FOR_AN_EVENT: usize = 3;

/// The maximum number of generations for a fault that does not concern single events.
const FEW: u64 = 6;

const EVERY_MODE: [Fence; 5] =
    [Fence::Batches, Fence::ExpectedSequence, Fence::OneInFlight, Fence::OnePerKey, Fence::Atomic];

/// One run.
struct EffortWorld {
    fence: Fence,
    broker: Broker,
    database: SimulatedDatabase,
    dead_letters: MemoryDeadLetters,
    random: fastrand::Rng,
}

impl EffortWorld {
    /// Commits a backlog in transactions of up to `largest` events. `id` makes the id of the event with a number.
    fn new(fence: Fence, seed: u64, largest: usize, id: fn(usize) -> String) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut transactions = Vec::new();
        let mut next = 0;
        while next < EVENTS {
            let end = (next + random.usize(1..=largest)).min(EVENTS);
            let commit_lsn = Lsn(100 * end as u64);
            let changes = (next..end).map(|number| Some(id(number))).collect();
            transactions.push(SimulatedTransaction {
                at: Duration::ZERO,
                commit_lsn,
                end_lsn: Lsn(commit_lsn.0 + 50),
                changes,
            });
            next = end;
        }
        let broker = Broker::new(fence, BrokerFaults::default(), Duration::from_secs(3600), seed);
        broker.read_back_at_once();
        let database = SimulatedDatabase::new(transactions, broker.clone(), SourceFaults::default(), seed);
        let dead_letters = MemoryDeadLetters::new(0.0, Duration::from_millis(3), seed);
        database.set_dead_letters(dead_letters.clone(), []);
        Self { fence, broker, database, dead_letters, random }
    }

    /// Runs a relay until `script` ends, and then kills it.
    async fn relay(&self, script: impl Future<Output = ()>) {
        let mut options = options();
        options.dead_letters.order = DeadLetterOrder::Pass;
        let parts = self.database.parts(NoCheckpoints, self.dead_letters.clone());
        let pipeline = Pipeline::new(parts, options, status_tracker(WindowOptions::default()), 1);
        let (_stop, stopped) = watch::channel(false);
        tokio::select! {
            biased;
            result = pipeline.run(stopped) => panic!("{:?}: the relay ended with {result:?}", self.fence),
            ended = timeout(Duration::from_secs(600), script) => ended.expect("the relay did not get far enough"),
        }
    }

    async fn until_stored(&self, events: usize) {
        while self.broker.stored().len() < events {
            sleep(Duration::from_millis(1)).await;
        }
    }

    async fn until_confirmed(&self) {
        while self.database.slot_confirmed() < self.database.wal_end() {
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Kills a relay after it has stored many of the events, and confirmed none. Returns how many the stream has.
    async fn crash(&mut self) -> u64 {
        let events = self.random.usize(EVENTS / 2..=EVENTS);
        self.relay(self.until_stored(events)).await;
        self.database.forget(Lsn(1));
        // The messages in flight arrive.
        self.broker.sink().open(&"1:1:0/1:0".parse().unwrap(), None, None).await.unwrap();
        self.broker.stored().len() as u64
    }

    /// Lets a relay finish, with `fault` on the way. Checks the stream, and the number of messages and generations.
    async fn finish(&self, fault: impl Future<Output = ()>, dead_letters: usize, max_generations: u64) {
        let messages_before = self.broker.messages_sent();
        let generations_before = self.broker.generations();
        self.relay(async {
            fault.await;
            self.until_confirmed().await;
        })
        .await;
        let fence = self.fence;
        let messages = self.broker.messages_sent() - messages_before;
        let generations = self.broker.generations() - generations_before;
        assert!(messages <= MESSAGES_FOR_AN_EVENT * EVENTS + MAX_IN_FLIGHT, "{fence:?}: {messages} messages");
        assert!(generations <= max_generations, "{fence:?}: {generations} generations");

        let stored = self.broker.stored();
        assert_eq!(self.database.violations(), [""; 0], "{fence:?}");
        assert_eq!(self.dead_letters.in_state(&[DeadLetterState::Dead]).len(), dead_letters, "{fence:?}");
        assert_eq!(stored.len(), EVENTS - dead_letters, "{fence:?}");
        assert_eq!(BTreeSet::from_iter(&stored).len(), stored.len(), "{fence:?}: an event is stored twice");
        let ledger = self.database.ledger();
        let mut last = HashMap::new();
        for id in &stored {
            let index = ledger.iter().position(|committed| committed == id);
            let order = if fence == Fence::OnePerKey { key(id) } else { String::new() };
            assert!(last.insert(order, index) < Some(index), "{fence:?}: {id} is out of order");
        }
    }

    /// Has the broker fail for a moment, in the middle of the backlog.
    async fn hiccup(&self, faults: BrokerFaults) {
        self.until_stored(EVENTS / 4).await;
        self.broker.set_faults(faults);
        sleep(Duration::from_millis(4)).await;
        self.broker.heal();
    }
}

fn unique(number: usize) -> String {
    format!("event-{number}")
}

/// Runs a script for each seed in these modes.
fn simulate(modes: &[Fence], largest: usize, id: fn(usize) -> String, script: impl AsyncFn(EffortWorld) + Sync) {
    // The seeds change only the sizes of transactions and the moment of a fault, so a fifth of them is enough.
    for seed in seeds(20).step_by(5) {
        println!("repeat with WALJET_SIM_SEED={seed}");
        for fence in modes {
            with_paused_clock(|| async { script(EffortWorld::new(*fence, seed, largest, id)).await });
        }
    }
}

#[test]
fn a_restart_sends_only_what_the_stream_lacks() {
    simulate(&EVERY_MODE, 12, unique, async |mut world| {
        let stored = world.crash().await;
        let before = world.broker.messages_sent();
        world.finish(async {}, 0, 1).await;
        assert_eq!((world.broker.messages_sent() - before) as u64, EVENTS as u64 - stored, "{:?}", world.fence);
    });
}

#[test]
fn a_restart_after_the_stream_was_emptied() {
    simulate(&EVERY_MODE, 12, unique, async |mut world| {
        let stored = world.crash().await;
        world.broker.remove(1..=stored);
        world.finish(async {}, 0, FEW).await;
    });
}

#[test]
fn a_restart_after_the_oldest_messages_were_consumed() {
    simulate(&EVERY_MODE, 12, unique, async |mut world| {
        let stored = world.crash().await;
        world.broker.remove(1..=world.random.u64(stored / 2..stored));
        world.finish(async {}, 0, FEW).await;
    });
}

#[test]
fn a_restart_after_every_other_message_was_consumed() {
    // In lanes, the remaining messages do not show which of the events after them were stored.
    simulate(&[Fence::ExpectedSequence, Fence::OneInFlight, Fence::Atomic], 12, unique, async |mut world| {
        for sequence in (2..=world.crash().await).step_by(2) {
            world.broker.remove(sequence..=sequence);
        }
        world.finish(async {}, 0, FEW).await;
    });
}

#[test]
fn lost_messages_lost_acknowledgements_and_a_broken_connection() {
    let none = BrokerFaults::default();
    for faults in [
        BrokerFaults { message_lost: 1.0, ..none },
        BrokerFaults { ack_lost: 1.0, ..none },
        BrokerFaults { disconnect: 1.0, ..none },
    ] {
        simulate(&EVERY_MODE, 12, unique, async |world| world.finish(world.hiccup(faults), 0, FEW).await);
    }
}

#[test]
fn a_stream_that_is_full_for_a_minute() {
    simulate(&EVERY_MODE, 4, unique, async |world| {
        let fill = async {
            world.until_stored(EVENTS / 4).await;
            world.broker.fill_for(Duration::from_secs(60));
        };
        // The pauses between the attempts grow to 2.5 s on average.
        world.finish(fill, 0, 60).await;
    });
}

#[test]
fn a_database_that_crashes_and_forgets_what_was_confirmed() {
    simulate(&EVERY_MODE, 12, unique, async |world| {
        let crash = async {
            world.until_stored(EVENTS / 2).await;
            world.database.forget(Lsn(1));
            world.database.disconnect();
        };
        world.finish(crash, 0, FEW).await;
    });
}

#[test]
fn many_events_that_the_broker_refuses() {
    simulate(&EVERY_MODE, 1, unique, async |world| {
        world.broker.refuse((0..EVENTS).step_by(2).map(unique));
        world.finish(async {}, EVENTS / 2, EVENTS as u64).await;
    });
}

#[test]
fn many_events_with_the_id_of_an_earlier_one() {
    simulate(
        &EVERY_MODE,
        1,
        |number| unique(number % (EVENTS / 2)),
        async |world| world.finish(async {}, EVENTS / 2, EVENTS as u64).await,
    );
}

#[test]
fn after_duplicates_of_removed_messages_a_second_event_with_an_id_is_still_a_dead_letter() {
    simulate(
        &EVERY_MODE,
        1,
        |number| unique(if number == EVENTS - 1 { EVENTS - 8 } else { number }),
        async |world| {
            world.relay(world.until_stored(EVENTS / 2)).await;
            world.database.forget(Lsn(1));
            world.broker.remove(1..=EVENTS as u64 / 2);
            world.finish(async {}, 1, FEW).await;
        },
    );
}
