//! The whole simulated system. The seed chooses what happens next, and at the end the effects are compared with the
//! events. An event is identified by a pair: its aggregate, and its number within that aggregate.

use std::collections::BTreeSet;

use waljet_engine::database::TypeState;
use waljet_engine::rules::Time;
use waljet_engine::rules::gap::can_begin;

use super::counts::FaultTally;
use super::database::SimDatabase;
use super::process::{ExitReason, SimProcess};
use super::releases::{FIRST, Releases};
use super::stream::{KINDS, SimMessage, SimStream, kind};
use super::worker_set::SimWorkerSet;

const AGGREGATES: usize = 5;
/// How many steps have faults. After them, everything has to be finished in a bounded number of steps.
const STEPS: usize = 600;
/// The maximum number of fault-free steps, of 100 ms each. Together they take less than an hour. After an hour, an
/// event that waits for a worker is retried anyway, which would hide a missing wake-up.
const STEPS_TO_THE_END: usize = 30_000;

pub(super) struct SimWorld {
    random: fastrand::Rng,
    stream: SimStream,
    database: SimDatabase,
    /// The last process is the owner, unless it has noticed a gap. Earlier ones are frozen, or have not yet noticed
    /// that they lost the ownership.
    processes: Vec<SimProcess>,
    /// Set if the processes are dispatchers.
    pub(super) worker_set: Option<SimWorkerSet>,
    /// Set if types come later than their events.
    releases: Option<Releases>,
    /// The events whose type was not declared when they were stored.
    undeclared: BTreeSet<(usize, u32)>,
    now: Time,
    /// The events that the stream has lost from its beginning, or by being recreated.
    lost: BTreeSet<(usize, u32)>,
    /// The events that the stream has lost from its end. The consumer cannot detect that unless it had read them.
    taken_back: BTreeSet<(usize, u32)>,
    /// Whether this seed's stream loses messages.
    loses_messages: bool,
    pub(super) counts: FaultTally,
}

impl SimWorld {
    pub(super) fn new(seed: u64) -> Self {
        let mut database = SimDatabase::new(1);
        database.digest.seed = seed;
        Self {
            random: fastrand::Rng::with_seed(seed),
            stream: SimStream::new(AGGREGATES),
            database,
            processes: Vec::new(),
            worker_set: None,
            releases: None,
            undeclared: BTreeSet::new(),
            now: Time::ZERO,
            lost: BTreeSet::new(),
            taken_back: BTreeSet::new(),
            loses_messages: seed % 2 == 1,
            counts: FaultTally::default(),
        }
    }

    /// Lets the stream be the built-in store, and the database be restored again and again.
    pub(super) fn with_restores(mut self) -> Self {
        self.loses_messages = false;
        self.stream.journal_end = Some(0);
        self
    }

    /// Lets workers process the events.
    pub(super) fn with_workers(mut self) -> Self {
        let declared = |pattern: &str| TypeState::new(pattern, None);
        self.database.types = vec![declared("order.*"), declared("order.paid"), declared("user.created")];
        self.database.max_moved_events = [3, 20, usize::MAX][self.random.usize(..3)];
        self.worker_set = Some(SimWorkerSet::new(&mut self.random));
        self
    }

    /// Makes the dispatchers stop repeatedly, and hand over the long jobs of their workers.
    pub(super) fn with_deployments(mut self) -> Self {
        self.worker_set.iter_mut().for_each(|worker_set| worker_set.begin_deployments(&mut self.random));
        self
    }

    /// Gives most handlers few attempts, `on_dead` and `backoff`.
    pub(super) fn with_jobs(mut self) -> Self {
        self.worker_set.iter_mut().for_each(|worker_set| worker_set.begin_jobs(&mut self.random));
        self
    }

    /// Returns how many dead letters later events could pass.
    pub(super) fn passed(&self) -> usize {
        self.database.passed.len()
    }

    /// Like [`Self::with_releases`], and one type gets its earlier events only from an automatic backfill.
    pub(super) fn with_automatic_backfill(self) -> Self {
        let mut world = self.with_releases();
        world.releases.iter_mut().for_each(|releases| releases.is_automatic = true);
        world
    }

    /// Deploys handlers before or after their events are published.
    pub(super) fn with_releases(mut self) -> Self {
        self.loses_messages = false;
        // At the first deployment, the publisher may run for a while before anything has declared the consumer.
        self.database.types.clear();
        (0..self.random.usize(..30)).for_each(|_| self.publish());
        self.undeclared.retain(|event| kind(*event) != FIRST);
        self.releases = Some(Releases::new(&mut self.database));
        self.worker_set.iter_mut().for_each(|worker_set| worker_set.start_for_all_types(&self.database));
        self
    }

    /// Returns how many events the backfills have given, how many were shelved, and how many were taken back.
    pub(super) fn backfilled(&self) -> [usize; 3] {
        let SimDatabase { backfilled, shelved, former_types, .. } = &self.database;
        [backfilled.iter().map(Vec::len).sum(), *shelved, former_types.iter().map(|range| range.taken_back.len()).sum()]
    }

    /// Runs `STEPS` steps with faults, then steps without faults until all is done, and checks the effects.
    pub(super) fn run(&mut self) -> Result<(), String> {
        for _ in 0..STEPS {
            self.now += Time::from_millis(self.random.u64(..20));
            self.inject_random_event();
            // An event needs more steps to get through a worker, and even more through a backfill.
            let steps = if self.releases.is_some() {
                12
            } else if self.worker_set.is_some() {
                3
            } else {
                1
            };
            (0..steps).for_each(|_| self.step(true));
        }
        self.processes.iter_mut().for_each(|process| process.frozen = false);
        if self.worker_set.is_none() || self.random.bool() {
            self.processes.clear();
        }
        if let Some(releases) = &mut self.releases {
            releases.predict(&self.database, &self.stream);
        }
        if let Some(worker_set) = &mut self.worker_set {
            worker_set.end_faults(&self.database);
            self.database.resume("*");
        }
        self.stream.journal_end = self.stream.journal_end.map(|_| self.stream.last.sequence);
        for _ in 0..STEPS_TO_THE_END {
            self.now += Time::from_millis(100);
            self.step(false);
            self.counts.dead_letters += self.database.retry_dead_letters(self.now);
            // Wait for the position to reach the end, too: a gap is detected only when the position is stored.
            let is_settled = self.database.position.sequence >= self.stream.last.sequence
                && self.database.stored() == 0
                && self.database.types.iter().all(|own| own.backfill.is_none() && !own.needs_check);
            if is_settled && self.processes.last().is_some_and(|owner| owner.is_idle(&self.stream)) {
                if let (Some(releases), Some(worker_set)) = (&mut self.releases, &mut self.worker_set)
                    && releases.repair(&mut self.database, &mut self.stream)
                {
                    worker_set.start_for_all_types(&self.database);
                    continue;
                }
                return self.compare();
            }
        }
        let row = self.database.oldest_row();
        let owner = self.processes.last();
        Err(format!("it does not end at {:?}. The oldest stored event: {row:?}. The owner: {owner:?}", self.now))
    }

    pub(super) fn digest(&self) -> u64 {
        self.database.digest.value()
    }

    /// Injects a random event into the stream or a process.
    fn inject_random_event(&mut self) {
        match self.random.u16(..1000) {
            0..400 => self.publish(),
            400..450 => self.stream.publish_for_others(),
            450..480 => self.stream.publish_again(&mut self.random, self.loses_messages),
            480..485 if !self.processes.is_empty() => {
                let process = self.processes.swap_remove(self.random.usize(..self.processes.len()));
                process.crash(&mut self.database);
                self.counts.crashes += 1;
            }
            // The owner freezes, and another process takes over.
            485..500 => {
                if let Some(owner) = self.processes.last_mut() {
                    owner.frozen = true;
                    self.counts.frozen += 1;
                }
                self.take_over();
            }
            500..520 => self.processes.iter_mut().for_each(|process| process.frozen = false),
            520..526 if self.loses_messages => {
                let lost = self.stream.expire(self.random.usize(..20));
                self.lose(lost);
            }
            526..528 if self.loses_messages => {
                let lost = self.stream.go_back(self.random.usize(..10));
                self.taken_back.extend(lost.into_iter().filter_map(|message| message.event));
            }
            528 if self.loses_messages => {
                let lost = self.stream.recreate();
                self.lose(lost);
            }
            // Declare the type `late`, once. Not with restores: a type starts at a time of the stream's clock here, and
            // a refill gives the messages new times.
            529..533
                if self.releases.is_none() && self.database.types.len() == 3 && self.stream.journal_end.is_none() =>
            {
                let pattern = KINDS[3].to_owned();
                let since = Some(self.stream.clock + 1);
                self.database.types.push(TypeState::new(pattern, since));
            }
            533..600 => self
                .worker_set
                .iter_mut()
                .for_each(|worker_set| worker_set.inject_random_event(&mut self.database, &mut self.random)),
            600..604 => self.database.pauses.paused_types.push(KINDS[self.random.usize(..3)].to_owned()),
            604..612 => self.database.resume(KINDS[self.random.usize(..3)]),
            612..650 => self.write_journal(),
            650..660 => self.restore(),
            660..690 => {
                if let (Some(releases), Some(worker_set)) = (&mut self.releases, &mut self.worker_set) {
                    releases.inject_random_event(&mut self.database, &mut self.stream, &mut self.random);
                    if self.random.u8(..4) == 0 {
                        worker_set.roll_back_to(FIRST, &mut self.database);
                    } else {
                        worker_set.replace_oldest(&mut self.database);
                    }
                }
            }
            _ => {}
        }
    }

    /// Advances the journal, which lags behind the consumer.
    fn write_journal(&mut self) {
        if let Some(end) = &mut self.stream.journal_end {
            *end = self.stream.last.sequence.min(*end + self.random.u64(..4));
        }
    }

    /// Models a restore of the database to this very moment. Whatever happened after the backup would leave no trace,
    /// so it need not be simulated.
    fn restore(&mut self) {
        let Some(end) = self.stream.journal_end else { return };
        self.processes.clear();
        self.stream.fill_anew(end, &mut self.random);
        self.take_over();
    }

    fn publish(&mut self) {
        let aggregate = self.random.usize(..AGGREGATES);
        self.stream.publish(aggregate);
        let event = (aggregate, self.stream.events[aggregate]);
        let is_declared = |declared: &TypeState| waljet_event::matches_pattern(&declared.range.pattern, kind(event));
        if self.worker_set.is_some() && !self.database.types.iter().any(is_declared) {
            self.undeclared.insert(event);
        }
    }

    fn lose(&mut self, messages: Vec<SimMessage>) {
        self.lost.extend(messages.into_iter().filter_map(|message| message.event));
    }

    /// Lets a process do something, or starts one if there is none.
    fn step(&mut self, chaos: bool) {
        if self.processes.is_empty() {
            self.take_over();
        }
        let index = self.random.usize(..self.processes.len());
        let process = &mut self.processes[index];
        if let Some(worker_set) = &mut self.worker_set {
            worker_set.step(&mut self.database, &mut self.random);
        }
        if process.frozen {
            return;
        }
        if let Some(worker_set) = &mut self.worker_set {
            process.dispatch((&self.stream, &mut self.database, worker_set), self.now, &mut self.random);
            process.check_invariants();
        }
        let stream = &self.stream;
        let database = &mut self.database;
        let end = process.step(stream, database, self.now, &mut self.random, chaos, &mut self.counts);
        process.check_invariants();
        if let Err(end) = end {
            let process = self.processes.remove(index);
            // Only the owner can move the position.
            let is_gap_of_owner = matches!(end, ExitReason::Gap) && process.epoch == self.database.epoch;
            process.crash(&mut self.database);
            if is_gap_of_owner {
                self.accept_gap();
            }
        }
    }

    /// Another process becomes the owner.
    fn take_over(&mut self) {
        let (mut epoch, mut opened) = self.database.take_over();
        if can_begin(self.database.created, opened.done_to, &self.stream.seen(opened.done_to)).is_err() {
            self.accept_gap();
            (epoch, opened) = self.database.take_over();
        }
        let process = SimProcess::new(epoch, &self.stream, opened);
        self.processes.push(if self.worker_set.is_some() {
            process.dispatching(&self.database, self.now)
        } else {
            process
        });
        self.counts.taken_over += 1;
    }

    /// An operator lets the consumer continue after the gap.
    fn accept_gap(&mut self) {
        self.counts.gaps += 1;
        self.database.created = self.stream.created;
        self.database.position = self.stream.position_at(self.database.position);
    }

    /// Compares the effects with the events.
    fn compare(&mut self) -> Result<(), String> {
        if !self.loses_messages && self.counts.gaps > 0 {
            return Err("a gap was reported, but nothing was lost".to_owned());
        }
        if let Some(releases) = &self.releases {
            return releases.compare(&self.database, &self.stream, &self.undeclared);
        }
        self.counts.effects = self.database.effects.len() as u64;
        for (aggregate, events) in self.stream.events.iter().enumerate() {
            let effects = self.database.effects.iter().filter(|effect| effect.0 == aggregate);
            let effects: Vec<u32> = effects.map(|effect| effect.1).collect();
            let ordered = effects.iter().filter(|event| !self.database.passed.contains(&(aggregate, **event)));
            if !ordered.is_sorted() || effects.iter().collect::<BTreeSet<_>>().len() < effects.len() {
                return Err(format!("effects of aggregate {aggregate} are duplicated or reordered: {effects:?}"));
            }
            let is_declared = |event: &u32| !self.undeclared.contains(&(aggregate, *event));
            if !effects.iter().all(is_declared) {
                return Err(format!("an event of aggregate {aggregate} has an effect, but its type was not declared"));
            }
            // An event may lack its effect only if it vanished from the stream's end, or was lost in a reported gap.
            let is_missing = |event: &u32| is_declared(event) && !effects.contains(event);
            let missing: Vec<u32> = (1..=*events).filter(is_missing).collect();
            let was_not_taken_back = |event: &u32| !self.taken_back.contains(&(aggregate, *event));
            let missing: Vec<u32> = missing.into_iter().filter(was_not_taken_back).collect();
            let was_lost = missing.iter().all(|event| self.lost.contains(&(aggregate, *event)));
            if !was_lost || (!missing.is_empty() && self.counts.gaps == 0) {
                return Err(format!("events {missing:?} of aggregate {aggregate} have no effect"));
            }
        }
        Ok(())
    }
}
