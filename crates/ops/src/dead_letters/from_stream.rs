//! Reads dead letters for the `waljet dead-letters` commands, and fills in missing fields from the stream.
//!
//! Only a webhook target (an endpoint) has rows with missing fields. If an event merely waits for the target, without
//! having failed itself, its row at first only points to the message in the stream. The message is copied into the row
//! later, and only with `retention.stream`. Until then, the row has no *head* (subject and headers). So its tenant is
//! unknown, and its id may be cut off.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::timeout;
use waljet_config::Config;
use waljet_deliver::error::STREAM;
use waljet_fault::Fault;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_postgres::consumers::WaitingEvent;
use waljet_stream::StoredHead;
use waljet_stream::reader::{Position, Stream};

use super::waiting::{head_of, record_of_target};
use super::{DeadLetterBackend, DeadLetters};
use crate::webhooks;

/// The maximum number of concurrent reads. Each returns a message with its payload.
const MAX_CONCURRENT_READS: usize = 16;
/// The timeout for opening the stream. It is short, so that the status page can still list the rows without NATS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

impl DeadLetters<'_> {
    /// Passes each dead letter in a wanted state to `each`, in the order of their numbers. For the first
    /// `full_record_count` of them, missing fields are read from the stream. Returns a warning if that fails.
    pub(super) async fn read(
        &self,
        scope: &Scope,
        is_wanted: impl Fn(DeadLetterState) -> bool,
        full_record_count: usize,
        mut each: impl FnMut(DeadLetterRecord),
    ) -> Result<Option<String>, Fault> {
        let DeadLetterBackend::Target(targets, target) = &self.store else {
            let each = |record: DeadLetterRecord| {
                if is_wanted(record.letter.state) {
                    each(record);
                }
            };
            return self.store.list(scope, each).await.map(|()| None);
        };
        // Collecting all rows is safe: a target is blocked once it has `dead_letter.max_events` open rows.
        let mut events = Vec::new();
        targets.events(target, scope, |event| events.extend(is_wanted(event.state).then_some(event))).await?;
        let without_head =
            events.iter_mut().take(full_record_count).filter(|event| head_of(event).subject.is_empty()).collect();
        let stream_fault = Box::pin(read_heads(self.config, without_head)).await.err();
        events.into_iter().map(|event| record_of_target(event, target)).for_each(each);
        let warning = "warning: events that have not failed themselves lack their tenant, so --tenant misses them";
        Ok(stream_fault.map(|fault| format!("{warning}: {}", fault.summary())))
    }
}

/// Reads the subject and headers of each event from the stream. Events that the stream no longer has stay unchanged.
async fn read_heads(config: &Config, mut events: Vec<&mut WaitingEvent>) -> Result<(), Fault> {
    if events.is_empty() {
        return Ok(());
    }
    let timeout_fault =
        |_| Fault::new(STREAM, format!("the stream could not be opened within {} s", CONNECT_TIMEOUT.as_secs()));
    let stream = timeout(CONNECT_TIMEOUT, webhooks::events(config)).await.map_err(timeout_fault)??;
    for chunk in events.chunks_mut(MAX_CONCURRENT_READS) {
        let reads: Vec<_> = chunk.iter_mut().map(|event| read_head(&stream, event)).collect();
        try_join_all(reads).await?;
    }
    Ok(())
}

async fn read_head(stream: &Stream, event: &mut WaitingEvent) -> Result<(), Fault> {
    if let Some(sequence) = event.sequence
        && let Some(message) = stream.event(Position::new(sequence, event.stored_at.0)).await?
    {
        event.head = StoredHead::column_of(&message);
    }
    Ok(())
}
