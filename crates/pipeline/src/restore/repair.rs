//! Repairs a stream that has lost messages. It runs a *refill*, which restores them at their old sequences from the
//! outbox and the journal of published events. Then it checks that nothing is missing any more, and updates the
//! checkpoint (the relay's saved position) so that the relay can resume.

use tracing::{info, warn};
use waljet_event::Timestamp;
use waljet_fault::{Fault, counted};

use super::refill::{RefillOptions, Refilled};
use super::{Refill, RefillBlockReason, RefillPolicy, RefillProgress};
use crate::diagnosis::{BrokerComparison, Cause};
use crate::error::{REFILL, STREAM_WENT_BACK};
use crate::journal::{JournalChange, Originals};
use crate::{BrokerView, Checkpoint, DeadLetters, Sink, StreamMark};

impl<K: Sink, O: Originals> Refill<'_, K, O> {
    /// Refills the stream of a checkpoint, so that a relay finds no loss in it afterwards. No other relay may publish
    /// meanwhile. The inner result is the number of lost events that have no row any more, or the reason why the
    /// refill is not possible.
    ///
    /// # Errors
    ///
    /// A fault of a server, or the stream has lost messages again. The repair can then be repeated.
    pub async fn repair(
        &mut self,
        (broker, checkpoint): (&impl BrokerView, &Checkpoint),
        (policy, now): (RefillPolicy, Timestamp),
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<Result<u64, RefillBlockReason>, Fault> {
        let dead_letters = broker.dead_letters();
        // If the dead letters are in NATS, they may be lost, too. A catch-up from the tables follows then.
        let lost_dead_letters = dead_letters.went_back().await?;
        let published = if lost_dead_letters { None } else { dead_letters.published().await? };
        let last_known = StreamMark::latest(checkpoint.stream.as_ref(), published.as_ref());
        let confirmed = last_known.as_ref().map_or(0, |mark| mark.last_sequence);
        let refilled = match self.run(RefillOptions { confirmed, policy, stands_by: false, now }, on_progress).await? {
            Ok(refilled) => refilled,
            Err(block_reason) => return Ok(Err(block_reason)),
        };
        report(&refilled);
        // The stream may have been recreated, so the old marks get its new creation time.
        let with_new_creation_time = |mark| StreamMark { created: refilled.created.clone(), ..mark };
        if lost_dead_letters {
            return Ok(Err(RefillBlockReason::DeadLettersAreLost));
        }
        let BrokerComparison { now: stream, loss, .. } =
            BrokerComparison::of(broker, last_known.map(with_new_creation_time).as_ref()).await?;
        if loss.is_some() {
            // The stream still differs from its last known state. If the refill changed it, or it has shrunk or been
            // recreated since, it has lost messages again. Otherwise other messages occupy the sequences.
            let has_gone_back = stream.created != refilled.created || stream.last_sequence < confirmed;
            if refilled.has_changed || has_gone_back {
                return Err(Fault::new(
                    REFILL,
                    "the stream lost messages during the refill, while the relay was restoring earlier losses",
                ));
            }
            return Ok(Err(RefillBlockReason::SequencesAreUsed));
        }
        if let Some(published) = published {
            dead_letters.set_published(&with_new_creation_time(published)).await?;
        }
        let closed_gap = checkpoint.gap.clone().filter(|_| checkpoint.has_gap(Cause::StreamWentBack));
        self.journal.change(JournalChange::Refilled { created: refilled.created, closed_gap }).await?;
        Ok(Ok(refilled.without_row))
    }
}

/// Logs the result of a refill.
fn report(refilled: &Refilled) {
    let Refilled { ref stream, events, missing, different, .. } = *refilled;
    if events > 0 {
        info!(
            stream,
            events,
            "the stream is refilled: it has {} again, at the old sequences",
            counted(events, "event")
        );
    } else if refilled.has_changed && missing == 0 {
        // For example, the journal had planned a sequence for an event, and the stream has rejected that event.
        info!(stream, "the stream was compared with its journal: no event has to be restored");
    }
    if missing > 0 {
        warn!(
            code = %STREAM_WENT_BACK, stream, not_restored = missing,
            "{} cannot be restored, and their sequences stay empty: their rows were deleted, or \
             they never had one. Readers that had not passed them stop", counted(missing, "lost message")
        );
    }
    if different > 0 {
        warn!(
            code = %REFILL, stream, different,
            "{different} refilled messages have a different subject or different headers than before: the route \
             settings, the header settings or their rows have changed"
        );
    }
}
