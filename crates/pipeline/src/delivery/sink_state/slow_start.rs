//! Slow start, as in TCP: limits the messages in flight after NATS has rejected one or reported it as a duplicate.
//!
//! After either response, the relay usually reopens the stream (a new *generation*), and resends everything in flight.
//! If that happened for many events, a full window would be resent for each of them. So the relay resumes with one
//! message, and allows one more for each message that is stored. It then never wastes more messages than were stored
//! since the last rejection or duplicate. The limit doubles with each round trip, and reaches 4,096 after twelve.

/// The congestion window of slow start: how many messages may be in flight. It carries over between generations.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlowStart(usize);

impl SlowStart {
    /// No limit: the state before the first rejection or duplicate.
    pub(super) const UNLIMITED: Self = Self(usize::MAX);
    /// The next message, or its atomic batch, is sent alone.
    pub(super) const ONE: Self = Self(1);

    /// Raises the limit by the number of messages that NATS has accepted.
    pub(super) fn raise(&mut self, messages: usize) {
        self.0 = self.0.saturating_add(messages);
    }

    /// Returns whether another message may be sent while this many are in flight.
    pub(super) fn permits(self, in_flight: usize) -> bool {
        in_flight < self.0
    }
}
