//! Skips rounds of the outbox cleanup in which nothing is old enough to remove. This matters when the tasks of the
//! process share one database connection (the "common connection"), because each round then has to log in several
//! times.
//!
//! One query decides. It looks at the first rows of each table, and at the oldest page of the journal (PostgreSQL's
//! index of published events).

use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use waljet_fault::Fault;
use waljet_postgres::sql::{quote_ident, quote_literal, timestamptz};
use waljet_postgres::time_zone::earliest_value_at;
use waljet_postgres::{Cleaner, SqlSession};

use crate::{RelayOptions, RetentionMode, journal};

/// How many rows of each table are sampled. The journal has the ages of the others.
const FIRST_ROWS: u32 = 10_000;
/// A round runs at least this often, for the rows of a large table that the journal does not have.
const MAX_ROUND_INTERVAL: Duration = Duration::from_secs(1800);

/// Decides which rounds run.
pub(super) struct CleanupSchedule<'a> {
    config: &'a RelayOptions,
    /// A cached copy of `config` without the optional columns that the tables do not have.
    fitted_options: Option<Box<RelayOptions>>,
    /// When the last round began, if it had nothing to remove. `None` after a busy or failed round, which forces the
    /// next one to run. That extra round vacuums, and clears the report of a consumer that held the cleanup back. A new
    /// process needs neither, so it starts as if an idle round had just run.
    last_idle_round: Option<Instant>,
}

impl<'a> CleanupSchedule<'a> {
    pub(super) fn new(config: &'a RelayOptions) -> Self {
        Self { config, fitted_options: None, last_idle_round: Some(Instant::now()) }
    }

    /// Returns whether a round has to run now.
    pub(super) async fn should_run_round(&mut self) -> bool {
        let RelayOptions { source, retention, .. } = self.config;
        // Never skip a round if logins are no concern, if partitions have to be created ahead of time, or if there is
        // no journal to query.
        if !source.connect.has_common_connection()
            || retention.mode == Some(RetentionMode::Partitions)
            || self.config.why_no_journal().is_some()
        {
            return true;
        }
        let is_due = self.is_any_due().await.unwrap_or_else(|fault| {
            debug!(code = %fault.code, error = fault.summary(), "could not look for old events");
            true
        });
        if !is_due && self.last_idle_round.is_some_and(|began| began.elapsed() < MAX_ROUND_INTERVAL) {
            return false;
        }
        self.last_idle_round = (!is_due).then(Instant::now);
        true
    }

    /// Lets the next round run, because the last one has failed.
    pub(super) fn repeat(&mut self) {
        self.last_idle_round = None;
    }

    async fn is_any_due(&mut self) -> Result<bool, Fault> {
        let fitted_options = match self.fitted_options.take() {
            Some(fitted_options) => fitted_options,
            None => Box::new(self.config.with_existing_columns().await?),
        };
        let session = SqlSession::common(&self.config.source.connect);
        let is_due = session.holds("look for old events", &any_old_sql(&fitted_options)).await?;
        self.fitted_options = Some(fitted_options);
        Ok(is_due)
    }
}

/// Returns the SQL condition that an event or a row is older than `retention.keep`, or that the daily full scan of a
/// large table (the walk) is due.
fn any_old_sql(config: &RelayOptions) -> String {
    let limit = format!("now() - interval '1 second' * {}", config.retention.keep.as_secs_f64());
    // First condition: the journal's oldest page has expired.
    let mut conditions = vec![format!(
        "(SELECT least(oldest_row_at, stored_at) FROM waljet.journal_page WHERE slot = {slot} \
         AND stored_at IS NOT NULL ORDER BY last_sequence LIMIT 1) < {limit}",
        slot = quote_literal(&config.source.slot)
    )];
    let since = config.retention.rows_since.map_or_else(|| "'-infinity'".to_owned(), timestamptz);
    for (table, name) in config.tables().filter(|_| config.retention.mode.is_some()) {
        // Without a time column, a row's age is known only from the snapshots that the rounds take, so all must run.
        let Some(created_at) = &table.columns.created_at else { return "true".to_owned() };
        let has_old = format!(
            "EXISTS (SELECT FROM (SELECT {} AS at FROM {} LIMIT {FIRST_ROWS}) first WHERE at >= {since} AND at < {})",
            quote_ident(created_at),
            name.quoted(),
            earliest_value_at(&table.columns.created_at_zone, &limit)
        );
        // One more condition for each table. The journal covers a large table, so only its walk can be due. For a small
        // table, the subquery has no row, and the sampled rows decide.
        conditions.push(match journal::table(config, None).filter(|_| journal::deletes_expired_rows(config)) {
            Some(journal) => {
                let (walk, is_large) = (journal.walk_query(), Cleaner::is_large_sql(name));
                format!("coalesce((SELECT is_due FROM ({walk}) walk WHERE {is_large}), {has_old})")
            }
            None => has_old,
        });
    }
    conditions.join(" OR ")
}
