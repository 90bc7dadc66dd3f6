//! Per-key queues for `lanes` mode, in which each ordering key (aggregate) may have only one message in flight. They
//! hold the numbers of entries of the window, the sink task's queue of events.

use std::collections::{HashMap, VecDeque};

use waljet_event::OrderingKey;

/// The keys that have a message in flight, with the entries that wait behind it.
///
/// Each entry is offered once, in window order. It can be sent at once, or waits until the entry before it is
/// acknowledged.
#[derive(Debug, Default)]
pub(crate) struct KeyQueues {
    busy: HashMap<OrderingKey, VecDeque<u64>>,
    /// The entries whose predecessor was acknowledged, and that can be sent now.
    ready: VecDeque<u64>,
}

impl KeyQueues {
    /// Returns whether an entry can be sent now; otherwise it waits for its key.
    pub(crate) fn offer(&mut self, key: OrderingKey, number: u64) -> bool {
        match self.busy.get_mut(&key) {
            Some(waiting) => {
                waiting.push_back(number);
                false
            }
            None => {
                self.busy.insert(key, VecDeque::new());
                true
            }
        }
    }

    /// Notes that the message of a key is stored. The next entry of the key becomes ready; if there is none, the key is
    /// free.
    pub(crate) fn stored(&mut self, key: OrderingKey) {
        match self.busy.get_mut(&key).and_then(VecDeque::pop_front) {
            Some(next) => self.ready.push_back(next),
            None => drop(self.busy.remove(&key)),
        }
    }

    /// Returns the next entry that has become ready.
    pub(crate) fn next_ready(&mut self) -> Option<u64> {
        self.ready.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_message_of_a_key_is_in_flight_and_the_others_follow_in_order() {
        let (a, b) = (OrderingKey::of("order", "a"), OrderingKey::of("order", "b"));
        let mut keys = KeyQueues::default();
        assert!(keys.offer(a, 0) && !keys.offer(a, 1) && keys.offer(b, 2) && !keys.offer(a, 3));
        keys.stored(a);
        assert_eq!((keys.next_ready(), keys.next_ready()), (Some(1), None));
        assert!(!keys.offer(a, 4));
        for expected in [3, 4] {
            keys.stored(a);
            assert_eq!(keys.next_ready(), Some(expected));
        }
        keys.stored(a);
        keys.stored(b);
        assert!(keys.offer(a, 5) && keys.offer(b, 6));
        assert_eq!(keys.next_ready(), None);
    }
}
