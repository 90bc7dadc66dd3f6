//! Closes the gap of a stream that has lost messages: refills it, and lets the checkpoint continue with it.

use tracing::{info, warn};
use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::refill::{Refilled, Terms};
use super::{Change, Consent, Obstacle, Originals, Progress, Refill};
use crate::broker_view::Comparison;
use crate::error::{REFILL, STREAM_WENT_BACK};
use crate::{BrokerView, Checkpoint, DeadLetters, Sink, StreamMark};

impl<K: Sink, O: Originals> Refill<'_, K, O> {
    /// Refills the stream of a checkpoint. Afterwards a relay finds no loss in it. No other relay may publish meanwhile.
    /// Returns how many lost messages could not be stored again.
    ///
    /// # Errors
    ///
    /// A fault of a server, or the stream has lost messages again. The repair can then be repeated.
    pub async fn repair(
        &mut self,
        (broker, checkpoint): (&impl BrokerView, &Checkpoint),
        (consent, now): (Consent, Timestamp),
        on_progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<Result<u64, Obstacle>, Fault> {
        let dead_letters = broker.dead_letters();
        // If the dead letters are in the broker, they may be lost, too. A catch-up follows then.
        let lost_dead_letters = dead_letters.went_back().await?;
        let published = if lost_dead_letters { None } else { dead_letters.published().await? };
        let seen = StreamMark::latest(checkpoint.stream.as_ref(), published.as_ref());
        let confirmed = seen.as_ref().map_or(0, |seen| seen.last_sequence);
        let refilled = match self.run(Terms { confirmed, consent, stands_by: false, now }, on_progress).await? {
            Ok(refilled) => refilled,
            Err(obstacle) => return Ok(Err(obstacle)),
        };
        report(&refilled);
        let of_this_stream = |mark| StreamMark { created: refilled.created.clone(), ..mark };
        if lost_dead_letters {
            return Ok(Err(Obstacle::DeadLettersAreLost));
        }
        let Comparison { now: stream, loss, .. } = Comparison::of(broker, seen.map(of_this_stream).as_ref()).await?;
        if loss.is_some() {
            // Even a refill that had nothing to do has seen this stream with the confirmed sequence.
            let has_gone_back = stream.created != refilled.created || stream.last_sequence < confirmed;
            if refilled.has_changed || has_gone_back {
                return Err(Fault::new(REFILL, "the stream lost messages during the refill"));
            }
            return Ok(Err(Obstacle::SequencesAreUsed));
        }
        if let Some(published) = published {
            dead_letters.set_published(&of_this_stream(published)).await?;
        }
        let closed_gap = checkpoint.gap.clone().filter(|_| checkpoint.has_gap(STREAM_WENT_BACK));
        self.journal.change(Change::Refilled { created: refilled.created, closed_gap }).await?;
        Ok(Ok(refilled.missing))
    }
}

fn report(refilled: &Refilled) {
    let Refilled { ref stream, events, missing, different, .. } = *refilled;
    if events > 0 {
        info!(stream, events, "the stream is refilled: {events} events have their sequences again");
    } else if refilled.has_changed && missing == 0 {
        // For example, the journal had planned a sequence for an event, and the stream has refused that event.
        info!(stream, "the stream is compared with its journal: no event has to be stored again");
    }
    if missing > 0 {
        warn!(
            code = %STREAM_WENT_BACK, stream, not_restored = missing,
            "{missing} lost messages cannot be restored, and their sequences stay empty: their rows were deleted, or \
             they never had one. Readers that had not passed them stop"
        );
    }
    if different > 0 {
        warn!(
            code = %REFILL, stream, different,
            "{different} refilled messages have another subject or other headers than before: the settings of routes or \
             headers have changed, or their rows"
        );
    }
}
