//! `waljet dead-letters retry` and `discard`: select dead letters, record the decision, and wait for the result.
//!
//! The queue's owner (the relay, a consumer, or the deliverer for a webhook target) carries the decision out. Besides
//! dead letters, a queue has events that are being retried, and `Parked` ones that wait behind an earlier event.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, counted, hint, plain_text};
use waljet_job::{Exit, Failure, halt};
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Decision, Scope};

use super::{DeadLetterBackend, DeadLetters, Filter};
use crate::error::DEAD_LETTER;
use crate::history::history_entry;
use crate::type_filter::{HOW_TO_ASK, check_type};
use crate::{Caller, Effect, Operation, OperationOutcome};

/// How often [`DeadLetters::wait`] reads the state of the dead letters.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Which dead letters a decision is about.
#[derive(Debug)]
pub enum DeadLetterSelection {
    /// The dead letters with these numbers. The decision fails unless all of them exist and match the filter.
    Exactly(Vec<u64>, Filter),
    /// The dead letters with these numbers, ignoring any that no longer exist.
    AnyOf(Vec<u64>),
    /// All dead letters that match. The caller cannot know how many there are, so it must confirm.
    Matching(Filter, Effect),
}

/// The number of a selected dead letter, with its record if it exists.
type SelectedLetter = (u64, Option<DeadLetterRecord>);

/// The results of a retry or discard.
#[derive(Debug, Default, Serialize)]
pub struct Decisions {
    /// Whether the operation succeeded for all dead letters.
    pub done: bool,
    /// The result for each dead letter.
    pub letters: Vec<LetterResult>,
    /// The numbers of the dead letters that are being retried.
    #[serde(skip)]
    pub pending: Vec<u64>,
}

/// The result for one dead letter.
#[derive(Debug, Serialize)]
pub struct LetterResult {
    /// The number of the dead letter.
    pub letter: u64,
    /// Whether the operation succeeded.
    pub done: bool,
    /// A description of the result, such as "is discarded".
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
    pub fn decide(
        &self,
        decision: Decision,
        selection: DeadLetterSelection,
        caller: Caller,
    ) -> Operation<'_, Decisions> {
        Box::pin(async move {
            let found = self.select(&selection, decision).await?;
            let kept = self.describe_kept(&selection).await?;
            let (entry, mut decisions) = (history_entry(caller, decision.name()), Decisions::new());
            for page in found.chunks(self.store.max_decisions()) {
                let numbers: Vec<u64> = page.iter().filter_map(|(_, record)| Some(record.as_ref()?.number)).collect();
                match self.store.decide(&numbers, decision, &entry).await {
                    Ok(changed) => page.iter().for_each(|one| self.note(&mut decisions, one, decision, &changed)),
                    Err(fault) => return Ok(OperationOutcome::of(decisions).missing(vec![fault])),
                }
            }
            let why_none = if found.is_empty() { Some(self.why_none(&selection).await?) } else { None };
            // If a filter by id, aggregate or type has found nothing in any state, add a hint about such filters.
            let is_by_name = matches!(&selection, DeadLetterSelection::Matching(filter, _) if filter.names_events());
            let how_to_ask = (is_by_name && why_none == Some(self.store.none().into())).then_some(HOW_TO_ASK);
            Ok(OperationOutcome::of(decisions).remarks(why_none).remarks(kept).remarks(how_to_ask))
        })
    }

    /// Adds the result for a selected dead letter. `changed` has those for which the decision was recorded.
    fn note(
        &self,
        decisions: &mut Decisions,
        (number, record): &SelectedLetter,
        decision: Decision,
        changed: &HashSet<u64>,
    ) {
        let Some(record) = record else { return decisions.add(*number, (false, "does not exist".into())) };
        let done = changed.contains(number);
        if done || record.letter.state == DeadLetterState::Retry {
            decisions.pending.push(*number);
        }
        let what = match decision {
            _ if !done => self.store.why_not(record),
            Decision::Retry => "will be retried".into(),
            Decision::Discard => "is discarded".into(),
        };
        decisions.add(*number, (done, what));
    }

    /// Says how many events a filter has left out only because they are still being retried.
    async fn describe_kept(&self, selection: &DeadLetterSelection) -> Result<Option<String>, Fault> {
        let DeadLetterSelection::Matching(filter @ Filter { only_dead: true, .. }, _) = selection else {
            return Ok(None);
        };
        let (filter, mut kept) = (Filter { only_dead: false, ..filter.clone() }, 0);
        let each = |record: DeadLetterRecord| kept += u64::from(filter.matches(&record));
        self.read(&Scope::Open, |state| state == DeadLetterState::Retry, usize::MAX, each).await?;
        let kept = (kept > 0).then(|| counted(kept, "event"));
        Ok(kept.map(|kept| format!("still being retried, and not discarded without --include-retrying: {kept}")))
    }

    /// Explains why nothing was selected. An event that was specified by id may exist in another state.
    async fn why_none(&self, selection: &DeadLetterSelection) -> Result<Hint, Fault> {
        let mut why = Hint::from(self.store.none());
        if let DeadLetterSelection::Matching(filter @ Filter { id: Some(_), .. }, _) = selection {
            let each = |record: DeadLetterRecord| {
                if filter.matches(&record) {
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

    /// Returns each selected number with its record, or with `None` if an `AnyOf` number does not exist. A filter
    /// selects only the dead letters that the decision can change.
    async fn select(
        &self,
        selection: &DeadLetterSelection,
        decision: Decision,
    ) -> Result<Vec<SelectedLetter>, Failure> {
        match selection {
            DeadLetterSelection::AnyOf(numbers) => {
                let found = self.numbered(numbers).await?;
                Ok(numbers.iter().map(|number| (*number, found.get(number).cloned())).collect())
            }
            DeadLetterSelection::Exactly(numbers, filter) => {
                let found = self.numbered(numbers).await?;
                if let Some((number, _)) = found.iter().find(|(_, record)| !filter.matches(record)) {
                    let what = format!("entry {number} exists, but the other options of this command exclude it");
                    let show = self.store.command(&format!("show {number}"));
                    return Err(Failure::usage([halt(DEAD_LETTER, what).hint(show)]));
                }
                if let Some(number) = numbers.iter().find(|number| !found.contains_key(number)) {
                    return Err(Failure::usage([self.store.missing(*number)]));
                }
                Ok(found.into_iter().map(|(number, record)| (number, Some(record))).collect())
            }
            DeadLetterSelection::Matching(filter, effect) => {
                let mut found = Vec::new();
                // A filter normally ignores parked events. The exception is discarding an aggregate at a paused target:
                // the database has copies of its waiting events, and erasing the aggregate's data must remove them.
                let includes_parked = decision == Decision::Discard
                    && filter.aggregate.is_some()
                    && matches!(&self.store, DeadLetterBackend::Target(_, target) if target.paused);
                let has_failed = |state| state != DeadLetterState::Parked;
                let can_change = |state| self.store.allows(decision, state) && (includes_parked || has_failed(state));
                let each = |record: DeadLetterRecord| {
                    if filter.matches(&record) {
                        found.push((record.number, Some(record)));
                    }
                };
                self.read(&Scope::Open, can_change, usize::MAX, each).await?;
                let is_failure = |(_, record): &SelectedLetter| record.iter().any(|of| has_failed(of.letter.state));
                // Parked events are selected only if nothing has failed.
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
                    effect.confirm(&format!("{} would be {verb}", describe_counts(&found)))?;
                }
                Ok(found)
            }
        }
    }

    /// Reads the dead letters with these numbers, omitting those that do not exist.
    pub(super) async fn numbered(&self, numbers: &[u64]) -> Result<BTreeMap<u64, DeadLetterRecord>, Fault> {
        let mut found = BTreeMap::new();
        let each = |record: DeadLetterRecord| drop(found.insert(record.number, record));
        self.read(&Scope::These(numbers.to_vec()), |_| true, usize::MAX, each).await?;
        Ok(found)
    }

    /// Waits until each retried dead letter has succeeded, or has failed and has no further attempt within `limit`.
    pub fn wait(&self, mut pending: Vec<u64>, limit: Duration) -> Operation<'_, Decisions> {
        let deadline = Instant::now() + limit;
        let (success_verb, failure_verb, hint) = match self.store {
            DeadLetterBackend::Relay(_) => (
                "published",
                "was rejected",
                hint!("{} shows whether the relay is running, and what it is waiting for", command("status")),
            ),
            DeadLetterBackend::Consumer(..) => (
                "processed",
                "failed",
                hint!("check that the consumer runs and is not paused: {}", command("consumers")),
            ),
            DeadLetterBackend::Target(..) => (
                "delivered",
                "failed",
                hint!(
                    "check that the deliverer is running; to retry a failing event now: {}",
                    command("targets resume NAME")
                ),
            ),
        };
        Box::pin(async move {
            let mut results = Decisions::new();
            loop {
                let next_tries = self.store.next_tries(&pending).await?;
                let records = self.numbered(&pending).await?;
                let time_left = deadline.saturating_duration_since(Instant::now());
                let is_next_try_after_deadline =
                    |number| next_tries.get(&number).is_some_and(|pause| *pause > time_left);
                for number in std::mem::take(&mut pending) {
                    match records.get(&number).map(|record| (record.letter.state, record)) {
                        Some((state, record))
                            if state == DeadLetterState::Dead || is_next_try_after_deadline(number) =>
                        {
                            let error = plain_text(&self.summary(record).error);
                            results.add(number, (false, hint!("{failure_verb} again: {error}")));
                        }
                        Some((DeadLetterState::Retry | DeadLetterState::Parked, _)) => pending.push(number),
                        // The event is queued for its next attempt, and is therefore not listed as a dead letter.
                        None if next_tries.contains_key(&number) => pending.push(number),
                        // The dead letter is stored or discarded by now. `why_not` describes that state.
                        Some((_, record)) => results.add(number, (true, self.store.why_not(record))),
                        // Consumers and the deliverer remove the row of an event that has succeeded.
                        None => results.add(number, (true, hint!("was {success_verb}"))),
                    }
                }
                if pending.is_empty() {
                    let exit = if results.done { Exit::Done } else { Exit::Failed };
                    return Ok(OperationOutcome { exit, ..OperationOutcome::of(results) });
                }
                if Instant::now() >= deadline {
                    let (count, seconds) = (pending.len(), limit.as_secs());
                    let letters = if count == 1 { "dead letter was" } else { "dead letters were" };
                    let what = format!("{count} {letters} not {success_verb} within {seconds} s");
                    return Ok(OperationOutcome::of(results).missing(vec![halt(DEAD_LETTER, what).hint(hint)]));
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }
}

/// Rejects an ambiguous aggregate id: `42` can mean both `order/42` and `user/42`, and a discard must not guess.
fn check_one_aggregate(filter: &Filter, found: &[SelectedLetter]) -> Result<(), Failure> {
    let Some(aggregate) = &filter.aggregate else { return Ok(()) };
    let events = found.iter().filter_map(|(_, record)| Some(&record.as_ref()?.letter.event));
    let types: BTreeSet<_> =
        events.map(|event| String::from_utf8_lossy(event.aggregate_type.as_deref().unwrap_or_default())).collect();
    if types.len() <= 1 {
        return Ok(());
    }
    let what =
        format!("nothing was discarded: {aggregate:?} is the id of aggregates of the types {types:?}, expected one");
    Err(Failure::usage([halt(DEAD_LETTER, what).hint("specify the type, too: --aggregate TYPE/ID")]))
}

/// Describes how many of the selected entries are dead letters, and how many are other events.
fn describe_counts(selected: &[SelectedLetter]) -> String {
    let others = count_not_dead(selected);
    let dead = counted((selected.len() - others) as u64, "dead letter");
    match others {
        0 => dead,
        1 => format!("{dead} and 1 event that waits for its next attempt"),
        _ => format!("{dead} and {others} events that wait for their next attempt"),
    }
}

/// Counts the selected entries that are not in the state `Dead`.
fn count_not_dead(selected: &[SelectedLetter]) -> usize {
    let records = selected.iter().filter_map(|(_, record)| record.as_ref());
    records.filter(|record| record.letter.state != DeadLetterState::Dead).count()
}
