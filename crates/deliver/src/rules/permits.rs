//! Which target gets the next request. Each request needs a permit. Targets take turns, and slow ones cannot get all permits.

use std::collections::VecDeque;

use super::TargetId;

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// The target has no other request in flight.
    First,
    /// It will probably take long: the target does not answer, or answers slowly and has others in flight.
    Slow,
    /// The target has others in flight.
    Further,
}

/// The place of a target in the queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ticket {
    pub(super) class: Class,
    number: u64,
}

#[derive(Debug)]
pub(super) struct Permits {
    most: usize,
    used: [usize; 3],
    queues: [VecDeque<(u64, TargetId)>; 3],
    tickets: u64,
}

impl Permits {
    pub(super) fn new(most: usize) -> Self {
        Self { most, used: [0; 3], queues: Default::default(), tickets: 0 }
    }

    pub(super) fn are_all_used(&self) -> bool {
        !self.has_room(Class::First)
    }

    fn has_room(&self, class: Class) -> bool {
        let used: usize = self.used.iter().sum();
        match class {
            Class::First => used < self.most,
            Class::Slow => used < self.most && self.used[class as usize] < self.most.div_ceil(2),
            // The last eighth is kept for targets that would otherwise get nothing.
            Class::Further => used < self.most - self.most / 8,
        }
    }

    pub(super) fn join(&mut self, target: TargetId, class: Class) -> Ticket {
        self.tickets += 1;
        self.queues[class as usize].push_back((self.tickets, target));
        Ticket { class, number: self.tickets }
    }

    pub(super) fn leave(&mut self, ticket: Ticket) {
        let queue = &mut self.queues[ticket.class as usize];
        if let Ok(index) = queue.binary_search_by_key(&ticket.number, |(number, _)| *number) {
            queue.remove(index);
        }
    }

    /// Takes the target from its queue that has waited longest, among those for which there is room.
    pub(super) fn next(&mut self) -> Option<(TargetId, Class)> {
        let open = [Class::First, Class::Slow, Class::Further].into_iter().filter(|class| self.has_room(*class));
        let first = |class: Class| Some((self.queues[class as usize].front()?.0, class));
        let (_, class) = open.filter_map(first).min_by_key(|(number, _)| *number)?;
        self.queues[class as usize].pop_front().map(|(_, target)| (target, class))
    }

    pub(super) fn occupy(&mut self, class: Class) {
        self.used[class as usize] += 1;
    }

    pub(super) fn free(&mut self, class: Class) {
        self.used[class as usize] -= 1;
    }
}
