//! Finds the last head that the journal covers. It has a task of its own, so that no save and no event waits for it.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use waljet_stream::Journaled;
use waljet_stream::reader::Position;

use crate::store::Database;

/// The shortest time between two looks at the journal, which gets a page about once a second.
const BETWEEN_LOOKS: Duration = Duration::from_millis(350);

/// Its task ends when it is dropped.
pub(super) struct JournalWatch {
    head: watch::Sender<Position>,
    journaled: watch::Receiver<Position>,
    _task: JoinSet<()>,
}

impl JournalWatch {
    pub(super) fn start(database: Database, stream: String, saved: Position) -> Self {
        let (head, mut heads) = watch::channel(saved);
        let (found, journaled) = watch::channel(saved);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let (mut journaled, began) = (Journaled::new(saved), Instant::now());
            let mut next_look = began;
            while heads.changed().await.is_ok() {
                journaled.reached(*heads.borrow_and_update());
                if !journaled.is_behind() || Instant::now() < next_look {
                    continue;
                }
                next_look = Instant::now() + BETWEEN_LOOKS;
                // An older position is still right, and the saves report a database that does not answer.
                if let Ok(end) = database.journal_end(&stream).await {
                    journaled.advance(end, began.elapsed());
                    found.send_replace(journaled.position());
                }
            }
        });
        Self { head, journaled, _task: task }
    }

    /// Takes the head of a save, and returns the last one that is known to be covered.
    pub(super) fn follow(&self, head: Position) -> Position {
        self.head.send_replace(head);
        *self.journaled.borrow()
    }
}
