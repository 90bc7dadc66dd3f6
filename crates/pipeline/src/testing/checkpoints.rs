//! An in-memory store for checkpoints (the relay's saved position) that fails according to a seed. It can simulate a
//! row of the database, which *goes back* to an earlier state when the database is restored.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use waljet_event::{Lsn, Timestamp};
use waljet_fault::{Action, Code, Fault};

use super::Broker;
use crate::checkpoint::{Checkpoint, Checkpoints, Replace};
use crate::database_went_back;

/// A store that survives the pipelines that use it.
#[derive(Clone, Debug)]
pub struct MemoryCheckpoints {
    state: Arc<Mutex<State>>,
    /// The last version of the row that this process saw. An older one reveals that the database was restored.
    known: Arc<AtomicUsize>,
    /// How often the database had been restored when this process connected.
    connected: Arc<AtomicUsize>,
}

#[derive(Debug)]
struct State {
    stored: Option<Checkpoint>,
    /// The earlier checkpoints, if the store is a row of the database, which may go back.
    rows: Option<Vec<Checkpoint>>,
    /// How often the database went back.
    went_back: usize,
    /// An injected bug: the store keeps only positions, and drops everything that identifies their history.
    numbers_only: bool,
    /// The stream against which each saved watermark is checked.
    broker: Option<Broker>,
    failing: f64,
    responses_lost: bool,
    writes_refused: bool,
    writes: u64,
    random: fastrand::Rng,
}

impl MemoryCheckpoints {
    /// Creates an empty store. `failing` is the fraction of requests that fail; half of the failing saves are stored
    /// nevertheless.
    #[must_use]
    pub fn new(failing: f64, seed: u64) -> Self {
        let state = State {
            stored: None,
            rows: None,
            went_back: 0,
            numbers_only: false,
            broker: None,
            failing,
            responses_lost: false,
            writes_refused: false,
            writes: 0,
            random: fastrand::Rng::with_seed(seed),
        };
        Self { state: Arc::new(Mutex::new(state)), known: Arc::default(), connected: Arc::default() }
    }

    /// Simulates a row of the database that the events come from.
    #[must_use]
    pub fn in_the_database(self) -> Self {
        self.lock().rows = Some(Vec::new());
        self
    }

    /// Makes each save assert that the stream has no unconfirmed event up to the low watermark.
    #[must_use]
    pub fn checked_against(self, broker: &Broker) -> Self {
        self.lock().broker = Some(broker.clone());
        self
    }

    /// Injects a bug: the store drops the last commit and the stream's last event, so that the relay can compare only
    /// LSNs and sequences.
    #[must_use]
    pub fn with_numbers_only(self) -> Self {
        self.lock().numbers_only = true;
        self
    }

    /// Returns the same store, as another process sees it.
    #[must_use]
    pub fn of_another_process(&self) -> Self {
        Self { state: Arc::clone(&self.state), known: Arc::default(), connected: Arc::default() }
    }

    /// Restores the database to a position. If the checkpoint is a row in it, that returns to its value at that time.
    pub fn go_back(&self, to: Lsn) {
        let mut state = self.lock();
        state.went_back += 1;
        let State { stored, rows: Some(rows), .. } = &mut *state else { return };
        let kept = rows.iter().rposition(|row| row.confirmed.lsn <= to).map_or(0, |last| last + 1);
        rows.truncate(kept);
        *stored = rows.last().cloned();
    }

    /// Returns a store with the current content of this one.
    #[must_use]
    pub fn backup(&self) -> Self {
        let backup = Self::new(0.0, 0);
        backup.restore(self);
        backup
    }

    /// Replaces the content by that of a backup.
    pub fn restore(&self, backup: &Self) {
        let content = {
            let backup = backup.lock();
            (backup.stored.clone(), backup.rows.clone())
        };
        let mut state = self.lock();
        (state.stored, state.rows) = content;
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.lock().failing = 0.0;
    }

    /// Makes every request fail.
    pub fn fail(&self) {
        self.lock().failing = 1.0;
    }

    /// Sets whether saves are stored but their responses lost.
    pub fn lose_responses(&self, lost: bool) {
        self.lock().responses_lost = lost;
    }

    /// Sets whether saves fail and are not stored.
    pub fn refuse_writes(&self, refused: bool) {
        self.lock().writes_refused = refused;
    }

    /// Returns the stored checkpoint.
    #[must_use]
    pub fn stored(&self) -> Option<Checkpoint> {
        self.lock().stored.clone()
    }

    /// Returns how often it was saved.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.lock().writes
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn in_database(&self) -> bool {
        self.rows.is_some() || self.numbers_only
    }

    fn fails(&mut self) -> bool {
        let failing = self.failing;
        self.random.f64() < failing
    }

    /// Returns the version of the row, which is the number of its writes; 0 if the store is outside the database.
    fn version(&self) -> usize {
        self.rows.as_ref().map_or(0, Vec::len)
    }

    /// Returns an error if a row is older than what the process has seen.
    fn check(&self, known: &AtomicUsize) -> Result<(), Fault> {
        if self.version() >= known.load(Ordering::Relaxed) {
            return Ok(());
        }
        known.store(0, Ordering::Relaxed);
        Err(database_went_back("the checkpoint is an old one"))
    }

    fn write(&mut self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        if let Some((broker, watermark)) = self.broker.as_ref().zip(checkpoint.watermark()) {
            let hidden = broker.unconfirmed_up_to(watermark.sequence, checkpoint.confirmed.lsn);
            assert_eq!(hidden, None, "an unconfirmed event is below the watermark of {checkpoint:?}");
        }
        if self.stored.as_ref().map_or(Ok(true), |stored| replace.permits(stored, checkpoint))? {
            let mut checkpoint = checkpoint.clone();
            checkpoint.last_commit.take_if(|_| self.in_database());
            if let Some(stream) = checkpoint.stream.as_mut().filter(|_| self.numbers_only) {
                stream.event = None;
            }
            self.stored = Some(checkpoint.clone());
            if let Some(rows) = &mut self.rows {
                rows.push(checkpoint);
            }
        }
        self.writes += 1;
        Ok(())
    }
}

fn failed() -> Fault {
    Fault::acting(Code::retry("simulated"), Action::Retry, "the store does not answer")
}

impl Checkpoints for MemoryCheckpoints {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn in_database(&self) -> bool {
        self.lock().in_database()
    }

    async fn last_start(&self) -> Option<Timestamp> {
        // Any connection may follow a restart.
        self.lock().rows.is_some().then_some(Timestamp(i64::MAX))
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        tokio::time::sleep(Duration::from_millis(3)).await;
        let mut state = self.lock();
        if state.fails() {
            return Err(failed());
        }
        self.connected.store(state.went_back, Ordering::Relaxed);
        state.check(&self.known)?;
        self.known.store(state.version(), Ordering::Relaxed);
        Ok(state.stored.clone())
    }

    async fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        tokio::time::sleep(Duration::from_millis(3)).await;
        let mut state = self.lock();
        // A restore ends the connections, so a process cannot save until it has connected again.
        let lost = state.rows.is_some() && self.connected.load(Ordering::Relaxed) != state.went_back;
        if state.writes_refused || lost && replace == Replace::Earlier {
            return Err(failed());
        }
        let fails = state.fails();
        if !fails || state.random.bool() {
            if replace == Replace::Earlier {
                state.check(&self.known)?;
            }
            state.write(checkpoint, replace)?;
            if !fails {
                self.known.store(state.version(), Ordering::Relaxed);
            }
        }
        if fails || state.responses_lost { Err(failed()) } else { Ok(()) }
    }
}
