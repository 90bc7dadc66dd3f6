//! Follows the outbox tables while the relay runs. When one is dropped, or a new one may be read, the main loop drains
//! and starts again with the [tables](crate::coverage) that can be read now.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info};
use waljet_fault::{Action, Fault};
use waljet_job::{Exit, Failure, Reporter, Shutdown, Trigger};
use waljet_pipeline::next_aligned_tick;
use waljet_postgres::error::TABLE_MISSING;
use waljet_postgres::{TableChanges, Unread, set_up_new_tables};

use super::{RelayService, has_other_tables, stopped_before_connecting, with_heartbeat};
use crate::assemble::{Gap, assemble};
use crate::spans::Traces;
use crate::{RelayOptions, coverage, patterns};

/// How often the tables are compared while one waits, or while the relay cannot read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether a dropped table is back.
const DROPPED_CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The tables at one comparison.
struct Tables {
    /// The options with all tables that match the patterns.
    all: RelayOptions,
    changes: TableChanges,
}

impl Tables {
    fn is_same(&self, other: &Self) -> bool {
        self.changes == other.changes && self.all.source.patterns.matched == other.all.source.patterns.matched
    }
}

impl RelayService<'_> {
    /// Runs the main loop, and starts it again whenever the tables have changed.
    pub(super) async fn follow_tables(
        &self,
        shutdown: &mut Shutdown,
        traces: Option<&Traces>,
        reporter: &dyn Reporter,
    ) -> Result<(), Failure> {
        if !coverage::applies(self.config) {
            return self.run_main_loop(shutdown, traces, reporter).await;
        }
        let (mut tables, mut admits_tables) = (self.read_tables(shutdown).await?, false);
        loop {
            let config = Box::new(coverage::narrowed(&tables.all, tables.changes.clone()));
            let service = Box::new(RelayService {
                config: &config,
                on_gap: self.on_gap,
                has_started: AtomicBool::new(self.has_started.load(Ordering::Relaxed)),
                repair_target: None,
                keeps_sequences: self.keeps_sequences,
                has_checked_tables: self.has_started.load(Ordering::Relaxed),
                admits_tables,
                process: self.process.clone(),
                handle: self.handle(),
            });
            let (trigger, mut stop) = Trigger::new();
            let ended = tokio::select! {
                biased;
                ended = Box::pin(service.run_main_loop(&mut stop, traces, reporter)) => ended,
                never = Box::pin(self.stop_at_change(&tables, &trigger, shutdown)) => match never {},
            };
            if shutdown.has_begun() {
                return ended;
            }
            self.has_started.store(service.has_started.load(Ordering::Relaxed), Ordering::Relaxed);
            let was_standby = self.handle.views().snapshot().is_standby();
            // A table that was dropped may have caused the failure before anything else has noticed it.
            let before = std::mem::replace(&mut tables, self.read_tables(shutdown).await?);
            if before.is_same(&tables) && !stop.has_begun() && !ended.as_ref().is_err_and(has_other_tables) {
                return ended;
            }
            admits_tables =
                !was_standby && tables.changes.pending.iter().any(|(new, _)| !before.changes.is_pending(new));
            info!(tables = tables.all.outbox.tables.len(), "the outbox tables have changed");
        }
    }

    async fn run_main_loop(
        &self,
        shutdown: &mut Shutdown,
        traces: Option<&Traces>,
        reporter: &dyn Reporter,
    ) -> Result<(), Failure> {
        tokio::select! {
            ended = self.publish_and_catch_up(shutdown, traces, reporter) => ended,
            never = Box::pin(self.process.standby.keep_checking(self.config, &self.handle)) => match never {},
        }
    }

    /// Compares the tables. Waits while the database does not respond, and while only waiting tables are left.
    async fn read_tables(&self, shutdown: &mut Shutdown) -> Result<Box<Tables>, Failure> {
        let views = assemble(self.config, Gap::Refuse, &self.process)?.views;
        self.handle.set_current(&views);
        let read = async {
            loop {
                let compared = async {
                    let all = patterns::expand(self.config).await?;
                    Ok::<_, Fault>(Box::new(Tables { changes: coverage::update(&all).await?, all }))
                };
                let fault = match Box::pin(compared).await {
                    Ok(tables) => match coverage::first_waiting(&tables.all, &tables.changes) {
                        Some(fault) if coverage::has_nothing_to_read(&tables.all, &tables.changes.unread) => fault,
                        _ => return Ok(tables),
                    },
                    // A table was dropped after the search had found it.
                    Err(fault) if fault.code == TABLE_MISSING && self.config.outbox.has_patterns() => fault,
                    Err(fault) if fault.action == Action::Retry => fault,
                    Err(fault) => return Err(Failure { exit: Exit::CheckFault, faults: vec![fault] }),
                };
                views.set_start_fault(&fault);
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = shutdown.draining() => Err(stopped_before_connecting()),
            changes = with_heartbeat(&views, read) => changes,
        }
    }

    /// Drains the main loop when the tables differ from `known`, and passes a shutdown on to it.
    async fn stop_at_change(&self, known: &Tables, trigger: &Trigger, shutdown: &mut Shutdown) -> Infallible {
        let mut all = Box::new(known.all.clone());
        // A login costs the server several times as much as a search.
        if all.outbox.has_patterns() && !all.source.connect.has_common_connection() {
            all.source.connect.use_common_connection();
        }
        tokio::select! {
            () = shutdown.draining() => {}
            () = self.until_changed(&all, &known.changes) => {}
            () = self.until_other_tables_match(&all.source), if all.outbox.has_patterns() => {}
        }
        trigger.drain();
        shutdown.aborting().await;
        trigger.advance();
        pending().await
    }

    /// Waits until the tables differ from `known`. The source notices a dropped table by itself, so a relay that reads
    /// all its tables sends no query for this.
    async fn until_changed(&self, all: &RelayOptions, known: &TableChanges) {
        let is_waiting = !known.pending.is_empty() || coverage::first_waiting(all, known).is_some();
        let has_dropped = known.unread.iter().any(|(_, unread)| *unread == Unread::Dropped);
        // The relay that was at work during the last comparison. Its checkpoint has listed the tables by then.
        let (mut compared_with, mut compared_at) = (None, Instant::now());
        loop {
            sleep_until(next_aligned_tick(CHECK_INTERVAL)).await;
            let views = self.handle.views();
            let is_at_work = views.is_reading() || views.snapshot().is_standby();
            let is_compared = is_at_work && compared_with.as_ref().is_some_and(|last| Arc::ptr_eq(last, &views));
            if is_compared && !is_waiting && !(has_dropped && compared_at.elapsed() >= DROPPED_CHECK_INTERVAL) {
                continue;
            }
            // The relay reports a database that does not respond.
            let Ok(changes) = coverage::update(all).await else { continue };
            if changes != *known {
                return;
            }
            // A table that the role may not set up waits for `waljet init`, and the status says so.
            if all.sets_up_tables
                && views.is_reading()
                && let Err(fault) = set_up_new_tables(&all.source, known).await
            {
                debug!(error = fault.summary(), "could not set up the new tables");
            }
            (compared_with, compared_at) = (is_at_work.then_some(views), Instant::now());
        }
    }
}
