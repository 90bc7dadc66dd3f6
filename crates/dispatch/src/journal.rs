//! Gives the dispatcher's stream readers access to the relay's *journal*, the record in PostgreSQL of which event has
//! which stream sequence. A reader needs the journal to answer two questions:
//!
//! - Why does a sequence have no message? `absences` tells lost messages from deliberately deleted ones.
//! - Is my position still valid in a stream that was created again? It is after a *refill*, in which the relay stores
//!   the lost events in the new stream at their old sequences. `note` returns the *refill note*, which says which
//!   original stream the new one continues, and up to which sequence it is refilled.
//!
//! Streams of the same name are distinguished by their creation times: `created` is that of the current stream, and
//! `history` that of the original. A `Head` is the journal's summary of one stream.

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

use crate::DispatcherOptions;

/// The timeout of a journal query. After a timeout, queries fail at once for the same duration, because otherwise each
/// consumer would wait for the database in turn.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a refill note is cached if it may still change.
const NOTE_TTL: Duration = Duration::from_secs(60);

/// The database of the outbox. Queries are rare, so it keeps no connection, and opens only one at a time.
#[derive(Debug)]
struct OutboxDatabase {
    connect: ConnectOptions,
    /// When a query last timed out. Locked during a query.
    timed_out_at: Mutex<Option<Instant>>,
    /// The name of the relay's stream.
    stream: String,
    /// The last note that was looked up.
    cached: Mutex<Option<CachedNote>>,
}

/// A cached refill note for one state of a stream.
#[derive(Debug)]
struct CachedNote {
    /// The stream's creation time.
    created: String,
    /// Whether the stream had not assigned any sequence yet.
    is_unused: bool,
    /// `None` if no journal describes the stream.
    note: Option<RefillNote>,
    /// `None` if the note cannot change.
    expires_at: Option<Instant>,
}

impl DispatcherOptions {
    /// Returns the journal that explains why a sequence of the relay's stream has no message. Does not connect yet.
    #[must_use]
    pub fn journal_for_readers(&self) -> Option<Arc<dyn Journal>> {
        Some(Arc::new(OutboxDatabase {
            connect: self.journal.clone()?,
            timed_out_at: Mutex::default(),
            stream: self.stream.clone(),
            cached: Mutex::default(),
        }))
    }
}

impl Journal for OutboxDatabase {
    fn absences<'a>(&'a self, stream: &'a str, history: &'a str) -> BoxFuture<'a, Result<Option<Absences>, Fault>> {
        Box::pin(async move {
            let head =
                self.query(Box::pin(async move { self.journal_table().absences(stream, history).await })).await?;
            Ok(head.map(|Head { floor, deleted, holes, copies, .. }| Absences { floor, deleted, holes, copies }))
        })
    }

    fn note<'a>(&'a self, stream: &'a str, created: &'a str, last: u64) -> BoxFuture<'a, Option<RefillNote>> {
        Box::pin(async move {
            if self.stream != stream {
                return None;
            }
            let mut cached = self.cached.lock().await;
            // `last` is the stream's last sequence.
            let is_unused = last == 0;
            let earlier = cached.as_ref().filter(|cached| cached.created == created);
            // Use the cached note, unless it has expired or the stream has got its first message since.
            if let Some(earlier) = earlier
                && earlier.is_unused == is_unused
                && earlier.expires_at.is_none_or(|time| Instant::now() < time)
            {
                return earlier.note.clone();
            }
            let response =
                self.query(Box::pin(async move { self.journal_table().lineage(stream, created).await })).await;
            let (note, may_change) = match response {
                // The journal began with another stream, so this one may be a refill.
                Ok(Some(head)) if head.history != created => (Some(note_of_later_stream(head, created, last)), true),
                // This is the original stream, which continues no other.
                Ok(Some(_)) => (Some(RefillNote::default()), false),
                // Nothing shows that a relay would refill the stream, so a reader must not wait for that.
                Ok(None) => (None, true),
                // The journal is unreachable, but consumers in other databases have to continue. Use the last note if
                // the stream already had messages then, and otherwise an empty one. Without a note, a reader recognizes
                // the stream by the last message that it has read, as long as the stream retains it.
                Err(_) => {
                    let verified = earlier.filter(|earlier| !earlier.is_unused);
                    (verified.map_or_else(|| Some(RefillNote::default()), |earlier| earlier.note.clone()), true)
                }
            };
            let expires_at = may_change.then(|| Instant::now() + NOTE_TTL);
            *cached = Some(CachedNote { created: created.to_owned(), is_unused, note: note.clone(), expires_at });
            note
        })
    }
}

impl OutboxDatabase {
    fn journal_table(&self) -> JournalTable {
        JournalTable::new(self.connect.clone(), "", None)
    }

    /// Runs one query at a time, with a timeout. Fails at once shortly after a timeout.
    async fn query(&self, query_future: BoxFuture<'_, Result<Option<Head>, Fault>>) -> Result<Option<Head>, Fault> {
        let timed_out = || {
            Fault::new(
                JOURNAL,
                format!("could not read the journal of published events from the outbox database within {TIMEOUT:?}"),
            )
        };
        let mut timed_out_at = self.timed_out_at.lock().await;
        if timed_out_at.is_some_and(|at| at.elapsed() < TIMEOUT) {
            return Err(timed_out());
        }
        let response = timeout(TIMEOUT, query_future).await;
        *timed_out_at = response.is_err().then(Instant::now);
        response.map_err(|_| timed_out())?
    }
}

/// Returns the refill note for a stream that was created later than the one with which the journal began. `last` is the
/// stream's last sequence.
fn note_of_later_stream(head: Head, created: &str, last: u64) -> RefillNote {
    if head.created == created {
        // The journal already knows this stream, so its refill has begun.
        RefillNote { until: head.refilled_to.min(head.end), history: Some(head.history) }
    } else if last == 0 && head.end > 0 {
        // The stream is still empty, so the relay can refill it with all events of the journal.
        RefillNote { until: head.end, history: Some(head.history) }
    } else {
        RefillNote::default()
    }
}
