//! Maps handlers to their [`Limit`]s, and keeps that mapping stable across deployments and takeovers.
//!
//! A *limit* enforces a *quota* (`rate`, `burst` and `max_running`). Its *waits* are the times before which it admits
//! no call. They must survive a deployment or a takeover by another dispatcher, or the handler would exceed its rate.
//!
//! A handler is identified by its *marks*: the hashes of its name, of each of its patterns, and of its `limit` name.
//! Running handlers with a common mark share one limit. They have either named the same limit, or are the old and new
//! version of a handler during a deployment. A limit remembers the marks of its last handlers, so a handler finds its
//! limit again after a release has changed some of its types, and after a takeover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use waljet_engine::rules::Time;
use waljet_event::patterns_overlap;

use super::super::handler::{HandlerId, HandlerSpec, Quota, stable_hash};
use super::limit::{Limit, LimitId};
use super::named_quotas::{NamedQuotas, mark_of};
use super::{IDLE_HANDLER_TTL, SavedAdmission};

/// All limits, by their ids.
#[derive(Debug, Default)]
pub(super) struct LimitRegistry(BTreeMap<LimitId, LimitEntry>);

/// A limit, with the marks of the handlers that last used it.
#[derive(Debug, Default)]
struct LimitEntry {
    limit: Limit,
    marks: BTreeSet<u64>,
    /// The patterns of those handlers. Empty until one of their workers has sent a request.
    types: Vec<String>,
    has_workers: bool,
    last_served: Time,
}

/// Running handlers that share one limit.
#[derive(Default)]
struct HandlerGroup {
    handler_ids: BTreeSet<HandlerId>,
    marks: BTreeSet<u64>,
    types: Vec<String>,
    quotas: Vec<Quota>,
}

impl LimitRegistry {
    pub(super) fn get(&self, id: LimitId) -> Option<&Limit> {
        self.0.get(&id).map(|entry| &entry.limit)
    }

    pub(super) fn update(&mut self, id: LimitId, change: impl FnOnce(&mut Limit)) {
        if let Some(entry) = self.0.get_mut(&id) {
            change(&mut entry.limit);
        }
    }

    /// Assigns a limit and a quota to each handler of the running workers. Where handlers disagree about a quota, the
    /// strictest one applies.
    pub(super) fn assign(
        &mut self,
        handlers: &[&HandlerSpec],
        named: &NamedQuotas,
        now: Time,
    ) -> BTreeMap<HandlerId, (LimitId, Quota)> {
        // Each group of handlers, with the ids of the existing limits that share a mark with it.
        let related: Vec<_> =
            group_handlers(handlers).into_iter().map(|group| (self.related_to(&group), group)).collect();
        // *Orphans* are limits without workers. A handler whose patterns have all changed shares no mark with its old
        // limit, so it inherits the waits of the orphans whose types overlap with its own.
        let orphans: Vec<_> = self.0.iter().filter(|(_, entry)| !entry.has_workers).map(|(id, _)| *id).collect();
        self.0.values_mut().for_each(|entry| entry.has_workers = false);
        // The related limits lose their marks. Those that a group takes over below get the marks of that group.
        for id in related.iter().flat_map(|(ids, _)| ids) {
            self.0.entry(*id).and_modify(|entry| entry.marks.clear());
        }
        let mut assigned = BTreeMap::new();
        for (mut related_ids, group) in related {
            // The group takes over the unassigned related limit with the most running calls, or else gets a new one.
            let free = related_ids.iter().copied().filter(|id| !self.0[id].has_workers);
            let id = free.max_by_key(|id| self.0[id].limit.running()).unwrap_or_else(|| self.new_id(&group));
            if related_ids.is_empty() {
                related_ids.extend(orphans.iter().filter(|id| overlap(&self.0[*id].types, &group.types)));
            }
            // The group also inherits the waits of its other related limits.
            let others = related_ids.iter().filter(|other| **other != id);
            let waits: Vec<_> = others.flat_map(|other| self.0[other].limit.waits(now)).collect();
            let HandlerGroup { handler_ids, marks, types, mut quotas } = group;
            quotas.extend(named.of(&marks));
            let quota = Quota::strictest(&quotas);
            let mut limit = self.0.remove(&id).map_or_else(|| Limit::new(id), |entry| entry.limit);
            limit.add_waits(&waits, Duration::ZERO, now);
            limit.set_quota(quota, now);
            self.0.insert(id, LimitEntry { limit, marks, types, has_workers: true, last_served: now });
            assigned.extend(handler_ids.into_iter().map(|handler_id| (handler_id, (id, quota))));
        }
        assigned
    }

    /// Returns the limits that have a mark in common with the group.
    fn related_to(&self, group: &HandlerGroup) -> Vec<LimitId> {
        self.0.iter().filter(|(_, entry)| !entry.marks.is_disjoint(&group.marks)).map(|(id, _)| *id).collect()
    }

    /// Returns the id for a new limit: that of the group's first handler, or the next unused number.
    fn new_id(&self, group: &HandlerGroup) -> LimitId {
        let mut id = group.handler_ids.first().copied().unwrap_or_default();
        while self.0.contains_key(&id) {
            id = id.wrapping_add(1);
        }
        id
    }

    /// Ends the pauses that may hold back events of a pattern.
    pub(super) fn resume(&mut self, pattern: &str) {
        // A limit without types was inherited and has had no worker yet, so it may match.
        let is_resumed = |entry: &&mut LimitEntry| {
            entry.types.is_empty() || entry.types.iter().any(|own| patterns_overlap(own, pattern))
        };
        self.0.values_mut().filter(is_resumed).for_each(|entry| entry.limit.resume());
    }

    /// Removes the limits that no longer block anything.
    pub(super) fn prune(&mut self, now: Time) {
        self.0.retain(|_, entry| {
            if entry.has_workers {
                entry.last_served = now;
            }
            entry.limit.prune(now) || now - entry.last_served < IDLE_HANDLER_TTL
        });
    }

    /// Returns the limits that a successor has to know, without their waits.
    pub(super) fn save(&self, now: Time) -> impl Iterator<Item = SavedAdmission> {
        let is_needed = move |limit: &Limit| limit.is_limited() || limit.waits(now).next().is_some();
        self.0.iter().filter(move |(_, entry)| is_needed(&entry.limit)).map(|(id, entry)| SavedAdmission {
            id: *id,
            is_limited: entry.limit.is_limited(),
            marks: Some(entry.marks.clone()),
            ..SavedAdmission::default()
        })
    }

    /// Restores a limit that the previous owner saved `age` ago.
    pub(super) fn inherit(&mut self, saved: &SavedAdmission, age: Duration, now: Time) {
        if !saved.is_limited && saved.waits.is_empty() {
            return;
        }
        let mut limit = Limit::new(saved.id);
        limit.add_waits(&saved.waits, age, now);
        if saved.is_limited {
            limit.settle(now);
        }
        let marks = saved.marks.clone().unwrap_or_else(|| [saved.id].into());
        self.0.insert(saved.id, LimitEntry { limit, marks, last_served: now, ..LimitEntry::default() });
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (LimitId, &Limit)> {
        self.0.iter().map(|(id, entry)| (*id, &entry.limit))
    }
}

/// Groups handlers that have a common mark, directly or transitively.
fn group_handlers(handlers: &[&HandlerSpec]) -> Vec<HandlerGroup> {
    let mut all: Vec<HandlerGroup> = Vec::new();
    for HandlerSpec { types, handler_id, quota, limit, .. } in handlers {
        let name = limit.as_deref().map(mark_of);
        let marks: BTreeSet<_> =
            types.iter().map(|pattern| stable_hash(pattern)).chain([*handler_id]).chain(name).collect();
        let mut related = all.extract_if(.., |group| !group.marks.is_disjoint(&marks)).collect::<Vec<_>>();
        related.push(HandlerGroup {
            handler_ids: [*handler_id].into(),
            marks,
            types: types.clone(),
            quotas: vec![*quota],
        });
        all.extend(related.into_iter().reduce(HandlerGroup::join));
    }
    for group in &mut all {
        group.types.sort_unstable();
        group.types.dedup();
    }
    all
}

impl HandlerGroup {
    fn join(mut self, other: Self) -> Self {
        self.handler_ids.extend(other.handler_ids);
        self.marks.extend(other.marks);
        self.types.extend(other.types);
        self.quotas.extend(other.quotas);
        self
    }
}

/// Returns whether some event type matches a pattern of both lists.
fn overlap(these: &[String], those: &[String]) -> bool {
    these.iter().any(|one| those.iter().any(|other| patterns_overlap(one, other)))
}
