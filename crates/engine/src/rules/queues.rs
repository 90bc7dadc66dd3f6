//! The run queues of lanes that are ready to start. A *lane* is the FIFO queue of one aggregate's events, and is
//! identified by its key.
//!
//! Each event type has its own queue, so that a type that cannot start now does not block the others. Within a queue,
//! tenants are served round-robin, and the lanes of one tenant in the order in which they became ready.

use std::collections::BTreeMap;
use std::collections::btree_map::Range;
use std::iter::successors;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

/// The tenant of an event. In a queue, it is `None` for all lanes unless tenants are served round-robin.
pub type Tenant = Option<Arc<str>>;

/// Identifies a queue by what the first events of its lanes have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueId {
    /// The event type, such as `order.created`.
    pub kind: Arc<str>,
    /// Whether a handler has already received the events.
    pub is_retry: bool,
}

/// Where a lane stands in its queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition {
    /// The tenant of the lane's first event, if tenants are served round-robin.
    pub tenant: Tenant,
    /// The lane's rank, which is unique. A lane that became ready earlier has a lower rank.
    pub turn: u64,
}

/// The keys of lanes, each at its position. No queue is empty.
#[derive(Debug, Default)]
pub(super) struct Queues {
    queues: BTreeMap<QueueId, BTreeMap<QueuePosition, Arc<str>>>,
    /// The number of lanes in all queues.
    lanes: usize,
}

impl Queues {
    pub(super) fn len(&self) -> usize {
        self.lanes
    }

    pub(super) fn len_of(&self, queue: &QueueId) -> usize {
        self.queues.get(queue).map_or(0, BTreeMap::len)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &QueueId> {
        self.queues.keys()
    }

    pub(super) fn number_of_queues(&self) -> usize {
        self.queues.len()
    }

    pub(super) fn has(&self, queue: &QueueId) -> bool {
        self.queues.contains_key(queue)
    }

    pub(super) fn get(&self, queue: &QueueId, position: &QueuePosition) -> Option<&Arc<str>> {
        self.queues.get(queue)?.get(position)
    }

    /// Makes a position share its tenant string with another lane of the queue, to save memory.
    pub(super) fn share_tenant(&self, queue: &QueueId, position: &mut QueuePosition) {
        if position.tenant.is_some()
            && let Some((other, _)) = self.of_tenant(queue, &position.tenant).next()
        {
            position.tenant.clone_from(&other.tenant);
        }
    }

    pub(super) fn insert(&mut self, queue: QueueId, position: QueuePosition, key: Arc<str>) {
        let replaced = self.queues.entry(queue).or_default().insert(position, key);
        self.lanes += usize::from(replaced.is_none());
    }

    pub(super) fn remove(&mut self, queue: &QueueId, position: &QueuePosition) {
        let Some(lanes) = self.queues.get_mut(queue) else { return };
        self.lanes -= usize::from(lanes.remove(position).is_some());
        if lanes.is_empty() {
            self.queues.remove(queue);
        }
    }

    /// Returns all lanes of a queue, sorted by their positions.
    pub(super) fn all(&self, queue: &QueueId) -> impl Iterator<Item = (&QueuePosition, &Arc<str>)> + use<'_> {
        self.queues.get(queue).into_iter().flatten()
    }

    /// Returns the lanes of one tenant, beginning with the one that has waited longest.
    pub(super) fn of_tenant(
        &self,
        queue: &QueueId,
        tenant: &Tenant,
    ) -> impl DoubleEndedIterator<Item = (&QueuePosition, &Arc<str>)> + use<'_> {
        let at = |turn| QueuePosition { tenant: tenant.clone(), turn };
        self.queues.get(queue).map(|lanes| lanes.range(at(0)..=at(u64::MAX))).into_iter().flatten()
    }

    /// Returns the lanes of each tenant of a queue, in round-robin order starting after the tenant `served`.
    pub(super) fn tenants_after(
        &self,
        queue: &QueueId,
        served: &Tenant,
    ) -> impl Iterator<Item = TenantLanes<'_>> + use<'_> {
        let lanes = self.queues.get(queue);
        // Finds the tenant after `tenant`, wrapping around. The iteration ends when the first tenant comes again.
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
    /// The queue from the tenant's first lane to the end.
    rest: Range<'a, QueuePosition, Arc<str>>,
}

impl<'a> TenantLanes<'a> {
    fn first_in(rest: Range<'a, QueuePosition, Arc<str>>) -> Option<Self> {
        Some(Self { tenant: &rest.clone().next()?.0.tenant, rest })
    }

    /// Returns the next tenant's lanes if this tenant has only one lane, which saves a search of the tree. That is the
    /// common case when there are many tenants.
    fn next_tenant_if_single(&self) -> Option<Self> {
        let mut rest = self.rest.clone();
        rest.next();
        Self::first_in(rest).filter(|next| next.tenant != self.tenant)
    }

    /// Returns the tenant's lanes, beginning with the one that has waited longest.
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
        let queue = QueueId { kind: "a".into(), is_retry: false };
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
