//! An in-memory store of dead letters (events that could not be published), for simulation tests. Its requests fail
//! according to a seed, and its methods let a test act as an operator who edits, retries or discards a dead letter.
//!
//! Dead letters are numbered from 1. One is *open* until the relay *settles* it, by recording that it was published or
//! discarded. The store also keeps a *mark*: the state of the stream after the last published dead letter.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use waljet_event::Position;
use waljet_fault::{Code, Fault};

use crate::dead_letter::Counted;
use crate::error::DEAD_LETTERS_TAKEN;
use crate::{
    DeadLetter, DeadLetterOutcome, DeadLetterState, DeadLetters, KnownDeadLetters, OpenDeadLetter, RawEvent, StreamMark,
};

/// A store that survives the pipelines that use it.
#[derive(Clone, Debug)]
pub struct MemoryDeadLetters(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    dead_letters: BTreeMap<u64, StoredDeadLetter>,
    count: u64,
    /// The state of the stream after the last published dead letter.
    published: Option<StreamMark>,
    /// The fraction of requests that fail.
    failing: f64,
    /// How long a request takes.
    slow: Duration,
    /// Whether another relay has taken over the dead letters since this one read them.
    taken: bool,
    /// An injected bug: the store lists published dead letters among those that a recovery from the tables must skip.
    names_published: bool,
    /// An injected bug: the store keeps no mark of the stream.
    forgets_published: bool,
    random: fastrand::Rng,
}

#[derive(Clone, Debug)]
struct StoredDeadLetter {
    dead_letter: DeadLetter,
    state: DeadLetterState,
    /// Whether it is not settled yet.
    open: bool,
    /// Where it was published.
    sequence: Option<u64>,
}

impl StoredDeadLetter {
    fn open(&self, number: u64) -> OpenDeadLetter {
        let DeadLetter { event, reason, .. } = &self.dead_letter;
        OpenDeadLetter { number, key: event.key(), state: self.state, reason: reason.clone(), size: event.size() }
    }
}

fn id(event: &RawEvent) -> String {
    event.id.as_ref().map(|id| String::from_utf8_lossy(id).into_owned()).unwrap_or_default()
}

impl MemoryDeadLetters {
    /// Creates an empty store. `failing` is the fraction of requests that fail; half of the failing writes are stored
    /// nevertheless. Each request takes as long as `slow`.
    #[must_use]
    pub fn new(failing: f64, slow: Duration, seed: u64) -> Self {
        let random = fastrand::Rng::with_seed(seed);
        Self(Arc::new(Mutex::new(State {
            dead_letters: BTreeMap::new(),
            count: 0,
            published: None,
            failing,
            slow,
            taken: false,
            names_published: false,
            forgets_published: false,
            random,
        })))
    }

    /// Returns a store with the current content of this one.
    #[must_use]
    pub fn backup(&self) -> Self {
        let backup = Self::new(0.0, Duration::ZERO, 0);
        backup.restore(self);
        backup
    }

    /// Replaces the content by that of a backup.
    pub fn restore(&self, backup: &Self) {
        let content = {
            let backup = backup.lock();
            (backup.dead_letters.clone(), backup.count, backup.published.clone())
        };
        let mut state = self.lock();
        (state.dead_letters, state.count, state.published) = content;
    }

    /// Injects a bug: a catch-up skips the rows of published dead letters, too.
    pub fn name_published_ones(&self) {
        self.lock().names_published = true;
    }

    /// Injects a bug: the store does not keep the stream's state after a published dead letter.
    pub fn forget_published_ones(&self) {
        self.lock().forgets_published = true;
    }

    /// Returns the event ids of the published dead letters, with their sequences.
    pub(super) fn sequences(&self) -> Vec<(String, u64)> {
        let state = self.lock();
        state
            .dead_letters
            .values()
            .filter_map(|record| Some((id(&record.dead_letter.event), record.sequence?)))
            .collect()
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.lock().failing = 0.0;
    }

    /// Makes every request fail.
    pub fn fail(&self) {
        self.lock().failing = 1.0;
    }

    /// Simulates another relay that takes over the dead letters, and changes nothing.
    pub fn take_over(&self) {
        self.lock().taken = true;
    }

    /// Returns whether an event was ever stored as a dead letter.
    #[must_use]
    pub fn contains(&self, event: &str) -> bool {
        self.lock().dead_letters.values().any(|record| id(&record.dead_letter.event) == event)
    }

    /// Returns the numbers and event ids of the dead letters in these states.
    #[must_use]
    pub fn in_state(&self, states: &[DeadLetterState]) -> Vec<(u64, String)> {
        let state = self.lock();
        let found = state.dead_letters.iter().filter(|(_, record)| states.contains(&record.state));
        found.map(|(number, record)| (*number, id(&record.dead_letter.event))).collect()
    }

    /// Returns the sequence of the stream after which an event is searched for before it is sent again.
    #[must_use]
    pub fn sent_after(&self, event: &str) -> Option<u64> {
        self.lock().dead_letters.values().find(|record| id(&record.dead_letter.event) == event)?.dead_letter.sent_after
    }

    /// Returns how many are not settled.
    #[must_use]
    pub fn open(&self) -> usize {
        self.lock().dead_letters.values().filter(|record| record.open).count()
    }

    /// Edits a dead letter, as an operator.
    pub fn edit(&self, number: u64, edit: impl FnOnce(&mut RawEvent)) {
        if let Some(record) = self.lock().dead_letters.get_mut(&number) {
            edit(&mut record.dead_letter.event);
        }
    }

    /// Requests a retry of a dead letter, as an operator.
    pub fn retry(&self, number: u64) {
        self.decide(number, &[DeadLetterState::Dead], DeadLetterState::Retry);
    }

    /// Discards a dead letter, as an operator.
    pub fn discard(&self, number: u64) {
        self.decide(number, &[DeadLetterState::Dead, DeadLetterState::Retry], DeadLetterState::Discarded);
    }

    fn decide(&self, number: u64, from: &[DeadLetterState], to: DeadLetterState) {
        if let Some(record) = self.lock().dead_letters.get_mut(&number).filter(|record| from.contains(&record.state)) {
            record.state = to;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Executes a request after the latency. A request that fails is still executed in half of the cases.
    async fn request<T>(&self, work: impl FnOnce(&mut State) -> T + Send) -> Result<T, Fault> {
        let takes = self.lock().slow;
        tokio::time::sleep(takes).await;
        let mut state = self.lock();
        if state.taken {
            return Err(Fault::new(DEAD_LETTERS_TAKEN, "another relay has taken over the dead letters"));
        }
        let failing = state.failing;
        if state.random.f64() >= failing {
            return Ok(work(&mut state));
        }
        if state.random.bool() {
            work(&mut state);
        }
        Err(Fault::new(Code::retry("simulated"), "the store of dead letters does not answer"))
    }
}

impl State {
    /// Stores a dead letter under the next number, unless its event is stored already.
    fn put(&mut self, dead_letter: &DeadLetter) -> OpenDeadLetter {
        let same = |record: &StoredDeadLetter| record.dead_letter.event_identity() == dead_letter.event_identity();
        if let Some((number, record)) = self.dead_letters.iter().find(|(_, record)| same(record)) {
            return record.open(*number);
        }
        let number = self.dead_letters.last_key_value().map_or(1, |(last, _)| last + 1);
        let record =
            StoredDeadLetter { dead_letter: dead_letter.clone(), state: dead_letter.state, open: true, sequence: None };
        let open = record.open(number);
        self.dead_letters.insert(number, record);
        open
    }

    fn settle(&mut self, number: u64, outcome: &DeadLetterOutcome) {
        let Some(record) = self.dead_letters.get_mut(&number) else { return };
        match outcome {
            DeadLetterOutcome::Stored(sequence) => {
                (record.state, record.open, record.sequence) = (DeadLetterState::Stored, false, *sequence);
            }
            DeadLetterOutcome::Discarded => record.open = false,
            // A dead letter that the operator has discarded meanwhile stays discarded.
            DeadLetterOutcome::Refused { .. } if record.state == DeadLetterState::Discarded => {}
            DeadLetterOutcome::Refused { .. } => {
                record.state = DeadLetterState::Dead;
                record.dead_letter.sent_after = None;
            }
        }
    }
}

impl Counted for MemoryDeadLetters {
    async fn count(&self) -> Result<u64, Fault> {
        Ok(self.lock().count)
    }

    async fn set_count(&self, count: u64) -> Result<(), Fault> {
        self.request(|state| state.count = count).await
    }
}

impl DeadLetters for MemoryDeadLetters {
    fn name(&self) -> &'static str {
        "memory"
    }

    async fn load(&self, since: &Position, ids: bool) -> Result<KnownDeadLetters, Fault> {
        self.lock().taken = false;
        self.request(|state| {
            let dead_letters = state.dead_letters.values().map(|record| &record.dead_letter);
            let dead_letters = dead_letters.filter(|dead_letter| dead_letter.position.commit_lsn >= since.commit_lsn);
            let open = state.dead_letters.iter().filter(|(_, record)| record.open);
            let event =
                |record: &StoredDeadLetter| (record.dead_letter.event_identity(), record.dead_letter.event.id_digest());
            let unpublished = state
                .dead_letters
                .values()
                .filter(|record| ids && (record.state != DeadLetterState::Stored || state.names_published));
            KnownDeadLetters {
                ids: unpublished.filter_map(|record| event(record).1).collect(),
                events: open.clone().map(|(_, record)| event(record)).collect(),
                places: dead_letters.map(DeadLetter::event_identity).collect(),
                open: open.map(|(number, record)| record.open(*number)).collect(),
            }
        })
        .await
    }

    async fn put(&self, dead_letters: &[DeadLetter]) -> Result<Vec<OpenDeadLetter>, Fault> {
        self.request(|state| dead_letters.iter().map(|dead_letter| state.put(dead_letter)).collect()).await
    }

    async fn decisions(&self) -> Result<Vec<OpenDeadLetter>, Fault> {
        self.request(|state| {
            let wanted = [DeadLetterState::Retry, DeadLetterState::Discarded];
            let asked = state.dead_letters.iter().filter(|(_, record)| record.open && wanted.contains(&record.state));
            asked.map(|(number, record)| record.open(*number)).collect()
        })
        .await
    }

    async fn take(&self, numbers: &[u64], sequence: u64) -> Result<Vec<(u64, DeadLetter)>, Fault> {
        self.request(|state| {
            let mut take = |number: &u64| {
                let record = state.dead_letters.get_mut(number)?;
                let dead_letter = record.dead_letter.clone();
                record.dead_letter.sent_after.get_or_insert(sequence);
                Some((*number, dead_letter))
            };
            numbers.iter().filter_map(&mut take).collect()
        })
        .await
    }

    async fn settle(&self, outcomes: &[(u64, DeadLetterOutcome)]) -> Result<(), Fault> {
        self.request(|state| outcomes.iter().for_each(|(number, outcome)| state.settle(*number, outcome))).await
    }

    async fn published(&self) -> Result<Option<StreamMark>, Fault> {
        Ok(self.lock().published.clone())
    }

    async fn set_published(&self, mark: &StreamMark) -> Result<(), Fault> {
        self.request(|state| state.published = (!state.forgets_published).then(|| mark.clone())).await
    }

    async fn forget(&self, _: Duration, _: Duration) -> Result<(), Fault> {
        self.request(|_| ()).await
    }
}
