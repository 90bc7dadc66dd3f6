//! A snapshot of where a stream begins and ends, for CLI commands.
//!
//! The *store* is the part of the stream that NATS holds. With an *archive*, which rebuilds evicted messages from the
//! relay's *journal* (its record in PostgreSQL of the event at each sequence), the stream begins earlier than the
//! store, at the archive's *floor*. A *refill note* says that the relay restores the messages that NATS loses.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use waljet_event::headers::parse_commit_time;
use waljet_event::{SubjectSpace, Timestamp};

use super::Broker;
use super::store::ReadOnlyStore;
use crate::info::StreamInfo;
use crate::{Absences, Archive, Refused, Requests, stored_subjects};

/// The sequence range and size of a stream at one moment.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Bounds {
    /// When the original stream with these sequences was created. `None` for an archive whose journal has not started.
    pub created: Option<Timestamp>,
    /// The first retained sequence, or the next sequence if the stream is empty.
    pub first: u64,
    /// The first sequence that is still in NATS, and so is readable by any NATS client.
    pub first_in_store: u64,
    /// The highest sequence that the stream has ever had.
    pub last: u64,
    /// When the last message was stored, if NATS reports it.
    pub last_at: Option<Timestamp>,
    /// How many messages between the first and the last one were removed.
    pub removed: u64,
    /// The subjects that it stores.
    pub subjects: Vec<String>,
    /// Whether NATS is read, and not only the archive. Only NATS can have messages whose outbox rows were deleted.
    pub has_store: bool,
    pub(crate) average_size: u64,
}

impl Bounds {
    /// Returns the sequences that are kept.
    #[must_use]
    pub fn sequences(&self) -> Range<u64> {
        self.first..self.first.max(self.last + 1)
    }
}

impl Broker {
    /// Opens a stream in NATS for a command, without affecting it, and reads its bounds as `measure` does.
    pub(crate) async fn observe(
        requests: &Requests,
        name: &str,
        space: &SubjectSpace,
        after: u64,
    ) -> Result<(Self, Bounds), Refused> {
        let (store, mut info) = ReadOnlyStore::open(requests.clone(), name).await?;
        // A reader of all subjects also wants the messages that were stored before the stream got its transform.
        let filters = stored_subjects(space, info.config.subject_transform.as_ref().filter(|_| !space.covers(">")));
        let mut broker = Self::new(Arc::new(store), name.to_owned(), filters);
        broker.archive = requests.archive.clone().filter(|shared| shared.archive.stream() == name);
        broker.awaits_refill = false;
        broker.journal.clone_from(&requests.journal);
        info.note_of_journal = broker.note_of_journal(&info).await;
        // Keep the journal only if the refill note came from it. Otherwise the command does not need the database,
        // which may be down.
        broker.journal.take_if(|_| info.note_of_journal.is_none());
        let bounds = broker.bounds(info, after).await?;
        Ok((broker, bounds))
    }

    /// Opens the stream of an archive, without NATS. It stores `subjects`, of which the reader wants `space`.
    pub(crate) async fn observe_archive(
        archive: &Arc<dyn Archive>,
        subjects: &SubjectSpace,
        space: &SubjectSpace,
    ) -> Result<(Self, Bounds), Refused> {
        let mut broker = Self { awaits_refill: false, ..Self::archived(Arc::clone(archive), space.filters().to_vec()) };
        let bounds = match broker.measure(0).await {
            // No relay has begun the journal yet.
            Err(Refused::NotFound) => {
                broker.archive = None;
                Bounds { first: 1, first_in_store: 1, ..Bounds::default() }
            }
            bounds => bounds?,
        };
        Ok((broker, Bounds { subjects: subjects.filters().to_vec(), ..bounds }))
    }

    /// Reads the bounds. The archive is queried only if the message that follows `after` has been evicted.
    pub(crate) async fn measure(&mut self, after: u64) -> Result<Bounds, Refused> {
        self.bounds(self.info().await?, after).await
    }

    /// Computes the bounds from `info` and the archive, and caches which sequences are evicted. `after` is as in
    /// `measure`.
    async fn bounds(&mut self, info: StreamInfo, after: u64) -> Result<Bounds, Refused> {
        let (mut first, mut removed) = (info.first(), info.state.num_deleted);
        // Only if the message that follows `after` is no longer in NATS does the archive matter.
        if after < first - 1
            && let Some(extent) = self.extent(&info).await?
        {
            let Absences { floor, deleted, copies, .. } = extent.absences;
            let count = |range: &RangeInclusive<u64>| range.end() + 1 - range.start();
            // The archive lists the copies of replays as deleted, but they do not count as removed events.
            removed = deleted.iter().map(count).sum::<u64>().saturating_sub(copies.values().flatten().map(count).sum());
            first = floor.clamp(1, first);
        }
        self.known_evicted = first..info.first();
        Ok(Bounds {
            created: parse_commit_time(&info.history()),
            first,
            first_in_store: info.first(),
            last: info.state.last_seq,
            last_at: parse_commit_time(&info.state.last_ts),
            removed,
            has_store: self.store.is_nats(),
            average_size: info.state.average_size(),
            subjects: info.config.subjects,
        })
    }
}
