//! Maps the token of each unacknowledged message to its entry in the window, the sink task's queue of events. A token
//! is the number by which an acknowledgement refers to its message.

use std::collections::VecDeque;

/// The messages in flight since the stream was opened. Their tokens are 0, 1, 2, … in the order of sending.
#[derive(Debug, Default)]
pub(super) struct InFlightMessages {
    /// The numbers of the entries; `None` once acknowledged.
    entries: VecDeque<Option<u64>>,
    /// The token of the front entry.
    first_token: u64,
    unacknowledged: usize,
}

impl InFlightMessages {
    /// Notes that an entry was sent with the next token.
    pub(super) fn record_sent(&mut self, number: u64) {
        self.entries.push_back(Some(number));
        self.unacknowledged += 1;
    }

    /// Notes that the message with this token is stored. Returns the number of its entry if it was in flight.
    pub(super) fn mark_stored(&mut self, token: u64) -> Option<u64> {
        let at = self.index(token)?;
        let number = self.entries.get_mut(at)?.take()?;
        self.unacknowledged -= 1;
        Some(number)
    }

    /// Removes the acknowledged entries at the front.
    pub(super) fn trim(&mut self) {
        while self.entries.front().is_some_and(Option::is_none) {
            self.entries.pop_front();
            self.first_token += 1;
        }
    }

    /// Returns the number of the entry that was sent with this token, as long as it is not acknowledged.
    pub(super) fn entry_number(&self, token: u64) -> Option<u64> {
        self.entries.get(self.index(token)?).copied().flatten()
    }

    /// Returns the oldest token that may be in flight.
    pub(super) fn first_token(&self) -> u64 {
        self.first_token
    }

    /// Returns the token of the next message.
    pub(super) fn next_token(&self) -> u64 {
        self.first_token + self.entries.len() as u64
    }

    /// Returns how many messages are not acknowledged.
    pub(super) fn len(&self) -> usize {
        self.unacknowledged
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unacknowledged == 0
    }

    fn index(&self, token: u64) -> Option<usize> {
        usize::try_from(token.checked_sub(self.first_token)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_continue_while_entries_leave_in_any_order() {
        let mut in_flight = InFlightMessages::default();
        for number in 10..14 {
            in_flight.record_sent(number);
        }
        assert_eq!((in_flight.mark_stored(1), in_flight.mark_stored(1)), (Some(11), None));
        in_flight.trim();
        assert_eq!((in_flight.first_token(), in_flight.len()), (0, 3));
        assert_eq!(in_flight.mark_stored(0), Some(10));
        in_flight.trim();
        assert_eq!((in_flight.first_token(), in_flight.next_token()), (2, 4));
        assert_eq!(
            (in_flight.entry_number(1), in_flight.entry_number(2), in_flight.entry_number(4)),
            (None, Some(12), None)
        );
    }
}
