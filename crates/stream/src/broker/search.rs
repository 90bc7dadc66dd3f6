//! Finds the position in a stream that corresponds to a time, or to any other ordered condition on its messages.
//!
//! It uses an exponential search backwards from the end, and then a binary search over sequences. A JetStream consumer
//! with a start time is no alternative: its replica may be behind, and the account may not allow consumers.

use super::Broker;
use crate::refill::is_refilled;
use crate::{Message, Refused, StreamPosition};

/// The distance of the first probe from the end, and the factor by which it grows (exponential search). Most searches
/// are for recent positions, so old messages that are out of order cannot mislead them.
const FIRST_STEP: u64 = 1024;
const STEP_FACTOR: u64 = 8;

impl Broker {
    /// Returns a position that precedes all messages stored after `position.stored_at`. In a merged stream (one with
    /// several sources), some earlier messages may follow it too.
    pub async fn position_at(&self, position: StreamPosition) -> Result<StreamPosition, Refused> {
        let info = self.refilled_info(StreamPosition::default()).await?;
        let low = StreamPosition::new(self.beginning(&info).await? - 1, position.stored_at);
        // A refilled message (one that the relay restored after a loss) has its original, old time. In a merged stream,
        // it can follow newer events of another source. Counting it as "before" would make the reader skip those.
        let is_before = |message: &Message| {
            message.position.stored_at <= position.stored_at && !(info.is_merged() && is_refilled(message))
        };
        self.with_subjects(">").last_where(low, info.state.last_seq + 1, &is_before).await
    }

    /// Returns the position of the last message between `low` and `end` for which `is_before` holds, or `low` if there
    /// is none.
    pub(crate) async fn last_where(
        &self,
        mut low: StreamPosition,
        mut end: u64,
        is_before: &(dyn Fn(&Message) -> bool + Sync),
    ) -> Result<StreamPosition, Refused> {
        let mut step = FIRST_STEP;
        while low.sequence + 1 < end {
            // Probe `step` sequences before the end, until that is further back than the middle. Then bisect.
            let middle = low.sequence.midpoint(end).max(end.saturating_sub(step));
            match self.first_id(middle).await? {
                Some(found) if found.position.sequence < end && is_before(&found) => low = found.position,
                _ => end = middle,
            }
            step = step.saturating_mul(STEP_FACTOR);
        }
        Ok(low)
    }
}
