//! Finds the readers of the stream alone that need evicted events, or have begun without them.

use std::sync::atomic::Ordering;

use tracing::warn;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand};

use super::fill::MOST_EVENTS;
use super::{Cache, LateReader, ReaderPosition, Shortfall};
use crate::journal::{Journal, JournaledStream, Reader, StreamState, removals};

const KEEP_ALL: &str = "for such readers, set serve.max_store = \"all\", and restart waljet serve";

impl Cache {
    /// Looks for a crate without a dispatcher that needs evicted events, because it is new or was rewound.
    pub(in crate::journal) async fn look_at_crates(
        &self,
        journal: &dyn Journal,
        state: &StreamState,
    ) -> Result<(), Fault> {
        let mut crates = self.unless_lasting(self.readers().await)?.unwrap_or_default();
        crates.retain(|reader| reader.reads_only_stream);
        // A crate that does not see the journal takes the store's beginning for that of the stream. Its position does
        // not show whether it has asked only for new events, so a person has to decide.
        for ReaderPosition { name, done_to, .. } in &crates {
            if self.is_new(name) && done_to + 1 >= state.first && self.has_evicted(journal, state, 0).await? {
                let rewind = command(format!("consumers rewind --since 2020-01-01T00:00:00Z {}", shell_operand(name)));
                let hint = hint!("{KEEP_ALL}; to give it all kept events, which repeats its effects: {}", rewind);
                self.report_late(name.clone(), hint);
            }
        }
        if let Some(slowest) = crates.into_iter().min().filter(|slowest| slowest.done_to + 1 < state.first)
            && self.has_evicted(journal, state, slowest.done_to).await?
        {
            let sequences = slowest.done_to + 1..state.first;
            self.shortfall.send_replace(Some(Shortfall { consumer: slowest.name, sequences }));
        }
        Ok(())
    }

    /// Looks for new consumers of other NATS clients. An ephemeral one may exist for only a few seconds.
    pub(in crate::journal) async fn look_at_clients(
        &self,
        (journal, stream): (&dyn Journal, &dyn JournaledStream),
        state: &StreamState,
    ) -> Result<(), Fault> {
        let known_until = self.clients_known_until.load(Ordering::Relaxed);
        for (created, name) in stream.consumers_before(state.first).await? {
            if created.0 > known_until && self.has_evicted(journal, state, 0).await? {
                self.report_late(name, KEEP_ALL.into());
            }
            self.clients_known_until.fetch_max(created.0, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns `true` once for each crate that was not there at first.
    fn is_new(&self, name: &str) -> bool {
        self.known_crates.get().and_then(|known| known.lock().ok()).is_some_and(|mut known| known.insert(name.into()))
    }

    /// Returns whether a larger store would have more events after a sequence. It would not if the last ones before
    /// this store have expired, or their rows are gone.
    async fn has_evicted(&self, journal: &dyn Journal, state: &StreamState, after: u64) -> Result<bool, Fault> {
        let Some(head) = removals::head_of(journal, state).await? else { return Ok(false) };
        let from = state.first.saturating_sub(MOST_EVENTS).max(after + 1).max(head.floor);
        let mut entries = Reader::new(journal, None, from..=state.first - 1).next_entries().await?.unwrap_or_default();
        entries.retain(|entry| !head.is_deleted(entry.sequence));
        Ok(!entries.is_empty() && self.database.has_rows(&entries).await?.contains(&true))
    }

    fn report_late(&self, name: String, hint: Hint) {
        let reader = LateReader { name, hint };
        warn!(hint = %reader.hint.printed(), "{}", reader.describe());
        self.late_reader.send_replace(Some(reader));
    }
}
