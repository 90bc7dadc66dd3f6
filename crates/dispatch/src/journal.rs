//! The relay's journal, for the readers of its stream.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::timeout;
use waljet_fault::Fault;
use waljet_pipeline::error::JOURNAL;
use waljet_pipeline::journal::Head;
use waljet_postgres::{ConnectOptions, JournalTable};
use waljet_stream::{Absences, Journal};

use crate::Options;

/// How long the database may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The database of the outbox. Questions are rare, so it keeps no connection, and opens only one at a time.
#[derive(Debug)]
struct OutboxDatabase(Mutex<ConnectOptions>);

impl Options {
    /// Returns the journal that says why a sequence of the relay's stream is empty. It connects to nothing.
    #[must_use]
    pub fn journal_for_readers(&self) -> Option<Arc<dyn Journal>> {
        Some(Arc::new(OutboxDatabase(Mutex::new(self.journal.clone()?))))
    }
}

impl Journal for OutboxDatabase {
    fn absences<'a>(&'a self, stream: &'a str, history: &'a str) -> BoxFuture<'a, Result<Option<Absences>, Fault>> {
        Box::pin(async move {
            let database = self.0.lock().await;
            let table = JournalTable::new(database.clone(), "", None);
            let silent = |_| Fault::new(JOURNAL, format!("the journal was not read within {TIMEOUT:?}"));
            let head = timeout(TIMEOUT, table.absences(stream, history)).await.map_err(silent)??;
            Ok(head.map(|Head { floor, deleted, holes, copies, .. }| Absences { floor, deleted, holes, copies }))
        })
    }
}
