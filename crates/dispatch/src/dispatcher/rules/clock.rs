//! The two measures of time that the rules use. The caller supplies both.

use waljet_engine::rules::Time;

/// About a second in which messages got through the broker. Silence is counted in beats, so that neither an outage of
/// the broker nor a dispatcher that was frozen makes a worker look dead.
pub(crate) type Beat = u64;

/// A worker sends a request at least once in so many beats.
pub(super) const HEARTBEAT: Beat = 2;

/// One moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clock {
    /// The time of the last request, beat or assignment.
    pub(super) now: Time,
    pub(super) beat: Beat,
}
