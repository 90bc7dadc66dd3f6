//! Asks the deliverer to send events to a target (a webhook endpoint) again, through a row in `waljet.target_change`.
//! It acts within a second, or at its next start.

use waljet_fault::Fault;

use super::database::json;
use super::decisions::has_id;
use super::rows::{ResentEvent, TargetRow};
use super::targets::TargetStore;
use crate::rules::{Sequence, Summary, Time};

/// Each method fails with any fault of the connection or of its statement.
impl TargetStore {
    /// Asks the deliverer to resend a target's events after a sequence.
    pub async fn resend(&self, TargetRow { id, .. }: &TargetRow, after: u64) -> Result<(), Fault> {
        let sql = format!("INSERT INTO waljet.target_change (target, kind, sequence) VALUES ({id}, 'resend', {after})");
        self.0.run("send the events again", &sql).await.map(drop)
    }

    /// Lets a target get one event now, whether it has arrived before or waits for its next try.
    pub(crate) async fn resend_one(&self, TargetRow { id, .. }: &TargetRow, event: &Summary) -> Result<(), Fault> {
        let Summary { sequence, stored_at, event_id, event_type, key, bytes } = event;
        let (event_id, event_type) = (event_id.clone(), event_type.clone());
        let event =
            json(&ResentEvent { stored_at: *stored_at, key: key.to_string(), event_id, event_type, bytes: *bytes });
        let sql = format!(
            "INSERT INTO waljet.target_change (target, kind, sequence, event)
            VALUES ({id}, 'event', {sequence}, {event})"
        );
        self.0.run("send the event again", &sql).await.map(drop)
    }

    /// Returns the sequence and the time of storing of an event that has a row and is not discarded.
    pub(crate) async fn unfinished(
        &self,
        TargetRow { id, .. }: &TargetRow,
        event_id: &str,
    ) -> Result<Option<(Sequence, Time)>, Fault> {
        let sql = format!(
            "SELECT json_build_array(sequence, stored_at) FROM waljet.target_event
            WHERE target = {id} AND state <> 'discarded' AND {} LIMIT 1",
            has_id(event_id)
        );
        Ok(self.0.rows("look for the event", &sql).await?.pop())
    }
}
