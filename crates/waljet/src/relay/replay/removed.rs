//! Events that a replay from the table cannot publish, since their rows were removed: the stream may still have them.

use std::time::Duration;

use tokio::time::timeout;
use waljet_event::headers;
use waljet_fault::Fault;
use waljet_jetstream::{Begin, Client, Follower, SeekTarget};
use waljet_postgres::{RowOptions, event_row};

use super::Asked;
use crate::config::Config;

/// How long the stream may take to give its first event of that time.
const LIMIT: Duration = Duration::from_secs(10);

/// Returns about how many events of the range the stream holds and the table does not; `None` if there are none, or if that is not known. `rows` is what
/// the table has.
pub(super) async fn count(config: &Config, asked: &Asked, rows: u64) -> Option<u64> {
    if !asked.ids.is_empty() || !asked.aggregates.is_empty() {
        return None;
    }
    // The replay itself does not depend on it.
    timeout(LIMIT, in_stream_only(config, asked, rows)).await.ok()?.ok()?
}

async fn in_stream_only(config: &Config, asked: &Asked, rows: u64) -> Result<Option<u64>, Fault> {
    let Some(since) = asked.since else { return Ok(None) };
    let (nats, stream, space) = (&config.nats, &config.stream.stream, &config.stream.subject_space);
    let client = waljet_jetstream::connect(nats).await?;
    let begin = waljet_jetstream::seek(&client, nats, stream, space, SeekTarget::Time(since)).await?;
    let end = match asked.until {
        Some(until) => waljet_jetstream::seek(&client, nats, stream, space, SeekTarget::Time(until)).await?.sequence,
        None => begin.last_sequence + 1,
    };
    let more = end.saturating_sub(begin.sequence).saturating_sub(rows);
    if more == 0 {
        return Ok(None);
    }
    // At the edges of the range, rows and messages may differ by a few. But clean-up begins with the oldest row.
    let Some(first) = first_id(config, &client, Begin::Since(since), end).await? else { return Ok(None) };
    Ok((!has_row(config, &first).await?).then_some(more))
}

/// Returns the id of the first event that is not a copy.
async fn first_id(config: &Config, client: &Client, begin: Begin, end: u64) -> Result<Option<String>, Fault> {
    let place = (config.stream.stream.as_str(), config.stream.subject_space.as_str());
    let mut follower = Follower::open(client, &config.nats, place, None, begin).await?;
    let mut sequence = 0;
    let mut found = None;
    while found.is_none() && sequence + 1 < end {
        let message = follower.next().await?;
        sequence = message.sequence;
        let header = |name: &str| message.headers.iter().find(|(found, _)| found == name).map(|(_, value)| value);
        if header(headers::REPLAY).is_none() {
            found = header(headers::MSG_ID).map(|id| headers::decoded(id).into_owned());
        }
    }
    follower.close().await;
    Ok(found)
}

/// Whether one of the tables has the row of an event.
async fn has_row(config: &Config, id: &str) -> Result<bool, Fault> {
    for (table, name) in config.tables() {
        let options = RowOptions {
            connect: config.source.connect.clone(),
            table: name.clone(),
            id: table.columns.id.clone(),
            created_at: None,
            stored: None,
        };
        let ids = config.outbox.event_ids(table);
        if event_row(&options, ids.row_id(id).unwrap_or(id)).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
