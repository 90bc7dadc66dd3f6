//! A service with all that format 2 added: a relay that polls, a consumer with the crate, and targets of webhooks.
//!
//! The consumer and the target `acme` refuse the events of the aggregate `bad`. The target `paused` gets nothing. From
//! format 4 on, the consumer has a worker and a dispatcher. From format 8 on, `waljet serve` can run all parts.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls};
use waljet_consumer::{Database, Rejected};
use waljet_testbed::{PortLease, Program, Received, Receiver, Reply, Rig, STREAM, connect, wait_for};

use super::Format;
use super::history::{Changes, restore_streams};
use crate::LIMIT;
use crate::broker;

/// The service, and the endpoint of its customers.
#[derive(Debug)]
pub struct Shop {
    /// A session of its database.
    pub client: Client,
    format: Format,
    /// The deliverer's admin endpoint.
    pub(super) admin: PortLease,
    pub(super) receiver: Receiver,
    requests: Arc<Mutex<Vec<Received>>>,
    refuses: Arc<AtomicBool>,
    is_served: bool,
    /// The process that delivers, which may be `waljet serve`.
    pub(super) deliverer: Option<Program>,
    dispatcher: Option<Program>,
    /// The dispatcher's admin endpoint.
    pub(super) dispatcher_admin: PortLease,
    pub(super) consumer: JoinSet<Result<(), waljet_consumer::Error>>,
}

impl Shop {
    /// Writes the configuration, and starts the endpoint.
    pub async fn new(rig: &mut Rig, format: Format) -> Result<Self> {
        let (requests, refuses) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(true)));
        let (accepted, refusing, admin) = (Arc::clone(&requests), Arc::clone(&refuses), PortLease::take()?);
        let receiver = Receiver::start(move |request| {
            if request.number("bad") == 1 && refusing.load(Ordering::SeqCst) {
                return Reply::Status(422);
            }
            accepted.lock().unwrap_or_else(PoisonError::into_inner).push(request.clone());
            Reply::Status(200)
        })?;
        rig.allow_webhooks()?;
        std::fs::write(
            rig.config().with_file_name("webhooks.key"),
            "the master key of format 2, which is no secret\n",
        )?;
        for (key, value) in [
            ("postgres.source", "poll"),
            ("deliver.listen", &format!("127.0.0.1:{}", admin.port())),
            ("deliver.retry_initial", "20ms"),
            ("deliver.retry_max", "100ms"),
            // The recorded failures become older every day.
            ("deliver.max_outage", "3650d"),
            // The broker soon forgets the ids, so that only the relay keeps events from being stored twice.
            ("nats.duplicate_window", "100ms"),
        ] {
            rig.set(key, value)?;
        }
        let client = connect(&rig.postgres.url()).await?;
        client.batch_execute("SET timezone = 'GMT'").await?;
        let (deliverer, dispatcher, consumer) = (None, None, JoinSet::new());
        let (is_served, dispatcher_admin) = (false, PortLease::take()?);
        Ok(Self {
            client,
            format,
            admin,
            receiver,
            requests,
            refuses,
            is_served,
            deliverer,
            dispatcher,
            dispatcher_admin,
            consumer,
        })
    }

    /// Lets `waljet serve` install and run all parts.
    pub fn use_serve(&mut self, rig: &mut Rig) -> Result<()> {
        self.is_served = true;
        rig.set("serve.name", "shop")?;
        // The recorded events become older every day.
        rig.set("retention.keep", "3650d")
    }

    /// Starts waljet and the consumer.
    pub async fn start(&mut self, rig: &mut Rig) -> Result<()> {
        self.start_waljet(rig)?;
        rig.ready().await?;
        let consumer = waljet_consumer::connect(rig.nats.url(), Database::new(&rig.postgres.url(), NoTls)?).await?;
        let refuses = Arc::clone(&self.refuses);
        let consumer = if self.format == Format::Two {
            consumer.named("billing").subject("outbox.>")
        } else {
            consumer.named("billing").worker_for("order.*")
        };
        self.consumer.spawn(consumer.run(async move |tx, event| {
            let is_bad = event.aggregate_id().as_deref() == Some("bad");
            ensure!(!(is_bad && refuses.load(Ordering::SeqCst)), Rejected::new("it is bad"));
            // The effect does not depend on the inbox, so that an event which comes twice shows.
            let sql = "INSERT INTO effect (event_id, first_time) VALUES ($1, waljet.first_time('billing', $1::text))";
            tx.execute(sql, &[&event.id()]).await?;
            anyhow::Ok(())
        }));
        Ok(())
    }

    fn start_waljet(&mut self, rig: &mut Rig) -> Result<()> {
        if self.is_served {
            self.deliverer = Some(Program::start(rig.program_options(&["serve"]))?);
            return Ok(());
        }
        rig.start_relay()?;
        self.deliverer = Some(rig.deliverer(&[], &[])?);
        if self.format >= Format::Four {
            self.dispatcher = Some(self.start_dispatcher(rig)?);
        }
        Ok(())
    }

    pub(super) fn start_dispatcher(&self, rig: &Rig) -> Result<Program> {
        let mut dispatcher = rig.program_options(&["dispatch"]);
        let listen = format!("127.0.0.1:{}", self.dispatcher_admin.port());
        dispatcher.env.push(("WALJET_DISPATCH__LISTEN".into(), listen.into()));
        dispatcher.log = rig.config().with_file_name("dispatcher.log");
        Program::start(dispatcher)
    }

    /// Stops deliverer, consumer and dispatcher.
    pub async fn stop(&mut self) -> Result<()> {
        self.stop_consumer().await?;
        self.deliverer.as_mut().context("no deliverer runs")?.terminate(LIMIT).map(drop)
    }

    /// Stops consumer and dispatcher.
    pub async fn stop_consumer(&mut self) -> Result<()> {
        self.consumer.shutdown().await;
        self.dispatcher.take().map(|mut dispatcher| dispatcher.terminate(LIMIT)).transpose().map(drop)
    }

    /// Lets the consumer and the endpoint accept all events from now on.
    pub fn accept_all(&self) {
        self.refuses.store(false, Ordering::SeqCst);
    }

    pub(super) fn refuses(&self) -> bool {
        self.refuses.load(Ordering::SeqCst)
    }

    /// Commits an event.
    pub async fn commit(&self, aggregate: &str) -> Result<()> {
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
            SELECT 'order', $1::text, 'changed', 'acme', jsonb_build_object($1::text, 1, 'version', count(*)) FROM outbox";
        self.client.execute(sql, &[&aggregate]).await?;
        Ok(())
    }

    /// Waits until an expression of SQL is true.
    pub async fn until(&self, condition: &str) -> Result<()> {
        let sql = format!("SELECT WHERE {condition}");
        let waited = wait_for(condition, LIMIT, async || self.client.query_opt(&sql, &[]).await).await;
        waited.map(drop).with_context(|| self.deliverer.as_ref().map(Program::log).unwrap_or_default())
    }

    /// Returns the requests that the endpoint has accepted.
    #[must_use]
    pub fn requests(&self) -> Vec<Received> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the target and the event id of each of them.
    #[must_use]
    pub fn accepted(&self) -> Vec<(String, String)> {
        self.requests().iter().map(|request| (request.path().into(), request.header("webhook-id").into())).collect()
    }

    /// Installs and starts everything. Consumer and `acme` then have a dead letter, and an event that waits for it.
    pub async fn make_history(&mut self, rig: &mut Rig) -> Result<()> {
        if self.is_served {
            self.start(rig).await?;
        } else {
            rig.init().await?;
            ensure!(rig.waljet(&["init", "--consumer"]).await?.status.success(), "waljet init --consumer failed");
        }
        let sql = format!(
            "CREATE TABLE effect (n bigserial, event_id text, first_time boolean);
             INSERT INTO waljet.target (private_types, all_tenants, name, url, paused, signature, body)
             VALUES (true, true, 'acme', '{0}acme', false, 'hmac', 'envelope'),
                (true, true, 'paused', '{0}paused', true, 'ed25519', 'raw');
             UPDATE waljet.target SET secret_version = 2 WHERE name = 'acme'",
            self.receiver.url("")
        );
        self.client.batch_execute(&sql).await?;
        if !self.is_served {
            self.start(rig).await?;
        }
        for aggregate in ["good", "bad", "bad"] {
            self.commit(aggregate).await?;
        }
        // A failure counts only while other events arrive.
        let dead = "SELECT FROM waljet.target_event WHERE state = 'dead' AND head IS NOT NULL";
        wait_for("a dead letter of the target", LIMIT, async || {
            self.commit("good").await?;
            crate::nap(300).await;
            anyhow::Ok(self.client.query_opt(dead, &[]).await?)
        })
        .await?;
        self.until(
            "(SELECT count(*) FROM outbox) - 2 = ALL (SELECT count(*) FROM effect
                 UNION ALL SELECT delivered FROM waljet.target_status WHERE name = 'acme')
             AND (SELECT count(*) FROM waljet.consumer_event) = 2
             AND (SELECT done_to FROM waljet.consumer_position) = (SELECT count(*) FROM outbox)",
        )
        .await
    }

    /// Pauses a type of the consumer, lets an event of that type wait, and sets a timer for a far day.
    pub async fn pause_and_set_timer(&self, rig: &Rig) -> Result<()> {
        let paused = rig.waljet(&["consumers", "pause", "billing", "order.held"]).await?;
        ensure!(paused.status.success(), "{}", String::from_utf8_lossy(&paused.stderr));
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
            VALUES ('order', 'held', 'held', 'acme', '{\"version\": 0}')";
        self.client.batch_execute(sql).await?;
        self.set_timer("later", "2999-01-01").await?;
        self.until(
            "(SELECT count(*) FROM outbox) - 2 = (SELECT delivered FROM waljet.target_status WHERE name = 'acme')",
        )
        .await
    }

    /// Sets a timer for an aggregate that has no other event.
    pub async fn set_timer(&self, aggregate: &str, due: &str) -> Result<()> {
        let sql = "SELECT waljet.schedule('order.overdue', $1, $2::text::timestamptz, '{\"version\": 0}',
            tenant_id => 'acme')";
        Ok(_ = self.client.execute(sql, &[&aggregate, &due]).await?)
    }

    /// Sets a repeating timer whose first time is overdue. Its second time is a century later.
    pub async fn set_schedule(&self) -> Result<()> {
        let sql = "SELECT waljet.schedule_every('order.renewed', 'repeats', '100 years', '{\"version\": 0}',
                starts_at => '2020-01-01 00:00+01', zone => 'Europe/Berlin', tenant_id => 'acme');
            UPDATE waljet.timer SET due_at = starts_at, repeat_at = starts_at WHERE aggregate_id = 'repeats'";
        Ok(self.client.batch_execute(sql).await?)
    }

    /// Returns the values of these servers that stored data refers to: identifiers, and the times of stream and messages.
    pub async fn marks(&self, rig: &Rig) -> Result<Vec<String>> {
        let mut marks = self.identifiers().await?;
        // The previous secret signs for 24 hours from then. In a table that is not filled yet, this is now.
        let rotated = "SELECT coalesce(max(rotated_at), now())::text FROM waljet.target";
        marks.push(self.client.query_one(rotated, &[]).await?.try_get(0)?);
        let stream = broker(rig).await?.get_stream(STREAM).await?;
        let mut times = vec![stream.cached_info().created];
        for sequence in 1..=stream.cached_info().state.last_sequence {
            times.push(stream.get_raw_message(sequence).await?.time);
        }
        let forms = "SELECT ARRAY[($1::bigint - 946684800000000)::text, $1::text, at::text, to_json(at) #>> '{}',
                to_char(at, 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')]
            FROM (SELECT 'epoch'::timestamptz + $1::bigint * interval '1 microsecond' AS at) times";
        for time in times {
            let micros = i64::try_from(time.unix_timestamp_nanos() / 1_000)?;
            marks.extend(self.client.query_one(forms, &[&micros]).await?.try_get::<_, Vec<String>>(0)?);
        }
        Ok(marks)
    }

    /// Returns the marks that do not depend on NATS.
    pub async fn identifiers(&self) -> Result<Vec<String>> {
        let sql = "SELECT system_identifier::text, 'outbox'::regclass::oid::text FROM pg_control_system()";
        let row = self.client.query_one(sql, &[]).await?;
        let mut identifiers =
            vec![row.try_get(0)?, row.try_get(1)?, self.receiver.url("").trim_end_matches('/').to_owned()];
        if self.format >= Format::Eight {
            // By these, `waljet serve` tells its own database from a restored dump. At first, it has only the outbox.
            let sql = "SELECT format('%s/%s', oid, coalesce(to_regclass('waljet.installation'), 'outbox_seq_seq')::oid)
                FROM pg_database WHERE datname = current_database()";
            identifiers.push(self.client.query_one(sql, &[]).await?.try_get(0)?);
        }
        if self.format >= Format::Fourteen {
            // The mark of a new outbox has these, also if the migration has created all tables.
            let sql = "SELECT format('%s/%s', oid, 'outbox_seq_seq'::regclass::oid)
                FROM pg_database WHERE datname = current_database()";
            identifiers.push(self.client.query_one(sql, &[]).await?.try_get(0)?);
        }
        Ok(identifiers)
    }

    /// Fills new servers with what its format left, and returns what the endpoint had accepted by then.
    pub async fn restore(&self, rig: &Rig) -> Result<Vec<(String, String)>> {
        let marks = self.restore_both_servers(rig, "shop").await?;
        if self.format >= Format::Eleven {
            self.renew_time_of_quota(self.format).await?;
        }
        Ok(serde_json::from_value(marks["accepted"].clone())?)
    }

    /// Fills new servers with a folder of the recording, and returns its marks.
    pub async fn restore_both_servers(&self, rig: &Rig, folder: &str) -> Result<Value> {
        let (marks, mut changes) = self.restore_schema(folder).await?;
        restore_streams(rig, &self.format.recorded(&format!("{folder}/streams.jsonl"))?, &mut changes).await?;
        let before: Vec<String> = serde_json::from_value(marks["marks"].clone())?;
        changes.0.extend(before.into_iter().zip(self.marks(rig).await?));
        self.restore_rows(folder, &changes).await?;
        Ok(marks)
    }

    /// Fills a new database with a folder of the recording that has no streams.
    pub async fn restore_database(&self, folder: &str) -> Result<()> {
        let (_, changes) = self.restore_schema(folder).await?;
        self.restore_rows(folder, &changes).await
    }

    /// Creates the tables of a recording. Returns its marks, and the identifiers that replace the recorded ones.
    async fn restore_schema(&self, folder: &str) -> Result<(Value, Changes)> {
        let recorded = |name: &str| self.format.recorded(&format!("{folder}/{name}"));
        // A dump creates functions before the tables that they read.
        self.client.batch_execute("SET check_function_bodies = off").await?;
        let schema = recorded("schema.sql")?;
        self.client.batch_execute(&schema).await.context("create the tables")?;
        let marks: Value = serde_json::from_str(&recorded("marks.json")?)?;
        let before: Vec<String> = serde_json::from_value(marks["marks"].clone())?;
        let changes = Changes(before.into_iter().zip(self.identifiers().await?).collect());
        // The mark of a new outbox has these identifiers, too.
        if let Some(mark) = schema.lines().find(|line| line.starts_with("COMMENT ON SEQUENCE public.outbox_seq_seq")) {
            self.client.batch_execute(&changes.apply(mark)).await?;
        }
        Ok((marks, changes))
    }

    async fn restore_rows(&self, folder: &str, changes: &Changes) -> Result<()> {
        let (old_system, new_system) = changes.0.first().context("no system identifier was recorded")?;
        let rows = self.format.recorded(&format!("{folder}/rows.sql"))?;
        let rows = rows.replace(&as_in_journal(old_system)?, &as_in_journal(new_system)?);
        // Polling stores positions and transaction ids. This server gets past them first, or it would look restored.
        let ahead = "DO $$ BEGIN FOR n IN 1..2000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$";
        self.client.batch_execute(ahead).await?;
        self.client.batch_execute("SELECT pg_switch_wal(); CHECKPOINT").await?;
        self.client.batch_execute(&changes.apply(&rows)).await.context("fill the tables")
    }
}

/// Returns a number as a dump shows it in a page of the journal: the hexadecimal digits of LEB128.
fn as_in_journal(number: &str) -> Result<String> {
    let (mut rest, mut digits) = (number.parse::<u64>()?, String::new());
    while rest >= 0x80 {
        write!(digits, "{:02x}", (rest & 0x7f) | 0x80)?;
        rest >>= 7;
    }
    Ok(format!("{digits}{rest:02x}"))
}
