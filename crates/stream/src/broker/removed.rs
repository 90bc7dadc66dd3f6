//! Finds the empty sequences ahead of a reader, which may mean that it has missed events.
//!
//! Sequences that held only unwanted *copies* (old events that a replay published again) do not count. The relay lists
//! those in its *journal* in PostgreSQL, and in a note in the stream's settings. The *store* is the part of the stream
//! that NATS holds; older messages may be in the archive.

use std::ops::RangeInclusive;

use serde_json::json;
use waljet_event::SequenceSearch;

use super::Broker;
use crate::absences::{around, outside, within};
use crate::info::StreamInfo;
use crate::{Absences, Copies, Extent, Part, Refused, Selection, copies};

/// The server lists removed sequences in one response, which must stay below `max_payload`.
const MAX_LISTED: u64 = 50_000;
/// How many headers are requested at once.
const BATCH: u64 = 1000;

impl Broker {
    /// Describes the sequences below the store for a reader at `after`. Returns the first retained sequence, extended
    /// downwards over any unwanted copies, and the ranges that were deleted before they were evicted.
    pub(super) async fn before_store(&self, info: &StreamInfo, after: u64) -> Result<(u64, Vec<(u64, u64)>), Refused> {
        let mut first = info.first();
        let mut removed = Vec::new();
        if first <= after + 1 {
            return Ok((first, removed));
        }
        let copies = match self.extent(info).await? {
            Some(Extent { absences, .. }) => {
                removed.extend(within(&absences.deleted, (after + 1, first - 1)));
                first = first.min(absences.floor);
                self.unwanted(info, absences.copies)
            }
            None => self.unwanted_copies(info).await,
        };
        // Unwanted copies directly before the first sequence are no loss, so treat the stream as starting before them.
        while let Some(range) = copies.values().find_map(|ranges| around(ranges, first - 1)).filter(|_| first > 1) {
            first = (*range.start()).max(1);
        }
        // For the same reason, cut them out of the deleted ranges.
        for ranges in copies.values() {
            removed = removed.into_iter().flat_map(|range| outside(ranges, range)).collect();
        }
        Ok((first, removed))
    }

    /// Returns the ranges that follow `after` in which messages were deleted from the middle of the stream. If the
    /// server can list the deletions, each range is one sequence.
    pub(super) async fn removed(&self, info: &StreamInfo, after: u64) -> Result<Vec<(u64, u64)>, Refused> {
        let (from, to) = ((after + 1).max(info.state.first_seq), info.state.last_seq);
        if info.state.num_deleted == 0 || from > to {
            return Ok(Vec::new());
        }
        if info.state.num_deleted > MAX_LISTED {
            // There are too many deletions to list. If any of them matters, report the whole range.
            let lacks_any = self.lacks_any(info, (from, to)).await?;
            return Ok(if lacks_any { vec![(from, to)] } else { Vec::new() });
        }
        let details = self.store.info(&self.stream, json!({ "deleted_details": true })).await?;
        let mut listed = match details.state.complete_list() {
            Some(listed) => listed,
            None => Box::pin(self.scan_for_empty_sequences((from, to))).await?,
        };
        listed.retain(|sequence| (from..=to).contains(sequence));
        if !listed.is_empty() {
            let copies = self.unwanted_copies(info).await;
            listed.retain(|sequence| copies.values().all(|ranges| around(ranges, *sequence).is_none()));
        }
        Ok(listed.into_iter().map(|sequence| (sequence, sequence)).collect())
    }

    /// Reads the headers of a range, and returns the sequences that have no message.
    async fn scan_for_empty_sequences(&self, (mut next, to): (u64, u64)) -> Result<Vec<u64>, Refused> {
        let all = [">".to_owned()];
        let mut empty = Vec::new();
        let open = |from| self.store.cursor(Selection { filters: &all, ..self.selection(from, Part::Headers) }, BATCH);
        let mut cursor = open(next).await?;
        while next <= to {
            let found = match cursor.next().await {
                Ok(Some(message)) => Some(message),
                Ok(None) => self.first_of_all(next, Part::Headers).await?,
                // A consumer cannot get past a message with malformed headers, but the leader can.
                Err(_) => {
                    cursor.close().await;
                    let found = self.first_of_all(next, Part::Headers).await?;
                    cursor = open(found.as_ref().map_or(next, |message| message.position.sequence + 1)).await?;
                    found
                }
            };
            // All sequences before the next existing message are empty.
            let present = found.map_or(to + 1, |message| message.position.sequence);
            empty.extend(next..present);
            next = next.max(present + 1);
        }
        cursor.close().await;
        Ok(empty)
    }

    /// Returns whether a message that matters is missing from `from..=to`, where `to` is the stream's last sequence. It
    /// compares counts: every sequence must either have a message, or have held an unwanted copy.
    async fn lacks_any(&self, info: &StreamInfo, (from, to): (u64, u64)) -> Result<bool, Refused> {
        // A new consumer tells how many messages there are from its start on.
        let all = [">".to_owned()];
        let selection = Selection { filters: &all, ..self.selection(from, Part::Headers) };
        let mut accounted_for = match self.store.cursor(selection, 1).await {
            Ok(cursor) => {
                let present = cursor.pending();
                cursor.close().await;
                present
            }
            Err(Refused::Answered(..)) => 0,
            Err(refused) => return Err(refused),
        };
        // If there are fewer messages than sequences, lost copies may explain the rest.
        let sequences = to - from + 1;
        if accounted_for < sequences {
            for ranges in self.unwanted_copies(info).await.values() {
                accounted_for += self.count_lost(ranges, (from, to)).await?;
            }
        }
        Ok(accounted_for < sequences)
    }

    /// Counts the lost copies of one replay, by binary search. A stream loses its newest messages, so the lost copies
    /// follow the surviving ones.
    async fn count_lost(&self, copies: &[RangeInclusive<u64>], (from, to): (u64, u64)) -> Result<u64, Refused> {
        // Usually all copies are lost.
        let mut search = SequenceSearch::new(from..to + 1).expecting_start();
        while let Some(probe) = search.probe() {
            let next = within(copies, (probe.start, probe.end - 1)).next();
            search.narrow(match next {
                Some((copy, _)) => self.stored_message(copy, Part::Headers).await?.map(|_| copy),
                None => None,
            });
        }
        Ok(within(copies, (search.result(), to)).map(|(first, last)| last + 1 - first).sum())
    }

    /// Returns the sequences of the replay copies that this reader does not want.
    async fn unwanted_copies(&self, info: &StreamInfo) -> Copies {
        // If the journal cannot be read, go on without it: a database outage must not keep a reader from reporting a
        // gap.
        let absences = self.ask_journal(info).await.ok().flatten().unwrap_or_default();
        self.unwanted(info, absences.copies)
    }

    /// Returns the copies in the stream's note and in the journal, without those of the replays that the reader wants.
    fn unwanted(&self, info: &StreamInfo, in_journal: Copies) -> Copies {
        let mut all = copies::noted(&info.config.metadata, &info.config.description);
        all.extend(in_journal);
        // Copies of an unknown replay (an empty name) may be wanted by any reader that wants some replay.
        all.retain(
            |replay, _| if replay.is_empty() { self.replays.is_empty() } else { !self.replays.contains(replay) },
        );
        all
    }

    /// Returns why sequences are empty according to the journal, if a relay can restore this stream's lost messages.
    pub(crate) async fn absences(&self) -> Result<Option<Absences>, Refused> {
        let info = self.info().await?;
        if info.note().is_some() && info.config.max_msgs_per_subject <= 0 {
            self.ask_journal(&info).await
        } else {
            Ok(None)
        }
    }

    /// Reads why sequences are empty, from the archive or else from the journal; `None` if neither knows the stream.
    async fn ask_journal(&self, info: &StreamInfo) -> Result<Option<Absences>, Refused> {
        if let Some(Extent { absences, .. }) = self.extent(info).await? {
            // With an archive, a repair restores nothing below the store's first sequence, so that counts as the floor.
            return Ok(Some(Absences { floor: absences.floor.max(info.first()), ..absences }));
        }
        let Some(journal) = &self.journal else { return Ok(None) };
        journal.absences(&self.stream, &info.history()).await.map_err(|fault| Refused::failed(fault.summary()))
    }

    /// Returns the inclusive ranges after a sequence that have no message now, in descending order.
    pub(crate) async fn empty_after(&self, after: u64) -> Result<Vec<(u64, u64)>, Refused> {
        let info = self.info().await?;
        let (first, _) = self.before_store(&info, after).await?;
        let mut empty = self.removed(&info, after).await?;
        // If messages before the stream's first one were missed, list only the highest of those sequences. It is the
        // last to expire, so it can stand for all of them.
        if first > after + 1 {
            empty.push((first - 1, first - 1));
        }
        empty.sort_unstable_by(|one, other| other.cmp(one));
        Ok(empty)
    }
}
