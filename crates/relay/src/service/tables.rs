//! Keeps the [tables](crate::live_tables) of a running relay up to date. The source and the background tasks adopt each
//! change by themselves, so the main loop keeps running.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;
use waljet_fault::{Action, Fault};
use waljet_job::{Exit, Failure, Reporter, Shutdown};
use waljet_pipeline::next_aligned_tick;
use waljet_postgres::{Unread, follow_replica_identities, set_up_new_tables};

use super::{RelayService, has_other_tables, stopped_before_connecting, with_heartbeat};
use crate::assemble::{Gap, assemble};
use crate::live_tables::{Compared, CurrentOptions, LiveTables};
use crate::spans::Traces;
use crate::{RelayOptions, coverage};

/// How often the tables are compared while one waits, or while the relay cannot read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether a dropped table is back.
const DROPPED_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// How often `waljet serve` checks whether the tables of its patterns permit updates in the publication.
const IDENTITY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long the checkpoint may take to list the tables of a comparison. Their records follow that list.
const SETTLING_TIME: Duration = Duration::from_millis(1500);

impl RelayService<'_> {
    /// Runs the main loop while tables come and go.
    pub(super) async fn follow_tables(
        &self,
        shutdown: &mut Shutdown,
        traces: Option<&Traces>,
        reporter: &dyn Reporter,
    ) -> Result<(), Failure> {
        let main_loop = async {
            loop {
                match self.publish_and_catch_up(shutdown, traces, reporter).await {
                    // The checks before a start and a catch-up work with fixed tables.
                    Err(failure) if self.tables.is_some() && has_other_tables(&failure) => {}
                    ended => return ended,
                }
            }
        };
        let standby = CurrentOptions::new(self.config, self.tables.as_ref())
            .run(|_, _| true, |config| async move { self.process.standby.keep_checking(&config, &self.handle).await });
        tokio::select! {
            biased;
            ended = Box::pin(main_loop) => ended,
            never = Box::pin(standby) => match never {},
            never = Box::pin(self.watch_tables()) => match never {},
        }
    }

    /// Returns the options for the next step of the main loop, or `None` if those of the service still apply. Waits while
    /// the database does not respond, and while only waiting tables are left.
    pub(super) async fn current_tables(&self, shutdown: &mut Shutdown) -> Result<Option<Arc<RelayOptions>>, Failure> {
        let Some(tables) = self.tables.as_ref().filter(|_| self.config.tables_may_change()) else { return Ok(None) };
        let views = assemble(self.config, Gap::Refuse, &self.process)?.views;
        let compare = async {
            loop {
                match Box::pin(tables.compare()).await {
                    Ok(options) => return Ok(Some(options)),
                    Err(fault) if fault.action == Action::Retry => views.set_start_fault(&fault),
                    Err(fault) => return Err(Failure { exit: Exit::CheckFault, faults: vec![fault] }),
                }
                self.handle.set_current(&views);
                sleep(CHECK_INTERVAL).await;
            }
        };
        let shown = self.handle.views();
        tokio::select! {
            biased;
            () = shutdown.draining() => Err(stopped_before_connecting()),
            options = with_heartbeat(&shown, with_heartbeat(&views, compare)) => options,
        }
    }

    /// Returns whether a step may have failed only because its tables have changed meanwhile.
    pub(super) async fn has_outdated_tables(&self) -> bool {
        let Some(tables) = &self.tables else { return false };
        let is_other = |now: Arc<RelayOptions>| !now.source.reads_same_tables(&self.config.source);
        Box::pin(tables.compare()).await.is_ok_and(is_other)
    }

    async fn watch_tables(&self) -> Infallible {
        let Some(tables) = self.tables.as_ref().filter(|_| self.config.tables_may_change()) else { pending().await };
        tokio::select! {
            never = self.compare_while_unsettled(tables) => never,
            never = self.search_patterns(tables), if self.config.outbox.has_patterns() => never,
        }
    }

    /// Compares the tables while one waits, and for a moment after each change. The source notices a dropped table by
    /// itself, so a relay that reads all its tables sends no query for this.
    async fn compare_while_unsettled(&self, tables: &LiveTables) -> Infallible {
        // The result of the last comparison here, and its time.
        let (mut last, mut compared_at) = (tables.compared(), Instant::now());
        let (mut settled_at, mut identities_at) = (compared_at + SETTLING_TIME, compared_at);
        loop {
            sleep_until(next_aligned_tick(CHECK_INTERVAL)).await;
            let (views, known, now) = (self.handle.views(), tables.compared(), Instant::now());
            let Compared { all, changes } = &*known;
            views.set_copy_fault(tables.failed_copies.first_lasting(&changes.permits));
            // This shares the task of the setup below, which removes updates before it adds a table without a key.
            if all.sets_up_tables
                && all.outbox.has_patterns()
                && !all.polls()
                && views.is_reading()
                && now >= identities_at
            {
                identities_at = now + IDENTITY_CHECK_INTERVAL;
                if let Err(fault) = follow_replica_identities(&all.source).await {
                    debug!(error = fault.summary(), "could not change what the publication sends");
                }
            }
            if !Arc::ptr_eq(&known, &last) || !views.is_at_work() {
                (last, settled_at) = (Arc::clone(&known), now + SETTLING_TIME);
            }
            let is_waiting = !changes.pending.is_empty() || coverage::first_waiting(all, changes).is_some();
            let has_dropped = changes.unread.iter().any(|(_, unread)| *unread == Unread::Dropped);
            let is_due = is_waiting || now < settled_at || has_dropped && now >= compared_at + DROPPED_CHECK_INTERVAL;
            // The relay reports a database that does not respond.
            if !is_due || !views.is_at_work() || tables.compare().await.is_err() {
                continue;
            }
            (last, compared_at) = (tables.compared(), now);
            // A table that the role may not set up waits for `waljet init`, and the status says so.
            if all.sets_up_tables
                && views.is_reading()
                && let Err(fault) = set_up_new_tables(&last.all.source, &last.changes).await
            {
                debug!(error = fault.summary(), "could not set up the new tables");
            }
        }
    }
}

/// Returns the failure with which the main loop starts again.
pub(super) fn outdated_tables() -> Failure {
    Fault::new(waljet_pipeline::error::TABLES_CHANGED, "the outbox tables have changed").into()
}
