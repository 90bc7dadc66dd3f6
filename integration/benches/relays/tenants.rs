//! `./bench --tenants`: what 1,000 tables that match a pattern cost, beside one named table.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tokio::time::sleep;
use tokio_postgres::Client;
use waljet_integration::{broker, good, settings, until_true};
use waljet_testbed::{Pair, Rig, STREAM, connect, wait_for};

use crate::contestant::Contestant;
use crate::meter::{Cpu, peak_memory, private_memory, ran};
use crate::report::Spread;
use crate::shrink;
use crate::workload::{Backlog, DRAINS};

const USAGE: &str = "\
usage: ./bench --tenants [--polling] [--rounds N] [--shrink N]

  --polling   the relay polls instead of reading a slot
  --rounds N  how often each is measured; 3
  --shrink N  divides the number of events, and the time for which an idle relay is watched";

const LIMIT: Duration = Duration::from_secs(600);

/// How long an idle relay is watched.
const IDLE: Duration = Duration::from_secs(20);

/// The values of `outbox.table`, and the number of tables.
const LAYOUTS: [(&str, u32); 2] = [("tenant_0.outbox", 1), ("tenant_*.outbox", 1000)];

/// The results of one run, each with its label.
type Figures = Vec<(String, f64)>;

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut source, mut rounds, mut divisor) = ("wal", 3, 1);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
        match arg.as_str() {
            "--bench" => {}
            "--polling" => source = "poll",
            "--rounds" => rounds = value()?.parse().context("--rounds wants a number")?,
            "--shrink" => divisor = shrink(&value()?)?,
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is no option\n{USAGE}"),
        }
    }
    let mut runs: [Vec<Figures>; 2] = Default::default();
    for round in 1..=rounds {
        for (layout, runs) in LAYOUTS.into_iter().zip(&mut runs) {
            eprintln!("round {round}: {}", layout.0);
            runs.push(Box::pin(measure(source, layout, divisor)).await?);
        }
    }
    println!("{:44} {:>12} {:>12}   ratio within a round", "", "1 table", "1,000 tables");
    for (index, (label, _)) in runs[0].first().into_iter().flatten().enumerate() {
        let [one, many] = runs.each_ref().map(|runs| runs.iter().map(|figures| figures[index].1));
        let ratio = Spread::of(many.clone().zip(one.clone()).map(|(many, one)| many / one)).to_ratio();
        println!("{label:44} {:12.2} {:12.2}   {ratio}", Spread::of(one).median, Spread::of(many).median);
    }
    Ok(())
}

async fn measure(source: &str, (table, tenants): (&str, u32), divisor: u32) -> Result<Figures> {
    let mut options = Contestant::DEFAULT.rig_options(&Pair::newest()?)?;
    // The first is PostgreSQL's default, which determines how many tables can be locked at once. Autovacuum would count
    // as the relay's idle load.
    settings(&mut options, &[("max_connections", "100"), ("autovacuum", "off")]);
    let mut rig = Rig::start(options).await?;
    rig.set("postgres.source", source)?;
    rig.set("outbox.table", table)?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute(include_str!("../../../migrations/0001_outbox.up.sql")).await?;
    for n in 0..tenants {
        let sql = format!("CREATE SCHEMA tenant_{n}; CREATE TABLE tenant_{n}.outbox (LIKE outbox INCLUDING ALL)");
        client.batch_execute(&sql).await?;
    }
    client.batch_execute("ANALYZE").await?;

    let mut figures = vec![("init, s".to_owned(), seconds(rig.init()).await?)];
    figures.push(("check, s".to_owned(), seconds(good(&rig)).await?));
    rig.start_relay()?;
    figures.push(("start until ready, s".to_owned(), seconds(rig.ready()).await?));

    let mut memory: f64 = 0.0;
    for backlog in &DRAINS[..2] {
        rig.relay()?.terminate(LIMIT)?;
        let rate = drain(&mut rig, &client, &backlog.shrunk(divisor), tenants).await?;
        figures.push((format!("{}, events/s", backlog.name), rate));
        memory = memory.max(peak_memory(rig.relay()?.pid())?);
    }
    figures.push(("peak memory of the relay, MiB".to_owned(), memory));
    for kind in ["client backend", "walsender"].into_iter().take(if rig.polls() { 1 } else { 2 }) {
        figures.push((format!("private memory of a {kind}, MiB"), largest_session(&client, kind).await?));
    }

    // What the backlog leaves to be done is no idle load.
    let watched = IDLE / divisor;
    sleep(watched / 4).await;
    client.batch_execute("CHECKPOINT").await?;
    let (relay, postgres) = (rig.relay()?.pid(), rig.postgres.pid().context("PostgreSQL runs")?);
    let before = (ran(relay)?, Cpu::of(postgres)?);
    sleep(watched).await;
    let used = [("the relay", ran(relay)? - before.0), ("PostgreSQL", Cpu::of(postgres)?.since(before.1).total())];
    let percent = |seconds: f64| seconds / watched.as_secs_f64() * 100.0;
    figures.extend(used.map(|(who, seconds)| (format!("idle load of {who}, % of a core"), percent(seconds))));
    Ok(figures)
}

async fn seconds<T>(work: impl Future<Output = Result<T>>) -> Result<f64> {
    let start = Instant::now();
    work.await?;
    Ok(start.elapsed().as_secs_f64())
}

/// Writes a backlog and starts a relay. Returns the events per second from the first stored event to the last, because
/// the start is measured by itself.
async fn drain(rig: &mut Rig, client: &Client, backlog: &Backlog, tenants: u32) -> Result<f64> {
    let before = rig.stored().await?;
    // The tenants take turns.
    let choose_table = format!("PERFORM set_config('search_path', 'tenant_' || t % {tenants}, true);");
    backlog.write_with(client, &choose_table).await.context("write the backlog")?;
    client.batch_execute("ANALYZE; CHECKPOINT").await?;
    until_true(rig, "NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'waljet')").await?;
    rig.start_relay()?;
    let all = before + u64::from(backlog.events);
    let is_stored = async || anyhow::Ok(rig.stored().await? >= all);
    wait_for("the backlog to be stored", LIMIT, is_stored).await.with_context(|| rig.log())?;
    let stream = broker(rig).await?.get_stream(STREAM).await?;
    let state = &stream.cached_info().state;
    ensure!(state.messages == all, "{} events are stored, expected {all}", state.messages);
    let first = stream.get_raw_message(before + 1).await?.time;
    Ok(f64::from(backlog.events) / (state.last_timestamp - first).as_seconds_f64())
}

/// Returns the most private memory that one of the relay's sessions of a kind has now, in MiB.
async fn largest_session(client: &Client, kind: &str) -> Result<f64> {
    let sql = "SELECT pid FROM pg_stat_activity WHERE application_name = 'waljet' AND backend_type = $1";
    let sessions = client.query(sql, &[&kind]).await?;
    // A session may have ended since the query.
    let sizes = sessions.iter().filter_map(|row| private_memory(row.get::<_, i32>(0).unsigned_abs()).ok());
    sizes.reduce(f64::max).with_context(|| format!("the relay has no {kind}"))
}
