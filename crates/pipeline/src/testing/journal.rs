//! An in-memory *journal* (the index of published events) that fails according to a seed, and the simulated outbox rows
//! from which a *refill* restores lost messages. Simulation tests use them in place of the tables in PostgreSQL.
//!
//! The journal keeps its entries in *pages*, each for a range of stream sequences. The *head* holds its metadata,
//! including the *floor*: the first sequence that a refill restores. The *boundary* records which older rows were
//! published, up to the sequence `settled_to`. A *record-only* journal lists events without their exact sequences.
//! [`JournalChange`] describes each change that is applied here.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_fault::{Code, Fault};

use super::database::{OUTBOX, layout, row};
use super::{MemoryCheckpoints, SimulatedDatabase, options};
use crate::journal::{
    Boundary, Call, Head, Journal, JournalChange, JournalEntry, JournalPage, Originals, OutboxRows, PageSource,
    sequences,
};
use crate::{Checkpoints, MessageOptions, OutboundMessage, Replace, Restorer, StreamMark};

/// The one-way latency of a request or a response, so that a crash can happen before and after a write.
const ONE_WAY_LATENCY: Duration = Duration::from_millis(2);

/// A journal that survives the relays that use it.
#[derive(Clone, Debug)]
pub struct MemoryJournal {
    state: Arc<Mutex<State>>,
    /// The checkpoint in the same database.
    checkpoints: MemoryCheckpoints,
}

#[derive(Clone, Debug)]
struct State {
    head: Option<Head>,
    boundary: Boundary,
    /// In the order of their sequences.
    pages: Vec<JournalPage>,
    /// When each page was added, by its last sequence. This stands in for the age of its rows, since the simulated
    /// commit times are not real times.
    added: HashMap<u64, Instant>,
    failing: f64,
    keeps_plans: bool,
    random: fastrand::Rng,
}

impl MemoryJournal {
    /// Creates an empty journal. `failing` is the fraction of requests, and of responses, that are lost.
    #[must_use]
    pub fn new(checkpoints: &MemoryCheckpoints, failing: f64, seed: u64) -> Self {
        let state = State {
            head: None,
            boundary: Boundary::default(),
            pages: Vec::new(),
            added: HashMap::new(),
            failing,
            keeps_plans: true,
            random: fastrand::Rng::with_seed(seed),
        };
        Self { state: Arc::new(Mutex::new(state)), checkpoints: checkpoints.clone() }
    }

    /// Injects a bug: the journal drops each plan, the entries that are written before their messages are sent.
    pub fn forget_plans(&self) {
        self.lock().keeps_plans = false;
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.lock().failing = 0.0;
    }

    /// Returns a journal with the current content of this one.
    #[must_use]
    pub fn backup(&self) -> Self {
        Self { state: Arc::new(Mutex::new(self.lock().clone())), ..self.clone() }
    }

    /// Replaces the content by that of a backup.
    pub fn restore(&self, backup: &Self) {
        self.lock().clone_from(&backup.lock());
    }

    /// Returns its floor: the first sequence that it covers.
    #[must_use]
    pub fn floor(&self) -> u64 {
        self.lock().head.as_ref().map_or(1, |head| head.floor)
    }

    /// Returns whether it has begun anew, and lacks pages for messages that the stream has.
    #[must_use]
    pub fn is_being_built(&self) -> bool {
        let state = self.lock();
        let confirmed = self.checkpoints.stored().and_then(|stored| stored.stream).map_or(0, |mark| mark.last_sequence);
        state.head().is_some_and(|head| (head.floor..=head.end.max(confirmed)).any(|sequence| !state.has(sequence)))
    }

    /// Returns the entries of all its pages.
    #[must_use]
    pub fn entries(&self) -> Vec<JournalEntry> {
        self.lock().pages.iter().filter_map(JournalPage::entries).flatten().collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Simulates one way over the network: waits, and may fail.
    async fn travel(&self) -> Result<(), Fault> {
        sleep(ONE_WAY_LATENCY).await;
        let mut state = self.lock();
        let is_lost = state.random.f64() < state.failing;
        if is_lost { Err(Fault::new(Code::retry("simulated"), "the journal does not answer")) } else { Ok(()) }
    }

    fn request<'a, T: Send>(&'a self, work: impl FnOnce(&mut State) -> T + Send + 'a) -> Call<'a, T> {
        Box::pin(async move {
            self.travel().await?;
            let response = work(&mut self.lock());
            self.travel().await.map(|()| response)
        })
    }

    /// Updates the checkpoint's stream mark after a repair, and removes its gap if that is `closed_gap`.
    async fn continue_checkpoint(
        &self,
        update: impl FnOnce(&mut StreamMark),
        closed_gap: Option<crate::diagnosis::StoredGap>,
    ) -> Result<(), Fault> {
        let checkpoints = self.checkpoints.of_another_process();
        let Some(mut checkpoint) = checkpoints.load().await? else { return Ok(()) };
        checkpoint.stream.as_mut().map(update);
        checkpoint.gap.take_if(|gap| Some(&*gap) == closed_gap.as_ref());
        checkpoints.save(&checkpoint, Replace::Anything).await
    }
}

impl State {
    fn head(&self) -> Option<Head> {
        let head = self.head.clone()?;
        Some(Head { end: self.pages.last().map_or(0, JournalPage::last).max(head.floor - 1), ..head })
    }

    fn change(&mut self, change: JournalChange) {
        match (change, &mut self.head) {
            (JournalChange::Begin(head), _) => {
                (self.head, self.pages, self.boundary) = (Some(*head), Vec::new(), Boundary::default());
            }
            (JournalChange::RowsGone(range), _) if range.contains(&(self.boundary.settled_to + 1)) => {
                self.boundary.settled_to = *range.end();
            }
            (JournalChange::Boundary(new), _) => {
                let before = self.boundary.settled_to;
                self.boundary =
                    new.map(|new| Boundary { settled_to: new.settled_to.max(before), ..new }).unwrap_or_default();
            }
            (JournalChange::Plan(plan), Some(head)) => head.plan = plan.filter(|_| self.keeps_plans),
            (JournalChange::RaiseFloor(floor, below), Some(head)) if floor > head.floor => {
                (head.floor, head.below_floor_at) = (floor, below);
            }
            (JournalChange::Deleted(ranges) | JournalChange::GiveUp { sequences: ranges, .. }, Some(head)) => {
                head.deleted = sequences::union(head.deleted.drain(..).chain(ranges));
            }
            (JournalChange::Copies(copies), _) => {
                self.change(JournalChange::Deleted(copies.into_values().flatten().collect()));
            }
            (JournalChange::Holes(servers, holes), Some(head)) => (head.servers, head.holes) = (Some(servers), holes),
            (JournalChange::Continue(created, to), Some(head)) => {
                (head.created, head.refilled_to) = (created, head.refilled_to.max(to));
            }
            (JournalChange::RecordOnly { created, lost_from, .. }, Some(head)) => {
                (head.is_record_only, head.created, head.lost_from, head.refilled_to) = (true, created, lost_from, 0);
                if lost_from.is_none() {
                    (head.plan, head.servers) = (None, None);
                }
                head.holes.clear();
            }
            (JournalChange::Rename(stream), Some(head)) => head.stream = stream,
            (JournalChange::Index(floor), Some(head)) => {
                let Head { stream, created, history, settings, id_rules, .. } = std::mem::take(head);
                *head = Head { stream, created, history, floor, settings, id_rules, ..Head::default() };
                self.boundary.settled_to = self.boundary.settled_to.min(floor - 1);
                self.pages.retain(|page| page.last() < floor);
            }
            (JournalChange::CutAfter(last, plan), Some(head)) => {
                head.plan = plan;
                head.deleted = sequences::without(&head.deleted, &[last + 1..=u64::MAX]);
                self.pages.retain(|page| page.last() <= last);
            }
            _ => {}
        }
        // Drop the pages that are both below the floor and covered by the boundary.
        let kept_from = self.head.as_ref().map_or(0, |head| head.floor.min(self.boundary.settled_to + 1));
        self.pages.retain(|page| page.last() >= kept_from);
    }

    fn has(&self, sequence: u64) -> bool {
        self.pages.iter().any(|page| page.range.contains(&sequence))
    }
}

impl Journal for MemoryJournal {
    fn head(&self) -> Call<'_, Option<Head>> {
        self.request(|state| state.head())
    }

    fn boundary(&self) -> Call<'_, Option<(Boundary, u64)>> {
        self.request(|state| Some((state.boundary.clone(), state.head.as_ref()?.floor)))
    }

    fn change(&self, change: JournalChange) -> Call<'_, ()> {
        match change {
            JournalChange::Refilled { created, closed_gap } => {
                Box::pin(self.continue_checkpoint(|stream| stream.created = created, closed_gap))
            }
            JournalChange::Republished { mark, servers, closed_gap } => Box::pin(async move {
                self.continue_checkpoint(|stream| *stream = mark, closed_gap).await?;
                if let Some(head) = &mut self.lock().head {
                    (head.lost_from, head.plan, head.servers) = (None, None, Some(servers));
                }
                Ok(())
            }),
            change => self.request(|state| state.change(change)),
        }
    }

    fn add<'a>(&'a self, page: &'a JournalPage, created: &'a str) -> Call<'a, bool> {
        self.request(move |state| {
            // Add the page only if it is for this stream and this kind of journal, and overlaps no other page.
            let unsuited = |head: &Head| if head.is_record_only { PageSource::Sent } else { PageSource::Recorded };
            let is_of_stream =
                state.head.as_ref().is_some_and(|head| head.created == created && page.source() != unsuited(head));
            let is_added = is_of_stream && !page.range.clone().any(|sequence| state.has(sequence));
            if is_added {
                state.pages.push(page.clone());
                state.added.insert(page.last(), Instant::now());
            }
            state.pages.sort_by_key(JournalPage::last);
            is_added
        })
    }

    fn pages(&self, from: u64, bytes: usize) -> Call<'_, Vec<JournalPage>> {
        // Return only a few pages at a time, so that a refill has to read several times.
        let max_pages = if bytes == 0 { 1 } else { 3 };
        self.request(move |state| {
            state.pages.iter().filter(|page| page.last() >= from).take(max_pages).cloned().collect()
        })
    }

    fn last_missing(&self, up_to: u64) -> Call<'_, Option<RangeInclusive<u64>>> {
        self.request(move |state| {
            let floor = state.head.as_ref()?.floor;
            let last = (floor..=up_to).rfind(|sequence| !state.has(*sequence))?;
            Some((floor..last).rfind(|sequence| state.has(*sequence)).map_or(floor, |before| before + 1)..=last)
        })
    }

    fn end_of_pages_older_than(&self, age: Duration) -> Call<'_, Option<u64>> {
        self.request(move |state| {
            let is_old =
                |page: &&JournalPage| page.oldest_row_at.is_some() && state.added[&page.last()].elapsed() >= age;
            state.pages.iter().rfind(is_old).map(JournalPage::last)
        })
    }
}

/// The rows of a simulated outbox.
#[derive(Debug)]
pub struct SimulatedRows {
    database: SimulatedDatabase,
    restorer: Restorer,
    ids: HashSet<String>,
}

impl SimulatedDatabase {
    /// Returns the rows of the outbox, for a refill.
    ///
    /// # Panics
    ///
    /// Never: the table has all columns.
    #[must_use]
    pub fn originals(&self) -> SimulatedRows {
        let options = options();
        let making = MessageOptions { outbox: options.outbox, route: options.route, headers: options.headers };
        let restorer = Restorer::new(making, &[layout(OUTBOX)]).expect("the table has all columns");
        SimulatedRows { database: self.clone(), restorer, ids: HashSet::new() }
    }
}

impl Originals for SimulatedRows {
    async fn look_up(&mut self, _: &[JournalEntry]) -> Result<(), Fault> {
        sleep(ONE_WAY_LATENCY).await;
        self.ids = self.database.lock().rows().map(|(id, _)| id.clone()).collect();
        Ok(())
    }

    async fn message(&mut self, _: usize, entry: &JournalEntry) -> Result<Option<OutboundMessage>, Fault> {
        let found = self.ids.get(&*entry.id).map(|id| row(id, "created"));
        Ok(found.and_then(|row| self.restorer.of_row(0, &row, entry)))
    }
}

impl OutboxRows for SimulatedRows {
    fn exist<'a>(&'a mut self, entries: &'a [JournalEntry]) -> Call<'a, Vec<bool>> {
        Box::pin(async move {
            self.look_up(entries).await?;
            Ok(entries.iter().map(|entry| self.ids.contains(&*entry.id)).collect())
        })
    }
}
