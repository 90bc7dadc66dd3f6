//! The warm standby stream of `waljet serve`. While the active relay publishes to a different NATS server, this stream
//! is filled from the outbox rows and the journal (PostgreSQL's index of published events, with their sequences).
//!
//! The journal's head says which sequences it covers, from the floor to the end. Filling works like a refill, which
//! restores the messages that NATS has lost.

use waljet_fault::Fault;
use waljet_jetstream::JetStreamSink;
use waljet_job::now;
use waljet_pipeline::journal::{Journal, JournaledStream, Refill, RefillBlockReason, RefillProgress};
use waljet_postgres::{ConnectOptions, JournalTable};

use super::cache::cache;
use super::originals::OriginalMessages;
use crate::RelayOptions;

/// Fills the standby's stream. It only reads from the database.
pub struct StandbyStream<'a> {
    config: &'a RelayOptions,
    journal: JournalTable,
    /// The journal's last sequence when the stream was last filled. `None` before the first fill.
    filled_to: Option<u64>,
}

/// The state of the standby's stream after a fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filled {
    /// The stream has the journal's newest events, as far as a refill can restore them.
    UpToDate,
    /// The journal was restarted, or has assigned its sequences to other events. The stream must be replaced.
    Outdated,
}

impl<'a> StandbyStream<'a> {
    /// Does not connect yet. The journal will be read from `database`.
    #[must_use]
    pub fn new(config: &'a RelayOptions, database: ConnectOptions) -> Self {
        let journal = JournalTable::new(database, &config.source.slot, None);
        Self { config, journal, filled_to: None }
    }

    /// Stores the newest events added to the journal since the last call, and removes old ones.
    ///
    /// # Errors
    ///
    /// A fault of a server. The call can then be repeated.
    pub async fn fill(&mut self, on_progress: &mut (dyn FnMut(RefillProgress) + Send)) -> Result<Filled, Fault> {
        let (config, journal) = (self.config, &self.journal);
        let Some(head) = journal.head().await? else { return Ok(Filled::UpToDate) };
        if self.filled_to == Some(head.end) {
            return Ok(Filled::UpToDate);
        }
        let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), config.lane);
        let stream = sink.stream_of_journal().of_built_in_server();
        let mut refill =
            Refill { journal, stream: &stream, sink, originals: OriginalMessages::new(config), cache: cache(config) };
        // The journal is not empty, so rows will be needed: connect to their tables in the background now.
        if head.end >= head.floor {
            refill.originals.open_ahead(head.id_rules.clone());
        }
        let filled = Box::pin(refill.fill_spare((head.end, now()), on_progress)).await?;
        let state = stream.state().await?;
        // The stream is unusable if its messages were numbered by an earlier journal, in which the same sequences meant
        // other events.
        if filled == Err(RefillBlockReason::SequencesAreUsed) || state.history != head.history && state.last > 0 {
            return Ok(Filled::Outdated);
        }
        if head.floor > state.first {
            stream.begin_at(head.floor).await?;
        }
        self.filled_to = Some(head.end);
        Ok(Filled::UpToDate)
    }
}
