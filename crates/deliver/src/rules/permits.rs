//! Fair admission of requests across targets (webhook endpoints), with a bulkhead for slow targets. Each request needs
//! a permit, and a large request also needs memory for its body. Targets are served in FIFO order.
//!
//! Slow targets together get at most half of the permits and of the memory. Among many busy targets, each gets an equal
//! share of the permits, or more if it has a long backlog in memory.

use std::collections::VecDeque;
use std::time::Duration;

use super::{TargetId, Time};

/// A target whose last request has taken this long is slow.
pub(super) const SLOW_LATENCY_THRESHOLD: Duration = Duration::from_secs(2);
/// Slow requests may start this much earlier than planned, since timers are not exact.
const EARLY_START_WINDOW: Duration = Duration::from_millis(50);
/// No large request starts while those in flight have this many bytes.
pub(super) const LARGE_BYTES: usize = 24 << 20;
/// A request up to this size does not count as large. The number of permits already bounds the memory of small
/// requests.
pub(super) const SMALL: usize = 4 << 10;

/// The priority class of a request: how long it will probably hold its permit, and whether its target already has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// The target responds quickly, and has no other request in flight.
    First,
    /// The target responds slowly, or not at all.
    Slow,
    /// Any other request, such as an additional one to a target that is not slow.
    Further,
}

const CLASSES: [Class; 3] = [Class::First, Class::Slow, Class::Further];

/// Identifies the queue in which a target waits for a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PermitQueue {
    pub(super) class: Class,
    pub(super) is_large: bool,
}

/// A target's entry in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QueueEntry {
    pub(super) queue: PermitQueue,
    /// The serial number of the entry, by which it is found in its queue.
    number: u64,
}

/// What a request in flight occupies.
#[derive(Clone, Copy, Debug)]
pub(super) struct Permit {
    pub(super) class: Class,
    pub(super) bytes: usize,
}

#[derive(Debug)]
pub(super) struct Permits {
    max_permits: usize,
    /// The permits in use, by `Class`.
    in_use: [usize; 3],
    /// The memory of the large requests in flight.
    bytes: usize,
    /// When the next slow request may start. Slow requests are spread evenly over [`SLOW_LATENCY_THRESHOLD`], which
    /// costs no throughput. If they started together, their permits would be freed together, and a target that is fast
    /// again would wait for the whole wave.
    next_slow_at: Time,
    /// The waiting targets as (entry number, target), indexed by `Class` and then by whether the request is large.
    queues: [[VecDeque<(u64, TargetId)>; 2]; 3],
    /// Entries are numbered across all queues, so the lowest number shows which target has waited longest.
    last_number: u64,
}

impl Permits {
    pub(super) fn new(max_permits: usize) -> Self {
        Self {
            max_permits,
            in_use: [0; 3],
            bytes: 0,
            next_slow_at: Time::default(),
            queues: Default::default(),
            last_number: 0,
        }
    }

    pub(super) fn are_all_used(&self) -> bool {
        !self.has_permit(Class::First)
    }

    fn has_permit(&self, class: Class) -> bool {
        let in_use: usize = self.in_use.iter().sum();
        // The last eighth of the permits is reserved for quick targets that have no request in flight.
        let has_unreserved = in_use < self.max_permits - self.max_permits / 8;
        match class {
            Class::First => in_use < self.max_permits,
            Class::Slow => has_unreserved && self.in_use[class as usize] < self.max_permits.div_ceil(2),
            Class::Further => has_unreserved,
        }
    }

    /// Returns whether there is memory for another large request. Its own size is not checked, so it may exceed the
    /// limit. Otherwise a very large request might never start.
    pub(super) fn has_bytes(&self, class: Class) -> bool {
        self.bytes < if class == Class::Slow { LARGE_BYTES / 2 } else { LARGE_BYTES }
    }

    fn waiting(&mut self, queue: PermitQueue) -> &mut VecDeque<(u64, TargetId)> {
        &mut self.queues[queue.class as usize][usize::from(queue.is_large)]
    }

    pub(super) fn enqueue(&mut self, target: TargetId, queue: PermitQueue) -> QueueEntry {
        self.last_number += 1;
        let number = self.last_number;
        self.waiting(queue).push_back((number, target));
        QueueEntry { queue, number }
    }

    pub(super) fn remove_entry(&mut self, entry: QueueEntry) {
        let waiting = self.waiting(entry.queue);
        if let Ok(index) = waiting.binary_search_by_key(&entry.number, |(number, _)| *number) {
            waiting.remove(index);
        }
    }

    /// Returns when the next slow request may start, if one waits for that.
    pub(super) fn wake_at(&self, now: Time) -> Option<Time> {
        let has_waiting_target = self.queues[Class::Slow as usize].iter().any(|waiting| !waiting.is_empty());
        Some(self.next_slow_at).filter(|at| has_waiting_target && *at > now)
    }

    /// Dequeues the target that has waited longest, among those for which a permit and memory are available.
    pub(super) fn dequeue_next(&mut self, now: Time) -> Option<(TargetId, Class)> {
        let queues =
            CLASSES.into_iter().flat_map(|class| [false, true].map(|is_large| PermitQueue { class, is_large }));
        let admissible_front = |queue @ PermitQueue { class, is_large }| {
            let (number, _) = self.queues[class as usize][usize::from(is_large)].front()?;
            let is_due = class != Class::Slow || self.next_slow_at <= now;
            (is_due && self.has_permit(class) && (!is_large || self.has_bytes(class))).then_some((*number, queue))
        };
        let (_, queue) = queues.filter_map(admissible_front).min_by_key(|(number, _)| *number)?;
        self.waiting(queue).pop_front().map(|(_, target)| (target, queue.class))
    }

    /// Counts a request as in flight. A slow request also delays the next slow one.
    pub(super) fn occupy(&mut self, permit: Permit, now: Time) {
        if permit.class == Class::Slow {
            self.next_slow_at = self.next_slow_at.max(now.before(EARLY_START_WINDOW))
                + SLOW_LATENCY_THRESHOLD / self.max_permits.div_ceil(2) as u32;
        }
        self.in_use[permit.class as usize] += 1;
        self.bytes += permit.bytes;
    }

    pub(super) fn free(&mut self, permit: Permit) {
        self.in_use[permit.class as usize] -= 1;
        self.bytes -= permit.bytes;
    }
}
