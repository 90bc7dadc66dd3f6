//! Asks the deliverer to send events again. It acts within a second, or at its next start.

use waljet_fault::Fault;
use waljet_pipeline::dead_letter::HistoryEntry;
use waljet_postgres::sql::quote_literal;

use super::database::json;
use super::dead_letters::noted;
use super::rows::{ResentEvent, TargetRow};
use super::targets::Targets;
use crate::message::short;
use crate::rules::{Sequence, Summary, Time};

/// Each method fails with any fault of the connection or of its statement.
impl Targets {
    /// Lets a target get its events after a sequence again.
    pub async fn resend(&self, TargetRow { id, .. }: &TargetRow, after: u64) -> Result<(), Fault> {
        let sql = format!("INSERT INTO waljet.target_change (target, kind, sequence) VALUES ({id}, 'resend', {after})");
        self.0.run("send the events again", &sql).await.map(drop)
    }

    /// Retries all dead letters of a target, and returns their number.
    pub async fn resend_dead(&self, target: &TargetRow, entry: &HistoryEntry) -> Result<u64, Fault> {
        self.retry(target, "true", entry).await
    }

    /// Retries one dead letter. `false` if the event is none.
    pub(crate) async fn resend_if_dead(
        &self,
        target: &TargetRow,
        sequence: Sequence,
        entry: &HistoryEntry,
    ) -> Result<bool, Fault> {
        Ok(self.retry(target, &format!("sequence = {sequence}"), entry).await? > 0)
    }

    async fn retry(&self, TargetRow { id, .. }: &TargetRow, which: &str, entry: &HistoryEntry) -> Result<u64, Fault> {
        let sql = format!(
            "WITH decided AS (
                UPDATE waljet.target_event SET state = 'retry', crashes = 0, {}
                WHERE target = {id} AND state = 'dead' AND {which} RETURNING sequence),
            announced AS (
                INSERT INTO waljet.target_change (target, kind, sequence)
                SELECT {id}, 'retry', sequence FROM decided ORDER BY sequence)
            SELECT count(*) FROM decided",
            noted(entry)
        );
        Ok(self.0.rows("retry the dead letters", &sql).await?.pop().unwrap_or(0))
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

    /// Returns where an event is that has failed or waits for one that has.
    pub(crate) async fn unfinished(
        &self,
        TargetRow { id, .. }: &TargetRow,
        event_id: &str,
    ) -> Result<Option<(Sequence, Time)>, Fault> {
        let sql = format!(
            "SELECT json_build_array(sequence, stored_at) FROM waljet.target_event
            WHERE target = {id} AND state <> 'discarded' AND event_id = {} LIMIT 1",
            quote_literal(&short(event_id))
        );
        Ok(self.0.rows("look for the event", &sql).await?.pop())
    }
}
