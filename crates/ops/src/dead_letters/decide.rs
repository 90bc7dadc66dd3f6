//! Retries and discards dead letters, and waits for the result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, plain_text};
use waljet_job::{Exit, Failure, halt};
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Decision, Scope};

use super::{DeadLetters, Filter, Store};
use crate::error::DEAD_LETTER;
use crate::history::history_entry;
use crate::type_filter::{HOW_TO_ASK, check_type};
use crate::{Caller, Effect, Operation, Outcome};

/// How often [`DeadLetters::wait`] reads the state of the dead letters.
const POLL: Duration = Duration::from_millis(200);

/// Which dead letters a decision is about.
#[derive(Debug)]
pub enum Selection {
    /// These. Nothing is decided unless all exist and match.
    Exactly(Vec<u64>, Filter),
    /// Those of these that still exist.
    AnyOf(Vec<u64>),
    /// All that match. The caller cannot know how many these are, so it has to confirm.
    Matching(Filter, Effect),
}

/// What became of some dead letters.
#[derive(Debug, Default, Serialize)]
pub struct Decisions {
    /// Whether all went as requested.
    pub done: bool,
    /// The result for each.
    pub letters: Vec<LetterResult>,
    /// Those that are being retried.
    #[serde(skip)]
    pub pending: Vec<u64>,
}

/// What became of one dead letter.
#[derive(Debug, Serialize)]
pub struct LetterResult {
    /// Its number.
    pub letter: u64,
    /// Whether it went as requested.
    pub done: bool,
    /// The result for a person, such as "is discarded".
    pub what: Hint,
}

impl Decisions {
    fn new() -> Self {
        Self { done: true, ..Self::default() }
    }

    fn add(&mut self, letter: u64, (done, what): (bool, Hint)) {
        self.done &= done;
        self.letters.push(LetterResult { letter, done, what });
    }
}

impl DeadLetters<'_> {
    /// Records a retry or a discard, with the caller in the history.
    pub fn decide(&self, decision: Decision, selection: Selection, caller: Caller) -> Operation<'_, Decisions> {
        Box::pin(async move {
            let found = self.select(&selection, decision).await?;
            let (entry, mut decisions) = (history_entry(caller, decision.name()), Decisions::new());
            for (number, record) in &found {
                let Some(record) = record else {
                    decisions.add(*number, (false, "is not there".into()));
                    continue;
                };
                let (done, what) = match self.store.decide(record, decision, &entry).await {
                    Ok(result) => result,
                    Err(fault) => return Ok(Outcome::of(decisions).missing(vec![fault])),
                };
                if done || record.letter.state == DeadLetterState::Retry {
                    decisions.pending.push(*number);
                }
                decisions.add(*number, (done, what));
            }
            let none = if found.is_empty() { Some(self.why_none(&selection).await?) } else { None };
            let is_by_name = matches!(&selection, Selection::Matching(filter, _) if filter.names_events());
            let how_to_ask = (is_by_name && none == Some(self.store.none().into())).then_some(HOW_TO_ASK);
            let is_bulk_discard = decision == Decision::Discard && matches!(selection, Selection::Matching(..));
            let took_more = (is_bulk_discard && not_dead(&found) > 0)
                .then(|| format!("these were {}; --only-dead keeps those that wait", counted(&found)));
            Ok(Outcome::of(decisions).remarks(took_more).remarks(none).remarks(how_to_ask))
        })
    }

    /// Says why nothing was selected. An event that is named by its id may be there, in another state.
    async fn why_none(&self, selection: &Selection) -> Result<Hint, Fault> {
        let mut why = Hint::from(self.store.none());
        if let Selection::Matching(filter @ Filter { id: Some(_), .. }, _) = selection {
            let each = |record: DeadLetterRecord| {
                if filter.takes(&record) {
                    why = hint!(
                        "this event is number {}, which {}",
                        record.number.to_string(),
                        self.store.why_not(&record)
                    );
                }
            };
            self.read(&Scope::Open, |_| true, usize::MAX, each).await?;
        }
        Ok(why)
    }

    /// Finds the dead letters. Of those that were not named, only the ones that the decision can change.
    async fn select(
        &self,
        selection: &Selection,
        decision: Decision,
    ) -> Result<Vec<(u64, Option<DeadLetterRecord>)>, Failure> {
        match selection {
            Selection::AnyOf(numbers) => {
                let found = self.numbered(numbers).await?;
                Ok(numbers.iter().map(|number| (*number, found.get(number).cloned())).collect())
            }
            Selection::Exactly(numbers, filter) => {
                let found = self.numbered(numbers).await?;
                if let Some((number, _)) = found.iter().find(|(_, record)| !filter.takes(record)) {
                    let what = format!("entry {number} exists, but the other options of this command exclude it");
                    let show = self.store.command(&format!("show {number}"));
                    return Err(Failure::usage([halt(DEAD_LETTER, what).hint(show)]));
                }
                if let Some(number) = numbers.iter().find(|number| !found.contains_key(number)) {
                    return Err(Failure::usage([self.store.missing(*number)]));
                }
                Ok(found.into_iter().map(|(number, record)| (number, Some(record))).collect())
            }
            Selection::Matching(filter, effect) => {
                let mut found = Vec::new();
                // Those that wait only for the end of a pause have copies, which an erasure has to reach.
                let takes_waiting = decision == Decision::Discard
                    && filter.aggregate.is_some()
                    && matches!(&self.store, Store::Target(_, target) if target.paused);
                let has_failed = |state| state != DeadLetterState::Parked;
                let can_change = |state| self.store.allows(decision, state) && (takes_waiting || has_failed(state));
                let each = |record: DeadLetterRecord| {
                    if filter.takes(&record) {
                        found.push((record.number, Some(record)));
                    }
                };
                self.read(&Scope::Open, can_change, usize::MAX, each).await?;
                let is_failure =
                    |(_, record): &(u64, Option<DeadLetterRecord>)| record.iter().any(|of| has_failed(of.letter.state));
                if found.iter().any(is_failure) {
                    found.retain(is_failure);
                }
                if found.is_empty() {
                    check_type(filter.event_type.as_deref())?;
                } else {
                    if decision != Decision::Retry {
                        check_one_aggregate(filter, &found)?;
                    }
                    let verb = if decision == Decision::Retry { "retried" } else { "discarded" };
                    let takes_more = decision == Decision::Discard && not_dead(&found) > 0;
                    let flags = if takes_more { "--only-dead to keep those that wait, or --yes" } else { "--yes" };
                    effect.confirm_with(flags, &format!("{} would be {verb}", counted(&found)))?;
                }
                Ok(found)
            }
        }
    }

    pub(super) async fn numbered(&self, numbers: &[u64]) -> Result<BTreeMap<u64, DeadLetterRecord>, Fault> {
        let mut found = BTreeMap::new();
        let each = |record: DeadLetterRecord| drop(found.insert(record.number, record));
        self.read(&Scope::These(numbers.to_vec()), |_| true, usize::MAX, each).await?;
        Ok(found)
    }

    /// Waits until dead letters that are retried have succeeded, or have failed and get no further try in time.
    pub fn wait(&self, mut pending: Vec<u64>, limit: Duration) -> Operation<'_, Decisions> {
        let deadline = Instant::now() + limit;
        let (succeeded, failed, hint) = match self.store {
            Store::Relay(_) => (
                "published",
                "was refused",
                hint!("{} says whether the relay runs, and what it waits for", command("status")),
            ),
            Store::Consumer(..) => (
                "processed",
                "failed",
                hint!("check that the consumer runs and is not paused: {}", command("consumers")),
            ),
            Store::Target(..) => (
                "delivered",
                "failed",
                hint!("check that the deliverer runs; to try a failing event now: {}", command("targets resume NAME")),
            ),
        };
        Box::pin(async move {
            let mut results = Decisions::new();
            loop {
                let next_tries = self.store.next_tries(&pending).await?;
                let records = self.numbered(&pending).await?;
                let left = deadline.saturating_duration_since(Instant::now());
                let is_too_late = |number| next_tries.get(&number).is_some_and(|pause| *pause > left);
                for number in std::mem::take(&mut pending) {
                    match records.get(&number).map(|record| (record.letter.state, record)) {
                        Some((state, record)) if state == DeadLetterState::Dead || is_too_late(number) => {
                            let error = plain_text(&self.summary(record).error);
                            results.add(number, (false, hint!("{failed} again: {error}")));
                        }
                        Some((DeadLetterState::Retry | DeadLetterState::Parked, _)) => pending.push(number),
                        None if next_tries.contains_key(&number) => pending.push(number),
                        Some((_, record)) => results.add(number, (true, self.store.why_not(record))),
                        // Consumers and the deliverer remove the row of an event that has succeeded.
                        None => results.add(number, (true, hint!("was {succeeded}"))),
                    }
                }
                if pending.is_empty() {
                    let exit = if results.done { Exit::Done } else { Exit::Failed };
                    return Ok(Outcome { exit, ..Outcome::of(results) });
                }
                if Instant::now() >= deadline {
                    let what =
                        format!("{} dead letters were not {succeeded} within {} s", pending.len(), limit.as_secs());
                    return Ok(Outcome::of(results).missing(vec![halt(DEAD_LETTER, what).hint(hint)]));
                }
                sleep(POLL).await;
            }
        })
    }
}

/// An id alone can mean `order/42` and `user/42`. Events are not given up on such a guess.
fn check_one_aggregate(filter: &Filter, found: &[(u64, Option<DeadLetterRecord>)]) -> Result<(), Failure> {
    let Some(aggregate) = &filter.aggregate else { return Ok(()) };
    let events = found.iter().filter_map(|(_, record)| Some(&record.as_ref()?.letter.event));
    let types: BTreeSet<_> =
        events.map(|event| String::from_utf8_lossy(event.aggregate_type.as_deref().unwrap_or_default())).collect();
    if types.len() <= 1 {
        return Ok(());
    }
    let what =
        format!("nothing was discarded: {aggregate:?} is the id of aggregates of the types {types:?}, expected one");
    Err(Failure::usage([halt(DEAD_LETTER, what).hint("name the type, too: --aggregate TYPE/ID")]))
}

/// Says how many dead letters these are, and how many other events.
fn counted(selected: &[(u64, Option<DeadLetterRecord>)]) -> String {
    let others = not_dead(selected);
    let dead = selected.len() - others;
    match others {
        0 => format!("{dead} dead letters"),
        _ => format!("{dead} dead letters and {others} events that wait for their next try"),
    }
}

fn not_dead(selected: &[(u64, Option<DeadLetterRecord>)]) -> usize {
    let records = selected.iter().filter_map(|(_, record)| record.as_ref());
    records.filter(|record| record.letter.state != DeadLetterState::Dead).count()
}
