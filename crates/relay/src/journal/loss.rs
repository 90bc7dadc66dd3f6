//! What commands can say about a stream that has lost messages, before a repair begins.

use waljet_fault::Fault;
use waljet_jetstream::StreamOfJournal;
use waljet_jetstream::error::STREAM_MISSING;
use waljet_pipeline::StreamMark;
use waljet_pipeline::journal::{self, JournaledStream, can_refill, consumed_or_lost};

use super::{table, usable_head};
use crate::{Call, RelayOptions};

/// How a repair brings lost events back.
#[derive(Debug)]
pub enum Restore {
    /// At their old sequences, or from the table if there is no journal.
    Refill,
    /// In the order of the journal, at new sequences.
    Republish {
        /// The sequence of the last event that the stream still has, or 0.
        after: u64,
    },
    /// It does not, because the stream also removes consumed messages. The fault says what the operator can do.
    Undecidable(Fault),
}

/// Predicts how a repair brings back the events that the stream has lost.
pub fn how_to_restore(config: &RelayOptions) -> Call<'_, Result<Restore, Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None) else { return Ok(Restore::Refill) };
        let head = usable_head(&journal).await?.filter(|head| head.stream == config.stream.stream);
        let Some(head) = head else { return Ok(Restore::Refill) };
        let client = waljet_jetstream::connect(&config.nats).await?;
        let stream = StreamOfJournal::on_client(&client, &config.nats, &config.stream);
        let (removes_consumed, can_refill, after) = match stream.state().await {
            Ok(state) => {
                let tail =
                    waljet_jetstream::read_tail(&client, &config.nats, &state.name, &config.stream.subject_space);
                (state.removes_consumed, can_refill(&journal, &head, &stream).await?, tail.await?.sequence)
            }
            // The new stream gets the settings of the lost one.
            Err(fault) if fault.code == STREAM_MISSING => {
                (waljet_jetstream::removes_consumed(&head.settings), !head.is_record_only, 0)
            }
            Err(fault) => return Err(fault),
        };
        Ok(match () {
            () if removes_consumed => Restore::Undecidable(consumed_or_lost(&journal, &head).await?),
            () if can_refill => Restore::Refill,
            () => Restore::Republish { after },
        })
    })
}

/// Returns the gap of a stream that lacks its newest events, although it has reached the sequence that was `seen`.
pub(crate) async fn lost_end(
    config: &RelayOptions,
    seen: &StreamMark,
    now: &StreamMark,
) -> Result<Option<Fault>, Fault> {
    let Some(table) = table(config, None).filter(|_| !config.has_own_broker) else { return Ok(None) };
    let client = waljet_jetstream::connect(&config.nats).await?;
    let stream = StreamOfJournal::on_client(&client, &config.nats, &config.stream);
    journal::lost_end(&table, &stream, (Some(seen), now.event), waljet_job::now()).await
}
