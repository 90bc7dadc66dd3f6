//! A pause: on request, the pipeline receives no new events for a while.
//!
//! Events that were received before are still stored and confirmed, up to the end of their transaction. The source
//! keeps its connection and replies to the server. The server keeps the WAL of the events that wait.

use serde::Serialize;
use tokio::sync::watch;
use waljet_event::Timestamp;

/// Who has paused the pipeline, and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Paused {
    /// Who requested it.
    pub by: String,
    /// The reason, if one was given.
    pub reason: Option<String>,
    /// When it began.
    pub at: Timestamp,
}

/// Pauses pipelines and resumes them. Clones are the same switch.
#[derive(Clone, Debug, Default)]
pub struct Pause(watch::Sender<Requests>);

/// Requests to the source task. They share one channel, because checking a channel costs as much as handling a small
/// event.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// How often another relay has taken over the dead letters, according to their store.
    pub(crate) takeovers: u64,
    /// The current pause, if there is one.
    pub(crate) paused: Option<Paused>,
}

impl Pause {
    /// Starts a pause. If there is one already, it is not changed, and the result is `false`.
    pub fn begin(&self, paused: Paused) -> bool {
        self.0.send_if_modified(|requests| {
            let begins = requests.paused.is_none();
            requests.paused.get_or_insert(paused);
            begins
        })
    }

    /// Ends the pause, and returns it.
    pub fn end(&self) -> Option<Paused> {
        let mut ended = None;
        self.0.send_if_modified(|requests| {
            ended = requests.paused.take();
            ended.is_some()
        });
        ended
    }

    /// Returns the current pause.
    #[must_use]
    pub fn current(&self) -> Option<Paused> {
        self.0.borrow().paused.clone()
    }

    /// Reports that another relay has taken over the dead letters.
    pub(crate) fn taken_over(&self) {
        self.0.send_modify(|requests| requests.takeovers += 1);
    }

    pub(crate) fn requests(&self) -> watch::Receiver<Requests> {
        self.0.subscribe()
    }
}
