//! `./bench --search`: how fast `waljet trace --aggregate` is among a million events, and what an index costs.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::StreamExt;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Client;
use waljet_testbed::{Pair, Program, ProgramOptions, Rig, connect};

use crate::contestant::Contestant;
use crate::{meter, shrink};

const USAGE: &str = "\
usage: ./bench --search [--shrink N]

  --shrink N  divides the number of events";

const LIMIT: Duration = Duration::from_secs(600);
const ROUNDS: usize = 3;

/// Each order has so many events, which are spread over the whole stream.
const OF_AN_ORDER: u32 = 5;
/// So many rows are committed together.
const BATCH: u32 = 1000;

const INDEX: &str = "CREATE INDEX by_aggregate ON outbox (aggregate_id)";

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let mut events = 1_000_000;
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--bench" => {}
            "--shrink" => events /= shrink(&args.next().context("--shrink wants a value")?)?,
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is no option\n{USAGE}"),
        }
    }
    let contestant = Contestant::Waljet("auto");
    let mut rig = contestant.rig_with(contestant.rig_options(&Pair::newest()?)?).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let (client, orders) = (connect(&rig.postgres.url()).await?, events / OF_AN_ORDER);
    for first in (0..events).step_by(BATCH as usize) {
        client.batch_execute(&insert(&format!("n % {orders}"), first, BATCH.min(events - first))).await?;
    }
    client.batch_execute("VACUUM ANALYZE outbox").await?;
    rig.settle(LIMIT).await?;

    let idle = waits_until(&rig, &client, sleep(Duration::from_secs(2))).await?.1;
    println!("{events} events; without a search, another one reaches the stream after {idle}");
    measure(&rig, &client, "with their rows").await?;
    client.batch_execute(INDEX).await?;
    measure(&rig, &client, "with an index").await?;
    let replace = "ALTER TABLE outbox RENAME TO kept; CREATE TABLE outbox (LIKE kept INCLUDING ALL);
        ALTER PUBLICATION waljet ADD TABLE outbox";
    client.batch_execute(replace).await?;
    // The relay now checks that the change of the publication has skipped no row. That is no cost of a search.
    let replaced = waits_until(&rig, &client, sleep(Duration::from_secs(5))).await?.1;
    println!("after the table was replaced, another event reaches the stream after {replaced}");
    rig.ready().await?;
    measure(&rig, &client, "without their rows").await?;
    rig.relay()?.terminate(LIMIT)?;
    client.batch_execute("DROP TABLE outbox; ALTER TABLE kept RENAME TO outbox; DROP INDEX by_aggregate").await?;
    cost_of_the_index(&client, events / 50).await
}

/// Returns the statement for some rows. `order` is an expression of their number `n`.
fn insert(order: &str, first: u32, rows: u32) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', {order}, 'changed', jsonb_build_object('n', n, 'text', repeat('x', 200))
         FROM generate_series({first}, {first} + {rows} - 1) n"
    )
}

async fn measure(rig: &Rig, client: &Client, name: &str) -> Result<()> {
    for _ in 0..ROUNDS {
        let (found, waits) = waits_until(rig, client, search(rig)).await?;
        let (seconds, memory) = found?;
        println!("an order's events {name}: {seconds:.1} s, {memory:.0} MiB; another event meanwhile: {waits}");
    }
    Ok(())
}

/// Runs the command, checks its result, and returns its seconds and its most memory in MiB.
async fn search(rig: &Rig) -> Result<(f64, f64)> {
    let (log, start) = (rig.log_path().with_file_name("trace.log"), Instant::now());
    std::fs::write(&log, "")?;
    let mut command = Program::start(ProgramOptions { log, ..rig.program_options(&["trace", "order/42", "--json"]) })?;
    let mut memory = 0.0;
    while command.ended()?.is_none() {
        memory = meter::peak_memory(command.pid()).unwrap_or(memory);
        sleep(Duration::from_millis(10)).await;
    }
    let (seconds, printed) = (start.elapsed().as_secs_f64(), command.log());
    // The lines with the progress come first.
    let listing: Value = serde_json::from_str(&printed[printed.find('{').unwrap_or_default()..])?;
    let stored = listing["events"].as_array().into_iter().flatten().filter(|event| event["state"] == "stored");
    ensure!(stored.count() == OF_AN_ORDER as usize, "not all events were found: {printed}");
    Ok((seconds, memory))
}

/// Commits one event after the other while some work goes on, and says how long they take to reach the stream.
async fn waits_until<T>(rig: &Rig, client: &Client, work: impl Future<Output = T>) -> Result<(T, String)> {
    let mut others = async_nats::connect(rig.nats.url()).await?.subscribe("outbox.other.>").await?;
    let (mut work, mut waits) = (Box::pin(work), Vec::new());
    let result = loop {
        let sent = Instant::now();
        let other = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('other', '1', 'changed')";
        client.batch_execute(other).await?;
        timeout(LIMIT, others.next()).await.context("wait for another event")?;
        waits.push(sent.elapsed().as_secs_f64() * 1000.0);
        if let Ok(result) = timeout(Duration::from_millis(20), &mut work).await {
            break result;
        }
    };
    waits.sort_by(f64::total_cmp);
    Ok((result, format!("{:.1} ms (median), at most {:.0} ms", waits[waits.len() / 2], waits[waits.len() - 1])))
}

/// Inserts rows of random orders one by one, without waiting for the disk, and measures the server's process.
async fn cost_of_the_index(client: &Client, rows: u32) -> Result<()> {
    let pid: u32 = client.query_one("SELECT pg_backend_pid()::oid", &[]).await?.try_get(0)?;
    let one = insert("(random() * 1000000)::integer", 0, 1);
    client.batch_execute("SET synchronous_commit = off").await?;
    for _ in 0..ROUNDS {
        for (name, change) in [("without", "DROP INDEX IF EXISTS by_aggregate"), ("with", INDEX)] {
            client.batch_execute(change).await?;
            let before = meter::ran(pid)?;
            client
                .batch_execute(&format!("DO $$ BEGIN FOR i IN 1..{rows} LOOP {one}; COMMIT; END LOOP; END $$"))
                .await?;
            println!(
                "an insert {name} the index: {:.1} µs of CPU",
                (meter::ran(pid)? - before) * 1e6 / f64::from(rows)
            );
        }
    }
    let size: String = client.query_one("SELECT pg_size_pretty(pg_relation_size('by_aggregate'))", &[]).await?.get(0);
    println!("the index takes {size}");
    Ok(())
}
