//! Runs a relay in mode `atomic`, and looks for partial transactions in its stream.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use futures_util::StreamExt;
use tokio::task::JoinHandle;
use waljet_integration::{LIMIT, jetstream_at, status};
use waljet_testbed::{Rig, STREAM, connect};

/// A message of the stream.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) sequence: u64,
    pub(crate) id: String,
    /// The batch it was stored in, and whether it was the last of it.
    batch: Option<(String, bool)>,
    pub(crate) split: bool,
}

/// Reads what is in the stream from a sequence on, and no more.
pub(crate) async fn read(url: &str, from: u64) -> Result<Vec<Message>> {
    let stream = jetstream_at(url).await?.get_stream(STREAM).await?;
    let config = pull::Config {
        ack_policy: AckPolicy::None,
        headers_only: true,
        deliver_policy: DeliverPolicy::ByStartSequence { start_sequence: from },
        // By default, the server removes it after 5 s without a request. On a busy machine, reading a page takes longer.
        inactive_threshold: LIMIT,
        ..pull::Config::default()
    };
    let consumer = stream.create_consumer(config).await?;
    let mut all = Vec::new();
    loop {
        let mut fetched = consumer.fetch().max_messages(5_000).messages().await?;
        let before = all.len();
        while let Some(message) = fetched.next().await {
            let message = message.map_err(|error| anyhow::anyhow!(error))?;
            let sequence = message.info().map_err(|error| anyhow::anyhow!(error))?.stream_sequence;
            let header = |name| message.headers.as_ref().and_then(|headers| headers.get(name)).map(|v| v.as_str());
            all.push(Message {
                sequence,
                id: header("Nats-Msg-Id").unwrap_or_default().to_owned(),
                batch: header("Nats-Batch-Id").map(|id| (id.to_owned(), header("Nats-Batch-Commit").is_some())),
                split: header("Waljet-Atomic") == Some("split"),
            });
        }
        // On a busy machine, a fetch can end before the stream does.
        if all[before..].last().is_none_or(|last| last.sequence >= stream.cached_info().state.last_sequence) {
            stream.delete_consumer(&consumer.cached_info().name).await?;
            return Ok(all);
        }
    }
}

/// How long the broker may take to store what is left of a batch, on a busy machine.
const AT_ONCE: Duration = Duration::from_secs(10);

/// A consumer that reads all the time. It records where it had to wait inside a transaction, or where a transaction continued in another
/// batch.
pub(crate) struct Watcher {
    pub(crate) stop: Arc<AtomicBool>,
    /// How often it had read all that there was.
    pub(crate) looks: Arc<AtomicU64>,
    pub(crate) task: JoinHandle<Vec<Message>>,
}

impl Watcher {
    pub(crate) fn start(url: String) -> Self {
        let (stop, looks) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, looked) = (Arc::clone(&stop), Arc::clone(&looks));
        let task = tokio::spawn(async move {
            let (mut torn, mut next) = (Vec::new(), 1);
            // A part that is seen while the broker is just storing the batch is followed by the rest of that batch at once.
            let mut part: Option<(Instant, Message)> = None;
            while !stopped.load(Ordering::Relaxed) {
                // A server that was killed does not answer, and reading continues where it was.
                let messages = match tokio::time::timeout(Duration::from_secs(5), read(&url, next)).await {
                    Ok(Ok(messages)) => messages,
                    _ => Vec::new(),
                };
                if let Some(first) = messages.first() {
                    torn.extend(part.take_if(|(_, last)| batch(last) != batch(first)).map(|(_, last)| last));
                }
                if let Some(last) = messages.into_iter().last() {
                    next = last.sequence + 1;
                    looked.fetch_add(1, Ordering::Relaxed);
                    let whole = last.split || last.batch.as_ref().is_none_or(|(_, commits)| *commits);
                    part = (!whole).then(|| (Instant::now(), last));
                }
                torn.extend(part.take_if(|(since, _)| since.elapsed() > AT_ONCE).map(|(_, last)| last));
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            torn.extend(part.map(|(_, last)| last));
            torn
        });
        Self { stop, looks, task }
    }

    pub(crate) async fn end(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let torn = self.task.await?;
        let looks = self.looks.load(Ordering::Relaxed);
        ensure!(looks > 5, "the watcher has hardly looked: {looks} times");
        ensure!(torn.is_empty(), "a part of a transaction was visible: {torn:?}");
        Ok(())
    }
}

/// Compares the stream's batches with the table's transactions. Returns how many are whole and how many split.
pub(crate) async fn transactions(rig: &Rig, url: &str) -> Result<(usize, usize)> {
    let client = connect(&rig.postgres.url()).await?;
    let rows = client.query("SELECT id::text, xid::text FROM outbox", &[]).await?;
    let mut committed: HashMap<String, HashSet<String>> = HashMap::new();
    let mut of = HashMap::new();
    for row in rows {
        let (id, xid): (String, String) = (row.try_get(0)?, row.try_get(1)?);
        committed.entry(xid.clone()).or_default().insert(id.clone());
        of.insert(id, xid);
    }
    let messages = read(url, 1).await?;
    let ours: Vec<&Message> = messages.iter().filter(|message| of.contains_key(&message.id)).collect();
    let mut split = HashSet::new();
    let mut whole = 0;
    for stored in ours.chunk_by(|a, b| a.batch.is_some() && batch(a) == batch(b)) {
        let xid = &of[&stored[0].id];
        if stored[0].split {
            split.insert(xid.clone());
            continue;
        }
        let ids: HashSet<String> = stored.iter().map(|message| message.id.clone()).collect();
        ensure!(ids == committed[xid], "of the {} events of a transaction {ids:?} were stored", committed[xid].len());
        whole += 1;
    }
    Ok((whole, split.len()))
}

pub(crate) fn batch(message: &Message) -> Option<&str> {
    message.batch.as_ref().map(|(id, _)| id.as_str())
}

pub(crate) async fn atomic(mut rig: Rig) -> Result<Rig> {
    rig.set("publisher.mode", "atomic")?;
    rig.up().await?;
    assert_eq!(status(&rig).await?["sink"]["mode"], "atomic");
    Ok(rig)
}

/// Transactions a second. A batch costs the broker a file of its own, and a busy machine more.
pub(crate) const RATE: f64 = 60.0;
