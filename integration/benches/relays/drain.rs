//! How fast a backlog goes, and what that costs each process.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;
use waljet_testbed::{STREAM, connect, wait_for};

use crate::contestant::Contestant;
use crate::meter::{Cpu, peak_memory};
use crate::workload::Backlog;

/// Sessions report their statistics about once a second.
const STATISTICS: Duration = Duration::from_millis(1500);

/// How often the broker is asked how much it has. Each answer costs it time that belongs to what it stores; when the last event came, it
/// tells itself.
const POLL: Duration = Duration::from_millis(250);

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
        let all = wait_for("the backlog to be stored", LIMIT, async || {
            tokio::time::sleep(POLL).await;
            let state = &stream.info().await?.state;
            ensure!(state.messages >= u64::from(backlog.events), "{} of {} are", state.messages, backlog.events);
            Ok::<_, anyhow::Error>(Some(SystemTime::from(state.last_timestamp)))
        });
        let last = all.await.with_context(|| program.log())?;
        (relay, memory) = (Cpu::of(program.pid())?, peak_memory(program.pid())?);
        stored = stream.cached_info().state.bytes;
        last.duration_since(began)?
    };
    let after = (Cpu::of(postgres)?, Cpu::of(nats)?);
    let end: i64 = client.query_one(position, &[]).await?.get(0);
    tokio::time::sleep(STATISTICS).await;
    let changed = "SELECT n_tup_upd + n_tup_del FROM pg_stat_user_tables WHERE relname = 'outbox'";
    Ok(Drained {
        events: backlog.events,
        seconds: took.as_secs_f64(),
        relay,
        postgres: after.0.since(before.0),
        nats: after.1.since(before.1),
        memory,
        stored,
        wal: end - wal,
        dead: client.query_one(changed, &[]).await?.get(0),
    })
}
