//! Finds one event by its id, so that a target (a webhook endpoint) gets it again.
//!
//! The stream has no index of ids, so the event is looked for in three places, the cheapest first: the rows of the
//! target's unfinished events, the log of its last attempts, and the stream itself, which is scanned backwards for a
//! limited time. The event is then queued in the database for the deliverer, the process that sends the webhooks.

mod permit;
mod search;

use std::sync::Arc;

use waljet_fault::Fault;
use waljet_pipeline::dead_letter::{Decision, HistoryEntry};
use waljet_stream::reader::{Position, Stream};

use self::search::EventSearch;
use crate::attempt::Attempt;
use crate::options::DelivererOptions;
use crate::rules::Summary;
use crate::store::{TargetRow, TargetStore};
use crate::stream::stream_fault;

/// A request to send one event to one target again.
#[derive(Debug)]
pub struct EventResend<'a> {
    /// The target.
    pub target: &'a TargetRow,
    /// The id of the event, in full or as shortened in the log of attempts.
    pub event_id: &'a str,
    /// The settings.
    pub options: &'a DelivererOptions,
    /// What is added to the history of a dead letter.
    pub entry: &'a HistoryEntry,
}

impl EventResend<'_> {
    /// Finds the event, and asks the deliverer to resend it. An event that was never sent keeps its position in the
    /// order. `attempts` reads the target's log, and `connect` opens the stream on another connection. Each runs only
    /// if it is needed.
    ///
    /// # Errors
    ///
    /// The target has no such event, or a server has failed. An event of another tenant is reported as if it did not
    /// exist.
    pub async fn run(
        &self,
        targets: &TargetStore,
        stream: &Stream,
        attempts: impl Future<Output = Result<Vec<Attempt>, Fault>>,
        connect: impl Future<Output = Result<Stream, Fault>> + Send + 'static,
    ) -> Result<(), Fault> {
        let search = EventSearch::new(self.target, self.event_id, self.options);
        let mut known = self.among_unfinished(&search, targets, stream).await?;
        if known.is_none() {
            // If the log cannot be read, the scan below may still find the event.
            let logged = attempts.await.unwrap_or_default();
            if let Some(sequence) = self.logged_sequence(stream, &logged).await? {
                known = search.search_range(stream, sequence..sequence + 1).await?;
            }
        }
        let found = match known {
            Some(found) => found,
            None => search.search_on_own_thread(connect).await?,
        };
        // A dead letter is retried. Any other event is queued for a resend.
        let retried = targets.decide_dead(self.target, Some(self.event_id), (Decision::Retry, self.entry)).await?;
        if retried == 0 {
            targets.resend_one(self.target, &found).await?;
        }
        Ok(())
    }

    /// Looks for the event among the target's unfinished events. These may have a copy in the database, which outlives
    /// the stream's message.
    async fn among_unfinished(
        &self,
        search: &EventSearch,
        targets: &TargetStore,
        stream: &Stream,
    ) -> Result<Option<Arc<Summary>>, Fault> {
        let Some((sequence, stored_at)) = targets.unfinished(self.target, self.event_id).await? else {
            return Ok(None);
        };
        let mut event = targets.database().copy(self.target.id, sequence).await?;
        // Without a copy, read the stream. A negative sequence is not in the current stream, and fails the conversion.
        if let (None, Ok(sequence)) = (&event, sequence.try_into()) {
            event = stream.event(Position::new(sequence, stored_at.0)).await.map_err(stream_fault)?;
        }
        Ok(event.and_then(|event| search.matched(&event, (sequence, stored_at))))
    }

    /// Returns where the stream still has the event, according to the log of attempts.
    async fn logged_sequence(&self, stream: &Stream, logged: &[Attempt]) -> Result<Option<u64>, Fault> {
        let kept_sequences = stream.sequences().await.map_err(stream_fault)?;
        let last =
            logged.iter().rev().filter(|attempt| attempt.is_of(self.event_id)).find_map(|attempt| attempt.sequence);
        Ok(last.filter(|sequence| kept_sequences.contains(sequence)))
    }
}
