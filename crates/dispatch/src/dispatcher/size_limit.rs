//! Discovers how large a message to a worker may be, much like black hole detection in path MTU discovery.
//!
//! The dispatcher's own NATS server announces its limit. But a server between dispatcher and worker, such as the hub of
//! a leaf node, can have a lower one. It then closes the connection between the two servers, and nobody gets an error.
//! So the dispatcher tracks whether its large messages arrive, and packs fewer tasks into one message if they do not.

use std::collections::BTreeMap;

use super::rules::Tick;

/// No server has a lower limit than this.
const MIN_SIZE_LIMIT: usize = 4096;
/// A message is lost if no worker has mentioned its first task after this many ticks (about a second each). Workers
/// list tasks every two ticks.
const LOST_AFTER_TICKS: Tick = 4;
/// After this time without a loss, the dispatcher tries larger messages again: an operator may have raised the limit.
const FORGOTTEN_AFTER_TICKS: Tick = 600;
/// A single task that exceeds the lowered limit is reported after this many losses, for `REPORTED_FOR_TICKS` ticks.
const REPORTED_AFTER_LOSSES: u32 = 3;
const REPORTED_FOR_TICKS: Tick = 30;

/// What is known about the sizes that reach the workers.
#[derive(Debug, Default)]
pub(super) struct SizeLimit {
    tick: Tick,
    /// The size of the largest message that is known to have arrived.
    largest_arrived: usize,
    /// The larger messages that are still in flight, by the number of their first task.
    unconfirmed: BTreeMap<u64, SentMessage>,
    loss: Option<MessageLoss>,
}

#[derive(Clone, Copy, Debug)]
struct SentMessage {
    size: usize,
    sent_at: Tick,
}

#[derive(Clone, Copy, Debug)]
struct MessageLoss {
    /// The smallest message that was lost.
    size: usize,
    /// How many lost messages were too large because of a single task, and not because of packing.
    unavoidable: u32,
    /// When the last message was lost.
    last: Tick,
}

impl SizeLimit {
    /// Returns the size up to which tasks are packed into one message.
    pub(super) fn for_packing(&self, max_payload: usize) -> usize {
        // After a loss, use a quarter of the lost size, or more if a larger message is known to arrive.
        self.loss
            .map_or(max_payload, |loss| (loss.size / 4).max(self.largest_arrived).max(MIN_SIZE_LIMIT).min(max_payload))
    }

    /// Returns the size of a single task that is lost again and again.
    pub(super) fn too_large(&self) -> Option<usize> {
        let is_reported = |loss: &MessageLoss| {
            loss.unavoidable >= REPORTED_AFTER_LOSSES && self.tick - loss.last < REPORTED_FOR_TICKS
        };
        self.loss.filter(is_reported).map(|loss| loss.size)
    }

    /// Starts tracking a message, unless its size is known to arrive.
    pub(super) fn sent(&mut self, first_task: u64, size: usize) {
        if size > self.largest_arrived.max(MIN_SIZE_LIMIT) {
            self.unconfirmed.insert(first_task, SentMessage { size, sent_at: self.tick });
        }
    }

    /// Records that a worker has listed or responded to a task, which proves that its message arrived.
    pub(super) fn confirmed(&mut self, task: u64) {
        let Some(SentMessage { size, .. }) = self.unconfirmed.remove(&task) else { return };
        self.largest_arrived = self.largest_arrived.max(size);
        // If a message of the lost size has arrived, the loss had another cause, such as a crashed worker.
        self.loss = self.loss.filter(|loss| loss.size > self.largest_arrived);
    }

    /// Records that NATS found no subscriber for a task's message, so its size was not the reason for the loss.
    pub(super) fn undelivered(&mut self, task: u64) {
        self.unconfirmed.remove(&task);
    }

    /// Advances by one tick. Returns the size of a message that has just turned out to be lost.
    pub(super) fn tick(&mut self) -> Option<usize> {
        self.tick += 1;
        let tick = self.tick;
        let largest_arrived = self.largest_arrived;
        self.loss = self.loss.filter(|loss| tick - loss.last < FORGOTTEN_AFTER_TICKS);
        // When an oversized message closes the connection, later ones are lost too. So only the largest is informative.
        let is_overdue = |message: &SentMessage| tick - message.sent_at > LOST_AFTER_TICKS;
        let largest = self.unconfirmed.values().copied().filter(is_overdue).map(|message| message.size).max();
        self.unconfirmed.retain(|_, message| !is_overdue(message));
        let size = largest.filter(|size| *size > largest_arrived)?;
        // Tasks are packed only up to the packing size, so a larger message had a single task that is too large.
        let was_unavoidable = size > self.for_packing(usize::MAX);
        let before = self.loss.unwrap_or(MessageLoss { size, unavoidable: 0, last: tick });
        let unavoidable = before.unavoidable + u32::from(was_unavoidable);
        self.loss = Some(MessageLoss { size: size.min(before.size), unavoidable, last: tick });
        Some(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_PAYLOAD: usize = 1 << 20;

    /// Sends a message of this size, and lets it time out.
    fn lose(limit: &mut SizeLimit, size: usize) {
        limit.sent(1, size);
        assert_eq!((0..=LOST_AFTER_TICKS).filter_map(|_| limit.tick()).collect::<Vec<_>>(), [size]);
    }

    /// After a loss, messages have a quarter of the lost size, or the largest size that has arrived.
    #[test]
    fn messages_get_smaller_until_they_arrive_and_larger_again_much_later() {
        let mut limit = SizeLimit::default();
        lose(&mut limit, 1_000_000);
        assert_eq!(limit.for_packing(MAX_PAYLOAD), 250_000);
        lose(&mut limit, 200_000);
        limit.sent(2, 100_000);
        limit.confirmed(2);
        assert_eq!((limit.for_packing(MAX_PAYLOAD), limit.too_large()), (100_000, None));
        (0..FORGOTTEN_AFTER_TICKS).for_each(|_| assert_eq!(limit.tick(), None));
        assert_eq!(limit.for_packing(MAX_PAYLOAD), MAX_PAYLOAD);
    }

    /// The first loss may be due to packing, so it does not count. The following ones do.
    #[test]
    fn a_single_task_that_never_arrives_is_reported_until_one_of_its_size_does() {
        let mut limit = SizeLimit::default();
        for _ in 0..=REPORTED_AFTER_LOSSES {
            assert_eq!(limit.too_large(), None);
            lose(&mut limit, 300_000);
        }
        assert_eq!(limit.too_large(), Some(300_000));
        limit.sent(2, 300_000);
        limit.confirmed(2);
        assert_eq!((limit.for_packing(MAX_PAYLOAD), limit.too_large()), (MAX_PAYLOAD, None));
    }

    #[test]
    fn a_message_to_a_worker_that_is_gone_shows_nothing() {
        let mut limit = SizeLimit::default();
        limit.sent(1, 300_000);
        limit.undelivered(1);
        assert!((0..=LOST_AFTER_TICKS).all(|_| limit.tick().is_none()));
    }
}
