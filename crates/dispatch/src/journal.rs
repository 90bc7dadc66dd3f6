//! The relay's journal, for the readers of its stream.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use waljet_fault::Fault;
use waljet_pipeline::error::JOURNAL;
use waljet_pipeline::journal::Head;
use waljet_postgres::{ConnectOptions, JournalTable};
use waljet_stream::{Absences, Journal};

use crate::Options;

/// How long the database may take to answer, and how long it is then left alone. Otherwise each consumer would wait for it
/// in turn.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The database of the outbox. Questions are rare, so it keeps no connection, and opens only one at a time.
#[derive(Debug)]
struct OutboxDatabase {
    connect: ConnectOptions,
    /// When it has last failed to answer. Locked during a question.
    silent_at: Mutex<Option<Instant>>,
}

impl Options {
    /// Returns the journal that says why a sequence of the relay's stream is empty. It connects to nothing.
    #[must_use]
    pub fn journal_for_readers(&self) -> Option<Arc<dyn Journal>> {
        Some(Arc::new(OutboxDatabase { connect: self.journal.clone()?, silent_at: Mutex::default() }))
    }
}

impl Journal for OutboxDatabase {
    fn absences<'a>(&'a self, stream: &'a str, history: &'a str) -> BoxFuture<'a, Result<Option<Absences>, Fault>> {
        Box::pin(async move {
            let silent = || Fault::new(JOURNAL, format!("the journal was not read within {TIMEOUT:?}"));
            let mut silent_at = self.silent_at.lock().await;
            if silent_at.is_some_and(|at| at.elapsed() < TIMEOUT) {
                return Err(silent());
            }
            let table = JournalTable::new(self.connect.clone(), "", None);
            let answer = timeout(TIMEOUT, table.absences(stream, history)).await;
            *silent_at = answer.is_err().then(Instant::now);
            let head = answer.map_err(|_| silent())??;
            Ok(head.map(|Head { floor, deleted, holes, copies, .. }| Absences { floor, deleted, holes, copies }))
        })
    }
}
