//! Compares the committed events in the outbox table with the messages in the stream.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use async_nats::jetstream;
use async_nats::jetstream::consumer::{AckPolicy, pull};
use futures_util::{StreamExt, TryStreamExt};

use crate::addresses;
use crate::workload::connect;

/// The result of the comparison. Everything is correct if all numbers but the first two are 0. Copies that a replay
/// published do not count.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Comparison {
    /// Events in the outbox table.
    pub committed: u64,
    /// Messages in the stream.
    pub stored: u64,
    /// Events that are not in the stream.
    pub lost: u64,
    /// Messages whose event was already in the stream.
    pub duplicated: u64,
    /// Events that are stored after a later one, compared by key or by commit position.
    pub reordered: u64,
    /// Events that are stored after a later one of their key; a part of `reordered`.
    pub reordered_in_key: u64,
    /// Messages that belong to no committed event.
    pub unexpected: u64,
}

impl Comparison {
    /// Reads and compares the table and the stream.
    pub async fn read(postgres: &str, nats: &str, stream: &str) -> Result<Self> {
        Ok(Self::of(&committed(postgres).await?, &stored(nats, stream).await?))
    }

    /// Returns whether nothing is lost, duplicated, reordered or unexpected.
    #[must_use]
    pub fn is_correct(&self) -> bool {
        (self.lost, self.duplicated, self.reordered, self.unexpected) == (0, 0, 0, 0)
    }

    /// Like [`check`](Self::check), for a relay that only keeps the order within each key.
    pub fn check_by_key(&self) -> Result<()> {
        Self { reordered: self.reordered_in_key, ..self.clone() }.check()
    }

    /// Returns an error with the numbers if anything is wrong.
    pub fn check(&self) -> Result<()> {
        anyhow::ensure!(self.is_correct(), "the committed and the stored events differ: {self}");
        Ok(())
    }

    fn of(committed: &HashMap<String, Committed>, stored: &[StreamMessage]) -> Self {
        let mut seen = HashSet::with_capacity(stored.len());
        let mut last_version: HashMap<&str, i64> = HashMap::new();
        let mut last_position = (0, 0);
        let mut comparison = Self { committed: committed.len() as u64, ..Self::default() };
        for message in stored.iter().filter(|message| message.copy_of.is_none()) {
            comparison.stored += 1;
            let Some(event) = committed.get(&message.id) else {
                comparison.unexpected += 1;
                continue;
            };
            if !seen.insert(message.id.as_str()) {
                comparison.duplicated += 1;
                continue;
            }
            let before = last_version.insert(&event.key, event.version);
            let in_key = before.is_none_or(|before| before < event.version);
            let in_stream = message.position.is_none_or(|position| position > last_position);
            comparison.reordered += u64::from(!in_key || !in_stream);
            comparison.reordered_in_key += u64::from(!in_key);
            last_position = message.position.unwrap_or(last_position);
        }
        comparison.lost = comparison.committed - seen.len() as u64;
        comparison
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { committed, stored, lost, duplicated, reordered, unexpected, .. } = self;
        write!(
            f,
            "committed {committed}, stored {stored}, lost {lost}, duplicated {duplicated}, reordered {reordered}, \
             unexpected {unexpected}"
        )
    }
}

/// An event of the table.
#[derive(Debug, Clone)]
struct Committed {
    key: String,
    version: i64,
}

/// A message of the stream.
#[derive(Debug, Clone)]
struct StreamMessage {
    id: String,
    /// Commit LSN and ordinal.
    position: Option<(u64, u64)>,
    /// The id of the original event, if the message is a copy that a replay published.
    copy_of: Option<String>,
}

/// A copy of an event that a replay published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copied {
    /// The id of the message.
    pub id: String,
    /// The id of the event.
    pub of: String,
}

/// Reads the ids of the events in stream order, without copies.
pub async fn stored_ids(nats: &str, stream: &str) -> Result<Vec<String>> {
    let events = stored(nats, stream).await?.into_iter().filter(|message| message.copy_of.is_none());
    Ok(events.map(|message| message.id).collect())
}

/// Reads the ids of the events in commit order, without copies, whatever their order in the stream is.
pub async fn committed_ids(nats: &str, stream: &str) -> Result<Vec<String>> {
    let mut events = stored(nats, stream).await?;
    events.retain(|message| message.copy_of.is_none());
    events.sort_by_key(|message| message.position);
    Ok(events.into_iter().map(|message| message.id).collect())
}

/// Reads the copies that replays published, in stream order.
pub async fn copies(nats: &str, stream: &str) -> Result<Vec<Copied>> {
    let copied = |message: StreamMessage| Some(Copied { of: message.copy_of?, id: message.id });
    Ok(stored(nats, stream).await?.into_iter().filter_map(copied).collect())
}

async fn committed(url: &str) -> Result<HashMap<String, Committed>> {
    let client = connect(url).await?;
    let sql = "SELECT id::text, aggregate_id, (payload->>'version')::bigint FROM outbox";
    let rows = client.query_raw(sql, Vec::<String>::new()).await.context("read the outbox table")?;
    let event = |row: tokio_postgres::Row| {
        Ok((
            row.try_get(0)?,
            Committed { key: row.try_get(1)?, version: row.try_get::<_, Option<i64>>(2)?.unwrap_or(0) },
        ))
    };
    rows.map(|row| event(row?)).try_collect().await.map_err(|error: tokio_postgres::Error| error.into())
}

/// Reads the stream, and begins again if nobody answers for the consumer. In a cluster, the first request can be faster
/// than the news of the consumer's subscription, and on a busy machine, the consumer can expire between two requests.
async fn stored(url: &str, name: &str) -> Result<Vec<StreamMessage>> {
    for _ in 0..3 {
        match read_stream(url, name).await {
            // The client has no type for this status.
            Err(error) if error.to_string().contains("from the stream: 503") => {}
            read => return read,
        }
    }
    read_stream(url, name).await
}

async fn read_stream(url: &str, name: &str) -> Result<Vec<StreamMessage>> {
    let client = async_nats::connect(addresses(url)).await.context("connect to NATS")?;
    let context = jetstream::new(client);
    let mut stream = context.get_stream(name).await.with_context(|| format!("read stream {name}"))?;
    let last = stream.info().await.context("read the stream's state")?.state.last_sequence;
    let mut messages = Vec::new();
    if last == 0 {
        return Ok(messages);
    }
    let config = pull::Config { ack_policy: AckPolicy::None, headers_only: true, ..pull::Config::default() };
    let consumer = stream.create_consumer(config).await.context("create a consumer")?;
    loop {
        // The server removes a consumer that asks for nothing for 5 s. On a busy machine, a larger batch takes that
        // long.
        let mut batch = consumer.fetch().max_messages(500).expires(Duration::from_secs(30)).messages().await?;
        let mut any = false;
        while let Some(message) = batch.next().await {
            let message = message.map_err(|error| anyhow::anyhow!(error))?;
            any = true;
            let sequence = message.info().map_err(|error| anyhow::anyhow!(error))?.stream_sequence;
            let header = |name| message.headers.as_ref().and_then(|headers| headers.get(name)).map(|v| v.as_str());
            let id = header("Nats-Msg-Id").unwrap_or_default().to_owned();
            let copy_of = header("Waljet-Replay").and_then(|_| header("Waljet-Replay-Id")).map(str::to_owned);
            messages.push(StreamMessage { id, position: header("Waljet-Position").and_then(position), copy_of });
            if sequence >= last {
                return Ok(messages);
            }
        }
        anyhow::ensure!(any, "the stream ends at {last}, but the consumer returns no more messages");
    }
}

/// `<system id>:<timeline>:<commit LSN>:<ordinal>`
fn position(text: &str) -> Option<(u64, u64)> {
    let mut parts = text.split(':').skip(2);
    let (high, low) = parts.next()?.split_once('/')?;
    let lsn = u64::from_str_radix(high, 16).ok()? << 32 | u64::from_str_radix(low, 16).ok()?;
    Some((lsn, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(events: &[(&str, &str, i64)]) -> HashMap<String, Committed> {
        let event = |(id, key, version): &(&str, &str, i64)| {
            ((*id).to_owned(), Committed { key: (*key).to_owned(), version: *version })
        };
        events.iter().map(event).collect()
    }

    fn stream(messages: &[(&str, u64)]) -> Vec<StreamMessage> {
        let message = |(id, lsn): &(&str, u64)| StreamMessage {
            id: (*id).to_owned(),
            position: Some((*lsn, 0)),
            copy_of: id.split_once(':').map(|(of, _)| of.to_owned()),
        };
        messages.iter().map(message).collect()
    }

    #[test]
    fn each_fault_is_counted_as_what_it_is() {
        let table = table(&[("a", "k", 1), ("b", "k", 2), ("c", "other", 1)]);
        let compare = |messages| Comparison::of(&table, &stream(messages));
        assert!(compare(&[("a", 1), ("b", 2), ("c", 3)]).is_correct());
        assert_eq!(compare(&[("a", 1), ("b", 2)]).lost, 1);
        assert_eq!(compare(&[("a", 1), ("b", 2), ("a", 3), ("c", 4)]).duplicated, 1);
        assert_eq!(compare(&[("b", 1), ("a", 2), ("c", 3)]).reordered, 1);
        assert_eq!(compare(&[("a", 1), ("c", 3), ("b", 2)]).reordered, 1);
        assert_eq!(compare(&[("a", 1), ("x", 2), ("b", 3), ("c", 4)]).unexpected, 1);
        assert!(compare(&[("a", 1), ("a:copy", 0), ("b", 2), ("c", 3)]).is_correct());
    }

    #[test]
    fn a_position_is_read_as_commit_lsn_and_ordinal() {
        assert_eq!(position("7431:1:1/A:3"), Some(((1 << 32) + 10, 3)));
        assert_eq!(position("nonsense"), None);
    }
}
