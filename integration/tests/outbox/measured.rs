//! What each way to keep the outbox small costs: the size that is left, and how long a producer waits meanwhile.
//!
//! `WALJET_RETENTION_EVENTS=1000000` measures all ways with this many events; by default a few events are only compared with the stream.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::options;
use waljet_testbed::{Durability, JetStream, Pair, Rig, STREAM, connect, stored_ids, wait_for};

/// How long it may take until everything is finished.
const LIMIT: Duration = Duration::from_secs(600);

/// Events of a statement of the load.
const BATCH: u32 = 500;

/// What an emptied table may still take, in bytes, its indexes included.
const SMALL: i64 = 20_000_000;

/// How rows are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// They are kept.
    Kept,
    Delete,
    Partitions,
    /// The producer deletes each in its own transaction.
    AtOnce,
    /// There are none.
    Messages,
}

impl Way {
    /// Makes the PL/pgSQL statements that write one event.
    fn sql(self) -> String {
        let insert = |id: &str, created_at: &str| {
            format!(
                "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload, created_at)
                 VALUES ({id}, 'order', '42', 'paid', jsonb_build_object('filler', repeat('x', 200)), {created_at});"
            )
        };
        match self {
            Self::Kept | Self::Delete => insert("gen_random_uuid()", "now()"),
            Self::Partitions => insert("gen_random_uuid()", "'2020-01-05'"),
            Self::AtOnce => {
                format!(
                    "DECLARE event uuid := gen_random_uuid(); BEGIN {} DELETE FROM outbox WHERE id = event; END;",
                    insert("event", "now()")
                )
            }
            Self::Messages => {
                "PERFORM waljet.emit('order', '42', 'paid', jsonb_build_object('filler', repeat('x', 200)));".to_owned()
            }
        }
    }

    /// How many events a transaction of the load writes. Rows that are deleted at once leave their room to the next transaction only
    /// while they do not fill a page.
    fn together(self) -> u32 {
        if self == Self::AtOnce { 1 } else { 20 }
    }
}

/// The results of one method.
struct Figures {
    /// Bytes of the table and its indexes, at their most and at the end.
    most: i64,
    left: i64,
    /// How long a producer's transaction took: the median, and the 99th percentile.
    median: Duration,
    slowest: Duration,
    seconds: f64,
}

async fn size(client: &Client) -> Result<i64> {
    let sql = "SELECT sum(pg_total_relation_size(c.oid))::bigint FROM pg_class c
               WHERE c.relkind = 'r' AND (c.relname = 'outbox' OR c.oid IN (SELECT relid FROM pg_partition_tree('outbox')))";
    Ok(client.query_one(sql, &[]).await?.get::<_, Option<i64>>(0).unwrap_or(0))
}

async fn measure(way: Way, events: u32) -> Result<Figures> {
    let mut options = options(&Pair::newest()?)?;
    options.nats.jetstream = Some(JetStream { max_file_store: 32 << 30, ..JetStream::default() });
    options.postgres.durability = Durability::Durable;
    let mut rig = Rig::start(options).await?;
    rig.set("outbox.message_prefix", "outbox")?;
    // The partition with all rows can be dropped as soon as this setting is lowered.
    rig.set("retention.keep", if way == Way::Partitions { "3650d" } else { "0s" })?;
    rig.set("retention.interval", "1s")?;
    rig.set("retention.partition", "1h")?;
    match way {
        Way::Delete => rig.set("retention.mode", "delete")?,
        Way::Partitions => rig.set("retention.mode", "partitions")?,
        _ => {}
    }
    let init: &[&str] = if way == Way::Partitions { &["init", "--partitioned"] } else { &["init"] };
    let output = rig.waljet(init).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let (loader, client, probe) =
        (connect(&rig.postgres.url()).await?, connect(&rig.postgres.url()).await?, connect(&rig.postgres.url()).await?);
    if way == Way::Partitions {
        let sql = "CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO ('2020-02-01')";
        client.batch_execute(sql).await?;
    }
    rig.start_relay()?;
    rig.ready().await?;

    // Many transactions reach the disk together.
    loader.batch_execute("SET synchronous_commit = off").await?;
    let load = format!(
        "DO $$ BEGIN FOR n IN 1..{BATCH} LOOP {} IF n % {} = 0 THEN COMMIT; END IF; END LOOP; END $$",
        way.sql(),
        way.together()
    );
    let done = Arc::new(AtomicBool::new(false));
    let probing = tokio::spawn(probe_latency(probe, way, Arc::clone(&done)));
    let (began, mut most) = (Instant::now(), 0);
    for batch in 0..events / BATCH {
        loader.batch_execute(&load).await?;
        if batch % 20 == 0 {
            most = most.max(size(&client).await?);
            // No faster than the stream: a backlog would be measured otherwise.
            let committed = u64::from(batch * BATCH);
            let follows = async || Ok::<_, anyhow::Error>(rig.stored().await? + 50_000 >= committed);
            wait_for("the stream to follow", LIMIT, follows).await.with_context(|| rig.log())?;
        }
    }
    done.store(true, Ordering::Relaxed);
    let mut times = probing.await??;
    let seconds = began.elapsed().as_secs_f64();
    let total = u64::from(events / BATCH * BATCH) + times.len() as u64;
    let all = async || {
        let stored = rig.stored().await?;
        ensure!(stored == total, "{stored} of {total} events are stored");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for("all events to be stored", LIMIT, all).await.with_context(|| rig.log())?;
    if way == Way::Partitions {
        rig.relay()?.kill()?;
        rig.set("retention.keep", "0s")?;
        rig.start_relay()?;
    }
    if matches!(way, Way::Delete | Way::Partitions) {
        // Space is freed a moment after the last row was removed.
        let small = async || {
            let left = size(&client).await?;
            ensure!(left < SMALL, "{left} bytes are left");
            Ok::<_, anyhow::Error>(true)
        };
        wait_for("the table to be small", LIMIT, small).await.with_context(|| rig.log())?;
    }
    // With many events, reading them all would take longer than the rest of the test.
    if way == Way::Delete && events <= 1_000_000 {
        let ids = stored_ids(&rig.nats.url(), STREAM).await?;
        let different = ids.iter().collect::<std::collections::HashSet<_>>().len() as u64;
        ensure!(different == total, "{different} different events of {total} are stored");
    }
    let left = size(&client).await?;
    times.sort_unstable();
    let at = |part: usize| times.get(times.len() * part / 100).copied().unwrap_or_default();
    drop(rig);
    Ok(Figures { most: most.max(left), left, median: at(50), slowest: at(99), seconds })
}

/// Commits one event after the other, and returns how long each took.
async fn probe_latency(client: Client, way: Way, done: Arc<AtomicBool>) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    let sql = format!("DO $$ BEGIN {} END $$", way.sql());
    while !done.load(Ordering::Relaxed) {
        let began = Instant::now();
        client.batch_execute(&sql).await?;
        times.push(began.elapsed());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(times)
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn clean_up_leaves_a_small_table_and_every_event_in_the_stream() -> Result<()> {
        let (events, ways) = match std::env::var("WALJET_RETENTION_EVENTS") {
            Ok(events) => (events.parse()?, &[Way::Delete, Way::AtOnce, Way::Partitions, Way::Messages, Way::Kept][..]),
            Err(_) => (50_000, &[Way::Delete][..]),
        };
        // The test harness keeps what is printed by `println!`.
        let mut report = std::io::stderr();
        writeln!(report, "{events} events     most      left   median      p99   events/s")?;
        for way in ways {
            let Figures { most, left, median, slowest, seconds } = measure(*way, events).await?;
            let mb = |bytes: i64| format!("{:.1} MB", bytes as f64 / 1e6);
            let rate = f64::from(events) / seconds;
            let name = format!("{way:?}");
            writeln!(report, "{name:12} {:>10} {:>10} {median:>8.1?} {slowest:>8.1?} {rate:>9.0}", mb(most), mb(left))?;
        }
        Ok(())
    }
}
