//! A relay with streaming, and one without it that gives the expected result.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{jetstream_at, rig, settings, sql_on, until_true};
use waljet_testbed::{Nats, NatsOptions, Pair, Program, ProgramOptions, Rig, STREAM, connect};

pub(crate) const ROW: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
                   VALUES ('order', '1', 'changed', '{}', '{\"Origin\": \"test\"}')";
/// More than `logical_decoding_work_mem`, in a table that is not published.
pub(crate) const LARGE: &str = "INSERT INTO elsewhere SELECT repeat('x', 1000) FROM generate_series(1, 100)";
/// Rows that are no events, but count for positions.
pub(crate) const NEIGHBOURS: &str = "INSERT INTO neighbour SELECT generate_series(1, 3)";
pub(crate) const FOREIGN_MESSAGE: &str = "SELECT pg_logical_emit_message(true, 'theirs', 'x')";

pub(crate) const FALLBACK: &str = "reading a large transaction again, without streaming";
const HAS_STREAMED: &str = "SELECT stream_txns > 0 FROM pg_stat_replication_slots WHERE slot_name = 'waljet'";

/// Two relays of one outbox: that of the rig, and one without streaming.
pub(crate) struct Relays {
    plain: Program,
    plain_nats: Nats,
    pub(crate) rig: Rig,
    pub(crate) client: Client,
}

impl Relays {
    /// Starts them, after `schema` has run.
    pub(crate) async fn start(schema: &str) -> Result<Self> {
        Self::start_on(Self::servers().await?, schema).await
    }

    /// Starts the servers, with a PostgreSQL that streams as early as possible.
    pub(crate) async fn servers() -> Result<Rig> {
        let changed = [
            ("logical_decoding_work_mem", "64kB"),
            ("max_prepared_transactions", "9"),
            ("autovacuum", "off"),
            // On a busy machine, a connection that ends inside a block would count as a fallback.
            ("wal_sender_timeout", "2min"),
        ];
        rig(|options| settings(options, &changed)).await
    }

    /// Like [`start`](Self::start), on [`servers`](Self::servers) that the caller has prepared.
    pub(crate) async fn start_on(mut rig: Rig, schema: &str) -> Result<Self> {
        rig.set("outbox.message_prefix", "outbox")?;
        rig.set("checkpoint.interval", "10ms")?;
        let client = connect(&rig.postgres.url()).await?;
        client
            .batch_execute(&format!("CREATE TABLE elsewhere (filler text); CREATE TABLE neighbour (n int); {schema}"))
            .await?;
        rig.init().await?;
        client.batch_execute("ALTER PUBLICATION waljet ADD TABLE neighbour").await?;
        let plain_nats = Nats::start(NatsOptions::new(&Pair::newest()?)).await?;
        let env = [
            ("WALJET_POSTGRES__STREAMING", "false"),
            ("WALJET_POSTGRES__SLOT", "plain"),
            ("WALJET_ADMIN__LISTEN", "off"),
            ("WALJET_NATS__URL", &plain_nats.url()),
        ];
        let init = rig.waljet_with(&env, &["init"]).await?;
        ensure!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
        let plain = Program::start(ProgramOptions {
            env: env.map(|(name, value)| (name.into(), value.into())).into(),
            log: rig.log_path().with_file_name("plain.log"),
            ..rig.program_options(&["run"])
        })?;
        rig.start_relay()?;
        let relays = Self { plain, plain_nats, rig, client };
        relays.catch_up().await?;
        Ok(relays)
    }

    /// Begins a transaction in a new session.
    pub(crate) async fn begin(&self, statements: &str) -> Result<Client> {
        let session = connect(&self.rig.postgres.url()).await?;
        session.batch_execute(&format!("BEGIN; {statements}")).await?;
        Ok(session)
    }

    /// Commits an event, and waits until both relays have confirmed it.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        let insert = format!("{ROW} RETURNING pg_current_wal_insert_lsn()::text");
        let lsn: String = self.client.query_one(&insert, &[]).await?.get(0);
        let confirmed = format!("SELECT bool_and(confirmed_flush_lsn > '{lsn}') FROM pg_replication_slots");
        until_true(&self.rig, &confirmed).await.with_context(|| format!("{}\n{}", self.rig.log(), self.plain.log()))
    }

    pub(crate) fn fallbacks(&self) -> usize {
        self.rig.log().matches(FALLBACK).count()
    }

    /// Checks that both streams have the same messages with the same positions, and returns their number.
    pub(crate) async fn compare(&self) -> Result<usize> {
        self.catch_up().await?;
        let (found, expected) =
            tokio::try_join!(Box::pin(contents(&self.rig.nats)), Box::pin(contents(&self.plain_nats)))?;
        for at in 0..found.len().max(expected.len()) {
            let (found, expected) = (found.get(at), expected.get(at));
            ensure!(found == expected, "message {at} is {found:?}, expected {expected:?}\n{}", self.rig.log());
        }
        let logs = self.rig.log() + &self.plain.log();
        ensure!(!logs.contains("undecodable-message"), "{logs}");
        until_true(&self.rig, HAS_STREAMED).await?;
        let streamed = self.client.query_one(&HAS_STREAMED.replace("'waljet'", "'plain'"), &[]).await?;
        ensure!(!streamed.get::<_, bool>(0), "postgres.streaming = false had no effect");
        Ok(found.len())
    }

    /// Commits a transaction that rolls back a large savepoint, during which another session changes the catalogue.
    /// The server decodes all of it only afterwards.
    pub(crate) async fn alter_during_savepoint(&mut self, alter: &str, then: &str) -> Result<()> {
        self.rig.relay()?.kill()?;
        let session = self.begin("SAVEPOINT s; INSERT INTO elsewhere VALUES ('')").await?;
        sql_on(&self.rig, alter).await?;
        session.batch_execute(&format!("{LARGE}; ROLLBACK TO s; RELEASE s; {then}; COMMIT")).await?;
        self.rig.relay()?.start_again()?;
        self.catch_up().await
    }
}

/// Returns subject, headers and payload of each message.
async fn contents(nats: &Nats) -> Result<Vec<String>> {
    let stream = jetstream_at(&nats.url()).await?.get_stream(STREAM).await?;
    let mut all = Vec::new();
    for sequence in 1..=stream.cached_info().state.last_sequence {
        let message = stream.get_raw_message(sequence).await?;
        let mut headers: Vec<_> = message.headers.iter().map(|(name, values)| format!("{name}: {values:?}")).collect();
        // The other headers of NATS depend on how the messages were sent.
        headers.retain(|header| !header.starts_with("Nats-") || header.starts_with("Nats-Msg-Id"));
        headers.sort();
        all.push(format!("{} {headers:?} {}", message.subject, String::from_utf8_lossy(&message.payload)));
    }
    Ok(all)
}
