//! The steps of `waljet init` for tables that are added to a relay that has run before.
//!
//! Such a table gets the same question as the first ones, unless it is empty. The command only records the answer. The
//! relay keeps publishing its other tables, and then publishes the chosen rows with a catch-up.

use waljet_fault::{counted, hint};
use waljet_job::{Failure, Job};
use waljet_postgres::{TableChanges, TableName, Unread};
use waljet_relay::{RelayOptions, coverage, takeover};

use super::{InitRequest, InitStep, StepReporter, condition};

/// What the flags of `waljet init` say about the rows of the added tables.
#[derive(Debug)]
pub enum AddedRows {
    /// Nothing.
    Undecided,
    /// None is published.
    Skip,
    /// Those that meet this SQL condition are published.
    Publish(String),
}

impl AddedRows {
    /// Takes the dropped tables out of `relay`, so that they are not created again. If tables were added, takes the
    /// answer out of `request`, which then describes the rest of the setup.
    pub fn take<'a>(relay: &'a mut RelayOptions, request: &'a mut InitRequest) -> Job<'a, Option<Self>> {
        Box::pin(async move {
            // The setup reports a database that it cannot use, and grants what the relay lacks.
            let changes = coverage::read(relay).await.unwrap_or_default();
            let is_added = !changes.pending.is_empty() || coverage::first_waiting(relay, &changes).is_some();
            let rest = coverage::without(relay, &changes, &[Unread::Dropped]);
            let answer = match (request.backfill, request.skip_existing) {
                _ if !is_added => None,
                (true, _) => Some(Self::Publish(request.condition.take().unwrap_or_else(|| "true".to_owned()))),
                (false, true) => Some(Self::Skip),
                (false, false) => Some(Self::Undecided),
            };
            if is_added {
                (request.backfill, request.skip_existing) = (false, false);
            }
            *relay = rest;
            Ok(answer)
        })
    }

    /// Records the answer once the tables are set up. Fails if a table still waits for one.
    pub fn record<'a>(self, relay: &'a RelayOptions, reporter: &'a dyn StepReporter) -> Job<'a, ()> {
        Box::pin(async move {
            let changes = coverage::update(relay).await?;
            let is_undecided = |name: &TableName| changes.unread.contains(&(name.clone(), Unread::Undecided));
            let others = relay.tables().map(|(_, name)| name).filter(|name| !is_undecided(name));
            let unread: Vec<_> = others.map(|name| (name.clone(), Unread::Undecided)).collect();
            let is_asked = unread.len() < relay.source.tables.len();
            let answer = match &self {
                Self::Publish(condition) if is_asked => Some(Some(condition.as_str())),
                Self::Skip if is_asked => Some(None),
                _ => None,
            };
            if let Some(published) = answer {
                let added = Box::new(coverage::narrowed(relay, TableChanges { unread, ..TableChanges::default() }));
                if let Some(condition) = published {
                    condition::check_sql(&added, condition).await?;
                }
                let excluded = takeover::record_added(relay, &added, published).await?;
                let tables = added.table_names();
                reporter
                    .step(InitStep::Created(&format!("record of {} of {tables}", counted(excluded, "earlier row"))));
                reporter.advise(&hint!(
                    "the relay publishes all other rows of {tables}; restart it if its configuration lacked the table"
                ));
            }
            let is_open =
                |unread: Unread| unread != Unread::Scheduled && (unread != Unread::Undecided || answer.is_none());
            let open =
                coverage::faults(relay, &changes).filter(|(unread, _)| is_open(*unread) && *unread != Unread::Dropped);
            let open: Vec<_> = open.map(|(_, fault)| fault).collect();
            if open.is_empty() { Ok(()) } else { Err(Failure::usage(open)) }
        })
    }
}
