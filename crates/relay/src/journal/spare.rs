//! The warm standby stream of `waljet serve`. While the active relay publishes to a different NATS server, this stream
//! is filled from the outbox rows and the journal (PostgreSQL's index of published events, with their sequences).
//!
//! The journal's head says which sequences it covers, from the floor to the end. Filling works like a refill, which
//! restores the messages that NATS has lost.
//!
//! If the active relay's stream has durable consumers, this stream stays empty until the takeover. Their positions are
//! not final before that, and a subscriber of this process would receive the events that another one is handling.

use waljet_fault::Fault;
use waljet_jetstream::{JetStreamSink, StreamOfJournal};
use waljet_job::now;
use waljet_pipeline::journal::{Head, Journal, JournaledStream};
use waljet_pipeline::restore::{Refill, RefillBlockReason, RefillProgress};
use waljet_postgres::{ConnectOptions, JournalTable};

use super::cache::cache;
use super::originals::OriginalMessages;
use crate::durables::restore::ConsumerRestore;
use crate::process_state::ProcessState;
use crate::{RelayOptions, durables};

/// Fills the standby's stream. It only reads from the database.
pub struct StandbyStream<'a> {
    config: &'a RelayOptions,
    journal: JournalTable,
    /// The journal's last sequence when the stream was last filled. `None` before the first fill.
    filled_to: Option<u64>,
    /// Whether the stream may have messages or restored consumers.
    is_used: bool,
}

/// The state of the standby's stream after a fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filled {
    /// The stream has the journal's newest events, as far as a refill can restore them, or it has to stay empty.
    UpToDate,
    /// The stream must be replaced: the journal has assigned its sequences to other events, or durable consumers need
    /// an empty stream.
    Outdated,
}

impl<'a> StandbyStream<'a> {
    /// Does not connect yet. The journal will be read from `database`.
    #[must_use]
    pub fn new(config: &'a RelayOptions, database: ConnectOptions) -> Self {
        let journal = JournalTable::new(database, &config.source.slot, None);
        Self { config, journal, filled_to: None, is_used: false }
    }

    /// Stores the newest events added to the journal since the last call, and removes old ones.
    ///
    /// # Errors
    ///
    /// A fault of a server. The call can then be repeated.
    pub async fn fill(&mut self, on_progress: &mut (dyn FnMut(RefillProgress) + Send)) -> Result<Filled, Fault> {
        let Some(head) = self.journal.head().await? else { return Ok(Filled::UpToDate) };
        if self.filled_to == Some(head.end) {
            return Ok(Filled::UpToDate);
        }
        if self.has_durable_consumers().await? {
            return Ok(if self.is_used { Filled::Outdated } else { Filled::UpToDate });
        }
        self.is_used |= head.end > 0;
        self.store(&head, None, on_progress).await
    }

    /// Returns whether durable consumers are recorded, so that a takeover needs [`Self::fill_with_consumers`].
    ///
    /// # Errors
    ///
    /// A fault of the database.
    pub async fn has_durable_consumers(&self) -> Result<bool, Fault> {
        Ok(durables::read(&self.journal).await?.is_some_and(|record| !record.consumers.is_empty()))
    }

    /// Restores the durable consumers, and then stores the events. No other relay may publish any more.
    ///
    /// # Errors
    ///
    /// A fault of a server. No relay may use the stream then, because it would record the consumers as they are.
    pub async fn fill_with_consumers(
        &mut self,
        process: &ProcessState,
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<Filled, Fault> {
        // A used stream may begin after a consumer's position, or may have delivered events that it had acknowledged.
        if self.is_used {
            return Ok(Filled::Outdated);
        }
        let config = self.config;
        let (head, consumers) = tokio::try_join!(self.journal.head(), self.consumers())?;
        let head = head.filter(|head| head.stream == config.stream.stream);
        let Some((head, mut consumers)) = head.zip(consumers) else { return Ok(Filled::UpToDate) };
        let client = waljet_jetstream::connect(&config.nats).await?;
        let stream = StreamOfJournal::on_client(&client, &config.nats, &config.stream);
        if stream.state().await?.last == 0 {
            // Readers wait for the sequence in the stream's note, which is as old as this standby.
            stream.announce(Some((&head.history, head.end))).await?;
        }
        self.is_used = true;
        consumers.position().await?;
        let positioned_at = now();
        let filled = self.store(&head, Some(&consumers), on_progress).await;
        if filled.map_err(|fault| consumers.explain_failed_fill(fault, head.end))? == Filled::Outdated {
            return Ok(Filled::Outdated);
        }
        if consumers.is_reached_by(&stream.state().await?) {
            consumers.finish();
            process.note_consumers_restored(positioned_at);
        } else {
            consumers.abandon().await?;
        }
        Ok(Filled::UpToDate)
    }

    /// Returns whether [`Self::fill_with_consumers`] will change a consumer's filter for a while. A service that declares
    /// its consumer meanwhile would undo that, and receive acknowledged events again.
    ///
    /// # Errors
    ///
    /// A fault of a server.
    pub async fn mutes_consumers(&self) -> Result<bool, Fault> {
        Ok(self.has_durable_consumers().await? && self.consumers().await?.is_some_and(|all| all.mutes_any()))
    }

    async fn consumers(&self) -> Result<Option<ConsumerRestore<'a>>, Fault> {
        let mut consumers = ConsumerRestore::prepare(self.config, true).await?;
        consumers.iter_mut().for_each(ConsumerRestore::expect_old_sequences);
        Ok(consumers)
    }

    /// Stores the events up to the end of the journal.
    async fn store(
        &mut self,
        head: &Head,
        consumers: Option<&ConsumerRestore<'_>>,
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<Filled, Fault> {
        let (config, journal) = (self.config, &self.journal);
        let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), config.lane);
        let stream = sink.stream_of_journal().of_built_in_server();
        let (originals, cache) = (OriginalMessages::new(config), cache(config, None));
        let mut refill = Refill { journal, stream: &stream, sink, originals, cache };
        // The journal is not empty, so rows will be needed: connect to their tables in the background now.
        if head.end >= head.floor {
            refill.originals.open_ahead(head.id_rules.clone());
        }
        if let Some(consumers) = consumers {
            Box::pin(consumers.fill_for_muted(&mut refill, on_progress)).await?;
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
