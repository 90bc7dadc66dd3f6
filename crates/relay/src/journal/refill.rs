//! One try of a refill, while no other relay publishes.

use waljet_fault::{Action, Fault};
use waljet_jetstream::{JetStreamSink, LaneOptions, Matching, ModeChoice, StreamOfJournal};
use waljet_job::now;
use waljet_pipeline::error::SLOT_ACTIVE;
use waljet_pipeline::journal::{Consent, Head, JournaledStream, Obstacle, Progress, Refill, can_refill};
use waljet_pipeline::{Checkpoint, log_fault};
use waljet_postgres::JournalTable;

use super::cache::cache;
use super::originals::Outbox;
use super::{covers_stream, table, usable_head};
use crate::broker::Broker;
use crate::catch_up::owner::Owner;
use crate::durables::restore::ConsumerRestore;
use crate::process_state::ProcessState;
use crate::source::is_read;
use crate::takeover::stream_state;
use crate::{RelayOptions, checkpoint};

/// Stores the messages again that the stream has lost: at their old sequences if possible, or else at new ones.
///
/// # Errors
///
/// A fault of a server, or [`SLOT_ACTIVE`] if another relay repairs the stream, or has done so.
pub(crate) async fn refill(
    config: &RelayOptions,
    consent: Consent,
    process: &ProcessState,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<Result<(), Obstacle>, Fault> {
    let Some(journal) = table(config, None) else { return Ok(Err(Obstacle::NoJournal)) };
    let Some(head) = usable_head(&journal).await? else { return Ok(Err(Obstacle::NoJournal)) };
    let owner = Box::pin(Owner::take(config)).await?;
    let repair = async {
        let Some(stored) = checkpoint::load(config).await? else { return Ok(Err(Obstacle::NoJournal)) };
        // The lock of a slot does not keep a relay from publishing. Only a stored gap does.
        if stored.gap.is_none() && !config.polls() && is_read(config).await? {
            return Err(Fault::new(SLOT_ACTIVE, "another relay reads the slot"));
        }
        let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), config.lane);
        let stream = sink.stream_of_journal();
        let stream = if config.has_own_broker { stream.of_built_in_server() } else { stream };
        let mut refill =
            Refill { journal: &journal, stream: &stream, sink, originals: Outbox::new(config), cache: cache(config) };
        let broker = Broker::new(config, owner.claim());
        let consumers = Box::pin(place_consumers(config, (&journal, &head), &stored, consent)).await?;
        let placed_at = now();
        let refilled = refill.repair((&broker, &stored), (consent, now()), on_progress).await;
        match consumers {
            // The next attempt continues the refill.
            _ if refilled.as_ref().is_err_and(|fault| fault.action == Action::Retry) => {}
            Some(mut consumers) if matches!(refilled, Ok(Ok(_) | Err(Obstacle::DeadLettersAreLost))) => {
                // A journal with missing pages can still be enough, if their messages have expired.
                if !consumers.is_placed() {
                    Box::pin(consumers.place()).await?;
                }
                if consumers.finish() {
                    process.note_consumers_restored(placed_at);
                }
            }
            // Without consent, the relay stops here, and no sequence goes to another event.
            Some(consumers) if consent != Consent::None => {
                Box::pin(consumers.abandon(&stream_state(config).await?)).await?;
            }
            _ => {}
        }
        let repaired = match refilled? {
            Err(obstacle) if obstacle.allows_new_sequences() => {
                let lane = LaneOptions { mode: ModeChoice::Serial, matching: Matching::Id, ..config.lane };
                let sink = JetStreamSink::new(config.nats.clone(), config.stream.clone(), lane);
                // The other sink stays open, since `stream` uses its connection.
                let (journal, stream, originals) = (&journal, &stream, Outbox::new(config));
                let mut again = Refill { journal, stream, sink, originals, cache: None };
                Box::pin(again.republish((&broker, &stored), (obstacle, consent, now()), on_progress)).await?
            }
            repaired => repaired.map(drop),
        };
        if repaired.is_ok()
            && !config.has_own_broker
            && stream
                .state()
                .await
                .is_ok_and(|state| stored.stream.as_ref().is_some_and(|lost| lost.created != state.created))
            && let Err(fault) = stream.finish_settings(&head.settings).await
        {
            log_fault!(warn, fault, "the stream lacks settings that it had");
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

/// Restores the durable consumers if the stream replaces a lost one, and is about to get its old sequences back.
async fn place_consumers<'a>(
    config: &'a RelayOptions,
    (journal, head): (&JournalTable, &Head),
    checkpoint: &Checkpoint,
    consent: Consent,
) -> Result<Option<ConsumerRestore<'a>>, Fault> {
    let client = waljet_jetstream::connect(&config.nats).await?;
    let stream = StreamOfJournal::on_client(&client, &config.nats, &config.stream);
    let state = stream.state().await?;
    let is_replaced = checkpoint.stream.as_ref().is_some_and(|lost| lost.created != state.created);
    // Without consent, a refill only continues one that was interrupted.
    if !is_replaced || consent == Consent::None && state.first > state.last {
        return Ok(None);
    }
    let Some(mut consumers) = ConsumerRestore::prepare(config).await? else { return Ok(None) };
    if covers_stream(config).await? && can_refill(journal, head, &stream).await? {
        consumers.place().await?;
    }
    Ok(Some(consumers))
}
