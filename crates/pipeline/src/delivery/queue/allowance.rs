//! How many messages may be in flight after the broker has not stored one.
//!
//! Such an answer usually ends the generation, and everything in flight is sent again. If the broker answers like this
//! for many events, a full window would be sent for each of them. So the relay continues with one message, and allows
//! one more for each message that is stored. Then no more messages are wasted than were stored since the last such
//! answer. The number doubles with each round trip, so a window of 4,096 is full again after twelve.

/// The number of messages that may be in flight. It outlives the generations.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance(usize);

impl Allowance {
    /// Only the window limits the messages in flight.
    pub(super) const UNLIMITED: Self = Self(usize::MAX);
    /// The next message, or the messages that are stored together with it, is sent alone.
    pub(super) const ONE: Self = Self(1);

    /// Notes that the broker has accepted this many messages.
    pub(super) fn raise(&mut self, messages: usize) {
        self.0 = self.0.saturating_add(messages);
    }

    /// Returns whether another message may be sent while this many are in flight.
    pub(super) fn permits(self, in_flight: usize) -> bool {
        in_flight < self.0
    }
}
