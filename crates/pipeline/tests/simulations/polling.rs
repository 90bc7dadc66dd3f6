//! Seeded runs of polling relays, with writers, a server that crashes, a faulty broker and a cleanup that waits for
//! nothing. With odd seeds, they write a journal if their mode allows one.
//!
//! `WALJET_SIM_SEEDS=5000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

pub(crate) mod client;
mod recipes;
mod refill;
pub(crate) mod server;
pub(crate) mod writers;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};
use waljet_pipeline::journal::{Call, JournalEntry, OutboxRows, Recorder, trim};
use waljet_pipeline::poll::{PollOptions, PollSource};
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, MemoryDeadLetters, MemoryJournal, options, status_tracker,
};
use waljet_pipeline::{DeadLetterState, Pipeline, PipelineOptions, PipelineParts, WindowOptions};

use self::client::{Client, Own, SimulatedStream};
use self::recipes::Recipes;
use self::server::{OutboxRow, PgSnapshot, SharedServer};
use crate::seeds::{seeds, with_paused_clock};

const SEEDS: u64 = 100;

/// How long there are writers and faults.
const FAULT_PERIOD: Duration = Duration::from_secs(25);

/// What a poller did wrong in one run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PollingViolations {
    lost: usize,
    duplicated: usize,
    reordered: usize,
    /// Published, and then undone by a crash.
    undone: usize,
}

impl PollingViolations {
    pub(crate) fn of(committed: &[OutboxRow], published: &[String]) -> Self {
        let indexes: HashMap<_, _> =
            committed.iter().zip(0..).map(|(row, index)| (&row.id, (row.key, index))).collect();
        let (mut totals, mut seen, mut last) = (Self::default(), HashSet::new(), HashMap::new());
        for id in published {
            match indexes.get(id) {
                None => totals.undone += 1,
                Some(_) if !seen.insert(id) => totals.duplicated += 1,
                Some((key, index)) => totals.reordered += usize::from(last.insert(key, index) > Some(index)),
            }
        }
        Self { lost: committed.len() - seen.len(), ..totals }
    }
}

#[derive(Clone)]
pub(crate) struct PollingWorld {
    pub(crate) server: SharedServer,
    pub(crate) own: Arc<Mutex<Own>>,
    pub(crate) broker: Broker,
    pub(crate) dead_letters: MemoryDeadLetters,
    pub(crate) journal: Option<MemoryJournal>,
    pub(crate) until: Instant,
}

impl PollingWorld {
    fn new(seed: u64, random: &mut Rng) -> Self {
        let fence = [Fence::ExpectedSequence, Fence::OnePerKey, Fence::OneInFlight, Fence::Atomic][random.usize(..4)];
        // Without expected sequences, the broker must remember an id for as long as a replaced relay may send it.
        let window =
            if matches!(fence, Fence::OnePerKey | Fence::OneInFlight) { 120_000 } else { random.u64(100..20_000) };
        let mut chance = |limit: f64| if random.bool() { random.f64() * limit } else { 0.0 };
        let faults = BrokerFaults {
            message_lost: chance(0.02),
            ack_lost: chance(0.02),
            disconnect: chance(0.02),
            refused: chance(0.5),
            full: chance(0.01),
            other_publisher: 0.0,
        };
        let (server, failing) = (SharedServer::default(), chance(0.04));
        let own = Own::new(&mut server.lock().unwrap(), failing, random.fork());
        let has_journal = seed % 2 == 1;
        Self {
            server,
            own: Arc::new(Mutex::new(own)),
            broker: Broker::new(fence, faults, Duration::from_millis(window), random.u64(..)),
            dead_letters: MemoryDeadLetters::new(failing, Duration::from_millis(30), random.u64(..)),
            journal: has_journal.then(|| MemoryJournal::new(&MemoryCheckpoints::new(0.0, seed), failing, seed)),
            until: Instant::now() + FAULT_PERIOD,
        }
    }

    /// Runs one process after the other. They are killed or stopped until the time with faults is over.
    async fn relay(self, mut random: Rng) {
        loop {
            let token = random.u64(..);
            let client = Client { server: Arc::clone(&self.server), own: Arc::clone(&self.own), token };
            let poll = PollOptions {
                interval: Duration::from_millis(random.u64(25..500)),
                section_rows: random.u64(1..40),
                page_bytes: random.usize(1..1_000),
                ..PollOptions::default()
            };
            let source = PollSource::new(Arc::new(client), SimulatedStream(self.broker.clone()), poll);
            let (checkpoints, dead_letters) = (source.checkpoints(), self.dead_letters.clone());
            let window = WindowOptions { max_events: random.usize(1..100), max_bytes: random.usize(1..100_000) };
            let options = PipelineOptions {
                window,
                checkpoint_interval: Duration::from_millis(random.u64(1..3_000)),
                ..options()
            };
            let parts = PipelineParts { source, sink: self.broker.sink(), checkpoints, dead_letters };
            let mut pipeline = Pipeline::new(parts, options, status_tracker(window), random.u64(..));
            if let Some(journal) = &self.journal {
                pipeline = pipeline.with_journal(Recorder::new(journal.clone(), self.broker.clone()));
            }
            let (stop, stopped) = watch::channel(false);
            let end = async {
                sleep(Duration::from_millis(random.u64(10..15_000))).await;
                match (Instant::now() < self.until, random.bool()) {
                    (true, true) => return,
                    (true, false) => drop(stop.send_replace(true)),
                    (false, _) => {}
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                result = Box::pin(pipeline.run(stopped)) => if let Err(gap) = result {
                    Box::pin(self.refill(gap)).await;
                },
                () = end => {}
            }
            // Without a pooler, the lease ends with the connection.
            self.own.lock().unwrap().owner.take_if(|(owner, _)| *owner == token && random.u8(..) > 60);
        }
    }

    /// Checks that the journal has the stream from its floor to the checkpoint, and lets it follow the cleanup.
    async fn check_and_trim(&self, journal: &MemoryJournal) {
        let last = self.own.lock().unwrap().checkpoint.stream.as_ref().map_or(0, |mark| mark.last_sequence);
        let (stream, needed) = (self.broker.stored(), journal.floor()..=last);
        let entries = journal.entries().into_iter().filter(|entry| needed.contains(&entry.sequence));
        let noted: Vec<_> = entries.map(|entry| (entry.sequence, entry.id.to_string())).collect();
        assert_eq!(noted, needed.map(|at| (at, stream[at as usize - 1].clone())).collect::<Vec<_>>());
        // The next cleanup repeats a request that has failed.
        let _ = trim(journal, &mut self.clone(), Duration::ZERO, last).await;
        let rows = self.rows();
        assert_eq!(
            stream[..journal.floor() as usize - 1].iter().find(|id| rows.contains(*id)),
            None,
            "below the floor"
        );
    }

    fn rows(&self) -> HashSet<String> {
        self.server.lock().unwrap().committed.iter().filter(|row| !row.deleted).map(|row| row.id.clone()).collect()
    }

    /// Deletes the rows that the checkpoint shows. Returns whether these are all.
    fn clean_up(&self) -> bool {
        let stored = PgSnapshot::parse(&self.own.lock().unwrap().checkpoint.visible.as_ref().unwrap().snapshot);
        let mut server = self.server.lock().unwrap();
        for row in server.committed.iter_mut().filter(|row| !row.deleted && stored.shows(row.xid)) {
            assert!(
                self.broker.contains(&row.id) || self.dead_letters.contains(&row.id),
                "{row:?} is confirmed, but not stored"
            );
            row.deleted = true;
        }
        server.committed.iter().all(|row| row.deleted)
    }
}

impl OutboxRows for PollingWorld {
    fn exist<'a>(&'a mut self, entries: &'a [JournalEntry]) -> Call<'a, Vec<bool>> {
        let rows = self.rows();
        Box::pin(async move { Ok(entries.iter().map(|entry| rows.contains(&*entry.id)).collect()) })
    }
}

/// Returns the faults of the relay and of the three recipes, and the number of events.
async fn run(seed: u64) -> ([PollingViolations; 4], usize) {
    let mut random = Rng::with_seed(seed);
    let world = PollingWorld::new(seed, &mut random);
    let (mut relays, mut database_tasks) = (JoinSet::new(), JoinSet::new());
    relays.spawn_local(world.clone().relay(random.fork()));
    // The simulated dead-letter store does not tell two processes apart.
    if random.bool() {
        relays.spawn_local(world.clone().relay(random.fork()));
    } else {
        world.broker.too_large((0..3).map(|_| format!("event-{}", random.u8(..))));
    }
    for _ in 0..6 {
        database_tasks.spawn(writers::write(
            Arc::clone(&world.server),
            writers::Locking::AnyTime,
            world.until,
            random.fork(),
        ));
    }
    database_tasks.spawn(writers::crash(Arc::clone(&world.server), world.until, random.fork()));
    let mut recipes = Recipes::default();
    while Instant::now() < world.until + Duration::from_secs(900) {
        sleep(Duration::from_millis(250)).await;
        relays.try_join_next().transpose().unwrap();
        database_tasks.try_join_next().transpose().unwrap();
        recipes.poll(&world.server.lock().unwrap());
        if Instant::now() >= world.until {
            world.own.lock().unwrap().failing = 0.0;
            world.broker.heal();
            world.dead_letters.heal();
            world.journal.iter().for_each(MemoryJournal::heal);
        } else if random.u8(..) < 8 {
            // The server process of the owner ends. Another relay may take over while that one still publishes.
            world.own.lock().unwrap().owner = None;
        }
        for (number, id) in
            world.dead_letters.in_state(&[DeadLetterState::Dead]).into_iter().filter(|_| random.u8(..) < 30)
        {
            world.broker.accept(&id);
            world.dead_letters.retry(number);
        }
        if let Some(journal) = &world.journal {
            world.check_and_trim(journal).await;
        }
        if world.clean_up() && database_tasks.is_empty() && world.dead_letters.open() == 0 {
            break;
        }
    }
    // Late messages arrive.
    sleep(Duration::from_secs(10)).await;
    let committed = &world.server.lock().unwrap().committed;
    let Recipes { after_last, below_xmin, not_durable } = recipes;
    (
        [world.broker.stored(), after_last.1, below_xmin.1, not_durable.1]
            .map(|ids| PollingViolations::of(committed, &ids)),
        committed.len(),
    )
}

fn simulate(seed: u64) -> ([PollingViolations; 4], usize) {
    let ran = std::panic::catch_unwind(|| with_paused_clock(async || LocalSet::new().run_until(run(seed)).await));
    ran.unwrap_or_else(|_| panic!("repeat with WALJET_SIM_SEED={seed}"))
}

#[test]
fn the_writers_find_the_faults_of_the_usual_pollers_and_none_in_the_relay() {
    let seeds = seeds(SEEDS);
    let (runs, mut events, mut found) = (seeds.end - seeds.start, 0, [0; 4]);
    for seed in seeds {
        let ([relay, after_last, below_xmin, not_durable], committed) = simulate(seed);
        assert_eq!(relay, PollingViolations::default(), "repeat with WALJET_SIM_SEED={seed}");
        events += committed;
        for (runs, faults) in
            found.iter_mut().zip([after_last.lost, below_xmin.reordered, not_durable.lost, not_durable.undone])
        {
            *runs += u64::from(faults > 0);
        }
    }
    let [skips, reorders, loses, undone] = found;
    println!(
        "{runs} runs, {events} events, no fault of the relay. `id > last` lost events in {skips} runs, the xmin \
         horizon reordered them in {reorders}; snapshots that are not durable lost events in {loses}, and published \
         undone ones in {undone}"
    );
    assert!(runs < SEEDS || skips.min(reorders).min(loses + undone) > runs / 5, "the simulation sees too little");
}

/// In these seeds, a relay that has lost its lease reads only a part of what its successor has stored.
#[test]
fn a_replaced_relay_takes_no_unread_message_for_an_earlier_event() {
    for seed in [439, 2262, 4505] {
        let ([relay, ..], _) = simulate(seed);
        assert_eq!(relay, PollingViolations::default(), "repeat with WALJET_SIM_SEED={seed}");
    }
}

/// In these seeds, a relay is interrupted after it has planned a sequence for an event that is too large.
#[test]
fn a_planned_event_that_has_never_fitted_holds_up_no_refill() {
    for seed in [1911, 3857, 4705, 4757, 4933] {
        let ([relay, ..], _) = simulate(seed);
        assert_eq!(relay, PollingViolations::default(), "repeat with WALJET_SIM_SEED={seed}");
    }
}
