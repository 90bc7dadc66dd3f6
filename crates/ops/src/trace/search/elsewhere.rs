//! The fallback search of `waljet trace`, for an id that is in neither the service's own outbox nor its own stream.
//!
//! It scans the streams of other services, which the service's consumers may read. Failing that, it uses an event that
//! a consumer or a webhook target has "kept" in its database, because waiting events outlive the stream's retention.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};
use waljet_config::Config;
use waljet_deliver::TargetStore;
use waljet_event::Timestamp;
use waljet_fault::{Fault, Hint, hint};
use waljet_jetstream::error::{SILENCE_HINT, STREAM_MISSING};
use waljet_postgres::ConnectOptions;
use waljet_stream::{Event, StoredHead};

use super::stream::open_other_stream;
use super::{Results, SearchRequest};
use crate::consumers::Consumers;
use crate::consumers::reader::{connect, database_name};
use crate::problem::explain_read_failure;
use crate::trace::found_message::FoundMessage;

/// How many messages are read in one step.
const BATCH_SIZE: u64 = 4096;
/// How much longer than the request's timeout a server may take.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// What the consumers of some databases know.
#[derive(Default)]
struct ConsumerFindings {
    /// The streams that they read.
    streams: BTreeSet<String>,
    /// The wanted event, if one of them keeps it, and that consumer's stream.
    kept: Option<(String, Event)>,
}

/// What a stream has of the wanted event.
struct StreamFindings {
    /// The event's message, and its copies published by `waljet replay`.
    messages: Vec<FoundMessage>,
    /// Whether all of the stream was read.
    is_whole: bool,
}

/// Adds the event with this id to the results. The request's timeout is the time left by the earlier searches.
pub(super) async fn search(config: &Config, request: &SearchRequest, id: &str, results: &mut Results) {
    let own = &config.relay.stream.stream;
    let targets = TargetStore::new(&config.relay.source.connect);
    let ask_targets = timeout(GRACE_PERIOD, Box::pin(targets.kept_event(id)));
    let (consumer_findings, targets_response) =
        join(ask_consumers(config, id, &mut results.warnings), ask_targets).await;
    let ConsumerFindings { mut streams, kept } = consumer_findings;
    if targets_response.is_err() {
        results.warnings.push(hint!("the events that wait for targets could not be searched in time"));
    }
    // Ignore errors of the targets' search. The outbox search has reported an unreachable database, and the role need
    // not have access to the targets.
    let kept = match (kept, targets_response) {
        (None, Ok(Ok(Some(event)))) => Some((own.clone(), event)),
        (kept, _) => kept,
    };

    // Search all other streams concurrently. The first one that has the event ends the search.
    streams.extend(config.dispatch.options.streams.iter().cloned());
    streams.remove(own);
    // The streams that were searched completely. If one of them lacks a kept event, the event has expired there.
    let mut fully_searched = Vec::from_iter(results.is_whole().then(|| own.clone()));
    let mut searches = FuturesUnordered::new();
    for stream in streams {
        searches.push(Box::pin(ask_stream(config, request, stream)));
    }
    while let Some((stream, response)) = searches.next().await {
        match response {
            Ok(StreamFindings { messages, .. }) if !messages.is_empty() => {
                for stored in messages {
                    results.findings.entry(&stored.event).other_stream = Some(stream.clone());
                    results.add_message(stored, &request.wanted);
                }
                results.searched = None;
                return;
            }
            Ok(StreamFindings { is_whole: true, .. }) => fully_searched.push(stream),
            Ok(_) => results.warnings.push(hint!("only the newest messages of stream {stream:?} were searched")),
            Err(why) => results.warnings.push(hint!("stream {stream:?} could not be searched: {}", why)),
        }
    }

    // No stream has the event, so fall back on the kept one.
    let Some((stream, event)) = kept else { return };
    results.id = Some(event.original_id().to_owned());
    let finding = results.findings.entry(&event);
    finding.is_kept_by_reader = true;
    finding.has_expired = fully_searched.contains(&stream);
    if stream != *own {
        finding.other_stream = Some(stream);
        results.searched = None;
    }
}

async fn ask_consumers(config: &Config, id: &str, warnings: &mut Vec<Hint>) -> ConsumerFindings {
    let (databases, mut all) = (Consumers::new(config, None).databases, ConsumerFindings::default());
    let ask = |database| timeout(GRACE_PERIOD, Box::pin(ask_database(database, id)));
    let responses = join_all(databases.iter().map(ask)).await;
    for (database, response) in databases.iter().zip(responses) {
        let why = match response {
            Ok(Ok(ConsumerFindings { streams, kept })) => {
                all.streams.extend(streams);
                all.kept = all.kept.or(kept);
                continue;
            }
            Ok(Err(fault)) => explain_read_failure(&fault),
            Err(_) => format!("no response within {} s", GRACE_PERIOD.as_secs()).into(),
        };
        warnings.push(hint!("the consumers in {} could not be searched: {}", database_name(database), why));
    }
    all
}

async fn ask_database(database: &ConnectOptions, id: &str) -> Result<ConsumerFindings, Fault> {
    let tables = connect(database).await?;
    let streams: BTreeSet<String> = tables.consumers().await?.into_iter().map(|row| row.stream).collect();
    // Without consumers, the tables may not exist.
    let row = if streams.is_empty() { None } else { tables.kept_event(id).await? };
    let kept =
        row.map(|(stream, head)| (stream, StoredHead::parse(&head).unwrap_or_default().with_payload(Bytes::new())));
    // If a row's head (its subject and headers) cannot be parsed, the event has no id, and is dropped here.
    Ok(ConsumerFindings { streams, kept: kept.filter(|(_, event)| !event.id().is_empty()) })
}

/// Searches one stream, and returns its name with the result. A stream that does not exist counts as empty.
async fn ask_stream(
    config: &Config,
    request: &SearchRequest,
    stream: String,
) -> (String, Result<StreamFindings, Hint>) {
    let limit = request.patience.saturating_add(GRACE_PERIOD);
    let response = match timeout(limit, Box::pin(read_backwards(config, request, &stream))).await {
        Ok(Err(fault)) if fault.code == STREAM_MISSING => Ok(StreamFindings { messages: Vec::new(), is_whole: true }),
        Ok(response) => response.map_err(|fault| explain_read_failure(&fault)),
        Err(_) => Err(hint!("NATS did not respond in time; {SILENCE_HINT}")),
    };
    (stream, response)
}

/// Scans a stream from its newest message backwards, in batches. Stops once it has the event's original message (a
/// replayed copy is not enough), or when it reaches the request's `since` time or its timeout.
async fn read_backwards(config: &Config, request: &SearchRequest, name: &str) -> Result<StreamFindings, Fault> {
    let stream = open_other_stream(config, name).await?;
    let began = Instant::now();
    let all = stream.bounds.sequences();
    // The oldest sequence that has been scanned.
    let mut oldest = all.end;
    let mut messages = Vec::new();
    let mut is_too_old = false;
    while oldest > all.start && messages.iter().all(FoundMessage::is_copy) {
        let from = oldest.saturating_sub(BATCH_SIZE).max(all.start);
        let mut take = |message| {
            let stored = FoundMessage::new(message, name);
            is_too_old |= request.since.is_some_and(|since| Timestamp(stored.position.stored_at) < since);
            if request.wanted.has_id_of(&stored.event) {
                messages.push(stored);
            }
        };
        stream.read(from..oldest, &mut take).await?;
        oldest = from;
        if is_too_old || began.elapsed() >= request.patience {
            break;
        }
    }
    Ok(StreamFindings { messages, is_whole: oldest == all.start })
}
