//! Which [`Limit`] a handler has.
//!
//! A handler is known by its *marks*: the hashes of its name, of each of its patterns, and of the name of its `limit`.
//! Running handlers with a common mark have one limit. Either they have named the same one, or they are the old and the
//! new form of a handler during a deployment. A limit remembers the marks of its last handlers. So a handler finds it
//! again after a release has changed some of its types, and after a takeover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use waljet_engine::rules::Time;
use waljet_event::patterns_overlap;

use super::super::handler::{GateId, Handler, Quota, stable_hash};
use super::limit::{Limit, LimitId};
use super::named_quotas::{NamedQuotas, mark_of};
use super::{KEPT_WITHOUT_WORKER, SavedGate};

#[derive(Debug, Default)]
pub(super) struct Limits(BTreeMap<LimitId, Known>);

/// A limit, with what its last handlers were known by.
#[derive(Debug, Default)]
struct Known {
    limit: Limit,
    marks: BTreeSet<u64>,
    /// Their patterns. These are not known before one of their workers has sent a request.
    types: Vec<String>,
    has_workers: bool,
    last_served: Time,
}

/// Running handlers that have one limit.
#[derive(Default)]
struct Users {
    gates: BTreeSet<GateId>,
    marks: BTreeSet<u64>,
    types: Vec<String>,
    quotas: Vec<Quota>,
}

impl Limits {
    pub(super) fn get(&self, id: LimitId) -> Option<&Limit> {
        self.0.get(&id).map(|known| &known.limit)
    }

    pub(super) fn update(&mut self, id: LimitId, change: impl FnOnce(&mut Limit)) {
        if let Some(known) = self.0.get_mut(&id) {
            change(&mut known.limit);
        }
    }

    /// Takes the handlers of all running workers, and returns the limit of each gate with its quota. Where handlers
    /// disagree about a quota, the strictest one counts.
    pub(super) fn assign(
        &mut self,
        handlers: &[&Handler],
        named: &NamedQuotas,
        now: Time,
    ) -> BTreeMap<GateId, (LimitId, Quota)> {
        let related: Vec<_> = users_of(handlers).into_iter().map(|users| (self.related_to(&users), users)).collect();
        // A handler whose patterns have all changed keeps its waits, if it gets some of the same events.
        let orphans: Vec<_> = self.0.iter().filter(|(_, known)| !known.has_workers).map(|(id, _)| *id).collect();
        self.0.values_mut().for_each(|known| known.has_workers = false);
        for id in related.iter().flat_map(|(ids, _)| ids) {
            self.0.entry(*id).and_modify(|known| known.marks.clear());
        }
        let mut assigned = BTreeMap::new();
        for (mut ancestors, users) in related {
            let free = ancestors.iter().copied().filter(|id| !self.0[id].has_workers);
            let id = free.max_by_key(|id| self.0[id].limit.running()).unwrap_or_else(|| self.new_id(&users));
            if ancestors.is_empty() {
                ancestors.extend(orphans.iter().filter(|id| overlap(&self.0[*id].types, &users.types)));
            }
            let others = ancestors.iter().filter(|other| **other != id);
            let waits: Vec<_> = others.flat_map(|other| self.0[other].limit.waits(now)).collect();
            let Users { gates, marks, types, mut quotas } = users;
            quotas.extend(named.of(&marks));
            let quota = Quota::strictest(&quotas);
            let mut limit = self.0.remove(&id).map_or_else(|| Limit::new(id), |known| known.limit);
            limit.add_waits(&waits, Duration::ZERO, now);
            limit.set_quota(quota, now);
            self.0.insert(id, Known { limit, marks, types, has_workers: true, last_served: now });
            assigned.extend(gates.into_iter().map(|gate| (gate, (id, quota))));
        }
        assigned
    }

    fn related_to(&self, users: &Users) -> Vec<LimitId> {
        self.0.iter().filter(|(_, known)| !known.marks.is_disjoint(&users.marks)).map(|(id, _)| *id).collect()
    }

    /// Returns the id of a gate if it is free. Programs before 0.4.0 have named a handler's limit by that.
    fn new_id(&self, users: &Users) -> LimitId {
        let mut id = users.gates.first().copied().unwrap_or_default();
        while self.0.contains_key(&id) {
            id = id.wrapping_add(1);
        }
        id
    }

    /// Ends the pauses that may hold back events of a pattern.
    pub(super) fn resume(&mut self, pattern: &str) {
        let is_meant =
            |known: &&mut Known| known.types.is_empty() || known.types.iter().any(|own| patterns_overlap(own, pattern));
        self.0.values_mut().filter(is_meant).for_each(|known| known.limit.resume());
    }

    /// Forgets what holds nothing back any more.
    pub(super) fn tidy(&mut self, now: Time) {
        self.0.retain(|_, known| {
            if known.has_workers {
                known.last_served = now;
            }
            known.limit.tidy(now) || now - known.last_served < KEPT_WITHOUT_WORKER
        });
    }

    /// Returns the limits that a successor has to know, without their waits.
    pub(super) fn save(&self, now: Time) -> impl Iterator<Item = SavedGate> {
        let is_needed = move |limit: &Limit| limit.is_limited() || limit.waits(now).next().is_some();
        self.0.iter().filter(move |(_, known)| is_needed(&known.limit)).map(|(id, known)| SavedGate {
            id: *id,
            is_limited: known.limit.is_limited(),
            marks: Some(known.marks.clone()),
            ..SavedGate::default()
        })
    }

    /// Continues with a limit that the last dispatcher has saved so long ago.
    pub(super) fn inherit(&mut self, saved: &SavedGate, age: Duration, now: Time) {
        if !saved.is_limited && saved.waits.is_empty() {
            return;
        }
        let mut limit = Limit::new(saved.id);
        limit.add_waits(&saved.waits, age, now);
        if saved.is_limited {
            limit.settle(now);
        }
        let marks = saved.marks.clone().unwrap_or_else(|| [saved.id].into());
        self.0.insert(saved.id, Known { limit, marks, last_served: now, ..Known::default() });
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (LimitId, &Limit)> {
        self.0.iter().map(|(id, known)| (*id, &known.limit))
    }
}

/// Puts handlers together that have a common mark, directly or through others.
fn users_of(handlers: &[&Handler]) -> Vec<Users> {
    let mut all: Vec<Users> = Vec::new();
    for Handler { types, gate, quota, limit, .. } in handlers {
        let name = limit.as_deref().map(mark_of);
        let marks: BTreeSet<_> = types.iter().map(|pattern| stable_hash(pattern)).chain([*gate]).chain(name).collect();
        let mut related = all.extract_if(.., |users| !users.marks.is_disjoint(&marks)).collect::<Vec<_>>();
        related.push(Users { gates: [*gate].into(), marks, types: types.clone(), quotas: vec![*quota] });
        all.extend(related.into_iter().reduce(Users::join));
    }
    for users in &mut all {
        users.types.sort_unstable();
        users.types.dedup();
    }
    all
}

impl Users {
    fn join(mut self, other: Self) -> Self {
        self.gates.extend(other.gates);
        self.marks.extend(other.marks);
        self.types.extend(other.types);
        self.quotas.extend(other.quotas);
        self
    }
}

fn overlap(these: &[String], those: &[String]) -> bool {
    these.iter().any(|one| those.iter().any(|other| patterns_overlap(one, other)))
}
