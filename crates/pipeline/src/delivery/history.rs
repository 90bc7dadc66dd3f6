//! Checks whether a database still has the known history. The relay confirms nothing before this is proven.
//!
//! ```text
//!  known   ── A ── B ── C            the last transaction with events that was read
//!  found   ── A ── B ── C ── D       the server sends C once more: the same history, D is new
//!  found   ── A ── X ── Y ── Z       it has another transaction there, or none: it went back to A
//! ```
//!
//! A stream is identified by the last event that it acknowledged, with its sequence. If the stream loses its latest messages, the next
//! published messages get the same sequences.
//!
//! A database that was restored, or whose volume went back to a snapshot, soon has as much WAL as before, so positions do not show this.
//! But its slot went back, too. So if the slot is before the last known transaction, reading begins with that transaction, and nothing is
//! confirmed until it was received. If the slot is past it, the relay had confirmed it, so the transaction existed.

use std::time::Duration;

use waljet_event::{Lsn, Position, Timestamp, headers};
use waljet_fault::Fault;

use crate::{LastCommit, StoredEvent, StreamMark, error};

/// What is known about the history of the database, and what the current connection must still prove.
#[derive(Debug, Default)]
pub(crate) struct KnownHistory {
    last: Option<LastCommit>,
    expected: Option<LastCommit>,
}

impl KnownHistory {
    /// The last known transaction with events.
    pub(crate) fn last(&self) -> Option<LastCommit> {
        self.last
    }

    /// Takes what an earlier process has stored, unless this process knows more.
    pub(crate) fn learn(&mut self, stored: Option<LastCommit>) {
        self.last = self.last.or(stored);
    }

    /// Starts a connection to a slot that is at this position.
    ///
    /// # Errors
    ///
    /// The slot is before the end of a catch-up. No transaction is known that could prove that the WAL up to there is the same.
    pub(crate) fn connected(&mut self, slot_confirmed: Lsn) -> Result<(), Fault> {
        self.expected = self.last.filter(|last| !last.is_proven_by(slot_confirmed));
        match self.expected {
            Some(end) if !end.is_transaction() => Err(database_went_back(&format!(
                "its slot is at {slot_confirmed}, although a catch-up had moved it past {}",
                end.lsn
            ))),
            _ => Ok(()),
        }
    }

    /// Returns whether the connection has proven the known history. Nothing may be confirmed before that.
    pub(crate) fn is_proven(&self) -> bool {
        self.expected.is_none()
    }

    /// Takes the beginning of a transaction.
    ///
    /// # Errors
    ///
    /// The server has another transaction at the position of the last known one.
    pub(crate) fn begin(&mut self, lsn: Lsn, at: Timestamp) -> Result<(), Fault> {
        let Some(expected) = self.expected.filter(|expected| expected.lsn <= lsn) else { return Ok(()) };
        if expected != (LastCommit { lsn, at }) {
            return Err(went_back(expected));
        }
        self.expected = None;
        Ok(())
    }

    /// Takes the information that everything before a position was sent.
    ///
    /// # Errors
    ///
    /// The last known transaction was not sent.
    pub(crate) fn passed(&self, position: Lsn) -> Result<(), Fault> {
        self.expected.filter(|expected| expected.lsn < position).map_or(Ok(()), |expected| Err(went_back(expected)))
    }

    /// Notes a transaction with events.
    pub(crate) fn has_events(&mut self, lsn: Lsn, at: Timestamp) {
        if self.last.is_none_or(|last| last.lsn < lsn) {
            self.last = Some(LastCommit { lsn, at });
        }
    }
}

fn went_back(last: LastCommit) -> Fault {
    let at = headers::commit_time(last.at).unwrap_or_default();
    database_went_back(&format!(
        "the transaction at {}, which was committed at {at} and published, no longer exists",
        last.lsn
    ))
}

/// Creates the fault for a database that lost published transactions.
#[must_use]
pub fn database_went_back(what: &str) -> Fault {
    let message = format!("the database went back to an earlier time: {what}");
    Fault::new(error::DATABASE_CHANGED, message).hint(
        "waljet run --catch-up publishes what the database has and the stream lacks; events that the database lost stay in the stream",
    )
}

impl StreamMark {
    /// The pauses before a stream is read again while its known state [is ahead](Self::is_ahead_of).
    pub const PAUSES: [Duration; 10] = [Duration::from_millis(500); 10];

    /// Returns whether the same stream has an earlier last sequence now. That proves no loss yet: a new leader has perhaps not applied its
    /// whole log.
    #[must_use]
    pub fn is_ahead_of(&self, created: &str, last_sequence: u64) -> bool {
        self.created == created && last_sequence < self.last_sequence
    }

    /// Returns whether an event of a stream with this creation time was stored already in the known state.
    #[must_use]
    pub fn includes(&self, created: &str, event: StoredEvent) -> bool {
        self.event == Some(event) || (self.created == created && event.sequence <= self.last_sequence)
    }

    /// Returns the event that must be read from the stream as it is `now`, if the stream's last event does not show enough.
    #[must_use]
    pub fn to_look_for(&self, now: &Self) -> Option<StoredEvent> {
        self.event.filter(|event| now.event != Some(*event))
    }

    /// Returns whether the stream may be the same one although its creation time differs: it ends at the same sequence,
    /// and has no message left that could show more. This counts only if the stream has removed messages. A new stream
    /// that was told to continue the sequences has not.
    #[must_use]
    pub fn may_have_expired(&self, now: &Self, found: Option<Option<Position>>) -> bool {
        now.last_sequence == self.last_sequence && now.event.is_none() && found.is_none()
    }

    /// Compares the stream with its state `now`. `found` is the position of the message at the sequence of the last known event. It is
    /// `None` if that message no longer exists; this proves nothing, because age, limits and consumers remove messages.
    ///
    /// Another creation time counts only if the event is not there. Older servers report the time of a restart as the creation time of a
    /// stream that was edited after it.
    ///
    /// # Errors
    ///
    /// The stream was recreated, or lost messages that it had acknowledged.
    pub fn check(&self, now: &Self, found: Option<Option<Position>>) -> Result<(), Fault> {
        let Self { stream, created, last_sequence, event } = self;
        // An empty stream cannot have lost anything.
        if *last_sequence == 0 {
            return Ok(());
        }
        let has_event = event.is_some_and(|event| now.event == Some(event) || found == Some(Some(event.position)));
        let what = if now.created != *created && !has_event {
            format!("stream {stream:?} was recreated: it was created at {created}, now at {}", now.created)
        } else if now.last_sequence < *last_sequence {
            format!(
                "stream {stream:?} went back: its last sequence was {last_sequence}, now it is {}",
                now.last_sequence
            )
        } else if let (Some(StoredEvent { sequence, position }), Some(found)) = (event, found)
            && found != Some(*position)
        {
            format!(
                "stream {stream:?} lost messages: at sequence {sequence} it had the event at {position}, and has another message now"
            )
        } else {
            return Ok(());
        };
        Err(stream_went_back(what))
    }
}

/// Creates the fault for a stream that lost acknowledged messages.
pub(crate) fn stream_went_back(message: String) -> Fault {
    Fault::new(error::STREAM_WENT_BACK, message).hint(
            "waljet run --catch-up publishes from the table what the stream lost; waljet run --accept-gap continues without it",
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(lsn: u64) -> KnownHistory {
        let mut history = KnownHistory::default();
        history.has_events(Lsn(lsn), Timestamp(7));
        history
    }

    #[test]
    fn a_slot_past_the_last_transaction_proves_it() {
        let mut history = known(100);
        assert!(history.connected(Lsn(101)).is_ok());
        assert!(history.is_proven() && history.begin(Lsn(200), Timestamp(8)).is_ok());
    }

    #[test]
    fn the_end_of_a_catch_up_is_proven_only_by_a_slot_that_is_there() {
        let mut history = KnownHistory::default();
        history.learn(Some(LastCommit::before(Lsn(100))));
        assert!(history.connected(Lsn(50)).is_err());
        assert!(history.connected(Lsn(100)).is_ok());
        assert!(history.is_proven() && history.begin(Lsn(120), Timestamp(8)).is_ok());
        history.has_events(Lsn(120), Timestamp(8));
        assert_eq!(history.last(), Some(LastCommit { lsn: Lsn(120), at: Timestamp(8) }));
    }

    #[test]
    fn the_last_transaction_must_come_again_before_later_ones() {
        let mut history = known(100);
        assert!(history.connected(Lsn(50)).is_ok());
        assert!(!history.is_proven());
        assert!(history.begin(Lsn(60), Timestamp(5)).is_ok() && history.passed(Lsn(100)).is_ok());
        assert!(history.begin(Lsn(100), Timestamp(7)).is_ok() && history.is_proven());
        assert!(history.passed(Lsn(500)).is_ok());
    }

    #[test]
    fn another_transaction_at_its_position_or_none_means_another_history() {
        let code = |result: Result<(), Fault>| result.err().map(|fault| fault.code);
        for (lsn, at) in [(100, 8), (101, 7)] {
            let mut history = known(100);
            assert!(history.connected(Lsn(50)).is_ok());
            assert_eq!(code(history.begin(Lsn(lsn), Timestamp(at))), Some(error::DATABASE_CHANGED));
            assert_eq!(code(history.passed(Lsn(101))), Some(error::DATABASE_CHANGED));
        }
    }

    #[test]
    fn repeated_transactions_do_not_shorten_the_known_history() {
        let mut history = known(100);
        history.has_events(Lsn(60), Timestamp(5));
        history.learn(Some(LastCommit { lsn: Lsn(1), at: Timestamp(1) }));
        assert_eq!(history.last().map(|last| last.lsn), Some(Lsn(100)));
    }
}
