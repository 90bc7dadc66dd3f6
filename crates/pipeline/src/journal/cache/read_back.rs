//! Completes a read-back with the evicted events.
//!
//! A transaction can be larger than the cache. If the relay starts again before its end, the source sends all of it
//! again, and only the journal shows which events were stored.

use std::collections::{HashMap, HashSet};

use waljet_event::Position;
use waljet_fault::Fault;

use crate::journal::{Entry, Origin, Reader, Recorder, Status};
use crate::{IdDigest, Missing, Opened};

/// After so many ids, the rest is left to the next generation: 5 MB.
const MOST: usize = 1 << 17;

impl Recorder {
    /// Adds the evicted events at or past `from` to the stored ones. A catch-up knows its events only `by_id`, and needs
    /// all of them since its beginning.
    pub(crate) async fn add_evicted(&self, opened: &mut Opened, from: Position, by_id: bool) -> Result<(), Fault> {
        let Some(cache) = self.cache.as_ref().filter(|_| self.status() == Status::On) else { return Ok(()) };
        let from = if by_id { *cache.first_from.get_or_init(|| from) } else { from };
        if !matches!(opened.read_back.missing, Some(Missing::Everything | Missing::Before(_))) {
            return Ok(());
        }
        let is_past = |Entry { position, .. }: &Entry| {
            position.history.system_id == from.history.system_id && from.at_or_before(position)
        };
        let last = self.stream.state().await?.first - 1;
        let first = self.in_front(last, &is_past).await?;
        let (mut reader, mut count) = (Reader::new(&*self.journal, None, first..=last), 0);
        'pages: while let Some(entries) = reader.next_entries().await? {
            for Entry { id, position, origin, .. } in entries.into_iter().filter(is_past) {
                let (id, is_in_place) = (IdDigest::of(&id), origin == Origin::Row && !position.is_from_table());
                opened.stored.ids.insert(if is_in_place && !by_id { id.at(position.commit_lsn) } else { id });
                count += 1;
                if count >= MOST && is_in_place && !by_id {
                    opened.stored.through = Some(position);
                    break 'pages;
                }
            }
        }
        opened.read_back.found += count as u64;
        opened.read_back.missing.take_if(|_| reader.unknown() == 0);
        Ok(())
    }

    /// Returns which of these ids were stored after a sequence and are evicted, each with its own sequence.
    pub(crate) async fn find_evicted(
        &self,
        ids: &HashSet<IdDigest>,
        after: u64,
    ) -> Result<HashMap<IdDigest, u64>, Fault> {
        let mut found = HashMap::new();
        if self.cache.is_some() && self.status() == Status::On {
            let mut reader = Reader::new(&*self.journal, None, after + 1..=self.stream.state().await?.first - 1);
            while let Some(entries) = reader.next_entries().await? {
                let all = entries.iter().map(|entry| (IdDigest::of(&entry.id), entry.sequence));
                found.extend(all.filter(|(id, _)| ids.contains(id)));
            }
        }
        Ok(found)
    }

    /// Goes back from a sequence in growing steps, and returns one before which no event `is_past`.
    async fn in_front(&self, mut at: u64, is_past: &(dyn Fn(&Entry) -> bool + Sync)) -> Result<u64, Fault> {
        let mut step = 1;
        while let Some(page) = self.journal.pages(at, 0).await?.pop().filter(|page| page.first() <= at) {
            // A dead letter is stored long after the events around it.
            let is_before = |entry: &Entry| entry.origin == Origin::Row && !is_past(entry);
            if let Some(before) = page.entries().unwrap_or_default().into_iter().rfind(is_before) {
                return Ok(before.sequence);
            }
            (at, step) = (page.first().saturating_sub(step), step * 2);
        }
        Ok(1)
    }
}
