//! A failure detector for the built-in NATS server: decides from the relay's faults whether to replace the server, with
//! exponential backoff between replacements.
//!
//! After a failed write, nats-server stays up and responds to pings, but stores nothing until it is restarted.

use waljet_fault::Code;
use waljet_jetstream::error::{
    ACK_TIMEOUT, BATCH, BROKER, DISCONNECTED, FENCE, JETSTREAM_UNAVAILABLE, RESOURCES, STREAM_CREATE,
    STREAM_LEADERLESS, STREAM_MISSING, TIMEOUT, UNREACHABLE,
};

/// Faults that a healthy local server never causes for long. Faults from a stream's limits are not included.
const BROKEN_SERVER_CODES: [Code; 11] = [
    UNREACHABLE,
    DISCONNECTED,
    TIMEOUT,
    ACK_TIMEOUT,
    BATCH,
    // A write can fail without a reply. Only the rejection of the next message then reveals it.
    FENCE,
    BROKER,
    JETSTREAM_UNAVAILABLE,
    STREAM_CREATE,
    STREAM_MISSING,
    STREAM_LEADERLESS,
];
/// How many polls must see such a fault. Polls are counted instead of time, because time passes while a machine sleeps.
const FAILURE_THRESHOLD: u32 = 8;
/// Each replacement interrupts the workers, so one that did not help doubles the threshold, at most this many times.
const MAX_DOUBLINGS: u32 = 5;
/// A replacement has helped, and the backoff is reset, once the relay was ready in this many polls.
const RECOVERY_THRESHOLD: u32 = 60;

/// The free bytes of the file system that holds the server's data.
#[derive(Clone, Copy, Debug)]
pub(super) struct FreeSpace {
    pub(super) at_start: u64,
    pub(super) now: u64,
}

#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    /// The polls with a fault of a broken server, since the relay was last ready.
    faulty_polls: u32,
    /// The polls in which the relay was ready, since the last replacement.
    ready_polls: u32,
    /// How often `FAILURE_THRESHOLD` is currently doubled.
    doublings: u32,
}

impl FailureDetector {
    /// Records one poll, with the code of the relay's fault if it has one. Returns whether to replace the server.
    pub(super) fn record_poll(&mut self, code: Option<&str>, free_space: FreeSpace) -> bool {
        let Some(code) = code else {
            (self.faulty_polls, self.ready_polls) = (0, self.ready_polls.saturating_add(1));
            if self.ready_polls >= RECOVERY_THRESHOLD {
                self.doublings = 0;
            }
            return false;
        };
        // The server is out of space. A new one limits itself to three quarters of the space that is free at its start.
        // So replace it only if enough is free now. Otherwise the new server could not even hold the current events,
        // which workers can still process.
        let could_grow = code == RESOURCES.name() && free_space.now > free_space.at_start / 2;
        self.faulty_polls += u32::from(could_grow || BROKEN_SERVER_CODES.iter().any(|known| known.name() == code));
        // The free space has more than doubled, so somebody has made room. Replace the server without waiting.
        let has_gained_space = could_grow && free_space.now / 2 > free_space.at_start;
        let is_broken = has_gained_space || self.faulty_polls >= FAILURE_THRESHOLD << self.doublings;
        if is_broken {
            *self = Self { doublings: MAX_DOUBLINGS.min(self.doublings + 1), ..Self::default() };
        }
        is_broken
    }
}

#[cfg(test)]
mod tests {
    use waljet_jetstream::error::STREAM_FULL;
    use waljet_postgres::error::UNAVAILABLE;

    use super::*;

    /// The server has filled its three quarters of the disk.
    const USED_UP: FreeSpace = FreeSpace { at_start: 100, now: 25 };

    fn polls_until_replaced(failure_detector: &mut FailureDetector, code: Code, free_space: FreeSpace) -> Option<u32> {
        (1..1000).find(|_| failure_detector.record_poll(Some(code.name()), free_space))
    }

    #[test]
    fn a_server_is_replaced_only_if_a_new_one_could_help() {
        let polls = |code, free_space| polls_until_replaced(&mut FailureDetector::default(), code, free_space);
        assert_eq!([STREAM_FULL, UNAVAILABLE, RESOURCES].map(|code| polls(code, USED_UP)), [None; 3]);
        // With 80 free, a new server could grow, and replaces this one at the threshold. With 500, it does so at once.
        assert_eq!(
            [80, 500].map(|now| polls(RESOURCES, FreeSpace { now, ..USED_UP })),
            [Some(FAILURE_THRESHOLD), Some(1)]
        );
    }

    #[test]
    fn replacements_become_rarer_until_one_has_helped() {
        let mut failure_detector = FailureDetector::default();
        let polls = [(); 7].map(|()| polls_until_replaced(&mut failure_detector, ACK_TIMEOUT, USED_UP).unwrap());
        assert_eq!(polls, [8, 16, 32, 64, 128, 256, 256]);
        for _ in 0..RECOVERY_THRESHOLD {
            assert!(
                !failure_detector.record_poll(Some(TIMEOUT.name()), USED_UP)
                    && !failure_detector.record_poll(None, USED_UP)
            );
        }
        assert_eq!(polls_until_replaced(&mut failure_detector, BROKER, USED_UP), Some(FAILURE_THRESHOLD));
    }
}
