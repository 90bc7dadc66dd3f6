//! The steps of `waljet init` for tables that are added to a relay that has run before.
//!
//! Such a table gets the same question as the first ones, unless it is empty. The command only records the answer. The
//! relay keeps publishing its other tables, and then publishes the chosen rows with a catch-up.

use waljet_config::error::CONFIG_CONFLICT;
use waljet_fault::{Fault, counted, hint};
use waljet_job::{Exit, Failure, Job, halt};
use waljet_postgres::installation::coverage::{Coverage, DeletedRows, hidden_from, reject_copies};
use waljet_postgres::installation::existing_rows;
use waljet_postgres::{TableChanges, TableName, Unread, obstacles_of_new_tables};
use waljet_relay::{RelayOptions, coverage, patterns, takeover};

use super::{InitRequest, InitStep, StepReporter, condition};

/// The condition of a backfill without `--where`.
const ALL_ROWS: &str = "true";

/// What the flags of `waljet init` say about the rows of the added tables.
#[derive(Debug)]
pub struct AddedRows {
    /// Whether there is `--backfill` or `--skip-existing`.
    has_answer: bool,
    /// The SQL condition for the rows that are published; `None` for no row.
    published: Option<String>,
    /// Whether an operator has typed the answer.
    is_command: bool,
    /// The rows that the tables have lost while they waited.
    deleted: Vec<Fault>,
    /// The tables that this command cannot set up, and why.
    obstacles: Vec<(TableName, Fault)>,
    /// The relay's role, if it is not the connected one.
    relay_role: Option<String>,
}

impl AddedRows {
    /// Replaces the patterns in `relay` with their tables. Takes out the dropped tables, so that they are not created
    /// again, and those that no setup can help. If tables were added, takes the answer out of `request`, which then
    /// describes the rest of the setup.
    pub fn take<'a>(relay: &'a mut RelayOptions, request: &'a mut InitRequest) -> Job<'a, Option<Self>> {
        Box::pin(async move {
            *relay = patterns::expand(relay).await?;
            // Without a table, there is no row to publish.
            if relay.outbox.tables.is_empty() && relay.outbox.has_patterns() {
                (request.backfill, request.condition) = (false, None);
            }
            // The setup reports a database that it cannot use, and grants what the relay lacks.
            let read =
                if relay.tables_may_change() { Box::pin(Coverage::read(&relay.source)).await.ok() } else { None };
            let Some(Coverage { mut changes, deleted, .. }) = read else { return Ok(None) };
            // An operator who skips the existing rows gives up the deleted ones, too.
            let is_reported = request.is_command && !request.skip_existing;
            let deleted = deleted.iter().filter(|_| is_reported).map(DeletedRows::fault).collect();
            let obstacles = obstacles_of_new_tables(&relay.source, &changes).await?;
            let relay_role = request.roles.grant_to.clone().filter(|role| role != relay.source.connect.user());
            let mut added = Self {
                has_answer: false,
                published: None,
                is_command: request.is_command,
                deleted,
                obstacles,
                relay_role,
            };
            if !changes.pending.is_empty() || coverage::first_waiting(relay, &changes).is_some() {
                added.has_answer = request.backfill || request.skip_existing;
                if request.backfill {
                    added.published = Some(request.condition.take().unwrap_or_else(|| ALL_ROWS.to_owned()));
                }
                (request.backfill, request.skip_existing) = (false, false);
            }
            changes.unread.retain(|(table, why)| {
                matches!(why, Unread::Dropped | Unread::Unfit | Unread::Rejected | Unread::TooMany)
                    || added.obstacle(table).is_some()
            });
            *relay = coverage::narrowed(relay, changes);
            Ok(Some(added))
        })
    }

    fn obstacle(&self, table: &TableName) -> Option<&Fault> {
        self.obstacles.iter().find(|(name, _)| name == table).map(|(_, fault)| fault)
    }

    /// Warns about each table that waits for something other than an answer. That is no failure, because a deployment
    /// must go on for the sake of the other tables.
    async fn warn_of_waiting(
        &self,
        relay: &RelayOptions,
        changes: &TableChanges,
        reporter: &dyn StepReporter,
    ) -> Result<(), Fault> {
        let warn =
            |fault: &Fault| reporter.warn(&hint!("{}: {}", fault.summary(), fault.advice.clone().unwrap_or_default()));
        for changes in [&relay.source.changes, changes] {
            for ((table, _), (why, fault)) in changes.unread.iter().zip(coverage::faults(relay, changes)) {
                if !takes_answer(why) && !matches!(why, Unread::Dropped | Unread::Locked) {
                    warn(self.obstacle(table).unwrap_or(&fault));
                }
            }
        }
        if let Some(role) = &self.relay_role {
            let new =
                changes.pending.iter().map(|(table, _)| table).chain(changes.unread.iter().map(|(table, _)| table));
            hidden_from(&relay.source, &Vec::from_iter(new), role).await?.iter().for_each(warn);
        }
        Ok(())
    }

    /// Records the answer once the tables are set up. Fails if a table still waits for one, or has lost rows.
    pub fn record<'a>(self, relay: &'a RelayOptions, reporter: &'a dyn StepReporter) -> Job<'a, ()> {
        Box::pin(async move {
            let changes = coverage::update(relay).await?;
            Box::pin(self.warn_of_waiting(relay, &changes, reporter)).await?;
            let is_asked =
                |table: &TableName| changes.unread.iter().any(|(name, why)| name == table && takes_answer(*why));
            match only(relay, is_asked).filter(|_| self.has_answer) {
                Some(added) => self.record_answer(relay, &added, reporter).await?,
                None if self.has_answer && self.is_command => self.reject_late_answer(relay, &changes).await?,
                None => {}
            }
            let is_open = |unread: Unread| matches!(unread, Unread::Undecided | Unread::Copied) && !self.has_answer;
            let open = coverage::faults(relay, &changes).filter(|(unread, _)| is_open(*unread));
            let open: Vec<_> = open.map(|(_, fault)| fault).collect();
            if !open.is_empty() {
                return Err(Failure::usage(open));
            }
            if self.deleted.is_empty() {
                return Ok(());
            }
            reporter.remark("all tables are set up, and the relay publishes their remaining rows");
            Err(Failure { exit: Exit::CheckFault, faults: self.deleted })
        })
    }

    async fn record_answer(
        &self,
        relay: &RelayOptions,
        added: &RelayOptions,
        reporter: &dyn StepReporter,
    ) -> Result<(), Failure> {
        if let Some(condition) = &self.published {
            condition::check_sql(added, condition).await?;
            reject_copies(&relay.source, &added.source.tables, condition)
                .await
                .map_err(|fault| Failure::usage([fault]))?;
        }
        let excluded = takeover::record_added(relay, added, self.published.as_deref()).await?;
        // The answer applies to every waiting table, so the operator has to see each of them, and not their pattern.
        let tables = Vec::from_iter(added.tables().map(|(_, name)| name.to_string())).join(", ");
        reporter.step(InitStep::Created(&format!("record of {} of {tables}", counted(excluded, "earlier row"))));
        reporter.advise(&hint!(
            "the relay publishes all other rows of {tables}; restart it if its configuration lacked the table"
        ));
        Ok(())
    }

    /// Fails if the answer is meant for rows that the relay may already be publishing, and could change which ones.
    async fn reject_late_answer(&self, relay: &RelayOptions, changes: &TableChanges) -> Result<(), Failure> {
        let wants_all = self.published.as_deref() == Some(ALL_ROWS);
        let may_differ = |table: &TableName| changes.is_pending(table) && (!wants_all || changes.is_decided(table));
        let Some(pending) = only(relay, may_differ) else { return Ok(()) };
        let Some(rows) = existing_rows::find(&pending.source).await?.pop() else { return Ok(()) };
        let what = format!(
            "the flag was not applied to table {}: its rows are already decided on, or it was empty when it was added",
            rows.table
        );
        Err(Failure::usage([
            halt(CONFIG_CONFLICT, what).hint("omit the flag: the relay may be publishing these rows now")
        ]))
    }
}

/// An earlier answer can be replaced as long as the relay does not read the table.
fn takes_answer(unread: Unread) -> bool {
    matches!(unread, Unread::Undecided | Unread::Copied | Unread::Scheduled)
}

/// Returns the options for only some tables, or `None` if there is no such table.
fn only(relay: &RelayOptions, is_wanted: impl Fn(&TableName) -> bool) -> Option<Box<RelayOptions>> {
    relay.tables().any(|(_, name)| is_wanted(name)).then(|| Box::new(coverage::only(relay, is_wanted)))
}
