//! How large the crate's tables become while one aggregate fails and an open transaction keeps vacuum from removing anything.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep, sleep_until};
use waljet_testbed::connect;

use super::goal;
use super::servers::{KEYS, Running, Servers, consumer};

/// How long the events take with `--long`.
pub(super) const LONG: Duration = Duration::from_secs(30 * 60);
/// The pause between two counts. It is no multiple of the second in which the crate deletes rows.
const SAMPLE: Duration = Duration::from_millis(1300);

const SIZE: &str = r"
    SELECT (SELECT count(*) FROM waljet.consumer_done) + (SELECT count(*) FROM waljet.consumer_event)
            + (SELECT count(*) FROM waljet.consumer) + (SELECT count(*) FROM waljet.consumer_position),
        (SELECT sum(pg_total_relation_size(relid))::bigint FROM pg_stat_user_tables WHERE relname LIKE 'consumer%')";

/// With a duration, the events are spread over it, and the aggregate fails for its first third. Otherwise they come as fast as possible, and
/// it fails all the time. The handler writes nothing and commits do not wait for the disk: a faster consumer has more rows.
pub(super) async fn measure(servers: &Servers, duration: Option<Duration>) -> Result<()> {
    servers.reset().await?;
    let open = connect(&servers.postgres.url()).await?;
    open.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_xact_id()").await?;
    let url = format!("{}?options=-c%20synchronous_commit%3Doff", servers.postgres.url());
    let (mut running, began, events) = (Running::default(), Instant::now(), servers.events);
    let effects = running.effects.clone();
    running.spawn(consumer(&servers.nats.url(), &url).await?.run(async move |_, event| {
        let is_fixed = duration.is_some_and(|duration| began.elapsed() > duration / 3);
        ensure!(is_fixed || event.aggregate_id().as_deref() != Some("0"), "this aggregate fails");
        if let Some(duration) = duration {
            sleep_until(began + duration * effects.get() / events).await;
        }
        effects.add();
        anyhow::Ok(())
    }));
    let expected = if duration.is_some() { events } else { events - events / KEYS };
    let (mut most, mut done) = (0, 0);
    while done < expected {
        running.reaches(done + 1).await?;
        let before = std::mem::replace(&mut done, running.until(expected, SAMPLE).await?);
        most = servers.client.query_one(SIZE, &[]).await?.get::<_, i64>(0).max(most);
        if before / (events / 10) < done / (events / 10) {
            eprintln!("rows: {done} of {events} events");
        }
    }
    let seconds = began.elapsed().as_secs();
    sleep(2 * SAMPLE).await;
    let size = servers.client.query_one(SIZE, &[]).await?;
    let (rows, megabytes) = (size.get::<_, i64>(0), size.get::<_, i64>(1) / 1_000_000);
    let found = format!("{rows} at the end, {most} at most; {megabytes} MB with deleted rows and indexes");
    goal(&format!("rows after {events} events in {seconds} s"), &found, "at most 50000", most.max(rows) <= 50_000);
    Ok(())
}
