//! Decides whether clean-up may delete the rows that a checkpoint shows as stored.
//!
//! A checkpoint says what the broker once had. If the broker has lost some of that, the rows are the only copy, and a
//! catch-up needs them. So the broker is asked before each clean-up: nobody may have noticed the loss yet.

use waljet_event::Position;
use waljet_fault::Fault;

use crate::StreamMark;
use crate::delivery::history::stream_went_back;

/// What the broker has now. It must be read after the checkpoint, and after the list of open dead letters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerState {
    /// The state of the stream.
    pub stream: StreamMark,
    /// The message at the sequence of the checkpoint's event, in the form that [`StreamMark::check`] takes.
    pub found: Option<Option<Position>>,
    /// Whether the stream has removed none of its messages.
    pub is_whole: bool,
    /// Whether the store of dead letters has lost some. Their rows would no longer be kept.
    pub dead_letters_went_back: bool,
}

impl BrokerState {
    /// Checks that the broker has lost nothing since the stream was `seen`. A message that a limit removed is not lost.
    ///
    /// # Errors
    ///
    /// [`STREAM_WENT_BACK`](crate::error::STREAM_WENT_BACK): no row may be deleted.
    pub fn confirms(&self, seen: &StreamMark) -> Result<(), Fault> {
        if self.dead_letters_went_back {
            return Err(stream_went_back(format!("the dead letters of stream {:?} went back", seen.stream)));
        }
        if !self.is_whole && seen.may_have_expired(&self.stream, self.found) {
            return Ok(());
        }
        seen.check(&self.stream, self.found)
    }
}
