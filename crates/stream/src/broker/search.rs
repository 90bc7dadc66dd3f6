//! Finds the position in a stream that corresponds to a time, or to any other ordered condition on its messages.
//!
//! It uses an exponential search backwards from the end, and then a binary search over sequences. A JetStream consumer
//! with a start time is no alternative: its replica may be behind, and the account may not allow consumers.

use waljet_event::SequenceSearch;

use super::Broker;
use crate::refill::is_refilled;
use crate::{Message, Refused, StreamPosition};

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
        end: u64,
        is_before: &(dyn Fn(&Message) -> bool + Sync),
    ) -> Result<StreamPosition, Refused> {
        let mut search = SequenceSearch::new(low.sequence + 1..end).expecting_end();
        while let Some(probe) = search.probe() {
            let found = self.first_id(probe.start).await?;
            let earlier = found.filter(|found| found.position.sequence < probe.end && is_before(found));
            search.narrow(earlier.as_ref().map(|found| found.position.sequence));
            low = earlier.map_or(low, |found| found.position);
        }
        Ok(low)
    }
}
