//! The outbox tables of a running relay. The source, the background tasks and each step of the main loop take their
//! options from here, so tables come and go without a restart.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use tokio::sync::{Mutex, Notify, watch};
use tracing::info;
use waljet_fault::{Action, Fault};
use waljet_pipeline::log_fault;
use waljet_postgres::error::TABLE_MISSING;
use waljet_postgres::{ConnectOptions, FoundTables, TableChanges, TableFinder};

use crate::failed_copies::FailedCopies;
use crate::{Call, CheckpointStore, RelayOptions, coverage, patterns};

/// How often a comparison is repeated at once because a table was dropped during it.
const ATTEMPTS: u32 = 5;

/// The tables at one comparison.
#[derive(Debug)]
pub(crate) struct Compared {
    /// The options with all tables that match the patterns, and with the [connection](LiveTables::connect).
    pub(crate) all: RelayOptions,
    pub(crate) changes: TableChanges,
}

/// Compares the tables on request, and passes each result on.
#[derive(Debug)]
pub(crate) struct LiveTables {
    configured: RelayOptions,
    /// The connection for comparisons and copies.
    pub(crate) connect: ConnectOptions,
    /// Held during a comparison, so that an older result never replaces a newer one.
    comparing: Mutex<()>,
    compared: watch::Sender<Arc<Compared>>,
    options: watch::Sender<Arc<RelayOptions>>,
    found: watch::Sender<Arc<FoundTables>>,
    position_wanted: Notify,
    pub(crate) failed_copies: FailedCopies,
}

impl LiveTables {
    /// Returns `None` for a relay whose checkpoint cannot list tables. Nothing is compared yet.
    pub(crate) fn new(config: &RelayOptions) -> Option<Arc<Self>> {
        if config.checkpoint.store != CheckpointStore::Postgres || config.outbox.configured().next().is_none() {
            return None;
        }
        let mut connect = config.source.connect.clone();
        // A login costs the server several times as much as a search.
        if config.outbox.has_patterns() && !connect.has_common_connection() {
            connect.use_common_connection();
        }
        Some(Arc::new(Self {
            configured: config.clone(),
            connect,
            comparing: Mutex::new(()),
            compared: watch::Sender::new(Arc::new(Compared { all: config.clone(), changes: TableChanges::default() })),
            options: watch::Sender::new(Arc::new(config.clone())),
            found: watch::Sender::new(found(config)),
            position_wanted: Notify::new(),
            failed_copies: FailedCopies::default(),
        }))
    }

    /// Returns the options for the tables that could be read at the last comparison.
    pub(crate) fn options(&self) -> Arc<RelayOptions> {
        Arc::clone(&self.options.borrow())
    }

    pub(crate) fn compared(&self) -> Arc<Compared> {
        Arc::clone(&self.compared.borrow())
    }

    /// Compares the tables, records the result, and returns the options for those that can be read now.
    ///
    /// # Errors
    ///
    /// Any fault of the comparison, or the reason why a table waits if no other one is left.
    pub(crate) async fn compare(&self) -> Result<Arc<RelayOptions>, Fault> {
        if !self.configured.tables_may_change() {
            // A migration may have replaced the only table. The source finds that out, and needs no records.
            return Ok(self.options());
        }
        let _only = self.comparing.lock().await;
        let compared = Arc::new(self.read().await?);
        let (before, Compared { all, changes }) = (self.compared.send_replace(Arc::clone(&compared)), &*compared);
        if let Some(fault) = coverage::first_waiting(all, changes)
            && coverage::has_nothing_to_read(all, &changes.unread)
        {
            return Err(Fault { action: Action::Retry, ..fault });
        }
        let mut options = coverage::narrowed(all, changes.clone());
        options.source.connect = self.configured.source.connect.clone();
        let known = self.options();
        // This position follows the checkpoint, which alone must not start the background tasks again.
        for new in &mut options.source.changes.permits {
            let earlier = known.source.changes.permits.iter().filter(|known| known.oid == new.oid);
            new.permit.since = earlier.fold(new.permit.since, |since, known| since.min(known.permit.since));
        }
        let is_same = options.source.reads_same_tables(&known.source);
        // The first comparison also replaces the patterns, even if they match no table.
        let is_first = known.source.patterns.all.len() != options.source.patterns.all.len();
        if is_first || !is_same || options.source.changes != known.source.changes {
            self.found.send_replace(found(&options));
            self.options.send_replace(Arc::new(options));
        }
        if !is_first && before.all.source.patterns.matched != all.source.patterns.matched {
            info!(tables = all.outbox.tables.len(), "the outbox tables have changed");
        }
        // That is routine for a new tenant. At the start, the checks report it.
        let waiting = changes.unread.iter().zip(coverage::faults(all, changes));
        for (_, (_, fault)) in waiting.filter(|(table, _)| !is_first && !before.changes.unread.contains(table)) {
            log_fault!(info, fault, "leaving a table out");
        }
        Ok(self.options())
    }

    async fn read(&self) -> Result<Compared, Fault> {
        let mut configured = Box::new(self.configured.clone());
        configured.source.connect = self.connect.clone();
        let mut attempts = 0;
        loop {
            attempts += 1;
            let all = patterns::expand(&configured).await?;
            match coverage::update(&all).await {
                Ok(changes) => return Ok(Compared { all, changes }),
                Err(fault) if fault.code != TABLE_MISSING || !all.outbox.has_patterns() => return Err(fault),
                Err(fault) if attempts == ATTEMPTS => return Err(Fault { action: Action::Retry, ..fault }),
                Err(_) => {}
            }
        }
    }
}

fn found(options: &RelayOptions) -> Arc<FoundTables> {
    Arc::new(FoundTables { source: Arc::new(options.source.clone()), outbox: Arc::new(options.outbox.clone()) })
}

impl TableFinder for LiveTables {
    fn find(&self) -> Call<'_, Result<Arc<FoundTables>, Fault>> {
        Box::pin(async move { self.compare().await.map(|_| Arc::clone(&self.found.borrow())) })
    }

    fn watch(&self) -> watch::Receiver<Arc<FoundTables>> {
        self.found.subscribe()
    }

    fn position_wanted(&self) -> &Notify {
        &self.position_wanted
    }
}

/// The options of a task that outlives changes of the tables.
#[derive(Clone, Debug)]
pub(crate) struct CurrentOptions(watch::Receiver<Arc<RelayOptions>>);

impl CurrentOptions {
    /// Follows the `tables`, or keeps `config` without them.
    pub(crate) fn new(config: &RelayOptions, tables: Option<&Arc<LiveTables>>) -> Self {
        Self(tables.map_or_else(|| watch::channel(Arc::new(config.clone())).1, |tables| tables.options.subscribe()))
    }

    pub(crate) fn get(&self) -> Arc<RelayOptions> {
        Arc::clone(&self.0.borrow())
    }

    /// Runs a task, and starts it again whenever the options have changed in a way that `matters` to it.
    pub(crate) async fn run<F: Future<Output = Infallible>>(
        mut self,
        matters: fn(&RelayOptions, &RelayOptions) -> bool,
        task: impl Fn(Arc<RelayOptions>) -> F,
    ) -> Infallible {
        loop {
            let options = Arc::clone(&self.0.borrow_and_update());
            let changed = async {
                let is_other = |now: &Arc<RelayOptions>| !Arc::ptr_eq(now, &options) && matters(&options, now);
                if self.0.wait_for(is_other).await.is_err() {
                    pending::<()>().await;
                }
            };
            tokio::select! {
                never = Box::pin(task(Arc::clone(&options))) => return never,
                () = changed => {}
            }
        }
    }
}
