//! Lanes that wait for their turn.
//!
//! There is a queue for each type of event, so that a type which cannot start now is not in the way of the others. In
//! a queue, the tenants take turns, and the lanes of one tenant go in the order in which they became ready.

use std::collections::BTreeMap;
use std::collections::btree_map::Range;
use std::iter::successors;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

/// The tenant of an event. Unless the flow tells tenants apart, it is `None` for all lanes in a queue.
pub type Tenant = Option<Arc<str>>;

/// Names a queue by what the first events of its lanes have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Queue {
    /// Their type, such as `order.created`.
    pub kind: Arc<str>,
    /// Whether a handler has had them before.
    pub is_retry: bool,
}

/// Where a lane stands in its queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition {
    /// The tenant of its first event, if tenants take turns.
    pub tenant: Tenant,
    /// A lane that became ready earlier has a lower turn. No two lanes have the same one.
    pub turn: u64,
}

/// The keys of lanes, each at its position. No queue is empty.
#[derive(Debug, Default)]
pub(super) struct Queues {
    queues: BTreeMap<Queue, BTreeMap<QueuePosition, Arc<str>>>,
    /// The lanes of all queues.
    lanes: usize,
}

impl Queues {
    pub(super) fn len(&self) -> usize {
        self.lanes
    }

    pub(super) fn len_of(&self, queue: &Queue) -> usize {
        self.queues.get(queue).map_or(0, BTreeMap::len)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Queue> {
        self.queues.keys()
    }

    pub(super) fn number_of_queues(&self) -> usize {
        self.queues.len()
    }

    pub(super) fn has(&self, queue: &Queue) -> bool {
        self.queues.contains_key(queue)
    }

    pub(super) fn get(&self, queue: &Queue, position: &QueuePosition) -> Option<&Arc<str>> {
        self.queues.get(queue)?.get(position)
    }

    /// Lets a position share the name of its tenant with another lane of the queue.
    pub(super) fn share_tenant(&self, queue: &Queue, position: &mut QueuePosition) {
        if position.tenant.is_some()
            && let Some((other, _)) = self.of_tenant(queue, &position.tenant).next()
        {
            position.tenant.clone_from(&other.tenant);
        }
    }

    pub(super) fn insert(&mut self, queue: Queue, position: QueuePosition, key: Arc<str>) {
        let replaced = self.queues.entry(queue).or_default().insert(position, key);
        self.lanes += usize::from(replaced.is_none());
    }

    pub(super) fn remove(&mut self, queue: &Queue, position: &QueuePosition) {
        let Some(lanes) = self.queues.get_mut(queue) else { return };
        self.lanes -= usize::from(lanes.remove(position).is_some());
        if lanes.is_empty() {
            self.queues.remove(queue);
        }
    }

    /// Returns all lanes of a queue, sorted by their positions.
    pub(super) fn all(&self, queue: &Queue) -> impl Iterator<Item = (&QueuePosition, &Arc<str>)> + use<'_> {
        self.queues.get(queue).into_iter().flatten()
    }

    /// Returns the lanes of one tenant, beginning with the one that has waited longest.
    pub(super) fn of_tenant(
        &self,
        queue: &Queue,
        tenant: &Tenant,
    ) -> impl DoubleEndedIterator<Item = (&QueuePosition, &Arc<str>)> + use<'_> {
        let at = |turn| QueuePosition { tenant: tenant.clone(), turn };
        self.queues.get(queue).map(|lanes| lanes.range(at(0)..=at(u64::MAX))).into_iter().flatten()
    }

    /// Returns the lanes of each tenant of a queue, in a circle that begins after this tenant.
    pub(super) fn tenants_after(
        &self,
        queue: &Queue,
        served: &Tenant,
    ) -> impl Iterator<Item = TenantLanes<'_>> + use<'_> {
        let lanes = self.queues.get(queue);
        let search = move |tenant: &Tenant| {
            let end = QueuePosition { tenant: tenant.clone(), turn: u64::MAX };
            TenantLanes::first_in(lanes?.range((Excluded(end), Unbounded)))
                .or_else(|| TenantLanes::first_in(lanes?.range(..)))
        };
        let first = search(served);
        let first_tenant = first.as_ref().map(|first| first.tenant);
        successors(first, move |last| {
            let next = last.next_tenant_if_single().or_else(|| search(last.tenant));
            next.filter(|next| Some(next.tenant) != first_tenant)
        })
    }
}

/// The lanes of one tenant in a queue.
pub(super) struct TenantLanes<'a> {
    pub(super) tenant: &'a Tenant,
    /// The queue from the first of them to its end.
    rest: Range<'a, QueuePosition, Arc<str>>,
}

impl<'a> TenantLanes<'a> {
    fn first_in(rest: Range<'a, QueuePosition, Arc<str>>) -> Option<Self> {
        Some(Self { tenant: &rest.clone().next()?.0.tenant, rest })
    }

    /// Finds the next tenant without a search, if this one has a single lane. Among many tenants, most have.
    fn next_tenant_if_single(&self) -> Option<Self> {
        let mut rest = self.rest.clone();
        rest.next();
        Self::first_in(rest).filter(|next| next.tenant != self.tenant)
    }

    /// Returns them, beginning with the one that has waited longest.
    pub(super) fn lanes(self) -> impl Iterator<Item = (&'a QueuePosition, &'a Arc<str>)> {
        self.rest.take_while(move |(position, _)| position.tenant == *self.tenant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_take_turns_in_a_circle() {
        let mut queues = Queues::default();
        let queue = Queue { kind: "a".into(), is_retry: false };
        for (turn, tenant) in (0..).zip([Some("b"), None, Some("a"), Some("b")]) {
            queues.insert(
                queue.clone(),
                QueuePosition { tenant: tenant.map(Arc::from), turn },
                turn.to_string().into(),
            );
        }
        let after = |served: Option<&str>| -> Vec<_> {
            queues.tenants_after(&queue, &served.map(Arc::from)).map(|of| of.tenant.as_deref()).collect()
        };
        assert_eq!(after(None), [Some("a"), Some("b"), None]);
        assert_eq!(after(Some("b")), [None, Some("a"), Some("b")]);
        assert_eq!(after(Some("aa")), [Some("b"), None, Some("a")], "a tenant that has left");
        let keys: Vec<_> = queues.of_tenant(&queue, &Some("b".into())).map(|(_, key)| &**key).collect();
        assert_eq!(keys, ["0", "3"]);
        let in_circle = queues.tenants_after(&queue, &None).flat_map(TenantLanes::lanes);
        assert_eq!(in_circle.map(|(_, key)| &**key).collect::<Vec<_>>(), ["2", "0", "3", "1"]);
    }
}
