//! Searches for the tables of the patterns while the relay runs, and records how far it has searched.
//!
//! A relay with a slot asks by itself at the first row of a table that it does not know. The search finds the other
//! new tables: those that are polled, and those that the publication lacks.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use waljet_pipeline::next_aligned_tick;
use waljet_postgres::Moment;
use waljet_postgres::installation::coverage::note_search;
use waljet_postgres::installation::patterns::search;

use super::RelayService;
use crate::live_tables::LiveTables;

const INTERVAL: Duration = Duration::from_secs(1);
/// How many tables are found per [`INTERVAL`], on average.
const TABLES_PER_INTERVAL: u32 = 500;
/// How often a relay without events records its search. Each record writes WAL.
const IDLE_RECORD_INTERVAL: Duration = Duration::from_secs(60);

impl RelayService<'_> {
    /// Has the tables compared whenever others match. A failed query is repeated, and the relay itself reports a
    /// database that does not respond.
    pub(super) async fn search_patterns(&self, tables: &LiveTables) -> Infallible {
        let mut unrecorded: Option<Moment> = None;
        // The number of settled events at the last moment that was taken, and its time.
        let mut taken: Option<(u64, Instant)> = None;
        loop {
            let intervals = 1 + tables.compared().all.source.tables.len() as u32 / TABLES_PER_INTERVAL;
            sleep_until(next_aligned_tick(INTERVAL * intervals)).await;
            let (views, compared) = (self.handle.views(), tables.compared());
            let (source, known) = (&compared.all.source, &compared.all.source.patterns.matched);
            // Each step of a repair compares the tables by itself.
            if !views.is_at_work() {
                continue;
            }
            let Ok(found) = search(source).await else { continue };
            if found.tables.len() != known.len() || found.tables.iter().any(|(name, oid)| known.get(name) != Some(oid))
            {
                tables.compare().await.ok();
                continue;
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
