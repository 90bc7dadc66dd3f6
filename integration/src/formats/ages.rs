//! A shop before its first start, after it has replaced its poller, after events have expired, and after a restore.

use anyhow::Result;
use waljet_testbed::{Rig, connect};

use super::{Shop, serve_with_built_in_nats, succeeds};
use crate::{LIMIT, keep_database, not_ready, take_database_back};

impl Shop {
    /// Lets a migration create the outbox. It gets two new events, and two rows that were loaded from another database.
    pub async fn make_new_outbox(&self, rig: &Rig) -> Result<()> {
        self.client.batch_execute(&succeeds(rig, "schema").await?).await?;
        for aggregate in ["early", "loaded", "loaded", "early"] {
            self.commit(aggregate).await?;
        }
        let sql = "UPDATE outbox SET created_at = '2020-01-01' WHERE aggregate_id = 'loaded'";
        Ok(self.client.batch_execute(sql).await?)
    }

    /// Replaces a poller, which has sent the events of the aggregate `sent`, and not those of `unsent`.
    pub async fn make_history_of_takeover(&self, rig: &Rig) -> Result<()> {
        self.client.batch_execute(&succeeds(rig, "schema outbox").await?).await?;
        for aggregate in ["sent", "unsent", "sent", "unsent", "sent"] {
            self.commit(aggregate).await?;
        }
        succeeds(rig, "init --with deliver --backfill --where aggregate_id='unsent'").await.map(drop)
    }

    /// Starts `waljet serve` with its built-in NATS server, and lets events expire after a second.
    pub async fn serve_with_expiry(&mut self, rig: &mut Rig) -> Result<()> {
        self.use_serve(rig)?;
        rig.set("retention.keep", "1s")?;
        rig.set("retention.interval", "300ms")?;
        self.start_built_in_serve(rig).await
    }

    /// Leaves only the loaded rows in the outbox, copies of three events for a paused target, and an interrupted walk.
    pub async fn make_history_of_expiry(&mut self, rig: &mut Rig) -> Result<()> {
        self.make_new_outbox(rig).await?;
        self.client.batch_execute("DELETE FROM outbox WHERE aggregate_id = 'early'").await?;
        // The walk notes its progress after 4,096 pages.
        self.add_empty_pages(4200).await?;
        self.leave_rows_unsent(rig).await?;
        self.serve_with_expiry(rig).await?;
        self.commit("expired").await?;
        let have_expired = "(SELECT count(*) FROM outbox) = 2";
        self.until(have_expired).await?;
        self.until("(SELECT walked_at IS NOT NULL FROM waljet.journal)").await?;
        self.add_target("paused", true).await?;
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', 'expired', 'changed', jsonb_build_object('version', n) FROM generate_series(11, 13) n";
        self.client.batch_execute(sql).await?;
        self.until(have_expired).await?;

        // A day later, the next walk begins. The constraint refuses the note that it has ended.
        let sql = "UPDATE waljet.journal SET walked_at = walked_at - interval '25 hours';
            ALTER TABLE waljet.journal ADD CONSTRAINT never_ends CHECK (walked_at < now() - interval '1 day')";
        self.client.batch_execute(sql).await?;
        self.until("(SELECT walked_to > 0 FROM waljet.journal)").await?;
        self.stop().await?;
        Ok(self.client.batch_execute("ALTER TABLE waljet.journal DROP CONSTRAINT never_ends").await?)
    }

    /// Answers the question about the existing rows that the first start of `waljet serve` asks.
    async fn leave_rows_unsent(&mut self, rig: &mut Rig) -> Result<()> {
        self.use_serve(rig)?;
        let mut serve = serve_with_built_in_nats(rig)?;
        not_ready(rig, "existing-rows", LIMIT).await?;
        succeeds(rig, "init --skip-existing").await?;
        serve.terminate(LIMIT).map(drop)
    }

    /// Enlarges the outbox, since only a large table has a daily walk.
    pub async fn add_empty_pages(&self, pages: u32) -> Result<()> {
        let sql = format!(
            "ALTER TABLE outbox SET (fillfactor = 10, vacuum_truncate = false); COMMIT; BEGIN;
            INSERT INTO outbox (aggregate_type, aggregate_id, event_type)
            SELECT 'order', repeat('x', 500), 'changed' FROM generate_series(1, {pages}); ROLLBACK"
        );
        Ok(self.client.batch_execute(&sql).await?)
    }

    /// Restores a backup that lacks the last event of the stream, and runs `waljet repair`.
    pub async fn make_history_of_repair(&mut self, rig: &mut Rig) -> Result<()> {
        rig.init().await?;
        self.add_target("acme", false).await?;
        self.deliver_one(rig, "kept").await?;
        let backup = keep_database(rig).await?;
        self.client = connect(&rig.postgres.url()).await?;
        // The event has to be beyond the end of the WAL also on the server that gets the recording.
        for _ in 0..5 {
            self.client.batch_execute("SELECT pg_switch_wal(); CHECKPOINT").await?;
        }
        self.deliver_one(rig, "lost").await?;
        take_database_back(rig, &backup).await?;
        self.client = connect(&rig.postgres.url()).await?;
        self.client.batch_execute("SET timezone = 'GMT'").await?;
        succeeds(rig, "repair --yes").await.map(drop)
    }

    async fn deliver_one(&self, rig: &mut Rig, aggregate: &str) -> Result<()> {
        rig.start_relay_with(&["run", "--with", "deliver"])?;
        rig.ready().await?;
        self.commit(aggregate).await?;
        self.until("(SELECT count(*) FROM outbox) = (SELECT delivered FROM waljet.target_status)").await?;
        rig.relay()?.terminate(LIMIT).map(drop)
    }

    async fn add_target(&self, name: &str, is_paused: bool) -> Result<()> {
        let sql =
            "INSERT INTO waljet.target (private_types, all_tenants, name, url, paused) VALUES (true, true, $1, $2, $3)";
        Ok(_ = self.client.execute(sql, &[&name, &self.receiver.url(name), &is_paused]).await?)
    }
}
