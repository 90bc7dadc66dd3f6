//! What `waljet dead-letters` does in the JetStream bucket: it lists, edits, retries and discards dead letters (events
//! that the relay could not publish). The relay may be running meanwhile, so each change is a compare-and-swap.

use bytes::Bytes;
use futures_util::future::try_join_all;
use waljet_fault::Fault;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Decision, Edit, HistoryEntry, Scope};

use super::record::StoredDeadLetter;
use super::{AT_ONCE, DeadLetterBucket, Notify};

/// How many dead letters a list keeps in memory. It reads the others a second time.
const MAX_KEPT_IN_MEMORY: usize = 10_000;

impl DeadLetterBucket {
    /// Reads dead letters ordered by number, without their payloads. Headers are included only if the dead letters are
    /// selected by number.
    pub async fn list(&self, scope: &Scope, mut each: impl FnMut(DeadLetterRecord)) -> Result<(), Fault> {
        if let Scope::These(numbers) = scope {
            for number in numbers {
                let Some((_, record)) = self.record(*number).await? else { continue };
                let mut found = record.summary(*number);
                if let Some(event) = self.event(*number, &record).await? {
                    found.letter.event = waljet_pipeline::RawEvent { payload: None, ..event };
                }
                each(found);
            }
            return Ok(());
        }
        // The bucket returns the records in the order of their last changes, so they must be sorted by number. To bound
        // the memory, only the first ones are kept whole. The others are kept as `None`, and read again below.
        let is_wanted = |record: &StoredDeadLetter| *scope == Scope::All || record.open;
        let mut capacity = MAX_KEPT_IN_MEMORY;
        let pick = |number, record: StoredDeadLetter| {
            is_wanted(&record).then(|| {
                capacity = capacity.saturating_sub(1);
                (capacity > 0).then(|| Box::new(record.summary(number)))
            })
        };
        let mut found = self.records(pick).await?.0.into_iter().peekable();
        while found.peek().is_some() {
            let read = found.by_ref().take(AT_ONCE).map(|(number, kept)| async move {
                if let Some(kept) = kept {
                    return Ok::<_, Fault>(Some(*kept));
                }
                let record = self.record(number).await?.filter(|(_, record)| is_wanted(record));
                Ok(record.map(|(_, record)| record.summary(number)))
            });
            let read: Vec<_> = read.collect();
            try_join_all(read).await?.into_iter().flatten().for_each(&mut each);
        }
        Ok(())
    }

    /// Reads the current payload of a dead letter. `None` if it is NULL, or was removed.
    pub async fn payload(&self, number: u64) -> Result<Option<Bytes>, Fault> {
        let Some((_, record)) = self.record(number).await? else { return Ok(None) };
        Ok(self.event(number, &record).await?.and_then(|event| event.payload))
    }

    /// Stores the decision about a dead letter, for the relay to execute. `false` if its state has changed.
    pub async fn decide(&self, number: u64, decision: Decision, entry: &HistoryEntry) -> Result<bool, Fault> {
        let now = (self.clock)();
        let changed = self
            .change(number, Notify::Relay, |record| {
                let Some(state) = decision.from(record.state) else { return false };
                (record.state, record.last_at) = (state, now.unix_micros());
                record.history.push(entry.clone());
                true
            })
            .await?;
        Ok(changed.is_some())
    }

    /// Edits a dead letter, and stores the old values in its history. `false` if it is no longer dead.
    pub async fn edit(&self, number: u64, edit: &Edit, entry: HistoryEntry) -> Result<bool, Fault> {
        let Some((sequence, mut record)) = self.record(number).await? else { return Ok(false) };
        let event = self.event(number, &record).await?.filter(|_| record.state == DeadLetterState::Dead);
        let Some(event) = event else { return Ok(false) };
        let mut letter = record.with_event(event);
        let entry = HistoryEntry { changes: edit.apply(&mut letter), ..entry };
        record.event = self.put_event(number, &letter).await?;
        record.set_listed_fields(&letter.event);
        record.subject.clone_from(&letter.subject);
        record.last_at = (self.clock)().unix_micros();
        record.history.push(entry);
        self.write(number, sequence, &record).await
    }
}
