//! Follows `docs/reference/staging.md` with each kind of copy, on the NATS server of production.

use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, PrintedFault, broker, copy, newest, run_cli, sql_on};
use waljet_testbed::{Program, Rig, STREAM, connect, wait_for};

use super::production::{Production, with_worker};
use super::{base_backup, holds, ids_up_to, publish, until};
use crate::pages::{Terminal, blocks, commands, prints, run_sql, section};

/// The headings of the sections that these tests follow.
const SETTING_UP: &str = "Staging with `waljet run`";
const RESUMING: &str = "Resuming consumers, targets and timers";

/// Returns a block of code of a section, with the servers of a test.
pub(super) fn example(heading: &str, language: &str, staging: &Rig) -> Result<String> {
    let text = section("docs/reference/staging.md", heading)?;
    let (_, code) = blocks(&text).into_iter().find(|(found, _)| *found == language).context(heading.to_owned())?;
    let server = format!("127.0.0.1:{}", staging.postgres.port());
    Ok(code.replace("staging-db.example:5432", &server).replace(":PASSWORD", "").replace("/shop", "/postgres"))
}

/// A copy after the steps of "Staging with `waljet run`".
struct Staging {
    process: Program,
    terminal: Terminal,
    /// What `waljet copy` has printed.
    printed: String,
    rig: Rig,
}

impl Staging {
    async fn set_up(mut rig: Rig, production: &Production, settings: &[(&str, &str)]) -> Result<Self> {
        let file = example(SETTING_UP, "toml", &rig)?.replace("nats://nats.example:4222", &production.rig.nats.url());
        let mut table = "";
        for line in file.lines().map(str::trim).filter(|line| !line.is_empty()) {
            match line.split_once(" = ") {
                Some((key, value)) => rig.set_raw(&format!("{table}.{key}"), value)?,
                None => table = line.trim_matches(['[', ']']),
            }
        }
        rig.allow_webhooks()?;
        settings.iter().try_for_each(|(key, value)| rig.set(key, value))?;
        // The copy is a day old.
        sql_on(&rig, "UPDATE waljet.timer SET due_at = now()").await?;

        let (mut terminal, steps) = (Terminal::open(&rig)?, commands(&example(SETTING_UP, "sh", &rig)?));
        let [declare, run] = steps.as_slice() else { anyhow::bail!("expected two commands, found {steps:?}") };
        let (code, preview) = terminal.try_run(&declare.replace(" --yes", ""))?;
        ensure!(code == Some(2) && preview.contains("would be paused"), "{preview}");
        ensure!(holds(&rig.postgres.url(), "NOT (SELECT bool_or(paused) FROM waljet.target)").await?);
        let printed = terminal.run(declare)?;
        terminal.run(declare).context("the command can be repeated")?;
        let process = terminal.start(run)?;
        rig.ready().await.with_context(|| process.log())?;
        Ok(Self { process, terminal, printed, rig })
    }

    /// Checks that nothing happens during the pause, and that only the copy's events have effects after it.
    async fn check_pause_and_resume(&mut self, production: &Production) -> Result<()> {
        let Self { rig, terminal, printed, process } = self;
        for resume in ["waljet consumers resume billing", "waljet targets resume NAME", "waljet timers resume"] {
            ensure!(printed.contains(resume), "{printed}");
        }
        let (rig, calls) = (&*rig, Mutex::<Vec<String>>::default());
        let steps = async {
            let add =
                format!("INSERT INTO waljet.target (name, url) VALUES ('new', '{}')", production.endpoint.url("acme"));
            sql_on(rig, &add).await?;
            publish(&production.rig, "paid").await?;
            let first = publish(rig, "created").await?;
            until(rig, "(SELECT count(*) FROM waljet.target_status WHERE state = 'paused' AND waiting = 1) = 3")
                .await?;
            until(rig, "EXISTS (SELECT FROM waljet.consumer_dispatch WHERE workers = 1)").await?;
            let status = run_cli(rig, &["status"]).await?.out;
            ensure!(
                status.contains("2 timers are paused") && status.contains("copy or an operator has paused it"),
                "{status}"
            );
            ensure!(*calls.lock().unwrap() == [""; 0], "a handler has run during the pause");

            let (own, sql) = ("https://hooks.staging.example/acme", example(RESUMING, "sql", rig)?);
            ensure!(sql.contains(own));
            run_sql(&rig.postgres.url(), &sql.replace(own, &production.endpoint.url("own"))).await?;
            let client = connect(&rig.postgres.url()).await?;
            let report = "SELECT id::text FROM waljet.timer WHERE event_type = 'due'";
            let report: String = client.query_one(report, &[]).await?.try_get(0)?;
            commands(&example(RESUMING, "sh", rig)?).iter().try_for_each(|command| terminal.run(command).map(drop))?;
            ids_up_to(&production.rig, "STAGING", &report).await?;
            let set = "SELECT waljet.schedule('order.shipped', '1', now())::text";
            let last: String = client.query_one(set, &[]).await?.try_get(0)?;
            ensure!(ids_up_to(&production.rig, "STAGING", &last).await? == [&*first, &report, &last]);

            let has_effects = async || calls.lock().unwrap().contains(&last) && production.webhooks("own").len() >= 3;
            wait_for("the effects of the copy's events", LIMIT, has_effects).await?;
            ensure!(*calls.lock().unwrap() == [&*first, &last], "the handler got {calls:?}");
            let is_of_copy = |id: &String| [&first, &report, &last].iter().any(|own| id.contains(*own));
            ensure!(production.webhooks("own").iter().all(is_of_copy), "{:?}", production.webhooks("own"));
            anyhow::Ok(())
        };
        Box::pin(with_worker(rig, &production.rig.nats.url(), &calls, steps)).await.with_context(|| process.log())?;
        production.check_customer().await
    }

    /// Checks that a catch-up after the loss of the stream publishes only the copy's rows.
    async fn check_catch_up(&mut self, production: &Production) -> Result<()> {
        self.process.terminate(LIMIT)?;
        broker(&production.rig).await?.delete_stream("STAGING").await?;
        self.terminal.run(&format!("WALJET_POSTGRES__URL={} waljet init", self.rig.postgres.url()))?;
        let last = publish(&self.rig, "paid").await?;
        self.process = self.terminal.start("waljet run --catch-up")?;
        let ids = ids_up_to(&production.rig, "STAGING", &last).await.with_context(|| self.process.log())?;
        ensure!(ids.len() == 4, "the copy has committed 4 events, and its stream has {ids:?}");
        Ok(())
    }

    /// Checks that no hint leads a consumer to a stream of production, and that reading one gives warnings.
    async fn check_stream_of_production(&mut self) -> Result<()> {
        let Self { rig, terminal, .. } = self;
        sql_on(rig, &format!("SELECT waljet.add_consumer('tracking', '{{order.*}}', 'first', 15, '{STREAM}')")).await?;
        let (_, checked) = terminal.try_run("waljet check --with dispatch")?;
        let hint = PrintedFault::find(&checked, "dispatch-stream")?.hint;
        ensure!(hint.starts_with("this database is a copy") && hint.contains("waljet consumers move"), "{hint}");

        terminal.run(&format!("export WALJET_DISPATCH__STREAMS={STREAM}"))?;
        terminal.run("export WALJET_DISPATCH__LISTEN=off")?;
        let (_, checked) = terminal.try_run("waljet check")?;
        ensure!(checked.contains("a stream that the original database uses"), "{checked}");
        let dispatcher = terminal.start("waljet dispatch")?;
        prints(&dispatcher, "a stream of the original database").await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs for backups"]
async fn a_dump_acts_only_on_its_own_events() -> Result<()> {
    let (production, rig) = (Box::pin(Production::start(&[])).await?, newest().await?);
    production.dump_into(&rig).await?;
    let mut staging = Staging::set_up(rig, &production, &[]).await?;
    Box::pin(staging.check_pause_and_resume(&production)).await?;
    staging.check_catch_up(&production).await?;
    staging.check_stream_of_production().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_forgets_what_its_slot_holds_and_what_an_earlier_copy_has_left_in_buckets() -> Result<()> {
    let settings = [("checkpoint.store", "nats"), ("dead_letter.store", "nats")];
    let (mut production, mut rig) = (Box::pin(Production::start(&settings)).await?, newest().await?);
    production.stop()?;
    publish(&production.rig, "unread").await?;
    production.rig.postgres.stop_fast().await?;
    for is_refresh in [false, true] {
        rig.postgres.stop_immediate().await?;
        copy(production.rig.postgres.data_dir(), rig.postgres.data_dir())?;
        rig.postgres.start_again().await?;
        if is_refresh {
            let refused = run_cli(&rig, &["copy", "--yes"]).await?;
            ensure!(refused.code == 1 && refused.err.contains("nats stream rm STAGING"), "{}", refused.err);
            broker(&production.rig).await?.delete_stream("STAGING").await?;
        }
        let mut staging = Staging::set_up(rig, &production, &settings).await?;
        ensure!(staging.printed.contains("waljet dropped"), "{}", staging.printed);
        let dead_letters = async || {
            let listed = run_cli(&staging.rig, &["dead-letters", "list", "--json"]).await?.out;
            anyhow::Ok(serde_json::from_str::<Vec<Value>>(&listed)?.len())
        };
        ensure!(dead_letters().await? == 0);
        let id = publish(&staging.rig, "created").await?;
        ensure!(ids_up_to(&production.rig, "STAGING", &id).await.with_context(|| staging.process.log())? == [&*id]);
        publish(&staging.rig, "two\nlines").await?;
        wait_for("the dead letter", LIMIT, async || dead_letters().await.map(|count| count == 1)).await?;
        staging.process.terminate(LIMIT)?;
        rig = staging.rig;
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs PostgreSQL's programs for backups"]
    async fn a_base_backup_of_a_polled_database_acts_only_on_its_own_events() -> Result<()> {
        let settings = [("postgres.source", "poll")];
        let (production, rig) = (Box::pin(Production::start(&settings)).await?, newest().await?);
        base_backup(&production.rig, &rig).await?;
        let mut staging = Staging::set_up(rig, &production, &settings).await?;
        Box::pin(staging.check_pause_and_resume(&production)).await?;
        staging.check_catch_up(&production).await
    }
}
