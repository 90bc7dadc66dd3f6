//! Detects readers of a size-bounded cache stream that need evicted events, or have started without them.
//!
//! Most readers get such events from the *journal*, the index of published events in PostgreSQL. But *embedded
//! consumers* (services that use the Rust library without a dispatcher) and other NATS clients read only the stream.
//! These checks run in a task of their own, after each poll of the journal's upkeep.

use std::convert::Infallible;
use std::sync::atomic::Ordering;

use tokio::sync::watch;
use tracing::{debug, warn};
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand};

use super::fill::MAX_FILL_EVENTS;
use super::{Cache, LateReader, ReaderPosition, Shortfall};
use crate::journal::{Journal, JournalReader, JournaledStream, StreamState, removals};

const KEEP_ALL: &str =
    "to keep all events available to such consumers, set serve.max_store = \"all\", and restart waljet serve";

/// Once in this many polls, the positions of the readers are compared with the cache's first sequence.
const POLLS_PER_READER_CHECK: u32 = 4;

/// What a poll of the journal's upkeep has found.
#[derive(Clone, Debug, Default)]
pub(in crate::journal) struct Observation {
    pub(in crate::journal) stream: StreamState,
    /// The journal's first sequence.
    pub(in crate::journal) floor: u64,
}

impl Cache {
    /// Follows the size of the stream, and checks its readers once it has evicted events.
    pub(in crate::journal) async fn watch(
        &self,
        (journal, stream): (&dyn Journal, &dyn JournaledStream),
        mut observations: watch::Receiver<Observation>,
    ) -> Infallible {
        let mut polls = 0_u32;
        while observations.changed().await.is_ok() {
            let Observation { stream: state, floor } = observations.borrow_and_update().clone();
            let has_capacity = self.capacity.has_capacity(&state);
            self.is_crowded.store(!has_capacity, Ordering::Relaxed);
            if has_capacity {
                self.report(None);
            }
            if state.first <= floor {
                continue;
            }
            let check = async {
                if polls.is_multiple_of(POLLS_PER_READER_CHECK) {
                    self.check_embedded_consumers(journal, &state).await?;
                }
                polls += 1;
                self.check_nats_clients((journal, stream), &state).await
            };
            // The journal's upkeep reports a fault of either server.
            if let Err(fault) = check.await {
                debug!(error = fault.summary(), "the readers of the built-in store were not checked; retrying");
            }
        }
        std::future::pending().await
    }

    /// Looks for an embedded consumer that needs evicted events, because it is new or was rewound.
    async fn check_embedded_consumers(&self, journal: &dyn Journal, state: &StreamState) -> Result<(), Fault> {
        let mut embedded = self.tolerate_permanent_fault(self.readers().await)?.unwrap_or_default();
        embedded.retain(|reader| reader.reads_only_stream);
        // Warn about a new consumer that has started within the cache. It cannot see the journal, so it may have
        // mistaken the cache's first message for the first event. Or it asked only for new events; its position does
        // not show which, so the operator has to decide.
        for ReaderPosition { name, done_to, .. } in &embedded {
            if self.register_if_new(name) && done_to + 1 >= state.first && self.has_evicted(journal, state, 0).await? {
                let rewind = command(format!("consumers rewind --since 2020-01-01T00:00:00Z {}", shell_operand(name)));
                let hint = hint!(
                    "{KEEP_ALL}; to redeliver all retained events to it, which repeats its effects, run: {}",
                    rewind
                );
                self.report_late(name.clone(), hint);
            }
        }
        if let Some(slowest) = embedded.into_iter().min().filter(|slowest| slowest.done_to + 1 < state.first)
            && self.has_evicted(journal, state, slowest.done_to).await?
        {
            let sequences = slowest.done_to + 1..state.first;
            self.shortfall.send_replace(Some(Shortfall { consumer: slowest.name, sequences }));
        }
        Ok(())
    }

    /// Looks for new consumers of other NATS clients. An ephemeral one may exist for only a few seconds.
    async fn check_nats_clients(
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

    /// Remembers an embedded consumer. Returns `true` if it is seen for the first time, and did not exist when the
    /// readers were first read.
    fn register_if_new(&self, name: &str) -> bool {
        self.known_embedded.get().and_then(|known| known.lock().ok()).is_some_and(|mut known| known.insert(name.into()))
    }

    /// Returns whether events after the sequence `after` were evicted that a larger cache would still have. That is not
    /// so if the events just before the cache's first message have expired, or their rows are deleted.
    async fn has_evicted(&self, journal: &dyn Journal, state: &StreamState, after: u64) -> Result<bool, Fault> {
        let Some(head) = removals::head_of(journal, state).await? else { return Ok(false) };
        let from = state.first.saturating_sub(MAX_FILL_EVENTS).max(after + 1).max(head.floor);
        let mut entries =
            JournalReader::new(journal, None, from..=state.first - 1).next_entries().await?.unwrap_or_default();
        entries.retain(|entry| !head.is_deleted(entry.sequence));
        Ok(!entries.is_empty() && self.database.has_rows(&entries).await?.contains(&true))
    }

    fn report_late(&self, name: String, hint: Hint) {
        let reader = LateReader { name, hint };
        warn!(hint = %reader.hint.printed(), "{}", reader.describe());
        self.late_reader.send_replace(Some(reader));
    }
}
