//! The two clocks that the rules use: monotonic time, and a logical clock of ticks. The caller supplies both.

use waljet_engine::rules::Time;

/// A step of the logical clock: about one second in which NATS delivered messages. Heartbeat timeouts are counted in
/// ticks, so that neither a NATS outage nor a frozen dispatcher makes a worker look dead.
pub(crate) type Tick = u64;

/// The heartbeat interval: a worker sends a request at least once in this many ticks.
pub(super) const HEARTBEAT: Tick = 2;

/// The current value of both clocks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clock {
    /// The time of the last request, tick or assignment.
    pub(super) now: Time,
    pub(super) tick: Tick,
}
