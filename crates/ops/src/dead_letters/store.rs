//! One interface to the dead letters (events that are no longer retried) of the relay, of a consumer and of a webhook
//! target, so that the `waljet dead-letters` commands work the same for all three.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use waljet_deliver::{TargetRow, TargetStore};
use waljet_dispatch::StoredTry;
use waljet_dispatch::store::{ConsumerRow, ConsumerTables};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_option};
use waljet_job::halt;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Decision, Edit, HistoryEntry, Scope};
use waljet_relay::dead_letters::RelayDeadLetters;

use super::waiting::{edited_head, record, record_of_target};
use crate::error::{CONSUMER_HANDLER, DEAD_LETTER};

/// The storage behind one dead-letter queue.
#[allow(clippy::large_enum_variant, reason = "a command has one")]
pub(super) enum DeadLetterBackend {
    /// Events that cannot be published.
    Relay(RelayDeadLetters),
    /// Events for which a consumer's handler fails.
    Consumer(ConsumerTables, ConsumerRow),
    /// Events that a target of webhooks does not accept.
    Target(TargetStore, TargetRow),
}

impl DeadLetterBackend {
    /// Reads dead letters in the order of their numbers, without their payloads.
    pub(super) async fn list(&self, scope: &Scope, mut each: impl FnMut(DeadLetterRecord)) -> Result<(), Fault> {
        match self {
            Self::Relay(store) => store.list(scope, each).await,
            Self::Consumer(tables, consumer) => {
                tables.waiting(consumer, scope, |event| each(record(event, CONSUMER_HANDLER))).await
            }
            Self::Target(targets, target) => {
                targets.events(target, scope, |event| each(record_of_target(event, target))).await
            }
        }
    }

    /// Finds one dead letter by its number.
    pub(super) async fn one(&self, number: u64) -> Result<DeadLetterRecord, Fault> {
        let mut found = None;
        self.list(&Scope::These(vec![number]), |record| found = Some(record)).await?;
        found.ok_or_else(|| self.missing(number))
    }

    /// Reads the payload; `None` if it is NULL, or was removed.
    pub(super) async fn payload(&self, number: u64) -> Result<Option<Bytes>, Fault> {
        match self {
            Self::Relay(store) => store.payload(number).await,
            Self::Consumer(tables, consumer) => Ok(tables.payload(consumer, number).await?.map(Bytes::from)),
            Self::Target(targets, _) => Ok(targets.payload(number).await?.map(Bytes::from)),
        }
    }

    /// Reads the most recent failed attempts of an event. Only consumers store them.
    pub(super) async fn last_tries(&self, number: u64) -> Result<Vec<StoredTry>, Fault> {
        match self {
            Self::Consumer(tables, consumer) => tables.last_attempts(consumer, number).await,
            Self::Relay(_) | Self::Target(..) => Ok(Vec::new()),
        }
    }

    /// Returns whether a decision can change a dead letter in this state. Only for a consumer does that include an
    /// event that is already waiting for its next attempt.
    pub(super) fn allows(&self, decision: Decision, state: DeadLetterState) -> bool {
        decision.from(state).is_some() || matches!((self, state), (Self::Consumer(..), DeadLetterState::Retry))
    }

    /// Reads the time until the next attempt of each unprocessed event of a consumer. An event that is merely queued
    /// appears here, but not in [`Self::list`].
    pub(super) async fn next_tries(&self, numbers: &[u64]) -> Result<BTreeMap<u64, Duration>, Fault> {
        match self {
            Self::Consumer(tables, consumer) => tables.next_attempts(consumer, numbers).await,
            Self::Relay(_) | Self::Target(..) => Ok(BTreeMap::new()),
        }
    }

    /// Returns how many dead letters one call of [`decide`](Self::decide) may get, so that it changes all or none.
    pub(super) fn max_decisions(&self) -> usize {
        if matches!(self, Self::Relay(RelayDeadLetters::Postgres(_))) { 1000 } else { 1 }
    }

    /// Records a decision. Returns the numbers of the dead letters whose state allowed it.
    pub(super) async fn decide(
        &self,
        numbers: &[u64],
        decision: Decision,
        entry: &HistoryEntry,
    ) -> Result<HashSet<u64>, Fault> {
        let (number, done) = match (self, numbers.first()) {
            (_, None) => return Ok(HashSet::new()),
            (Self::Relay(store), _) => return Ok(store.decide(numbers, decision, entry).await?.into_iter().collect()),
            (Self::Consumer(tables, consumer), Some(&one)) => {
                (one, tables.decide(consumer, one, decision, entry).await?)
            }
            (Self::Target(targets, _), Some(&one)) => (one, targets.decide(one, decision, entry).await?),
        };
        Ok(done.then_some(number).into_iter().collect())
    }

    /// Edits a dead letter. `false` if it is in another state by now.
    pub(super) async fn edit(&self, number: u64, wanted: &Edit, mut entry: HistoryEntry) -> Result<bool, Fault> {
        let (scope, mut found) = (Scope::These(vec![number]), None);
        let payload = wanted.payload.as_ref().map(|payload| payload.as_deref().unwrap_or_default());
        match self {
            Self::Relay(store) => store.edit(number, wanted, entry).await,
            Self::Consumer(tables, consumer) => {
                tables.waiting(consumer, &scope, |event| found = Some(event)).await?;
                let Some(before) = found else { return Ok(false) };
                tables.edit(&before, &edited_head(&before, wanted, &mut entry)?, payload, &entry).await
            }
            Self::Target(targets, target) => {
                targets.events(target, &scope, |event| found = Some(event)).await?;
                let Some(before) = found else { return Ok(false) };
                targets.edit(&before, &edited_head(&before, wanted, &mut entry)?, payload, &entry).await
            }
        }
    }

    /// Explains why a dead letter in its current state cannot be retried, discarded or edited.
    pub(super) fn why_not(&self, record: &DeadLetterRecord) -> Hint {
        let why = match (record.letter.state, self) {
            (DeadLetterState::Dead, _) => "was changed by somebody else in the meantime: check it again",
            (DeadLetterState::Parked, Self::Relay(_)) => {
                "waits for an earlier dead letter, and is published after that"
            }
            (DeadLetterState::Parked, _) => "waits for an earlier event of its aggregate",
            (DeadLetterState::Retry, _) => "is being retried already",
            (DeadLetterState::Stored, _) => match record.sequence {
                Some(sequence) => return hint!("is in the stream, at sequence {sequence}"),
                None => "is in the stream",
            },
            (DeadLetterState::Discarded, Self::Relay(_)) => {
                return hint!("was discarded; {} publishes an event once more", command("replay --id ID"));
            }
            (DeadLetterState::Discarded, _) => "was discarded",
        };
        why.into()
    }

    /// Returns the remark for an empty result. It mentions the relay, so that it is not read as covering all queues.
    pub(super) fn none(&self) -> String {
        let whose = if matches!(self, Self::Relay(_)) { " at the relay" } else { "" };
        format!("there are none{whose}")
    }

    /// Returns the fault for a number that this queue does not have.
    pub(super) fn missing(&self, number: u64) -> Fault {
        let others = if matches!(self, Self::Relay(_)) {
            "; for a consumer or a webhook target, add --consumer NAME or --target NAME"
        } else {
            ""
        };
        halt(DEAD_LETTER, format!("there is no dead letter {number}"))
            .hint(hint!("to see the numbers, run {}{others}", self.command("list --all")))
    }

    /// Returns a command for this store. Without `--consumer`, the same number would be a dead letter of the relay.
    pub(super) fn command(&self, arguments: &str) -> Hint {
        let owner = match self {
            Self::Relay(_) => String::new(),
            Self::Consumer(_, consumer) => shell_option("--consumer", &consumer.name),
            Self::Target(_, target) => shell_option("--target", &target.name),
        };
        command(format!("dead-letters {arguments} {owner}"))
    }
}
