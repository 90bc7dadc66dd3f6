//! The shop's second consumer, from format 11 on. It was renamed, and the tenant `acme` has used up its daily quota.

use anyhow::{Result, ensure};
use tokio::task::JoinSet;
use tokio_postgres::NoTls;
use waljet_consumer::Database;
use waljet_testbed::Rig;

use super::{Format, Shop};

/// The mails that a tenant gets before it has to wait for a day.
const QUOTA: u32 = 2;

/// With so many further tenants, the dispatcher keeps a log of their quotas.
const OTHER_TENANTS: u32 = 11;

impl Shop {
    /// Lets a new consumer use up the quota with the events so far, and renames it. Its dispatcher is killed.
    pub async fn use_quota_and_rename(&self, rig: &Rig) -> Result<()> {
        let sql = format!(
            "CREATE TABLE mail (event_id text);
            INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
            SELECT 'order', n, 'changed', n, '{{}}' FROM generate_series(1, {OTHER_TENANTS}) n"
        );
        self.client.batch_execute(&sql).await?;
        let mut dispatcher = self.start_dispatcher(rig)?;
        let _worker = start_worker(rig).await?;
        self.until(&format!("(SELECT count(*) FROM mail) = {QUOTA} + {OTHER_TENANTS}")).await?;
        let renamed = rig.waljet(&["consumers", "rename", "mail", "mailing", "--yes"]).await?;
        ensure!(renamed.status.success(), "{}", String::from_utf8_lossy(&renamed.stderr));
        // The dispatcher writes the used quotas shortly after the calls.
        crate::nap(2000).await;
        dispatcher.kill()
    }

    /// Checks that a worker with the former name gets the event of another tenant, but none of the earlier ones of `acme`.
    pub async fn check_quota_and_alias(&self, rig: &Rig) -> Result<()> {
        let _worker = start_worker(rig).await?;
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
            VALUES ('order', 'other', 'changed', 'other', '{}')";
        self.client.batch_execute(sql).await?;
        self.until("EXISTS (SELECT FROM mail JOIN outbox ON id::text = event_id WHERE tenant_id = 'other')").await?;
        let mails = self.client.query("TABLE mail", &[]).await?.len();
        let expected = (QUOTA + OTHER_TENANTS + 1) as usize;
        ensure!(mails == expected, "{mails} mails were sent, expected {expected}");
        Ok(())
    }

    /// Keeps the days since the recording from filling the quota again.
    pub(super) async fn renew_time_of_quota(&self, format: Format) -> Result<()> {
        if format >= Format::Twelve {
            self.client.batch_execute("UPDATE waljet.consumer_wait SET written_at = now()").await?;
        }
        Ok(self.client.batch_execute("UPDATE waljet.consumer_dispatch SET handover_at = now()").await?)
    }
}

/// The worker runs until the result is dropped.
async fn start_worker(rig: &Rig) -> Result<JoinSet<Result<(), waljet_consumer::Error>>> {
    let consumer = waljet_consumer::connect(rig.nats.url(), Database::new(&rig.postgres.url(), NoTls)?).await?;
    let consumer =
        consumer.named("mail").with_old_events().worker_for("order.changed").rate("1/d").burst(QUOTA).per_tenant();
    let mut worker = JoinSet::new();
    worker.spawn(consumer.run(async move |tx, event| {
        tx.execute("INSERT INTO mail VALUES ($1)", &[&event.id()]).await?;
        anyhow::Ok(())
    }));
    Ok(worker)
}
