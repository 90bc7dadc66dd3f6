//! How fast a backlog goes, and what that costs each process.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;
use async_nats::jetstream::stream::Stream;
use futures_util::TryStreamExt;
use tokio_postgres::Client;
use waljet_testbed::{STREAM, connect, wait_for};

use crate::contestant::Contestant;
use crate::jetstream::ensure_same_messages;
use crate::meter::{Cpu, cores, peak_memory};
use crate::workload::Backlog;

/// How often the broker is asked how much it has. Each answer costs it time that belongs to what it stores; when the last event came, it
/// tells itself.
const POLL: Duration = Duration::from_millis(250);

/// The subject of all events of a backlog.
const EVENT_SUBJECT: &str = "outbox.order.paid";

/// How long a backlog may take.
const LIMIT: Duration = Duration::from_secs(600);

/// What one run came to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Drained {
    pub(crate) events: u32,
    pub(crate) seconds: f64,
    /// CPU of the contestant, of all of PostgreSQL, and of the broker.
    pub(crate) relay: Cpu,
    pub(crate) postgres: Cpu,
    pub(crate) nats: Cpu,
    /// The contestant's most memory, in MiB.
    pub(crate) memory: f64,
    /// Bytes of WAL that were written meanwhile.
    pub(crate) wal: i64,
    /// Bytes that the stream has at the end.
    pub(crate) stored: u64,
    /// Rows that were changed or deleted, each of which leaves a dead one behind.
    pub(crate) dead: i64,
}

impl Drained {
    /// Events per second.
    pub(crate) fn rate(&self) -> f64 {
        f64::from(self.events) / self.seconds
    }

    /// The rate as a share of what the cores allow for the CPU time of the three programs.
    pub(crate) fn share_of_cores(&self) -> f64 {
        (self.relay.total() + self.postgres.total() + self.nats.total()) / self.seconds / cores() as f64
    }
}

pub(crate) async fn measure(contestant: Contestant, backlog: &Backlog) -> Result<Drained> {
    let rig = contestant.rig().await?;
    let client = connect(&rig.postgres.url()).await?;
    if contestant != Contestant::JetStream {
        backlog.write(&client).await.context("write the backlog")?;
    }
    // What is left of the writing is not the contestant's, and the planner knows the table as it does after a minute.
    client.batch_execute("ANALYZE outbox; CHECKPOINT").await?;
    let position = "SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint";
    let wal: i64 = client.query_one(position, &[]).await?.get(0);
    let (postgres, nats) = (rig.postgres.pid().context("PostgreSQL runs")?, rig.nats.pid().context("the broker runs")?);
    let before = (Cpu::of(postgres)?, Cpu::of(nats)?);

    let _foreign = contestant.foreign_publisher(&rig).await?;
    let began = SystemTime::now();
    let mut program = contestant.start(&rig, Some(backlog)).await?;
    let (mut relay, mut memory, mut stored) = (Cpu::default(), 0.0, 0);
    let took = if contestant == Contestant::Walsender {
        // It ends by itself, and takes with it what it has used.
        while program.ended()?.is_none() {
            (relay, memory) = (Cpu::of(program.pid())?, peak_memory(program.pid()).unwrap_or(memory));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        ensure!(program.wait(LIMIT)?.success(), "it failed:\n{}", program.log());
        began.elapsed()?
    } else {
        let mut stream = jetstream::new(async_nats::connect(rig.nats.url()).await?).get_stream(STREAM).await?;
        while stored_events(&mut stream, contestant).await? < u64::from(backlog.events) {
            let works = program.ended()?.is_none() && began.elapsed()? < LIMIT;
            ensure!(works, "it did not store the backlog:\n{}", program.log());
            tokio::time::sleep(POLL).await;
        }
        (relay, memory) = (Cpu::of(program.pid())?, peak_memory(program.pid())?);
        if contestant == Contestant::DEFAULT {
            ensure_same_messages(&stream, backlog).await?;
        }
        let state = &stream.cached_info().state;
        stored = state.bytes;
        // The limit does not include the time in which its messages are encoded.
        let first = if contestant == Contestant::JetStream { state.first_timestamp.into() } else { began };
        let last = match contestant {
            Contestant::Shared(_) => stream.get_last_raw_message_by_subject(EVENT_SUBJECT).await?.time,
            _ => state.last_timestamp,
        };
        SystemTime::from(last).duration_since(first)?
    };
    let after = (Cpu::of(postgres)?, Cpu::of(nats)?);
    let end: i64 = client.query_one(position, &[]).await?.get(0);
    program.kill()?;
    Ok(Drained {
        events: backlog.events,
        seconds: took.as_secs_f64(),
        relay,
        postgres: after.0.since(before.0),
        nats: after.1.since(before.1),
        memory,
        stored,
        wal: end - wal,
        dead: dead_rows(&client).await?,
    })
}

/// Counts the events in the stream, without the messages of other publishers.
async fn stored_events(stream: &mut Stream, contestant: Contestant) -> Result<u64> {
    let all = stream.info().await?.state.messages;
    if !matches!(contestant, Contestant::Shared(_)) {
        return Ok(all);
    }
    let events = stream.info_with_subjects(EVENT_SUBJECT).await?.try_next().await?;
    Ok(events.map_or(0, |(_, count)| count as u64))
}

/// Counts the rows that were changed or deleted. A session has reported all of them only when it has ended.
async fn dead_rows(client: &Client) -> Result<i64> {
    let others = "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    let have_ended = async || Ok::<_, anyhow::Error>(client.query(others, &[]).await?.is_empty());
    wait_for("the contestant's sessions to end", LIMIT, have_ended).await?;
    let changed = "SELECT n_tup_upd + n_tup_del FROM pg_stat_user_tables WHERE relname = 'outbox'";
    Ok(client.query_one(changed, &[]).await?.get(0))
}
