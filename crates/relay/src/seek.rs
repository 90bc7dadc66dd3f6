//! Finds a place among the kept events: in the stream, and in the journal if the built-in store has evicted some.

use waljet_event::{headers, pasted};
use waljet_fault::Fault;
use waljet_jetstream::{Client, SeekResult, SeekTarget, StreamOfJournal};
use waljet_pipeline::journal::{Entry, Head, JournaledStream, Origin, Reader};
use waljet_pipeline::locate::{Locator, Sample};
use waljet_postgres::JournalTable;

use crate::journal::{table, usable_head};
use crate::{Call, RelayOptions};

/// The events of a relay.
pub struct Seeker<'a> {
    relay: &'a RelayOptions,
    client: &'a Client,
    evicted: Option<Evicted>,
}

/// A journal that begins before its stream.
struct Evicted {
    journal: JournalTable,
    head: Head,
    stream: StreamOfJournal,
    /// The first and the last sequence of the stream.
    first: u64,
    last: u64,
}

impl<'a> Seeker<'a> {
    /// Finds out where they are.
    pub fn open(relay: &'a RelayOptions, client: &'a Client) -> Call<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let mut evicted = None;
            if let Some(journal) = table(relay, None).filter(|_| relay.has_own_broker) {
                let stream = StreamOfJournal::on_client(client, &relay.nats, &relay.stream);
                let state = stream.state().await?;
                let head = usable_head(&journal).await?.filter(|head| head.floor < state.first);
                evicted = head.map(|head| Evicted { journal, head, stream, first: state.first, last: state.last });
            }
            Ok(Self { relay, client, evicted })
        })
    }

    /// Returns the first sequence that a NATS client can read, if earlier events are kept.
    pub fn evicted_before(&self) -> Option<u64> {
        self.evicted.as_ref().map(|evicted| evicted.first)
    }

    /// Finds the first event at or after an LSN or a time.
    pub fn commit(&self, target: SeekTarget) -> Call<'_, Result<SeekResult, Fault>> {
        Box::pin(async move {
            let RelayOptions { nats, stream, .. } = self.relay;
            let Some(evicted) = &self.evicted else {
                return waljet_jetstream::seek(self.client, nats, &stream.stream, &stream.subject_space, target).await;
            };
            match target {
                SeekTarget::Time(time) => {
                    evicted.first_from(0, |entry| entry.origin == Origin::Row && entry.commit_time >= time).await
                }
                SeekTarget::Lsn(bound) => {
                    let mut locator = Locator::new(bound);
                    let add = |&Entry { sequence, position, commit_time, origin, .. }: &Entry| {
                        if origin == Origin::Row {
                            locator.add(Sample { sequence, position, commit_time });
                        }
                        false
                    };
                    let end = evicted.first_from(0, add).await?;
                    evicted.first_from(locator.locate()?.next.unwrap_or(end.sequence), |_| true).await
                }
            }
        })
    }

    /// Finds the event with an id.
    pub fn event<'b>(&'b self, id: &'b str) -> Call<'b, Result<SeekResult, Fault>> {
        Box::pin(async move {
            if let Some(evicted) = &self.evicted {
                let spellings = pasted::spellings(&headers::decoded(id));
                let found = evicted.first_from(0, |entry| spellings.iter().any(|id| **id == *entry.id)).await?;
                if found.position.is_some() {
                    return Ok(found);
                }
            }
            let RelayOptions { nats, stream, .. } = self.relay;
            waljet_jetstream::seek_event(self.client, nats, (&stream.stream, &stream.subject_space), id).await
        })
    }
}

impl Evicted {
    /// Finds the first event from a sequence on that `is_wanted`, or else the end.
    async fn first_from(&self, from: u64, mut is_wanted: impl FnMut(&Entry) -> bool) -> Result<SeekResult, Fault> {
        let Self { journal, head, stream, last, .. } = self;
        let (mut reader, mut found) = (Reader::new(journal, Some(stream), from.max(head.floor)..=*last), None);
        while found.is_none()
            && let Some(entries) = reader.next_entries().await?
        {
            found = entries.into_iter().find(|entry| !head.is_deleted(entry.sequence) && is_wanted(entry));
        }
        let count = |range: &std::ops::RangeInclusive<u64>| range.end() + 1 - range.start();
        let copies: u64 = head.copies.values().flatten().map(count).sum();
        Ok(SeekResult {
            sequence: found.as_ref().map_or(last + 1, |entry| entry.sequence),
            position: found.as_ref().map(|entry| entry.position),
            commit_time: found.as_ref().map(|entry| entry.commit_time),
            first_commit: found.as_ref().map(|entry| entry.position.commit_lsn),
            first_sequence: head.floor,
            may_lack_earlier: false,
            is_beyond_stream: false,
            last_sequence: *last,
            deleted: head.deleted.iter().map(count).sum::<u64>().saturating_sub(copies),
        })
    }
}
