//! A shop with the built-in NATS server of `waljet serve`, from format 12 on. All that lasts is in its database.
//!
//! One backfill is partly done, and another one is requested. The attempts of its target are in a table.

use anyhow::{Context, Result};
use serde_json::Value;
use tokio_postgres::{Client, NoTls};
use waljet_consumer::{Consumer, Database};
use waljet_testbed::{Pair, Program, Rig, connect};

use super::{Shop, succeeds};

/// The events of the first backfill. They are more than it stores at once.
const PAID: u32 = 260;

/// The types that the worker declares only after their events.
pub(super) const LATE_TYPES: [&str; 2] = ["order.paid", "order.sent"];

/// The sequence up to which the first backfill has given its events.
const GIVEN: &str = "(SELECT (backfill ->> 'after')::integer FROM waljet.consumer_type WHERE pattern = 'order.paid')";

impl Shop {
    /// Starts `waljet serve` with its built-in NATS server, and a worker for all types.
    pub async fn start_built_in(&mut self, rig: &mut Rig) -> Result<()> {
        self.serve_without_nats_url(rig).await?;
        self.replace_worker(rig, &LATE_TYPES).await
    }

    /// Makes the history that is recorded, and stops `waljet serve`.
    pub async fn make_built_in_history(&mut self, rig: &mut Rig) -> Result<()> {
        self.serve_without_nats_url(rig).await?;
        self.pass_over_events(rig).await?;
        self.replace_worker(rig, &LATE_TYPES).await?;
        self.until_events_are_skipped().await?;

        let _locker = self.begin_backfill_and_hold_it(rig).await?;
        self.until(&format!("(SELECT count(*) FROM effect) > {GIVEN}")).await?;
        request_backfill(rig, "order.sent").await?;

        self.stop_consumer().await?;
        self.commit("bad").await?;
        self.until("(SELECT count(DISTINCT has_failed) FROM waljet.target_attempt) = 2").await?;
        self.stop().await?;
        // Otherwise `waljet wait` would wait for its service.
        self.client.batch_execute("DELETE FROM waljet.consumer WHERE name = 'other'").await?;
        self.allow_last_batch().await
    }

    /// Waits until the dispatcher reports the skipped events of both late types, and removes the other consumer.
    pub(super) async fn until_events_are_skipped(&self) -> Result<()> {
        self.until("(SELECT count(*) FROM waljet.consumer_type WHERE skipped IS NOT NULL) = 2").await?;
        Ok(self.client.batch_execute("DELETE FROM waljet.consumer_declaration WHERE name = 'other'").await?)
    }

    /// Lets the backfill of `order.paid` store only its first batch. Returns the session that holds it back.
    pub(super) async fn begin_backfill_and_hold_it(&self, rig: &Rig) -> Result<Client> {
        // The constraint refuses the last batch until its backfill is locked. The dispatcher then leaves that alone.
        let limit = format!("ALTER TABLE waljet.consumer_event ADD CONSTRAINT one_batch CHECK (sequence <> {PAID})");
        self.client.batch_execute(&limit).await?;
        request_backfill(rig, "order.paid").await?;
        self.until(&format!("{GIVEN} > 0")).await?;
        let locker = connect(&rig.postgres.url()).await?;
        locker.batch_execute("BEGIN; SELECT FROM waljet.consumer_type WHERE pattern = 'order.paid' FOR SHARE").await?;
        Ok(locker)
    }

    pub(super) async fn allow_last_batch(&self) -> Result<()> {
        Ok(self.client.batch_execute("ALTER TABLE waljet.consumer_event DROP CONSTRAINT one_batch").await?)
    }

    /// Fills a new database with the recording.
    pub async fn restore_built_in(&self) -> Result<()> {
        self.restore_database("built-in").await?;
        // The deliverer removes old attempts, and the recorded ones become older every day.
        let renew = "UPDATE waljet.target_attempt SET at = at + (SELECT now() - max(at) FROM waljet.target_attempt)";
        Ok(self.client.batch_execute(renew).await?)
    }

    /// Starts `waljet serve` with its built-in NATS server, and keeps all events.
    pub async fn serve_without_nats_url(&mut self, rig: &mut Rig) -> Result<()> {
        self.use_serve(rig)?;
        self.start_built_in_serve(rig).await
    }

    pub(super) async fn start_built_in_serve(&mut self, rig: &Rig) -> Result<()> {
        let serve = self.deliverer.insert(serve_with_built_in_nats(rig)?);
        rig.ready().await.with_context(|| serve.log())
    }

    /// Commits events of the late types, and waits until the consumer's position has passed them.
    pub(super) async fn pass_over_events(&mut self, rig: &Rig) -> Result<()> {
        let sql = format!(
            "CREATE TABLE effect (n bigserial, event_id text);
            INSERT INTO waljet.target (private_types, all_tenants, name, url, events) VALUES (true, true, 'acme', '{}', '{{order.changed}}');
            INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', kind, kind, jsonb_build_object('version', n)
            FROM (VALUES ('paid', {PAID}), ('sent', 3)) late (kind, count), generate_series(1, count) n
            ORDER BY kind, n",
            self.receiver.url("acme")
        );
        self.replace_worker(rig, &[]).await?;
        self.until("EXISTS (SELECT FROM waljet.consumer_position)").await?;
        self.client.batch_execute(&sql).await?;
        self.commit("good").await?;
        self.until("(SELECT done_to FROM waljet.consumer_position) = (SELECT count(*) FROM outbox)").await?;
        // The late types get no automatic backfill while another consumer declares them.
        Ok(self.client.batch_execute("SELECT waljet.add_consumer('other', '{order.paid,order.sent}', 'new')").await?)
    }

    async fn replace_worker(&mut self, rig: &Rig, further_types: &[&str]) -> Result<()> {
        self.stop_consumer().await?;
        let worker = worker(rig, further_types).await?;
        self.consumer.spawn(worker.run(async move |tx, event| {
            tx.execute("INSERT INTO effect (event_id) VALUES ($1)", &[&event.id()]).await?;
            anyhow::Ok(())
        }));
        Ok(())
    }
}

/// Removes the NATS server from the configuration, and starts `waljet serve`.
pub fn serve_with_built_in_nats(rig: &Rig) -> Result<Program> {
    let config = std::fs::read_to_string(rig.config())?;
    let lines: Vec<&str> = config.lines().filter(|line| !line.starts_with("nats.")).collect();
    std::fs::write(rig.config(), lines.join("\n"))?;
    let mut options = rig.program_options(&["serve"]);
    let server = Pair::newest()?.nats;
    let folder = server.parent().context("nats-server is in a folder")?;
    options.env.push(("PATH".into(), format!("{}:/usr/bin:/bin", folder.display()).into()));
    options.env.push(("TMPDIR".into(), options.dir.clone().into()));
    Program::start(options)
}

pub(super) fn built_in_url(rig: &Rig) -> Result<String> {
    let settings = std::fs::read(rig.config().with_file_name(".waljet").join("settings.json"))?;
    let settings: Value = serde_json::from_slice(&settings)?;
    Ok(settings["nats_url"].as_str().context("the settings name no NATS server")?.to_owned())
}

pub(super) async fn worker(rig: &Rig, further_types: &[&str]) -> Result<Consumer<Database>> {
    let consumer = waljet_consumer::connect(built_in_url(rig)?, Database::new(&rig.postgres.url(), NoTls)?).await?;
    Ok(further_types.iter().copied().fold(consumer.named("billing").worker_for("order.changed"), Consumer::worker_for))
}

pub(super) async fn request_backfill(rig: &Rig, event_type: &str) -> Result<()> {
    succeeds(rig, &format!("consumers backfill billing {event_type} --yes")).await.map(drop)
}
