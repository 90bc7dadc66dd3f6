//! One attempt at a refill: storing the messages that NATS has lost again, while holding the recovery lock or lease.
//! They are rebuilt from the journal (PostgreSQL's index of published events) and the outbox rows.
//!
//! The attempt restores the durable consumers of a replaced stream, and stores the messages at their old sequences. If
//! that is impossible, it may publish them at new ones. Finally, a new stream gets the settings of the lost one.
//!
//! The checkpoint is the relay's saved position, and names the stream that the relay last published to. The policy is
//! what the operator allows: with `RefillPolicy::None`, only the newest messages of the same stream are restored.

use waljet_fault::{Action, Fault};
use waljet_jetstream::{JetStreamSink, Matching, ModeChoice, PublisherOptions, StreamOfJournal};
use waljet_job::now;
use waljet_pipeline::error::SLOT_ACTIVE;
use waljet_pipeline::journal::{
    Head, JournaledStream, Refill, RefillBlockReason, RefillPolicy, RefillProgress, StreamState, can_refill,
};
use waljet_pipeline::{Checkpoint, log_fault};
use waljet_postgres::JournalTable;

use super::cache::cache;
use super::originals::OriginalMessages;
use super::{covers_stream, table, usable_head};
use crate::broker::NatsStreamView;
use crate::catch_up::owner::RecoveryLock;
use crate::durables::restore::ConsumerRestore;
use crate::process_state::ProcessState;
use crate::source::is_read;
use crate::takeover::stream_state;
use crate::{RelayOptions, checkpoint};

/// Stores the lost messages again: at their old sequences if possible, and otherwise at new ones. The inner error says
/// why neither is possible or allowed.
///
/// # Errors
///
/// A fault of a server, or [`SLOT_ACTIVE`] if another relay repairs the stream, or has done so.
pub(crate) async fn refill(
    config: &RelayOptions,
    policy: RefillPolicy,
    process: &ProcessState,
    on_progress: &mut (dyn FnMut(RefillProgress) + Send),
) -> Result<Result<(), RefillBlockReason>, Fault> {
    let Some(journal) = table(config, None) else { return Ok(Err(RefillBlockReason::NoJournal)) };
    let Some(head) = usable_head(&journal).await? else { return Ok(Err(RefillBlockReason::NoJournal)) };
    let owner = Box::pin(RecoveryLock::acquire(config)).await?;
    let repair = async {
        let Some(stored) = checkpoint::load(config).await? else { return Ok(Err(RefillBlockReason::NoJournal)) };
        // With a slot, the recovery lock does not stop another relay from publishing. Only a gap (a possible loss of
        // events) that is recorded in the checkpoint does.
        if stored.gap.is_none() && !config.polls() && is_read(config).await? {
            return Err(Fault::new(
                SLOT_ACTIVE,
                "cannot restore the lost messages of the stream while another relay reads the slot",
            ));
        }
        let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), config.lane);
        let stream = sink.stream_of_journal();
        let stream = if config.has_own_broker { stream.of_built_in_server() } else { stream };
        let mut refill = Refill {
            journal: &journal,
            stream: &stream,
            sink,
            originals: OriginalMessages::new(config),
            cache: cache(config),
        };
        let broker = NatsStreamView::new(config, owner.claim());
        // 1. Recreate the durable consumers first, so that none receives a message that it has acknowledged.
        let consumers = Box::pin(restore_consumers(config, (&journal, &head), &stored, policy)).await?;
        let positioned_at = now();
        if let Some(consumers) = &consumers {
            refill.cache = consumers.adapt(refill.cache.take());
        }
        // 2. Store the messages at their old sequences.
        let refilled = refill.repair((&broker, &stored), (policy, now()), on_progress).await;
        // 3. Keep or undo the consumers' positions, depending on the result.
        match consumers {
            // After a temporary fault, leave the consumers as they are: the next attempt continues the refill.
            _ if refilled.as_ref().is_err_and(|fault| fault.action == Action::Retry) => {}
            Some(mut consumers) if matches!(refilled, Ok(Ok(_) | Err(RefillBlockReason::DeadLettersAreLost))) => {
                // The consumers were not positioned in advance if the journal lacked pages. The refill has succeeded
                // anyway (their messages had expired), so position them now.
                if !consumers.has_positioned() {
                    Box::pin(consumers.position_consumers()).await?;
                }
                if consumers.finish() {
                    process.note_consumers_restored(positioned_at);
                }
            }
            // The refill has failed, and a catch-up may now give the lost sequences to other events, so move the
            // consumers back. With `RefillPolicy::None` the relay stops instead, and the positions stay valid.
            Some(consumers) if policy != RefillPolicy::None => {
                Box::pin(consumers.abandon(&stream_state(config).await?)).await?;
            }
            _ => {}
        }
        // 4. If the old sequences are not available, publish the events at new ones.
        let repaired = match refilled? {
            Err(block_reason) if block_reason.allows_new_sequences() => {
                let lane = PublisherOptions { mode: ModeChoice::Serial, matching: Matching::Id, ..config.lane };
                let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), lane);
                // The other sink stays open, since `stream` uses its connection.
                let (journal, stream, originals) = (&journal, &stream, OriginalMessages::new(config));
                let mut republisher = Refill { journal, stream, sink, originals, cache: None };
                Box::pin(republisher.republish((&broker, &stored), (block_reason, policy, now()), on_progress)).await?
            }
            repaired => repaired.map(drop),
        };
        // 5. If the stream was recreated, it still needs the remaining settings of the lost one.
        if repaired.is_ok()
            && !config.has_own_broker
            && stream.state().await.is_ok_and(|state| is_replaced(&stored, &state))
            && let Err(fault) = stream.finish_settings(&head.settings).await
        {
            log_fault!(warn, fault, "the new stream is missing settings that the lost stream had");
        }
        Ok(repaired)
    };
    let repaired = tokio::select! {
        biased;
        fault = owner.lost() => return Err(fault),
        repaired = Box::pin(repair) => repaired,
    };
    owner.release().await;
    repaired
}

/// Returns whether the stream is not the one that the checkpoint refers to, but was created in its place.
fn is_replaced(checkpoint: &Checkpoint, stream: &StreamState) -> bool {
    checkpoint.stream.as_ref().is_some_and(|lost| lost.created != stream.created)
}

/// Restores the durable consumers if the stream replaces a lost one, and is about to get its old sequences back.
async fn restore_consumers<'a>(
    config: &'a RelayOptions,
    (journal, head): (&JournalTable, &Head),
    checkpoint: &Checkpoint,
    policy: RefillPolicy,
) -> Result<Option<ConsumerRestore<'a>>, Fault> {
    let client = waljet_jetstream::connect(&config.nats).await?;
    let stream = StreamOfJournal::on_client(&client, &config.nats, &config.stream);
    let state = stream.state().await?;
    // With `RefillPolicy::None`, a new stream is refilled only if an earlier refill was interrupted. An empty stream
    // (`first > last`) shows that none has begun.
    if !is_replaced(checkpoint, &state) || policy == RefillPolicy::None && state.first > state.last {
        return Ok(None);
    }
    let Some(mut consumers) = ConsumerRestore::prepare(config).await? else { return Ok(None) };
    if covers_stream(config).await? && can_refill(journal, head, &stream).await? {
        consumers.position_consumers().await?;
    }
    Ok(Some(consumers))
}
