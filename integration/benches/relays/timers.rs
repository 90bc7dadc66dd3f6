//! `./bench --timers`: how late timers fire, how fast many are moved, and what waiting ones cost.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::StreamExt;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;
use waljet_testbed::{Pair, Rig, connect, wait_for};

use crate::contestant::Contestant;
use crate::{is_asked, meter, shrink};

const USAGE: &str = "\
usage: ./bench --timers [--polling] [--shrink N] [--only PART]...

  --polling    the relay polls, instead of reading a slot
  --shrink N   divides the numbers of timers
  --only PART  steady, together or idle; may be given several times";

const LIMIT: Duration = Duration::from_secs(120);

/// How long an idle relay is watched.
const IDLE: Duration = Duration::from_secs(20);

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut contestant, mut by, mut only) = (Contestant::Waljet("auto"), 1, Vec::new());
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
        match arg.as_str() {
            "--bench" => {}
            "--polling" => contestant = Contestant::PollingWaljet,
            "--shrink" => by = shrink(&value()?)?,
            "--only" => only.push(value()?),
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is no option\n{USAGE}"),
        }
    }
    let mut options = contestant.rig_options(&Pair::newest()?)?;
    options.postgres.settings.push(("track_commit_timestamp".into(), "on".into()));
    let mut rig = contestant.rig_with(options).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let client = connect(&rig.postgres.url()).await?;
    if is_asked(&only, "steady") {
        steady(&client, 2000 / by).await?;
    }
    if is_asked(&only, "together") {
        together(&rig, &client, 100_000 / by).await?;
    }
    if is_asked(&only, "idle") {
        idle(&mut rig, &client, 1_000_000 / by).await?;
    }
    Ok(())
}

/// Sets 200 timers a second. In the second run each is due at once, so the relay cannot know its time beforehand.
async fn steady(client: &Client, timers: u32) -> Result<()> {
    let set = "SELECT waljet.schedule($1 || '.due', $2, at, to_jsonb(at), replace => true)
               FROM (SELECT clock_timestamp() + $3 * interval '1 s' AS at) due";
    let late = "SELECT percentile_disc(ARRAY[0.5, 0.99, 1]) WITHIN GROUP (ORDER BY 1000 * date_part('epoch',
                    pg_xact_commit_timestamp(xmin) - (payload #>> '{}')::timestamptz))
                FROM outbox WHERE aggregate_type = $1";
    for (name, delay) in [("ahead", 2.0), ("at_once", 0.0)] {
        let mut ticks = tokio::time::interval(Duration::from_millis(5));
        for number in 0..timers {
            ticks.tick().await;
            client.execute(set, &[&name, &number.to_string(), &delay]).await?;
        }
        all_fired(client).await?;
        let late: Vec<f64> = client.query_one(late, &[&name]).await?.try_get(0)?;
        println!(
            "{timers} timers, set {delay} s ahead: in the outbox after p50 {:.0} ms, p99 {:.0} ms, at most {:.0} ms",
            late[0], late[1], late[2]
        );
    }
    Ok(())
}

/// While the timers are moved, ordinary events are committed one after the other, and timed until NATS has them.
async fn together(rig: &Rig, client: &Client, timers: u32) -> Result<()> {
    let mut others = async_nats::connect(rig.nats.url()).await?.subscribe("outbox.other.>").await?;
    let before = rig.stored().await?;
    fill(client, "together", timers, "now()").await?;
    let (start, mut waits) = (Instant::now(), Vec::new());
    while rig.stored().await? < before + u64::from(timers) + waits.len() as u64 {
        ensure!(start.elapsed() < LIMIT, "the timers are not published after {LIMIT:?}");
        let sent = Instant::now();
        let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('other', '1', 'changed')";
        client.batch_execute(insert).await?;
        tokio::time::timeout(LIMIT, others.next()).await.context("wait for an ordinary event")?;
        waits.push(sent.elapsed());
        sleep(Duration::from_millis(20)).await;
    }
    let seconds = start.elapsed().as_secs_f64();
    println!(
        "{timers} timers that are due together: in the stream after {seconds:.1} s, {:.0} a second; {} other events \
         waited at most {} ms",
        f64::from(timers) / seconds,
        waits.len(),
        waits.iter().max().map_or(0, Duration::as_millis)
    );
    Ok(())
}

async fn idle(rig: &mut Rig, client: &Client, timers: u32) -> Result<()> {
    fill(client, "idle", timers, "now() + interval '1 day' + n * interval '1 s'").await?;
    // What follows a large insert is not part of being idle.
    client.batch_execute("VACUUM ANALYZE waljet.timer").await?;
    rig.settle(LIMIT).await?;
    sleep(Duration::from_secs(2)).await;
    let sessions = client.query("SELECT pid::oid FROM pg_stat_activity WHERE application_name = 'waljet'", &[]).await?;
    let relay = rig.relay()?.pid();
    let ran =
        || anyhow::Ok([meter::ran(relay)?, sessions.iter().map(|row| meter::ran(row.get(0))).sum::<Result<f64>>()?]);
    let before = ran()?;
    sleep(IDLE).await;
    let after = ran()?;
    let [relay, server] = [0, 1].map(|at| (after[at] - before[at]) / IDLE.as_secs_f64() * 100.0);
    println!("{timers} timers that wait: the relay uses {relay:.2} % of a core, and its sessions {server:.2} %");
    Ok(())
}

/// Writes the rows that `waljet.schedule` would write, in a fraction of its time.
async fn fill(client: &Client, name: &str, timers: u32, due_at: &str) -> Result<()> {
    let sql = format!(
        "INSERT INTO waljet.timer (id, aggregate_type, aggregate_id, event_type, due_at, payload)
         SELECT gen_random_uuid(), '{name}', n::text, 'due', {due_at}, jsonb_build_object('total', n)
         FROM generate_series(1, {timers}) n"
    );
    Ok(client.batch_execute(&sql).await?)
}

async fn all_fired(client: &Client) -> Result<()> {
    let is_empty = async || anyhow::Ok(client.query("SELECT FROM waljet.timer LIMIT 1", &[]).await?.is_empty());
    wait_for("the timers to fire", LIMIT, is_empty).await
}
