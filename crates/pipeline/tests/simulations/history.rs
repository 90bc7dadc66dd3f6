//! Seeded runs with everything at once: dead letters and checkpoint in either store, the journal, cleanup, a stream
//! with limits and deleted messages, and database, stream and buckets that go back to a backup.
//!
//! Every committed event is stored once and in order, is an open dead letter, or was reported as lost.
//! `WALJET_SIM_SEEDS=5000` runs more seeds, `WALJET_SIM_SEED=7` repeats one.

use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_pipeline::DeadLetterState::{Dead, Parked, Retry, Stored};
use waljet_pipeline::clean_up::{ServerHistory, Snapshots, check_broker, check_history};
use waljet_pipeline::diagnosis::{Cause, Fact, Facts, ServerFacts, SlotFacts, diagnose};
use waljet_pipeline::error::{CATCH_UP_BLIND, JOURNAL};
use waljet_pipeline::journal::{Boundary, Holes, Recorder, accept_holes, find_holes, trim};
use waljet_pipeline::restore::catch_up::{Policy, after_lost_checkpoint};
use waljet_pipeline::restore::is_transient;
use waljet_pipeline::restore::{Refill, RefillPolicy};
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, MemoryDeadLetters, MemoryJournal, Repair, SimulatedDatabase,
    SimulatedTransaction, SourceFaults, key, options, status_tracker,
};
use waljet_pipeline::{Checkpoints, Confirmed, Pipeline, PipelineOptions, Replace, WindowOptions};

use crate::seeds::{seeds, with_paused_clock};

const SEEDS: u64 = 70;

/// Seeds with rare histories. In the first two, a restored store has a dead letter that was reported as lost. In
/// the last two, a restored journal has forgotten why sequences are empty.
const RARE_SEEDS: [u64; 5] = [6589, 8100, 8871, 125, 957];

/// How many backups are kept. The stream's age limit is longer than the age of the oldest.
const BACKUPS: usize = 3;

/// A bug that is injected to show that the simulation finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    /// A catch-up treats the ids of published dead letters as stored.
    PublishedCountsAsStored,
    /// Only the checkpoint shows what the stream had.
    UnwatchedRetry,
    /// Nothing notices that a bucket of dead letters went back.
    UnwatchedBucket,
    /// A missing checkpoint counts as a first start.
    WipeIsFirstStart,
    /// Cleanup does not ask the broker.
    BlindCleanUp,
}

/// All servers at one time.
struct Backup {
    wal_end: Lsn,
    slot: Lsn,
    deleted: HashSet<String>,
    messages: u64,
    checkpoints: MemoryCheckpoints,
    count_copy: MemoryCheckpoints,
    dead_letters: MemoryDeadLetters,
    journal: Option<MemoryJournal>,
}

/// What was wrong at the end of a run.
#[derive(Debug, Default, PartialEq, Eq)]
struct RunViolations {
    lost: Vec<String>,
    duplicated: Vec<String>,
    reordered: Vec<String>,
    forgotten: HashSet<String>,
}

struct HistoryWorld {
    servers: Repair,
    letters_in_database: bool,
    has_limits: bool,
    /// How long cleanup keeps a row.
    keep: Duration,
    mistake: Option<Mistake>,
    backups: Vec<Backup>,
    /// Events whose rows were gone when the broker lost something. They may be missing, once a gap was reported.
    without_row: HashSet<String>,
    reported: HashSet<String>,
    /// Dead letters that were published, then reported as lost, and are open again because their store went back.
    /// Later events of their keys were published meanwhile, and nothing remembers that these came too late for them.
    revived: HashSet<String>,
    /// Events that the stream has removed on purpose. A refill does not bring them back.
    removed: HashSet<String>,
    /// Events that the journal has given up although their rows exist.
    forgotten: HashSet<String>,
    /// Whether a catch-up was rejected because the stream no longer has the messages that it would have to compare.
    is_blind: bool,
    /// The gap for which the last catch-up began.
    last_gap: String,
    random: fastrand::Rng,
    log: Vec<String>,
}

/// Single events or small groups, over about a minute.
fn transactions(random: &mut fastrand::Rng) -> Vec<SimulatedTransaction> {
    let (mut at, mut events) = (Duration::ZERO, (1..).map(|number| Some(format!("event-{number}"))));
    let transaction = |number: u64| {
        at += Duration::from_millis(random.u64(0..1_000));
        let changes = events.by_ref().take(random.usize(0..4)).collect();
        SimulatedTransaction { at, commit_lsn: Lsn(number * 1_000), end_lsn: Lsn(number * 1_000 + 96), changes }
    };
    (1..120).map(transaction).collect()
}

impl HistoryWorld {
    fn new(seed: u64, mistake: Option<Mistake>) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let fence = [Fence::ExpectedSequence, Fence::OneInFlight, Fence::OnePerKey][random.usize(..3)];
        // Not drawn, so that the seeds with known histories keep them.
        let has_journal = seed % 7 >= 5;
        let broker = Broker::new(fence, BrokerFaults::default(), Duration::from_millis(500), random.u64(..));
        broker.refuse((0..5).map(|_| format!("event-{}", random.u32(1..170))).collect::<Vec<_>>());
        let database = SimulatedDatabase::new(transactions(&mut random), broker.clone(), SourceFaults::default(), seed);
        database.show_visible();
        let checkpoints = MemoryCheckpoints::new(0.0, seed);
        let checkpoints = if random.bool() || has_journal { checkpoints.in_the_database() } else { checkpoints };
        let mut servers = Repair::new(&database, &broker, &checkpoints, seed);
        servers.journal = has_journal.then(|| MemoryJournal::new(&checkpoints, 0.0, seed));
        match mistake {
            Some(Mistake::PublishedCountsAsStored) => servers.dead_letters.name_published_ones(),
            Some(Mistake::UnwatchedRetry) => servers.dead_letters.forget_published_ones(),
            _ => {}
        }
        database.set_dead_letters(servers.dead_letters.clone(), []);
        let (letters_in_database, has_limits) = (random.bool(), random.bool());
        let keep = Duration::from_secs([0, 5, 30, 1_000][random.usize(..4)]);
        let in_database = checkpoints.in_database();
        let log = vec![format!(
            "seed {seed}; {fence:?}; in the database: checkpoint {in_database}, letters {letters_in_database}, \
             journal {has_journal}; rows stay {keep:?}"
        )];
        let (without_row, reported) = (HashSet::new(), HashSet::new());
        let (backups, is_blind) = (Vec::new(), false);
        Self {
            servers,
            letters_in_database,
            has_limits,
            keep,
            mistake,
            backups,
            without_row,
            reported,
            revived: HashSet::new(),
            removed: HashSet::new(),
            forgotten: HashSet::new(),
            is_blind,
            last_gap: String::new(),
            random,
            log,
        }
    }

    /// Runs a relay for a while, and closes the gap that ends it. Returns whether there was one.
    async fn relay(&mut self, life: Duration) -> bool {
        // Some gaps are found before the start, unless a server did not respond then.
        if let Some(gap) = self.gap_at_slot().filter(|_| life.as_millis().is_multiple_of(2)) {
            self.catch_up(gap).await;
            return true;
        }
        let servers = &self.servers;
        let parts = servers.database.parts(servers.checkpoints.of_another_process(), servers.checked_dead_letters());
        let checkpoint_interval = Duration::from_millis(self.random.u64(1..1_000));
        let options = PipelineOptions { checkpoint_interval, ..options() };
        let mut pipeline = Pipeline::new(parts, options, status_tracker(WindowOptions::default()), self.random.u64(..));
        if let Some(journal) = &servers.journal {
            pipeline = pipeline.with_journal(Recorder::new(journal.clone(), servers.broker.clone()));
        }
        let (stop, stopped) = watch::channel(false);
        let meanwhile = async {
            tokio::join!(biased; sleep(life / 2), self.draw_boundary(life / 2));
            self.retry_some();
            self.clean_up(true).await;
            sleep(life / 2).await;
            // Otherwise it is killed.
            if self.random.bool() {
                stop.send_replace(true);
                sleep(Duration::from_secs(10)).await;
            }
        };
        let gap = tokio::select! {
            biased;
            ended = pipeline.run(stopped) => ended.err(),
            () = meanwhile => None,
        };
        let Some(gap) = gap else { return self.accept_holes().await };
        self.catch_up(gap).await;
        true
    }

    async fn holes(&self) -> Option<Holes> {
        find_holes(self.servers.journal.as_ref()?, &self.servers.broker, Timestamp(0)).await.unwrap()
    }

    /// A refill leaves the sequences of deleted rows empty. A journal from before that refill mistakes them for holes,
    /// and the relay waits for the operator. Accepting the holes excuses no event: an earlier gap must have reported
    /// its loss.
    async fn accept_holes(&mut self) -> bool {
        let (Some(holes), Some(journal)) = (self.holes().await, &self.servers.journal) else { return false };
        self.log.push(format!("accepted: {}", holes.describe()));
        accept_holes(journal, holes).await.unwrap();
        true
    }

    /// Follows the hint of a catch-up that has stopped at holes.
    async fn replace_stream(&mut self, fault: &Fault) {
        let hint = fault.hint.as_deref().unwrap_or_default();
        assert!(hint.contains("--replace-stream") && !hint.contains("--accept-gap"), "{hint}\n{}", self.log.join("\n"));
        self.log.push(format!("the stream is replaced: {}", fault.message));
        self.reported.extend(self.servers.database.deleted_rows());
        self.servers.broker.recreate(0);
        self.backups.clear();
        Box::pin(self.refill()).await;
    }

    /// The next relay tries again if the time is too short, or the broker has lost something.
    async fn draw_boundary(&self, within: Duration) {
        if let Some(journal) = &self.servers.journal {
            let _ = timeout(within, Boundary::draw(journal, &self.servers)).await;
        }
    }

    fn gap_at_slot(&self) -> Option<Fault> {
        let (stored, confirmed) = (self.servers.checkpoints.stored()?, Some(self.servers.database.slot_confirmed()));
        let server = Fact::Known(ServerFacts { history: stored.confirmed.history, wal_end: None, switch_points: None });
        let slot = Fact::Known(SlotFacts { confirmed, invalidated: None });
        diagnose(&Facts { slot, checkpoint: Fact::Known(stored), server, ..Facts::default() }).source.into_fault()
    }

    /// Refills the stream. If that is not enough, runs a catch-up until one does not crash.
    async fn catch_up(&mut self, gap: Fault) {
        self.log.push(format!("{}: {}", gap.code, gap.message));
        self.reported.extend(self.without_row.drain());
        if Box::pin(self.refill()).await && Cause::of(&gap) == Some(Cause::StreamWentBack) {
            return;
        }
        let is_new = std::mem::replace(&mut self.last_gap, gap.summary()) != self.last_gap;
        assert!(
            is_new && crate::recovery::is_closed(&gap, Policy::Any),
            "no catch-up closes it:\n{}",
            self.log.join("\n")
        );
        for _ in 0..20 {
            let crash = Duration::from_millis(if self.random.bool() { self.random.u64(1..200) } else { 60_000 });
            self.servers.checkpoints = self.servers.checkpoints.of_another_process();
            match timeout(crash, self.servers.run(Policy::Any)).await {
                Ok(Ok(())) => return,
                Ok(Err(fault)) if fault.code == CATCH_UP_BLIND => {
                    self.is_blind = true;
                    return;
                }
                Ok(Err(fault)) if fault.code == JOURNAL && self.holes().await.is_some() => {
                    self.replace_stream(&fault).await;
                }
                Ok(Err(fault)) => {
                    self.log.push(format!("the catch-up failed: {fault:?}"));
                    assert!(is_transient(&fault), "{}", self.log.join("\n"));
                }
                Err(_) => self.clean_up(false).await,
            }
        }
        panic!("the catch-up does not end:\n{}", self.log.join("\n"));
    }

    /// Returns whether the stream has all that the checkpoint counts as stored afterwards.
    async fn refill(&mut self) -> bool {
        let Repair { database, broker, checkpoints, journal: Some(journal), .. } = &self.servers else { return false };
        let checkpoint = checkpoints.stored().unwrap();
        let mut refill =
            Refill { journal, stream: broker, sink: broker.sink(), originals: database.originals(), cache: None };
        let result =
            refill.repair((&&self.servers, &checkpoint), (RefillPolicy::Given, Timestamp(0)), &mut |_| {}).await;
        self.log.push(format!("refill from {}: {result:?}", journal.floor()));
        result.unwrap_or_else(|_| panic!("{}", self.log.join("\n"))).is_ok()
    }

    /// An operator removes the cause of some dead letters, and asks for their retry.
    fn retry_some(&mut self) {
        for (number, id) in self.servers.dead_letters.in_state(&[Dead]) {
            if self.random.u8(..3) == 0 {
                self.log.push(format!("retry of {id}"));
                self.servers.broker.accept(&id);
                self.servers.dead_letters.retry(number);
            }
        }
    }

    fn open_dead_letters(&self) -> HashSet<String> {
        self.servers.dead_letters.in_state(&[Dead, Parked, Retry]).into_iter().map(|(_, id)| id).collect()
    }

    /// Deletes rows, as a job does that runs whatever the relay is doing.
    async fn clean_up(&mut self, is_read: bool) {
        let Repair { database, checkpoints, .. } = &self.servers;
        let Some(checkpoint) = checkpoints.stored() else { return };
        let mut snapshots = Snapshots::of(checkpoint.confirmed.history);
        let server = ServerHistory { is_read, slot: Some(database.slot_confirmed()), timeline_start: Lsn::ZERO };
        let is_of_database = checkpoints.in_database() || check_history(&checkpoint, server).is_ok();
        let open = self.open_dead_letters();
        let is_blind = self.mistake == Some(Mistake::BlindCleanUp);
        if is_of_database
            && snapshots.add(&checkpoint, Instant::now())
            && (is_blind || check_broker(&&self.servers, "SIM", &checkpoint).await.is_ok())
        {
            database.delete_rows(snapshots.latest().unwrap(), self.keep, &open);
            self.raise_floor(checkpoint.stream.map_or(0, |mark| mark.last_sequence)).await;
        }
    }

    async fn raise_floor(&mut self, last: u64) {
        let Repair { database, journal: Some(journal), .. } = &self.servers else { return };
        let (entries, before) = (journal.entries(), journal.floor());
        trim(journal, &mut database.originals(), self.keep, last).await.unwrap();
        let (passed, ledger, deleted) = (before..journal.floor(), database.ledger(), database.deleted_rows());
        let given_up = entries.iter().filter(|entry| passed.contains(&entry.sequence));
        let is_needed = |id: &String| ledger.contains(id) && !deleted.contains(id) && !self.removed.contains(id);
        self.forgotten.extend(given_up.map(|entry| entry.id.to_string()).filter(is_needed));
    }

    /// Takes a backup. The stream removes what is older than all backups: all of it, or a single message.
    fn back_up(&mut self) {
        let Repair { database, broker, checkpoints, count_copy, dead_letters, .. } = &self.servers;
        self.backups.push(Backup {
            wal_end: database.wal_end(),
            slot: database.slot_confirmed(),
            deleted: database.deleted_rows(),
            messages: broker.mark().last_sequence,
            checkpoints: checkpoints.backup(),
            count_copy: count_copy.backup(),
            dead_letters: dead_letters.backup(),
            journal: self.servers.journal.as_ref().map(MemoryJournal::backup),
        });
        if self.backups.len() <= BACKUPS {
            return;
        }
        let old = self.backups.remove(0).messages;
        if self.has_limits && old > 0 {
            let single = self.random.u64(1..=old);
            let sequences = if self.random.bool() { 1..=old } else { single..=single };
            self.log.push(format!("the stream removes {sequences:?}"));
            if self.servers.journal.is_some() {
                let removed = broker.by_sequence().into_iter().zip(1..).filter(|(_, at)| sequences.contains(at));
                self.removed.extend(removed.filter_map(|(id, _)| id));
            }
            broker.remove(sequences);
        }
    }

    /// Injects one random incident: an operator's action or a power failure.
    async fn disturb(&mut self) {
        let (what, index) = (self.random.u8(..6), self.random.usize(..self.backups.len()));
        let backup = self.backups.remove(index);
        // The relay is not running, so a new process finds the gap.
        self.last_gap.clear();
        // Later backups belong to a history that ends here.
        self.backups.truncate(index);
        let Repair { database, broker, .. } = &self.servers;
        let messages = broker.mark().last_sequence;
        let name = ["database", "broker", "stream", "buckets", "new stream", "wiped broker"][usize::from(what)];
        self.log.push(format!("{name}: from {messages} messages to {}, at {}", backup.messages, backup.wal_end.0));
        if what == 0 {
            database.go_back(backup.wal_end);
            database.forget(backup.slot);
            database.set_deleted_rows(backup.deleted.clone());
            return self.restore_stores(&backup, true);
        }
        self.without_row.extend(database.deleted_rows());
        match what {
            1 | 2 => broker.go_back(usize::try_from(messages - backup.messages).unwrap(), 0),
            4 | 5 => broker.recreate(0),
            _ => {}
        }
        match what {
            1 | 3 => self.restore_stores(&backup, false),
            4 => self.backups.clear(),
            5 => self.wipe_buckets(backup).await,
            _ => {}
        }
    }

    /// Restores the stores of the database, or those of the broker.
    fn restore_stores(&mut self, backup: &Backup, of_database: bool) {
        let Repair { broker, checkpoints, count_copy, dead_letters, .. } = &self.servers;
        let has_checkpoint = checkpoints.in_database() == of_database;
        let has_letters = self.letters_in_database == of_database;
        if has_checkpoint {
            checkpoints.restore(&backup.checkpoints);
            self.servers.journal.iter().zip(&backup.journal).for_each(|(journal, backup)| journal.restore(backup));
        }
        if has_letters {
            let published = dead_letters.in_state(&[Stored]).into_iter().map(|(_, id)| id);
            let has_no_row = |id: &String| self.reported.contains(id) || self.without_row.contains(id);
            let lost: HashSet<_> = published.filter(|id| has_no_row(id) && !broker.contains(id)).collect();
            dead_letters.restore(&backup.dead_letters);
            self.revived.extend(&lost & &self.open_dead_letters());
        }
        // The count of a bucket is kept beside the checkpoint. A table has none, so nothing may notice that it went
        // back.
        let is_unwatched = self.letters_in_database || self.mistake == Some(Mistake::UnwatchedBucket);
        if if is_unwatched { has_letters } else { has_checkpoint } {
            count_copy.restore(&backup.count_copy);
        }
    }

    async fn wipe_buckets(&mut self, backup: Backup) {
        let before = self.servers.checkpoints.stored();
        let (checkpoints, count_copy) = (MemoryCheckpoints::new(0.0, 0), MemoryCheckpoints::new(0.0, 0));
        let dead_letters = MemoryDeadLetters::new(0.0, Duration::ZERO, 0);
        self.restore_stores(&Backup { checkpoints, count_copy, dead_letters, ..backup }, false);
        self.backups.clear();
        let Repair { database, checkpoints, .. } = &self.servers;
        // The store in JetStream responds like this if it finds nothing for a slot that was read.
        if let Some(before) = before.filter(|_| checkpoints.stored().is_none())
            && self.mistake != Some(Mistake::WipeIsFirstStart)
        {
            let slot = Confirmed { lsn: database.slot_confirmed(), ..before.confirmed };
            checkpoints.save(&after_lost_checkpoint(slot, Timestamp(0)), Replace::Anything).await.unwrap();
        }
    }

    fn findings(&self) -> RunViolations {
        let (ledger, stored, open) =
            (self.servers.database.ledger(), self.servers.broker.stored(), self.open_dead_letters());
        let mut findings = RunViolations { forgotten: self.forgotten.clone(), ..RunViolations::default() };
        for id in &ledger {
            match stored.iter().filter(|stored| *stored == id).count() + usize::from(open.contains(id)) {
                0 if self.removed.contains(id) => {}
                0 if !self.is_blind && !self.reported.contains(id) => findings.lost.push(id.clone()),
                0 | 1 => {}
                _ if self.is_blind && open.contains(id) => {}
                _ => findings.duplicated.push(id.clone()),
            }
        }
        let in_order = stored.iter().filter(|id| !self.revived.contains(*id));
        let mut indexes: Vec<_> =
            in_order.filter_map(|id| Some((key(id), ledger.iter().position(|event| event == id)?))).collect();
        indexes.sort_by(|a, b| a.0.cmp(&b.0));
        let reordered = indexes.windows(2).filter(|pair| pair[0].0 == pair[1].0 && pair[0].1 > pair[1].1);
        findings.reordered = reordered.map(|pair| ledger[pair[1].1].clone()).collect();
        findings
    }
}

async fn simulate(seed: u64, mistake: Option<Mistake>) -> HistoryWorld {
    let mut world = HistoryWorld::new(seed, mistake);
    let troubled = Instant::now() + Duration::from_secs(70);
    while Instant::now() < troubled && !world.is_blind {
        let life = Duration::from_millis(world.random.u64(3_000..8_000));
        if world.relay(life).await {
            continue;
        }
        let is_disturbed = !world.backups.is_empty() && world.random.u8(..3) == 0;
        if is_disturbed {
            world.disturb().await;
        } else {
            world.back_up();
        }
        world.clean_up(false).await;
    }
    // The effect of the last steps may only show now.
    let mut gaps = 0;
    while !world.is_blind && world.relay(Duration::from_secs(60)).await {
        gaps += 1;
        assert!(gaps < 5, "seed {seed}: the gaps do not end:\n{}", world.log.join("\n"));
    }
    world
}

fn run(seed: u64, mistake: Option<Mistake>) -> HistoryWorld {
    with_paused_clock(|| simulate(seed, mistake))
}

#[test]
fn every_event_is_stored_once_and_in_order_or_is_a_dead_letter_or_was_reported_as_lost() {
    let (mut failures, mut blind) = (Vec::new(), 0);
    for seed in seeds(SEEDS) {
        let world = run(seed, None);
        blind += u64::from(world.is_blind);
        let findings = world.findings();
        if findings != RunViolations::default() {
            let (log, stream) = (world.log.join("\n  "), world.servers.broker.stored().join(" "));
            failures.push(format!("WALJET_SIM_SEED={seed} repeats {findings:?}:\n  {log}\n  stream: {stream}"));
        }
    }
    let runs = seeds(SEEDS).count() as u64;
    println!("{runs} runs; in {blind}, the stream no longer had what a catch-up needed");
    assert!(failures.is_empty(), "{} runs failed:\n{}", failures.len(), failures[..failures.len().min(8)].join("\n"));
    assert!(runs < SEEDS || blind < runs / 4, "too many runs ended early: {blind}");
}

#[test]
fn rare_histories_end_well_too() {
    for seed in RARE_SEEDS {
        assert_eq!(run(seed, None).findings(), RunViolations::default(), "WALJET_SIM_SEED={seed}");
    }
}

#[test]
fn the_simulation_detects_each_trust_that_loses_events() {
    use Mistake::{BlindCleanUp, PublishedCountsAsStored, UnwatchedBucket, UnwatchedRetry, WipeIsFirstStart};
    // Each search begins at a seed that is known to show the mistake, which saves time.
    let mistakes = [
        (PublishedCountsAsStored, 2),
        (UnwatchedBucket, 16),
        (UnwatchedRetry, 380),
        (WipeIsFirstStart, 32),
        (BlindCleanUp, 1),
    ];
    for (mistake, first) in mistakes {
        let loses = |seed, mistake| !run(seed, mistake).findings().lost.is_empty();
        let shows = |seed| loses(seed, Some(mistake)) && !loses(seed, None);
        assert!((first..first + 2_000).any(shows), "{mistake:?} loses nothing");
    }
}

/// The refill leaves the sequences of deleted rows empty. The next catch-up must not conclude that the stream has
/// limits, and must not treat the older rows of lost dead letters as published.
#[test]
fn lost_dead_letters_come_back_from_their_rows_after_a_refill() {
    for seed in [55, 62, 104, 132, 230] {
        assert!(run(seed, None).findings().lost.is_empty(), "events are lost with their dead letters");
    }
}
