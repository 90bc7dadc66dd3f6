//! Decides from the faults of the relay whether a running server is broken.
//!
//! After a write has failed, nats-server stays up and answers pings, but stores nothing until it is restarted.

use waljet_fault::Code;
use waljet_jetstream::error::{
    ACK_TIMEOUT, BATCH, BROKER, DISCONNECTED, FENCE, JETSTREAM_UNAVAILABLE, RESOURCES, STREAM_CREATE,
    STREAM_LEADERLESS, STREAM_MISSING, TIMEOUT, UNREACHABLE,
};

/// A sound server on the same machine causes none of these for long. The limits of a stream are not among them.
const OF_BROKEN_SERVER: [Code; 11] = [
    UNREACHABLE,
    DISCONNECTED,
    TIMEOUT,
    ACK_TIMEOUT,
    BATCH,
    // A write can fail without an answer. Only the refusal of the next message then shows that.
    FENCE,
    BROKER,
    JETSTREAM_UNAVAILABLE,
    STREAM_CREATE,
    STREAM_MISSING,
    STREAM_LEADERLESS,
];
/// At so many looks, the relay must have had such a fault. Unlike a time, they do not add up while a machine sleeps.
const LOOKS: u32 = 8;
/// Each replacement interrupts the workers. So one that has not helped doubles that number, at most so often.
const MOST_DOUBLINGS: u32 = 5;
/// A replacement has helped if the relay was ready at so many looks after it.
const HAS_HELPED: u32 = 60;

/// The free bytes of the store's file system.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) at_start: u64,
    pub(super) now: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Symptoms {
    faulty_looks: u32,
    ready_looks: u32,
    doublings: u32,
}

impl Symptoms {
    /// Takes the code of the relay's fault, if it has one. Returns whether the server has to be replaced.
    pub(super) fn look(&mut self, code: Option<&str>, room: Room) -> bool {
        let Some(code) = code else {
            (self.faulty_looks, self.ready_looks) = (0, self.ready_looks.saturating_add(1));
            if self.ready_looks >= HAS_HELPED {
                self.doublings = 0;
            }
            return false;
        };
        // A server allows itself three quarters of the room at its start. Unless there is more now, a new one would not
        // even hold the present events, which workers can still process.
        let could_grow = code == RESOURCES.name() && room.now > room.at_start / 2;
        self.faulty_looks += u32::from(could_grow || OF_BROKEN_SERVER.iter().any(|known| known.name() == code));
        // Somebody has made room, and is waiting for the result.
        let is_relieved = could_grow && room.now / 2 > room.at_start;
        let is_broken = is_relieved || self.faulty_looks >= LOOKS << self.doublings;
        if is_broken {
            *self = Self { doublings: MOST_DOUBLINGS.min(self.doublings + 1), ..Self::default() };
        }
        is_broken
    }
}

#[cfg(test)]
mod tests {
    use waljet_jetstream::error::STREAM_FULL;
    use waljet_postgres::error::UNAVAILABLE;

    use super::*;

    const USED_UP: Room = Room { at_start: 100, now: 25 };

    fn looks_until_replaced(symptoms: &mut Symptoms, code: Code, room: Room) -> Option<u32> {
        (1..1000).find(|_| symptoms.look(Some(code.name()), room))
    }

    #[test]
    fn a_server_is_replaced_only_if_a_new_one_could_help() {
        let looks = |code, room| looks_until_replaced(&mut Symptoms::default(), code, room);
        assert_eq!([STREAM_FULL, UNAVAILABLE, RESOURCES].map(|code| looks(code, USED_UP)), [None; 3]);
        assert_eq!([80, 500].map(|now| looks(RESOURCES, Room { now, ..USED_UP })), [Some(LOOKS), Some(1)]);
    }

    #[test]
    fn replacements_become_rarer_until_one_has_helped() {
        let mut symptoms = Symptoms::default();
        let looks = [(); 7].map(|()| looks_until_replaced(&mut symptoms, ACK_TIMEOUT, USED_UP).unwrap());
        assert_eq!(looks, [8, 16, 32, 64, 128, 256, 256]);
        for _ in 0..HAS_HELPED {
            assert!(!symptoms.look(Some(TIMEOUT.name()), USED_UP) && !symptoms.look(None, USED_UP));
        }
        assert_eq!(looks_until_replaced(&mut symptoms, BROKER, USED_UP), Some(LOOKS));
    }
}
