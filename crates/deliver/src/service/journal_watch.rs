//! Tracks the last stream position that the relay's journal (its index of published events in PostgreSQL) covers.
//!
//! If the stream loses messages, the relay republishes those in the journal at their old sequences, but later ones may
//! get other sequences. So the deliverer saves this position, to be able to rewind to it.
//!
//! Each save of the deliverer's state reports its *head*, the last position read. A separate task then polls the
//! journal, so that no save and no event waits for it.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use waljet_stream::Journaled;
use waljet_stream::reader::Position;

use crate::store::WebhookDatabase;

/// The minimum interval between two polls of the journal, to which the relay appends about once a second.
const POLL_INTERVAL: Duration = Duration::from_millis(350);

/// The handle of the polling task, which ends when the handle is dropped.
pub(super) struct JournalWatch {
    head: watch::Sender<Position>,
    journaled: watch::Receiver<Position>,
    _task: JoinSet<()>,
}

impl JournalWatch {
    /// Starts the task. `saved` is the position that the journal is already known to cover.
    pub(super) fn start(database: WebhookDatabase, stream: String, saved: Position) -> Self {
        let (head, mut heads) = watch::channel(saved);
        let (journaled_sender, journaled) = watch::channel(saved);
        let mut task = JoinSet::new();
        task.spawn(async move {
            // `Journaled` remembers the reported heads until the journal has reached them.
            let mut journaled = Journaled::new(saved);
            let began = Instant::now();
            let mut next_poll = began;
            while heads.changed().await.is_ok() {
                journaled.reached(*heads.borrow_and_update());
                if !journaled.is_behind() || Instant::now() < next_poll {
                    continue;
                }
                next_poll = Instant::now() + POLL_INTERVAL;
                // Errors are ignored: keeping the older position is safe, and a failing save reports an outage anyway.
                if let Ok(end) = database.journal_end(&stream).await {
                    journaled.advance(end, began.elapsed());
                    journaled_sender.send_replace(journaled.position());
                }
            }
        });
        Self { head, journaled, _task: task }
    }

    /// Accepts the head of a save, and returns the last head that the journal is known to cover.
    pub(super) fn follow(&self, head: Position) -> Position {
        self.head.send_replace(head);
        *self.journaled.borrow()
    }
}
