//! Read-only analysis of a stream that has lost messages, for commands that report before a repair begins.
//!
//! It compares the stream with the journal, PostgreSQL's index of published events. The journal's head says which
//! sequences it covers, from the floor to the end. The checkpoint is the relay's record of how far it has published.

use waljet_event::{History, Lsn, Position};
use waljet_fault::Fault;
use waljet_jetstream::StreamOfJournal;
use waljet_jetstream::error::STREAM_MISSING;
use waljet_pipeline::journal::{Head, Journal, JournalReader, JournaledStream};
use waljet_pipeline::restore;
use waljet_pipeline::restore::{can_refill, consumed_or_lost};
use waljet_pipeline::{IdDigest, IdSet, StreamMark};

use super::{table, usable_head};
use crate::takeover::stream_state;
use crate::{Call, RelayOptions, checkpoint};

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
    /// The events cannot be restored: the stream also removes consumed messages, so lost and consumed ones look alike.
    /// The fault says what the operator can do.
    Undecidable(Fault),
}

/// Predicts how a repair brings back the events that the stream has lost.
pub fn how_to_restore(config: &RelayOptions) -> Call<'_, Result<Restore, Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None) else { return Ok(Restore::Refill) };
        let Some(head) = usable_head(&journal).await? else { return Ok(Restore::Refill) };
        let is_renamed = head.stream != config.stream.stream;
        let client = waljet_jetstream::connect(&config.nats).await?;
        let stream = StreamOfJournal::on_client(&client, &config.nats, &config.stream);
        let (removes_consumed, can_refill, after) = match stream.state().await {
            Ok(state) => {
                let tail =
                    waljet_jetstream::read_tail(&client, &config.nats, &state.name, &config.stream.subject_space);
                (
                    state.removes_consumed,
                    can_refill(&journal, &head, &stream, waljet_job::now()).await?,
                    tail.await?.sequence,
                )
            }
            // A new stream with the same name gets the settings of the lost one.
            Err(fault) if fault.code == STREAM_MISSING => {
                (!is_renamed && waljet_jetstream::removes_consumed(&head.settings), !head.is_record_only, 0)
            }
            Err(fault) => return Err(fault),
        };
        if removes_consumed {
            return Ok(Restore::Undecidable(consumed_or_lost(&journal, &head, &config.stream.stream).await?));
        }
        Ok(if can_refill || is_renamed { Restore::Refill } else { Restore::Republish { after } })
    })
}

/// Counts the lost messages after the sequence `after` that were not this relay's events, as far as the journal knows.
pub fn foreign_messages(config: &RelayOptions, after: u64) -> Call<'_, Result<u64, Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None) else { return Ok(0) };
        let Some(head) = usable_head(&journal).await?.filter(|head| !head.is_record_only) else { return Ok(0) };
        restore::count_foreign(&journal, &head, after).await
    })
}

/// Returns the first sequence that the journal covers; 1 without a journal.
pub fn floor(config: &RelayOptions) -> Call<'_, Result<u64, Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None) else { return Ok(1) };
        Ok(usable_head(&journal).await?.map_or(1, |head| head.floor))
    })
}

/// Returns whether the stream was recreated since the checkpoint was saved.
pub fn is_stream_replaced(config: &RelayOptions) -> Call<'_, Result<bool, Fault>> {
    Box::pin(async move {
        let Some(known) = checkpoint::load(config).await?.and_then(|stored| stored.stream) else { return Ok(false) };
        Ok(stream_state(config).await?.created != known.created)
    })
}

/// Counts the journal's events that a repair would publish again at new sequences. `history` is that of the database,
/// or `None` if the stream is about to be replaced.
pub(crate) async fn count_lost_events(
    config: &RelayOptions,
    (journal, head): (&dyn Journal, &Head),
    history: Option<History>,
) -> Result<u64, Fault> {
    let mut stored = IdSet::default();
    if let Some(history) = history {
        let (client, stream) = (waljet_jetstream::connect(&config.nats).await?, &config.stream);
        let from = Position { history, commit_lsn: Lsn::ZERO, ordinal: 0 };
        stored =
            waljet_jetstream::ids_since(&client, &config.nats, (&stream.stream, &stream.subject_space), &from).await?;
    }
    let mut reader = JournalReader::new(journal, None, head.floor..=head.end);
    let mut lost = 0;
    let mut has_reached_stream = false;
    while let Some(entries) = reader.next_entries().await? {
        for entry in entries.iter().filter(|entry| !entry.id.is_empty() && !head.is_deleted(entry.sequence)) {
            if !stored.contains(&IdDigest::of(&entry.id)) {
                lost += 1;
            } else if !has_reached_stream {
                // This is the oldest event that the stream still has. The ones before it were removed by the
                // stream's limits, not lost, so start counting again.
                lost = 0;
                has_reached_stream = true;
            }
        }
    }
    Ok(lost)
}

/// Returns a fault if the stream lacks its newest events although its last sequence looks right. `recorded_mark` is
/// the stream's state according to the checkpoint, and `current_mark` is its state now.
pub(crate) async fn detect_lost_tail(
    config: &RelayOptions,
    recorded_mark: &StreamMark,
    current_mark: &StreamMark,
) -> Result<Option<Fault>, Fault> {
    let Some(table) = table(config, None).filter(|_| !config.has_own_broker) else { return Ok(None) };
    let client = waljet_jetstream::connect(&config.nats).await?;
    let stream = StreamOfJournal::on_client(&client, &config.nats, &config.stream);
    restore::lost_end(&table, &stream, (Some(recorded_mark), current_mark.event), waljet_job::now()).await
}
