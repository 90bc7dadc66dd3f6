//! One attempt at a refill: storing the messages that NATS has lost again, while holding the recovery lock or lease.
//! They are rebuilt from the journal (PostgreSQL's index of published events) and the outbox rows.
//!
//! The attempt positions the durable consumers, and stores the messages at their old sequences. If
//! that is impossible, it may publish them at new ones. Finally, a new stream gets the settings of the lost one.
//!
//! The checkpoint is the relay's saved position, and names the stream that the relay last published to. The policy is
//! what the operator allows: with `RefillPolicy::None`, only the newest messages of the same stream are restored.

use tracing::warn;
use waljet_fault::{Action, Fault};
use waljet_jetstream::{ConsumerAdmin, ConsumerRecord, JetStreamSink, ModeChoice, PublisherOptions, StreamOfJournal};
use waljet_job::now;
use waljet_pipeline::diagnosis::Authority;
use waljet_pipeline::error::{REFILL, SLOT_ACTIVE, STREAM_WENT_BACK};
use waljet_pipeline::journal::{Head, JournaledStream, StreamState};
use waljet_pipeline::restore::{
    Refill, RefillBlockReason, RefillPolicy, RefillProgress, Republication, Sequences, can_refill, count_evicted,
};
use waljet_pipeline::{BrokerView, Checkpoint, log_fault};
use waljet_postgres::JournalTable;

use super::cache::cache;
use super::originals::OriginalMessages;
use super::{table, usable_head};
use crate::broker::NatsStreamView;
use crate::catch_up::owner::RecoveryLock;
use crate::durables::restore::ConsumerRestore;
use crate::process_state::{ProcessState, Restored};
use crate::source::is_read;
use crate::{Call, RelayOptions, checkpoint, durables};

/// Stores the lost messages again: at their old sequences if possible, and otherwise at new ones. The inner error says
/// why neither is possible or allowed.
///
/// # Errors
///
/// A fault of a server, or [`SLOT_ACTIVE`] if another relay repairs the stream, or has done so.
pub(crate) async fn refill(
    config: &RelayOptions,
    (authority, may_republish): (Authority, bool),
    process: &ProcessState,
    on_progress: &mut (dyn FnMut(RefillProgress) + Send),
) -> Result<Result<(), RefillBlockReason>, Fault> {
    let Some(journal) = table(config, None) else { return Ok(Err(RefillBlockReason::NoJournal)) };
    let Some(head) = usable_head(&journal).await? else { return Ok(Err(RefillBlockReason::NoJournal)) };
    let policy = match authority {
        _ if config.has_own_broker => RefillPolicy::OwnBroker,
        Authority::Nobody => RefillPolicy::None,
        _ => RefillPolicy::Given,
    };
    let may_repeat = config.has_own_broker || matches!(authority, Authority::Repair | Authority::Operator);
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
        let broker = NatsStreamView::new(config, owner.claim());
        let attempt =
            Attempt { config, policy, may_repeat, process, journal: &journal, broker: &broker, stored: &stored };
        let repaired = match Box::pin(attempt.at_old_sequences(&head, on_progress)).await? {
            Err(block_reason) if may_republish && block_reason.allows_new_sequences() => {
                Box::pin(attempt.at_new_sequences(block_reason, on_progress)).await?
            }
            repaired => repaired,
        };
        if repaired.is_err_and(|reason| reason != RefillBlockReason::DeadLettersAreLost) {
            Box::pin(attempt.leave_to_catch_up()).await?;
        } else if repaired.is_ok() && !config.has_own_broker {
            // If the stream was recreated, it still needs the remaining settings of the lost one.
            let finish = async {
                let stream = StreamOfJournal::connect(&config.nats, &config.stream).await?;
                let is_new = is_replaced(&stored, &stream.state().await?);
                if is_new { stream.finish_settings(&head.settings).await } else { Ok(()) }
            };
            if let Err(fault) = Box::pin(finish).await {
                log_fault!(warn, fault, "the new stream is missing settings that the lost stream had");
            }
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

/// Gives up the lost messages of a stream that also removes consumed ones, and nothing else. A lost slot can then still
/// be repaired. The caller must hold the repair lock.
pub fn accept_lost_messages(config: &RelayOptions) -> Call<'_, Result<(), Fault>> {
    Box::pin(async move {
        let (Some(journal), Some(stored)) = (table(config, None), checkpoint::load(config).await?) else {
            return Ok(());
        };
        journal.note_given_up(&format!("{STREAM_WENT_BACK}-{}", stored.confirmed.lsn), stored.at).await?;
        let owner = Box::pin(RecoveryLock::acquire(config)).await?;
        let broker = NatsStreamView::new(config, owner.claim());
        let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), config.lane);
        let accept = async {
            let stream = StreamOfJournal::connect(&config.nats, &config.stream).await?;
            let originals = OriginalMessages::new(config);
            // Whatever is left of the gap stops the next relay.
            Refill { journal: &journal, stream: &stream, sink, originals, cache: None }
                .give_up_lost((&broker, &stored))
                .await
        };
        let accepted = Box::pin(accept).await;
        owner.release().await;
        accepted.map(drop)
    })
}

/// Returns whether the stream is not the one that the checkpoint refers to, but was created in its place.
fn is_replaced(checkpoint: &Checkpoint, stream: &StreamState) -> bool {
    checkpoint.stream.as_ref().is_some_and(|lost| lost.created != stream.created)
}

/// What the steps of an attempt share.
struct Attempt<'a, B> {
    config: &'a RelayOptions,
    policy: RefillPolicy,
    /// Whether the attempt continues if NATS refuses to position a consumer.
    may_repeat: bool,
    process: &'a ProcessState,
    journal: &'a JournalTable,
    broker: &'a B,
    stored: &'a Checkpoint,
}

impl<B: BrokerView> Attempt<'_, B> {
    /// Positions the durable consumers, and then stores the messages at their old sequences.
    async fn at_old_sequences(
        &self,
        head: &Head,
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<Result<(), RefillBlockReason>, Fault> {
        let Self { config, policy, journal, .. } = *self;
        let record = durables::recorded_if_any(config).await?;
        let mut consumers = Box::pin(self.consumers_to_position(head)).await?;
        if let Some(consumers) = consumers.as_mut().filter(|all| all.sequences() != Sequences::Unknown) {
            Box::pin(self.position(consumers)).await?;
        }
        let positioned_at = now();
        let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), config.lane);
        let stream = sink.stream_of_journal();
        let stream = if config.has_own_broker { stream.of_built_in_server() } else { stream };
        let (originals, cache) = (OriginalMessages::for_repair(config).await?, cache(config, None));
        let mut refill = Refill { journal, stream: &stream, sink, originals, cache };
        if let Some(consumers) = &consumers {
            Box::pin(consumers.fill_for_muted(&mut refill, on_progress)).await?;
        }
        let refilled = refill.repair((self.broker, self.stored), (policy, now()), on_progress).await;
        let is_complete = matches!(refilled, Ok(Ok(_) | Err(RefillBlockReason::DeadLettersAreLost)));
        match consumers {
            // After a temporary fault, leave the consumers as they are: the next attempt continues the refill.
            _ if refilled.as_ref().is_err_and(|fault| fault.action == Action::Retry) => {}
            Some(mut consumers) if is_complete => {
                // The journal lacked pages, but their messages had expired.
                if consumers.sequences() == Sequences::Unknown {
                    consumers.expect_old_sequences();
                    Box::pin(consumers.position()).await?;
                }
                Box::pin(consumers.release()).await?;
                self.process.restored().consumers = Some(consumers.finish());
                self.process.note_consumers_restored(positioned_at);
            }
            // The relay stops, and the positions stay valid.
            Some(consumers) if policy == RefillPolicy::None => Box::pin(consumers.release()).await?,
            Some(consumers) => Box::pin(consumers.abandon()).await?,
            None => {}
        }
        if is_complete && !config.has_own_broker {
            let evicted = Box::pin(count_evicted(journal, &stream, now())).await?;
            // The journal's floor follows the stream's limits with a delay, so a full stream gets a few events more than
            // it had. With the same limits, it removes just these again.
            if evicted > 0 && !Box::pin(is_eviction_harmless(config, record.as_ref())).await {
                warn!(code = %REFILL, evicted, "the stream's limits have removed {evicted} of the restored events");
                self.process.restored().evicted = evicted;
            }
        }
        Ok(refilled?.map(|without_row| self.process.restored().without_row += without_row))
    }

    /// Positions the consumers before the first event is stored.
    async fn position(&self, consumers: &mut ConsumerRestore<'_>) -> Result<(), Fault> {
        consumers.position().await?;
        let Some(refusal) = consumers.refusal().filter(|_| !self.may_repeat) else { return Ok(()) };
        consumers.release().await?;
        Err(refusal)
    }

    /// Returns the consumers that must be in place before a refill.
    async fn consumers_to_position(&self, head: &Head) -> Result<Option<ConsumerRestore<'_>>, Fault> {
        let stream = StreamOfJournal::connect(&self.config.nats, &self.config.stream).await?;
        let state = stream.state().await?;
        // With `RefillPolicy::None`, a new stream is refilled only if an earlier refill was interrupted. An empty stream
        // (`first > last`) shows that none has begun.
        let is_refused =
            self.policy == RefillPolicy::None && is_replaced(self.stored, &state) && state.first > state.last;
        let may_refill = !is_refused && can_refill(self.journal, head, &stream, now()).await?;
        if may_refill || state.removes_consumed { ConsumerRestore::prepare(self.config, true).await } else { Ok(None) }
    }

    /// Parks the durable consumers, publishes the events at new sequences, and moves the consumers there.
    async fn at_new_sequences(
        &self,
        block_reason: RefillBlockReason,
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<Result<(), RefillBlockReason>, Fault> {
        let Self { config, policy, journal, .. } = *self;
        let mut consumers = None;
        if policy != RefillPolicy::None {
            consumers = ConsumerRestore::prepare(config, false).await?;
        }
        if let Some(consumers) = &mut consumers {
            Box::pin(self.position(consumers)).await?;
            Box::pin(consumers.rewind_others()).await?;
        }
        let lane = PublisherOptions { mode: ModeChoice::Serial, ..config.lane };
        let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), lane);
        let stream = StreamOfJournal::connect(&config.nats, &config.stream).await?;
        let mut refill = Refill {
            journal,
            stream: &stream,
            sink,
            originals: OriginalMessages::for_repair(config).await?,
            cache: None,
        };
        let servers = (self.broker, self.stored);
        let done = match Box::pin(refill.republish(servers, (block_reason, policy, now()), on_progress)).await {
            Ok(Ok(done)) => done,
            Ok(Err(block_reason)) => return Ok(Err(block_reason)),
            Err(fault) => {
                if let Some(consumers) = consumers.filter(|_| fault.action != Action::Retry) {
                    Box::pin(consumers.abandon()).await?;
                    self.process.restored().consumers = Some(consumers.finish_without_sequences());
                }
                return Err(fault);
            }
        };
        if let Some(consumers) = &mut consumers {
            Box::pin(consumers.move_to_new_sequences(&done)).await?;
        }
        let finished = Box::pin(refill.finish_republishing(servers, &done)).await?;
        if let Err(fault) = durables::record_once(config).await {
            log_fault!(debug, fault, "the durable consumers have no record until a relay runs");
        }
        let Republication { without_row, not_stored, evicted, out_of_order, .. } = done;
        let dropped_tables = std::mem::take(&mut self.process.restored().dropped_tables);
        *self.process.restored() = Restored {
            without_row,
            not_stored,
            evicted,
            out_of_order,
            dropped_tables,
            consumers: consumers.map(ConsumerRestore::finish),
        };
        Ok(finished)
    }

    /// Makes sure that no consumer skips the events of a catch-up, which get the stream's next sequences.
    async fn leave_to_catch_up(&self) -> Result<(), Fault> {
        if self.policy == RefillPolicy::None {
            return Ok(());
        }
        if let Some(consumers) = ConsumerRestore::prepare(self.config, false).await? {
            consumers.abandon().await?;
            self.process.restored().consumers = Some(consumers.finish_without_sequences());
        }
        Ok(())
    }
}

/// Returns whether the stream is known to keep as much as it did when the consumers were recorded, and still has all
/// that they have not acknowledged.
async fn is_eviction_harmless(config: &RelayOptions, record: Option<&ConsumerRecord>) -> bool {
    let Some(record) = record else { return false };
    let listed = async { ConsumerAdmin::connect(&config.nats, &config.stream.stream).await?.list(0).await };
    let Ok(now) = listed.await else { return false };
    now.record.keeps_as_much_as(record) && record.consumers.values().all(|it| it.ack_floor + 1 >= now.first_sequence)
}
