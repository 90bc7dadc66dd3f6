//! Limits a replay with the original ids to the events that the relay has already published.
//!
//! The WAL and the table also contain pending events, dead letters and rows that predate the relay. Only the stream and
//! the journal (PostgreSQL's index of published events) prove that an event was published, so an event that has expired
//! from both is not copied either.

use waljet_fault::Fault;
use waljet_job::Reporter;
use waljet_pipeline::{IdDigest, IdSet, OutboundMessage, PublishedEvents, Survey};
use waljet_stream::reader::Detail;

use super::journal::JournalSnapshot;
use super::{Found, From, ReplayRequest, removed};
use crate::RelayOptions;
use crate::commit_point::CommitPoint;
use crate::journal::kept_events;

/// The events of a range, which may not have been published.
#[derive(Default)]
pub(super) struct Candidates {
    pub(super) ids: IdSet,
    /// It exceeds the number of ids if events share an id.
    events: u64,
}

impl Candidates {
    pub(super) fn add(&mut self, message: &OutboundMessage) {
        self.ids.insert(IdDigest::of(&message.id));
        self.events += 1;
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
    let Candidates { ids, events } = std::mem::take(&mut found.candidates);
    let mut search = Search { candidates: ids, published: IdSet::default() };
    search.run(relay, &found.request, reporter).await?;
    let Search { candidates, published } = search;
    found.unpublished = candidates.iter().filter(|id| !published.contains(id)).count() as u64;
    found.survey.events = events - found.unpublished;
    if found.unpublished > 0 {
        // The size and the bounds include the unpublished events.
        found.survey = Survey { bytes: 0, first: None, last: None, ..found.survey };
        found.has_size = false;
    }
    Ok(PublishedEvents::Only(published))
}

/// Finds out which events of a range are published.
struct Search {
    candidates: IdSet,
    published: IdSet,
}

impl Search {
    /// Looks for the candidates in the journal and the stream. A running relay first gets some time to catch up.
    async fn run(
        &mut self,
        relay: &RelayOptions,
        request: &ReplayRequest,
        reporter: &dyn Reporter,
    ) -> Result<(), Fault> {
        if self.candidates.is_empty() {
            return Ok(());
        }
        if let Some(journal) = JournalSnapshot::open(relay).await? {
            // Search the whole journal: a row's time says little about when it was published.
            let everything =
                ReplayRequest { from_lsn: None, to_lsn: None, since: None, until: None, ..request.clone() };
            let includes_stream = journal.includes_stream();
            Box::pin(journal.find(relay, &everything, reporter)).await?.read_ids(|id| self.note(id)).await?;
            if includes_stream || self.published.len() == self.candidates.len() {
                return Ok(());
            }
        } else {
            CommitPoint::now(relay).await?.wait(relay).await?;
        }
        let stream = kept_events(relay, &waljet_jetstream::connect(&relay.nats).await?, 0).await?;
        let mut records = stream.records(stream.bounds.sequences(), Detail::Ids);
        while let Some(message) = records.next_message().await? {
            if let Some(entry) = removed::entry(&message) {
                self.note(&entry.id);
            }
        }
        Ok(())
    }

    /// Notes a published event. Each id is added only once, so that the length of the set is exact.
    fn note(&mut self, id: &str) {
        let id = IdDigest::of(id);
        if self.candidates.contains(&id) && !self.published.contains(&id) {
            self.published.insert(id);
        }
    }
}
