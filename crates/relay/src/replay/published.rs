//! Limits a replay with the original ids to the events that the relay has already published.
//!
//! The WAL and the table also contain pending events, dead letters and rows that predate the relay. Only the stream and
//! the journal (PostgreSQL's index of published events) prove that an event was published, so an event that has expired
//! from both is not copied either.

use std::collections::HashSet;

use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_job::Reporter;
use waljet_pipeline::{IdDigest, OutboundMessage, PublishedEvents};
use waljet_stream::reader::Detail;

use super::journal::JournalSnapshot;
use super::{Found, From, ReplayRequest, removed};
use crate::RelayOptions;
use crate::commit_point::CommitPoint;
use crate::journal::kept_events;

/// An event of the range, which may not have been published.
pub(super) struct CandidateEvent {
    pub(super) id: IdDigest,
    commit: (Lsn, Timestamp),
    bytes: u64,
}

impl CandidateEvent {
    pub(super) fn of(message: &OutboundMessage) -> Self {
        let commit = (message.position.commit_lsn, message.commit_time);
        Self { id: IdDigest::of(&message.id), commit, bytes: message.payload.len() as u64 }
    }
}

/// Returns the events that may be copied, and corrects the counts in `found`.
pub(super) async fn restrict(
    relay: &RelayOptions,
    found: &mut Found,
    reporter: &dyn Reporter,
) -> Result<PublishedEvents, Fault> {
    if found.source() == From::Journal {
        return Ok(PublishedEvents::All);
    }
    let mut events = std::mem::take(&mut found.candidates);
    let mut unpublished: HashSet<IdDigest> = events.iter().map(|event| event.id).collect();
    remove_published(relay, &found.request, &mut unpublished, reporter).await?;
    let selected = events.len();
    events.retain(|event| !unpublished.contains(&event.id));
    found.unpublished = (selected - events.len()) as u64;
    found.survey.events = events.len() as u64;
    if found.source() == From::Wal {
        found.survey.bytes = events.iter().map(|event| event.bytes).sum();
        found.survey.first = events.first().map(|event| event.commit);
        found.survey.last = events.last().map(|event| event.commit);
    }
    Ok(PublishedEvents::Only(events.iter().map(|event| event.id).collect()))
}

/// Removes the ids that the journal or the stream has. A running relay first gets some time to catch up.
async fn remove_published(
    relay: &RelayOptions,
    request: &ReplayRequest,
    ids: &mut HashSet<IdDigest>,
    reporter: &dyn Reporter,
) -> Result<(), Fault> {
    if ids.is_empty() {
        return Ok(());
    }
    if let Some(journal) = JournalSnapshot::open(relay).await? {
        // Search the whole journal, not only the request's range: a row's time says little about when it was published.
        let everything = ReplayRequest { from_lsn: None, to_lsn: None, since: None, until: None, ..request.clone() };
        let includes_stream = journal.includes_stream();
        Box::pin(journal.find(relay, &everything, reporter)).await?.remove_ids(ids).await?;
        if includes_stream || ids.is_empty() {
            return Ok(());
        }
    } else {
        CommitPoint::now(relay).await?.wait(relay).await?;
    }
    let stream = kept_events(relay, &waljet_jetstream::connect(&relay.nats).await?, 0).await?;
    let mut records = stream.records(stream.bounds.sequences(), Detail::Ids);
    while let Some(message) = records.next_message().await? {
        if let Some(entry) = removed::entry(&message) {
            ids.remove(&IdDigest::of(&entry.id));
        }
    }
    Ok(())
}
