//! Completes a *read-back*, in which the relay reads the stream to learn which events are already stored, if the stream
//! is a size-bounded cache that has evicted some of them.
//!
//! A transaction can be larger than the cache. If the relay starts again before its end, the source sends all of it
//! again, and only the *journal* (the index of published events in PostgreSQL) shows which events were stored.

use std::collections::{HashMap, HashSet};

use waljet_event::Position;
use waljet_fault::Fault;

use crate::journal::{EntryOrigin, JournalEntry, JournalReader, JournalStatus, Recorder};
use crate::{IdDigest, Opened};

/// The maximum number of ids to add, about 5 MB. The next read-back adds the rest.
const MAX_IDS: usize = 1 << 17;

impl Recorder {
    /// Adds the evicted events at or past `from` to those that `opened` lists as stored. `by_id` is set for a catch-up,
    /// which publishes from the tables. It knows its events only by id, so it needs all since its first read-back.
    pub(crate) async fn add_evicted(&self, opened: &mut Opened, from: Position, by_id: bool) -> Result<(), Fault> {
        let Some(cache) = self.cache.as_ref().filter(|_| self.status() == JournalStatus::Indexed) else {
            return Ok(());
        };
        let from = if by_id { *cache.first_read_back_from.get_or_init(|| from) } else { from };
        if opened.read_back.missing.is_none() || opened.read_back.first_sequence <= 1 {
            return Ok(());
        }
        let is_wanted = |JournalEntry { position, .. }: &JournalEntry| {
            position.history.system_id == from.history.system_id && from.at_or_before(position)
        };
        let last = self.stream.state().await?.first - 1;
        let first = self.search_backwards(last, &is_wanted).await?;
        let mut reader = JournalReader::new(&*self.journal, None, first..=last);
        let mut count = 0;
        'pages: while let Some(entries) = reader.next_entries().await? {
            for JournalEntry { id, position, origin, .. } in entries.into_iter().filter(is_wanted) {
                // An event from the WAL is identified by its id and its transaction. A retried dead letter, or an event
                // that a catch-up has published, is not in commit order, and is identified by its id alone.
                let is_in_commit_order = origin == EntryOrigin::Row && !position.is_from_table();
                let by_position = is_in_commit_order && !by_id;
                let id = IdDigest::of(&id);
                opened.stored.ids.insert(if by_position { id.at(position.commit_lsn) } else { id });
                count += 1;
                if count >= MAX_IDS && by_position {
                    opened.stored.through = Some(position);
                    break 'pages;
                }
            }
        }
        opened.read_back.found += count as u64;
        // The read-back is complete if the journal knew every evicted sequence.
        if reader.unknown() == 0 {
            opened.read_back.missing = None;
        }
        Ok(())
    }

    /// Returns which of these ids were stored after a sequence and are evicted, each with its own sequence.
    pub(crate) async fn find_evicted(
        &self,
        ids: &HashSet<IdDigest>,
        after: u64,
    ) -> Result<HashMap<IdDigest, u64>, Fault> {
        let mut found = HashMap::new();
        if self.cache.is_some() && self.status() == JournalStatus::Indexed {
            let mut reader = JournalReader::new(&*self.journal, None, after + 1..=self.stream.state().await?.first - 1);
            while let Some(entries) = reader.next_entries().await? {
                let all = entries.iter().map(|entry| (IdDigest::of(&entry.id), entry.sequence));
                found.extend(all.filter(|(id, _)| ids.contains(id)));
            }
        }
        Ok(found)
    }

    /// Searches backwards from `at` in doubling steps, and returns a sequence before which no event satisfies
    /// `is_wanted`.
    async fn search_backwards(
        &self,
        mut at: u64,
        is_wanted: &(dyn Fn(&JournalEntry) -> bool + Sync),
    ) -> Result<u64, Fault> {
        let mut step = 1;
        while let Some(page) = self.journal.pages(at, 0).await?.pop().filter(|page| page.first() <= at) {
            // Ignore retried dead letters: their positions are much older than those of their neighbours.
            let is_before = |entry: &JournalEntry| entry.origin == EntryOrigin::Row && !is_wanted(entry);
            if let Some(before) = page.entries().unwrap_or_default().into_iter().rfind(is_before) {
                return Ok(before.sequence);
            }
            at = page.first().saturating_sub(step);
            step *= 2;
        }
        Ok(1)
    }
}
