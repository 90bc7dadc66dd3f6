//! The built-in broker has only the newest events, and the consumer takes the others from the database.

use waljet_pipeline::journal::{
    Backing, Cache, Call, Capacity, Journal, JournalEntry, JournalPage, OutboxRows, ReaderPosition,
};

use super::Installation;
use crate::polling::PollingWorld;

impl Installation {
    pub(super) fn cache(&self) -> Option<Cache> {
        self.has_own_broker.then(|| Cache::new(Capacity(self.capacity), CacheBacking(self.world.clone())))
    }

    /// Returns the id at each sequence, with the evicted events from the sequence `from` on.
    pub(super) async fn readable(&self, from: u64) -> Vec<Option<String>> {
        let mut ids = self.world.broker.by_sequence();
        let evicted = from..=ids.iter().take_while(|id| id.is_none()).count() as u64;
        if self.has_own_broker && !evicted.is_empty() {
            let head = self.journal.head().await.unwrap().unwrap_or_default();
            let pages = self.journal.pages(from, 1 << 30).await.unwrap();
            for JournalEntry { sequence, id, .. } in pages.iter().filter_map(JournalPage::entries).flatten() {
                if evicted.contains(&sequence) && sequence >= head.floor && !head.is_deleted(sequence) {
                    ids[sequence as usize - 1] = Some(id.to_string());
                }
            }
        }
        ids
    }
}

struct CacheBacking(PollingWorld);

impl std::fmt::Debug for CacheBacking {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Database")
    }
}

impl Backing for CacheBacking {
    fn readers(&self) -> Call<'_, Vec<ReaderPosition>> {
        Box::pin(async { Ok(vec![ReaderPosition::default()]) })
    }

    fn has_rows<'a>(&'a self, entries: &'a [JournalEntry]) -> Call<'a, Vec<bool>> {
        Box::pin(async { self.0.clone().exist(entries).await })
    }
}
