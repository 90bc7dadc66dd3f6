//! Seeded simulations of a whole installation: writers, relay, journal, cleanup and a consumer, with a slot or polling.
//!
//! With the built-in broker, the database goes back to any earlier moment, also in another cluster. With a shared one,
//! it moves, and the stream loses any range of messages. The process is killed before each such incident.
//!
//! - In the end, each event of the database has one effect in it, in the order of its key, and nothing else has one.
//! - The journal gives up only what the cleanup has removed, and a reader can get all the rest.
//!
//! `WALJET_SIM_SEEDS=5000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

mod cache;
mod catch_up;
mod consumer;
mod incidents;
mod process;
mod slot;

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use waljet_pipeline::testing::{Broker, BrokerFaults, Fence, MemoryCheckpoints, MemoryDeadLetters, MemoryJournal};

use self::consumer::ConsumerModel;
use self::incidents::Backup;
use self::slot::PUBLICATION;
use crate::polling::client::Own;
use crate::polling::server::PostgresModel;
use crate::polling::{PollingViolations, PollingWorld, writers};
use crate::seeds::{seeds, with_paused_clock};

const SEEDS: u64 = 40;
const INCIDENTS: usize = 10;

/// The number of outbox rows from before the installation. They are not events, and are never deleted.
const OLD_ROWS: usize = 3;

/// No other writer uses this key.
const SLOW_KEY: u8 = 5;

/// A bug that is injected to show that the simulation finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    CatchUpAsksOnlyTheStream,
    PositionPassesTheJournal,
    BoundaryIgnoresWriters,
    HolesAreIgnored,
}

struct Installation {
    world: PollingWorld,
    journal: MemoryJournal,
    consumer: RefCell<ConsumerModel>,
    /// The last sequence that the cleanup may have given up.
    expired_to: Cell<u64>,
    polls: bool,
    has_own_broker: bool,
    /// The bytes of its store: about ten messages, or all.
    capacity: u64,
    /// Whether the cleanup deletes rows. If not, only the messages expire.
    deletes_rows: bool,
    /// Whether a transaction stays open during every second run of the process.
    has_slow_writer: bool,
    mistake: Option<Mistake>,
    log: RefCell<Vec<String>>,
}

impl Installation {
    fn new(seed: u64, mistake: Option<Mistake>) -> Self {
        let [polls, has_own_broker, deletes_rows, has_slow_writer] = [1, 2, 4, 32].map(|bit| seed & bit != 0);
        let mut server = PostgresModel::default();
        let xid = server.begin();
        let rows = (0..OLD_ROWS).map(|_| server.insert(0, xid)).collect();
        server.end(xid, rows);
        let mut own = Own::new(&mut server, 0.0, Rng::with_seed(seed));
        if !polls {
            (server.slot, own.checkpoint.publication) = (Some(server.wal), Some(PUBLICATION.to_owned()));
        }
        let world = PollingWorld {
            server: Arc::new(Mutex::new(server)),
            own: Arc::new(Mutex::new(own)),
            // The broker's memory of ids must not hide a repeated event.
            broker: Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::ZERO, seed),
            dead_letters: MemoryDeadLetters::new(0.0, Duration::ZERO, seed),
            journal: None,
            until: Instant::now(),
        };
        Self {
            world,
            journal: MemoryJournal::new(&MemoryCheckpoints::new(0.0, seed), 0.0, seed),
            consumer: RefCell::default(),
            expired_to: Cell::new(0),
            polls,
            has_own_broker,
            capacity: if seed & 8 == 0 { 4_000 } else { 1 << 30 },
            deletes_rows,
            has_slow_writer,
            mistake,
            log: RefCell::new(vec![format!("polls: {polls}, own broker: {has_own_broker}, deletes: {deletes_rows}")]),
        }
    }

    fn note(&self, what: String) {
        self.log.borrow_mut().push(what);
    }

    async fn live(&self, random: &mut Rng) -> Result<(), String> {
        let mut backups: Vec<Backup> = Vec::new();
        self.run_until(sleep(Duration::from_millis(300)), random.fork()).await?;
        for incident in 0..INCIDENTS {
            let slow = (self.has_slow_writer && incident % 2 == 0).then(|| {
                let mut server = self.world.server.lock().unwrap();
                let xid = server.begin();
                (xid, server.insert(SLOW_KEY, xid))
            });
            // A short life ends during the repair. In a quiet one, all events expire.
            let life = if random.u8(..3) == 0 { random.u64(1..400) } else { random.u64(400..8_000) };
            let (mut writers, until) = (JoinSet::new(), Instant::now() + Duration::from_secs(60));
            for _ in 0..if random.u8(..5) == 0 { 0 } else { 4 } {
                writers.spawn(writers::write(
                    Arc::clone(&self.world.server),
                    writers::Locking::First,
                    until,
                    random.fork(),
                ));
            }
            // Services write before waljet starts.
            sleep(Duration::from_millis(random.u64(0..1_500))).await;
            let backup_at = random.u64(0..=life);
            let meanwhile = async {
                sleep(Duration::from_millis(backup_at)).await;
                backups.push(self.back_up());
                sleep(Duration::from_millis(life - backup_at)).await;
            };
            self.run_until(meanwhile, random.fork()).await?;
            writers.shutdown().await;
            if let Some((xid, row)) = slow {
                self.world.server.lock().unwrap().end(xid, vec![row]);
            }
            self.suffer(&mut backups, random);
        }
        self.run_until(sleep(Duration::from_secs(15)), random.fork()).await?;
        let totals = PollingViolations::of(
            &self.world.server.lock().unwrap().committed[OLD_ROWS..],
            &self.consumer.borrow().effects,
        );
        if totals != PollingViolations::default() {
            return Err(format!("{totals:?}"));
        }
        let stream = self.readable(1).await;
        let hole =
            (self.journal.floor()..=stream.len() as u64).find(|sequence| stream[*sequence as usize - 1].is_none());
        hole.map_or(Ok(()), |sequence| Err(format!("the stream lacks {sequence}")))
    }
}

fn simulate(seed: u64, mistake: Option<Mistake>) -> Result<(), String> {
    with_paused_clock(async || {
        let installation = Installation::new(seed, mistake);
        let lived = Box::pin(installation.live(&mut Rng::with_seed(seed))).await;
        lived.map_err(|what| format!("WALJET_SIM_SEED={seed}: {what}\n  {}", installation.log.borrow().join("\n  ")))
    })
}

#[test]
fn each_event_of_the_database_takes_effect_once_whatever_is_restored_or_lost() {
    let mut failures: Vec<String> = seeds(SEEDS).filter_map(|seed| simulate(seed, None).err()).collect();
    failures.sort_by_key(String::len);
    assert!(failures.is_empty(), "{} runs failed:\n{}", failures.len(), failures[..failures.len().min(4)].join("\n"));
}

/// Runs enough seeds to combine both sources with both kinds of brokers.
#[test]
fn a_database_may_move_before_its_checkpoint_knows_the_stream() {
    for seed in [65, 227, 436, 502] {
        assert_eq!(simulate(seed, None), Ok(()));
    }
}

#[test]
fn the_simulation_detects_each_mistake() {
    use Mistake::{BoundaryIgnoresWriters, CatchUpAsksOnlyTheStream, HolesAreIgnored, PositionPassesTheJournal};
    // Each search begins at a seed that is known to show the mistake, which saves time.
    for (mistake, first) in [
        (CatchUpAsksOnlyTheStream, 0),
        (PositionPassesTheJournal, 93),
        (BoundaryIgnoresWriters, 32),
        (HolesAreIgnored, 4),
    ] {
        let shows = |seed| simulate(seed, Some(mistake)).err().filter(|_| simulate(seed, None).is_ok());
        let found = (first..first + 300).find_map(shows).unwrap_or_else(|| panic!("{mistake:?} does no harm"));
        println!("{mistake:?}: {}", found.lines().next().unwrap());
    }
}
