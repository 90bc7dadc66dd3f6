//! Searches for the tables of the patterns while the relay runs, and records how far it has searched.
//!
//! A relay with a slot stops by itself at the first row of a table that it does not know. The search finds the other
//! new tables: those that are polled, and those that the publication lacks.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use waljet_pipeline::next_aligned_tick;
use waljet_postgres::installation::coverage::note_search;
use waljet_postgres::installation::patterns::search;
use waljet_postgres::{Moment, SourceOptions};

use super::RelayService;

const INTERVAL: Duration = Duration::from_secs(1);
/// How many tables are found per [`INTERVAL`], on average.
const TABLES_PER_INTERVAL: u32 = 500;
/// How often a relay without events records its search. Each record writes WAL.
const IDLE_RECORD_INTERVAL: Duration = Duration::from_secs(60);

impl RelayService<'_> {
    /// Waits until other tables match than those of `source`. A failed query is repeated, and the relay itself reports
    /// a database that does not respond.
    pub(super) async fn until_other_tables_match(&self, source: &SourceOptions) {
        let known = &source.patterns.matched;
        let interval = INTERVAL * (1 + known.len() as u32 / TABLES_PER_INTERVAL);
        let mut unrecorded: Option<Moment> = None;
        // The number of settled events at the last moment that was taken, and its time.
        let mut taken: Option<(u64, Instant)> = None;
        loop {
            sleep_until(next_aligned_tick(interval)).await;
            let Ok(found) = search(source).await else { continue };
            let still_known = found.tables.iter().filter(|(name, oid)| known.get(name) == Some(oid)).count();
            let views = self.handle.views();
            // A new table does not interrupt a catch-up, which would never end while tenants keep coming.
            let is_at_work = views.is_reading() || views.snapshot().is_standby();
            if still_known < known.len() || is_at_work && found.tables.len() > still_known {
                return;
            }
            if !views.is_reading() {
                continue;
            }
            if let Some(moment) = unrecorded.take_if(|moment| moment.is_followed_by(&found)) {
                note_search(source, &moment).await.ok();
            }
            // After events, their rows must count as old, in case their tenant is dumped and restored.
            let settled = views.settled();
            let is_due = taken.is_none_or(|(before, at)| before != settled || at.elapsed() >= IDLE_RECORD_INTERVAL);
            if unrecorded.is_none() && is_due {
                unrecorded = Moment::take(&source.connect).await.ok();
                taken = Some((settled, Instant::now()));
            }
        }
    }
}
