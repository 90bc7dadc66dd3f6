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
use waljet_stream::{Absences, Journal, RefillNote};

use crate::Options;

/// How long the database may take to answer, and how long it is then left alone. Otherwise each consumer would wait for it
/// in turn.
const TIMEOUT: Duration = Duration::from_secs(5);
/// For how long a note is used that may still change.
const NOTE_LASTS: Duration = Duration::from_secs(60);

/// The database of the outbox. Questions are rare, so it keeps no connection, and opens only one at a time.
#[derive(Debug)]
struct OutboxDatabase {
    connect: ConnectOptions,
    /// When it has last failed to answer. Locked during a question.
    silent_at: Mutex<Option<Instant>>,
    /// The relay's stream, if it gets no notes.
    without_notes: Option<String>,
    known: Mutex<Option<KnownNote>>,
}

/// What the journal has said about a stream in one state.
#[derive(Debug)]
struct KnownNote {
    created: String,
    /// Whether the stream had given out no sequence yet.
    is_unused: bool,
    note: RefillNote,
    /// `None` if the note cannot change.
    expires_at: Option<Instant>,
}

impl Options {
    /// Returns the journal that says why a sequence of the relay's stream is empty. It connects to nothing.
    #[must_use]
    pub fn journal_for_readers(&self) -> Option<Arc<dyn Journal>> {
        Some(Arc::new(OutboxDatabase {
            connect: self.journal.clone()?,
            silent_at: Mutex::default(),
            without_notes: (!self.has_notes).then(|| self.stream.clone()),
            known: Mutex::default(),
        }))
    }
}

impl Journal for OutboxDatabase {
    fn absences<'a>(&'a self, stream: &'a str, history: &'a str) -> BoxFuture<'a, Result<Option<Absences>, Fault>> {
        Box::pin(async move {
            let head = self.ask(Box::pin(async move { self.table().absences(stream, history).await })).await?;
            Ok(head.map(|Head { floor, deleted, holes, copies, .. }| Absences { floor, deleted, holes, copies }))
        })
    }

    fn note<'a>(&'a self, stream: &'a str, created: &'a str, last: u64) -> BoxFuture<'a, Option<RefillNote>> {
        Box::pin(async move {
            if self.without_notes.as_deref() != Some(stream) {
                return None;
            }
            let (mut known, is_unused) = (self.known.lock().await, last == 0);
            let earlier = known.as_ref().filter(|known| known.created == created);
            if let Some(earlier) = earlier
                && earlier.is_unused == is_unused
                && earlier.expires_at.is_none_or(|time| Instant::now() < time)
            {
                return Some(earlier.note.clone());
            }
            let answer = self.ask(Box::pin(async move { self.table().lineage(stream, created).await })).await;
            let (note, may_change) = match answer {
                Ok(Some(head)) if head.history != created => (note_of_later_stream(head, created, last), true),
                Ok(_) => (RefillNote::default(), false),
                // Consumers in other databases go on. They know the stream by their last message, while it has that.
                Err(_) => {
                    let proven = earlier.filter(|earlier| !earlier.is_unused);
                    (proven.map(|earlier| earlier.note.clone()).unwrap_or_default(), true)
                }
            };
            let expires_at = may_change.then(|| Instant::now() + NOTE_LASTS);
            *known = Some(KnownNote { created: created.to_owned(), is_unused, note: note.clone(), expires_at });
            Some(note)
        })
    }
}

impl OutboxDatabase {
    fn table(&self) -> JournalTable {
        JournalTable::new(self.connect.clone(), "", None)
    }

    async fn ask(&self, question: BoxFuture<'_, Result<Option<Head>, Fault>>) -> Result<Option<Head>, Fault> {
        let silent = || Fault::new(JOURNAL, format!("the journal was not read within {TIMEOUT:?}"));
        let mut silent_at = self.silent_at.lock().await;
        if silent_at.is_some_and(|at| at.elapsed() < TIMEOUT) {
            return Err(silent());
        }
        let answer = timeout(TIMEOUT, question).await;
        *silent_at = answer.is_err().then(Instant::now);
        answer.map_err(|_| silent())?
    }
}

/// Returns the note for another stream than the one with which the journal began.
fn note_of_later_stream(head: Head, created: &str, last: u64) -> RefillNote {
    if head.created == created {
        RefillNote { until: head.refilled_to.min(head.end), history: Some(head.history) }
    } else if last == 0 && head.end > 0 {
        // No refill has begun, but all sequences are still free for one.
        RefillNote { until: head.end, history: Some(head.history) }
    } else {
        RefillNote::default()
    }
}
