//! The empty sequences ahead of a reader, and which of them it has to care about.

use std::ops::RangeInclusive;
use std::sync::PoisonError;

use serde_json::json;

use super::{Broker, Info};
use crate::absences::{around, within};
use crate::{Absences, Copies, Cursor, Part, Refused, Selection, copies};

/// The server lists removed sequences in one answer, which must stay below `max_payload`.
const LISTED: u64 = 50_000;
/// How many headers are requested at once.
const BATCH: u64 = 1000;

impl Broker {
    /// Returns the stream's first sequence, or that of the unwanted copies just before it, for a reader at `after`.
    pub(super) async fn first_kept(&self, info: &Info, after: u64) -> u64 {
        let mut first = info.state.first_seq.max(1);
        if first > after + 1 {
            let copies = self.unwanted_copies(info).await;
            while let Some(range) = copies.values().find_map(|ranges| around(ranges, first - 1)).filter(|_| first > 1) {
                first = (*range.start()).max(1);
            }
        }
        first
    }

    /// Returns the ranges after a sequence in which messages were removed behind an older one that stays. If the server
    /// can list them, each range is one sequence.
    pub(super) async fn removed(&self, info: &Info, after: u64) -> Result<Vec<(u64, u64)>, Refused> {
        let (from, to) = ((after + 1).max(info.state.first_seq), info.state.last_seq);
        if info.state.num_deleted == 0 || from > to {
            return Ok(Vec::new());
        }
        if info.state.num_deleted > LISTED {
            return Ok(Vec::from_iter(self.lacks_any(info, (from, to)).await?.then_some((from, to))));
        }
        let subject = format!("STREAM.INFO.{}", self.stream);
        let details: Info = self.requests.send(&subject, &json!({ "deleted_details": true })).await?;
        let mut listed = match details.state.complete_list() {
            Some(listed) => listed,
            None => Box::pin(self.read_for_empty((from, to))).await?,
        };
        listed.retain(|sequence| (from..=to).contains(sequence));
        if !listed.is_empty() {
            let copies = self.unwanted_copies(info).await;
            listed.retain(|sequence| copies.values().all(|ranges| around(ranges, *sequence).is_none()));
        }
        Ok(listed.into_iter().map(|sequence| (sequence, sequence)).collect())
    }

    /// Reads the headers of a range, and returns the sequences that have no message.
    async fn read_for_empty(&self, (mut next, to): (u64, u64)) -> Result<Vec<u64>, Refused> {
        let (all, mut empty) = ([">".to_owned()], Vec::new());
        let selection = Selection { filters: &all, ..self.selection(next, Part::Headers) };
        let mut cursor = Cursor::open(&self.requests, selection, BATCH).await?;
        while next <= to {
            let found = match cursor.next().await? {
                None => self.first_of_all(next, Part::Headers).await?,
                found => found,
            };
            let present = found.map_or(to + 1, |message| message.position.sequence);
            empty.extend(next..present);
            next = next.max(present + 1);
        }
        cursor.close().await;
        Ok(empty)
    }

    /// Counts whether more sequences at the stream's end are empty than unwanted copies explain.
    async fn lacks_any(&self, info: &Info, (from, to): (u64, u64)) -> Result<bool, Refused> {
        // A new consumer tells how many messages there are from its start on.
        let all = [">".to_owned()];
        let selection = Selection { filters: &all, ..self.selection(from, Part::Headers) };
        let mut explained = match Cursor::open(&self.requests, selection, 1).await {
            Ok(cursor) => {
                let present = cursor.pending();
                cursor.close().await;
                present
            }
            Err(Refused::Answered(..)) => 0,
            Err(refused) => return Err(refused),
        };
        if explained <= to - from {
            for ranges in self.unwanted_copies(info).await.values() {
                explained += self.count_lost(ranges, (from, to)).await?;
            }
        }
        Ok(explained <= to - from)
    }

    /// Counts the copies of one replay that are lost. A stream loses its end, so they follow those that it still has.
    async fn count_lost(&self, copies: &[RangeInclusive<u64>], (from, to): (u64, u64)) -> Result<u64, Refused> {
        let (mut low, mut high) = (from, to + 1);
        // Usually all are lost, so the search begins with the first.
        let mut tried = low;
        while low < high {
            let next = within(copies, (tried, high - 1)).next();
            match next {
                Some((copy, _)) if self.message(copy, Part::Headers).await?.is_some() => low = copy + 1,
                _ => high = tried,
            }
            tried = low.midpoint(high);
        }
        Ok(within(copies, (low, to)).map(|(first, last)| last + 1 - first).sum())
    }

    async fn unwanted_copies(&self, info: &Info) -> Copies {
        // A database that never answers must not keep a reader from reporting its gap.
        let mut all = copies::noted(&info.config.metadata, &info.config.description);
        all.extend(self.ask_journal(info).await.ok().flatten().unwrap_or_default().copies);
        all.retain(
            |replay, _| if replay.is_empty() { self.replays.is_empty() } else { !self.replays.contains(replay) },
        );
        all
    }

    /// Returns what the journal says, if a relay can refill the stream.
    pub(crate) async fn absences(&self) -> Result<Option<Absences>, Refused> {
        let info = self.info().await?;
        if info.note().is_some() && info.config.max_msgs_per_subject <= 0 {
            self.ask_journal(&info).await
        } else {
            Ok(None)
        }
    }

    async fn ask_journal(&self, info: &Info) -> Result<Option<Absences>, Refused> {
        let Some(journal) = &self.requests.journal else { return Ok(None) };
        journal.absences(&self.stream, &info.history()).await.map_err(|fault| Refused::failed(fault.summary()))
    }

    /// Returns the ranges after a sequence that the stream lacks now, the last one first.
    pub(crate) async fn empty_after(&self, after: u64) -> Result<Vec<(u64, u64)>, Refused> {
        let info = self.info().await?;
        let (first, mut empty) = (self.first_kept(&info, after).await, self.removed(&info, after).await?);
        // The last one stands for all before the first message, since it is the last to expire.
        empty.extend((first > after + 1).then(|| (first - 1, first - 1)));
        empty.sort_unstable_by(|one, other| other.cmp(one));
        Ok(empty)
    }

    /// Notes that the reader has passed one of those.
    pub(crate) fn pass_over(&self, empty: (u64, u64)) {
        self.passed_over.lock().unwrap_or_else(PoisonError::into_inner).push(empty);
    }

    pub(super) fn passed_over_after(&self, checked: u64) -> Vec<(u64, u64)> {
        let mut passed_over = self.passed_over.lock().unwrap_or_else(PoisonError::into_inner);
        passed_over.retain(|(_, last)| *last > checked);
        passed_over.clone()
    }
}
