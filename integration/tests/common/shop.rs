//! A relay, a dispatcher, and a table of effects. Dispatcher and workers have only the privileges that `init` grants.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, run_cli, sql_on, until_true};
use waljet_testbed::{HttpResponse, PortLease, Program, ProgramOptions, Rig, connect, http_get, wait_for};

pub(crate) const EFFECT: &str = "INSERT INTO effect (aggregate, number) VALUES ($1, $2)";

pub(crate) struct Shop {
    pub(crate) rig: Rig,
    pub(crate) dispatcher: Program,
    pub(crate) port: PortLease,
}

impl Shop {
    pub(crate) async fn open(mut rig: Rig) -> Result<Self> {
        rig.up().await?;
        let objects = "CREATE ROLE billing LOGIN PASSWORD 'secret'; CREATE ROLE dispatcher LOGIN PASSWORD 'secret';
            CREATE TABLE effect (n bigint GENERATED ALWAYS AS IDENTITY, aggregate text, number integer);
            GRANT INSERT ON effect TO billing;
            CREATE TABLE published (aggregate text PRIMARY KEY, events integer)";
        sql_on(&rig, objects).await?;
        let init =
            run_cli(&rig, &["init", "--consumer", "--grant-to", "billing", "--dispatcher", "dispatcher"]).await?;
        ensure!(init.code == 0, "{}", init.err);
        let port = PortLease::take()?;
        let dispatcher = dispatcher(&rig, &format!("127.0.0.1:{}", port.port()))?;
        Ok(Self { rig, dispatcher, port })
    }

    /// Commits the next event of each aggregate, so many times. Its payload is its number in the aggregate.
    pub(crate) async fn publish(&self, event_type: &str, aggregates: &str, times: u32) -> Result<()> {
        let one = format!(
            "WITH next AS (
                INSERT INTO published SELECT a::text, 1 FROM {aggregates} a
                ON CONFLICT (aggregate) DO UPDATE SET events = published.events + 1 RETURNING *)
            INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', aggregate, '{event_type}', to_jsonb(events) FROM next"
        );
        sql_on(&self.rig, &format!("DO $$ BEGIN FOR n IN 1..{times} LOOP {one}; END LOOP; END $$")).await
    }

    /// Waits until a condition of SQL holds.
    pub(crate) async fn until(&self, condition: &str) -> Result<()> {
        until_true(&self.rig, condition).await.with_context(|| self.dispatcher.log())
    }

    /// Waits until each event has an effect, and checks that it has one, in the order of its aggregate.
    pub(crate) async fn check(&self) -> Result<()> {
        self.until("(SELECT count(*) FROM effect) >= (SELECT sum(events) FROM published)").await?;
        let wrong = "SELECT aggregate, numbers::text FROM published FULL JOIN (
                SELECT aggregate, array_agg(number ORDER BY n) AS numbers FROM effect GROUP BY 1) e USING (aggregate)
            WHERE numbers IS DISTINCT FROM ARRAY(SELECT generate_series(1, events))";
        let wrong = connect(&self.rig.postgres.url()).await?.simple_query(wrong).await?;
        let is_row = |message: &_| matches!(message, tokio_postgres::SimpleQueryMessage::Row(_));
        ensure!(!wrong.iter().any(is_row), "{wrong:?}");
        Ok(())
    }

    /// Runs a command that has to succeed, and returns all that it has printed.
    pub(crate) async fn run(&self, args: &[&str]) -> Result<String> {
        self.ends_with(0, args).await
    }

    pub(crate) async fn ends_with(&self, code: i32, args: &[&str]) -> Result<String> {
        let output = run_cli(&self.rig, args).await?;
        ensure!(output.code == code, "{args:?}: {}{}", output.out, output.err);
        Ok(output.out + &output.err)
    }

    pub(crate) fn get(&self, path: &str) -> Result<HttpResponse> {
        http_get(self.port.port(), path)
    }

    /// Waits until the dispatcher's status of a consumer is as wanted.
    pub(crate) async fn until_status(&self, name: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<()> {
        wait_for("the status of the consumer", LIMIT, async || {
            let status: Value = serde_json::from_str(&self.get("/status")?.body)?;
            let mut consumers = status["dispatch"]["consumers"].as_array().into_iter().flatten();
            ensure!(consumers.any(|consumer| consumer["name"] == name && is_wanted(consumer)), "{status}");
            Ok(true)
        })
        .await
    }
}

/// Returns the URL of the database for a role.
pub(crate) fn url(rig: &Rig, role: &str) -> String {
    let url = rig.postgres.url();
    format!("postgres://{role}:secret@{}", url.split_once('@').map_or("", |(_, server)| server))
}

pub(crate) fn dispatcher(rig: &Rig, listen: &str) -> Result<Program> {
    dispatcher_with(rig, listen, &[])
}

/// Starts a dispatcher with further variables. All dispatchers share one log.
pub(crate) fn dispatcher_with(rig: &Rig, listen: &str, more: &[(&str, &str)]) -> Result<Program> {
    let env = [("WALJET_DISPATCH__DATABASES", &*url(rig, "dispatcher")), ("WALJET_DISPATCH__LISTEN", listen)];
    Program::start(ProgramOptions {
        env: env.iter().chain(more).map(|(name, value)| (name.into(), value.into())).collect(),
        log: rig.log_path().with_file_name("dispatch.log"),
        ..rig.program_options(&["dispatch"])
    })
}
