//! Queries about the database's WAL history, which detect a restore. None of them needs access to the outbox.

use waljet_event::Position;
use waljet_fault::Fault;

use super::database::WebhookDatabase;
use super::rows::ChangeId;

impl WebhookDatabase {
    /// Returns whether an event came from this cluster but lies beyond the end of its WAL, which proves a restore.
    pub(crate) async fn ends_before(&self, event: &Position) -> Result<bool, Fault> {
        let condition = format!("pg_current_wal_insert_lsn() < '{}'", event.commit_lsn);
        self.run("read the end of the WAL", &of_cluster(event, &condition)).await
    }

    /// Returns whether the server has replayed the commit of an event: as a standby, or after a crash.
    ///
    /// The replay position stays fixed while the server writes new WAL. A restart resets it.
    pub(crate) async fn has_replayed(&self, event: &Position) -> Result<bool, Fault> {
        // `pg_current_wal_lsn()` is called so that the query fails on servers that reject it. There, a polling relay
        // makes up the positions of events, so comparing them with the WAL would prove nothing.
        let lsn = event.commit_lsn;
        let condition = format!("'{lsn}' < pg_last_wal_replay_lsn() AND '{lsn}' < pg_current_wal_lsn()");
        self.run("read the end of the replayed WAL", &of_cluster(event, &condition)).await
    }

    /// Returns whether this change of a target waits to be applied.
    pub(crate) async fn has_change(&self, ChangeId { number, xid }: ChangeId) -> Result<bool, Fault> {
        let sql = format!("SELECT 1 FROM waljet.target_change WHERE number = {number} AND xmin::text = '{xid}'");
        self.run("look for a change of a target", &sql).await
    }
}

/// Makes a query that has a row if the event is of this cluster, and the condition holds.
fn of_cluster(event: &Position, condition: &str) -> String {
    let system = event.history.system_id.cast_signed();
    format!("SELECT 1 FROM pg_control_system() WHERE system_identifier = {system} AND {condition}")
}
