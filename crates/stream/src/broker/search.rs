//! Finds a place by halving. A consumer that starts at a time would not do: its replica may be behind, and an account
//! may allow none.

use super::Broker;
use crate::refill::is_refilled;
use crate::{Message, Refused, StreamPosition};

/// How far from the end a search looks first, and by which factor each further step is longer. Most places that are
/// looked for are recent, and then old messages that are out of order cannot mislead it.
const FIRST_STEP: u64 = 1024;
const STEP_FACTOR: u64 = 8;

impl Broker {
    /// Returns the position after which the messages are that were stored after this one. In a merged stream, earlier
    /// ones may be among them.
    pub async fn position_at(&self, position: StreamPosition) -> Result<StreamPosition, Refused> {
        let info = self.refilled_info(StreamPosition::default()).await?;
        let low = StreamPosition::new(self.beginning(&info).await? - 1, position.stored_at);
        // A refilled message has the time of its origin. In a merged stream, it can follow new events of another origin,
        // which a search by that time would skip.
        let is_before = |message: &Message| {
            message.position.stored_at <= position.stored_at && !(info.is_merged() && is_refilled(message))
        };
        self.with_subjects(">").last_where(low, info.state.last_seq + 1, &is_before).await
    }

    /// Returns the last message between `low` and `end` that `is_before` a place, or else `low`.
    pub(crate) async fn last_where(
        &self,
        mut low: StreamPosition,
        mut end: u64,
        is_before: &(dyn Fn(&Message) -> bool + Sync),
    ) -> Result<StreamPosition, Refused> {
        let mut step = FIRST_STEP;
        while low.sequence + 1 < end {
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
