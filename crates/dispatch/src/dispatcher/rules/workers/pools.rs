//! Groups the running workers into [`Pool`]s (workers with identical options), and caches the *route* of each event
//! type: the pools that have a handler for it.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::mem::take;
use std::sync::Arc;

use super::super::request::{WorkerAddress, WorkerOptions};
use super::pool::{Pool, PoolId, WorkerStatus};
use super::route::Route;

/// For how many types the routes are remembered.
const REMEMBERED_KINDS: usize = 10_000;

/// The pools of all running workers. None is empty.
#[derive(Debug, Default)]
pub(super) struct Pools {
    all: BTreeMap<PoolId, Pool>,
    last_id: PoolId,
    /// The pool of each worker, and the status that the pool has for it.
    memberships: HashMap<WorkerAddress, (PoolId, WorkerStatus)>,
    /// A cache of [`Pools::route`], which is emptied when a pool is added or removed.
    routes: RefCell<HashMap<Arc<str>, Option<Arc<Route>>>>,
    /// Whether a pool was added or removed since [`Pools::take_change`].
    has_changed: bool,
}

impl Pools {
    pub(super) fn get(&self, id: PoolId) -> Option<&Pool> {
        self.all.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Pool> {
        self.all.values()
    }

    /// Returns the route to the workers that handle a type, if there are any.
    pub(super) fn route(&self, kind: &Arc<str>) -> Option<Arc<Route>> {
        let mut routes = self.routes.borrow_mut();
        if let Some(route) = routes.get(kind) {
            return route.clone();
        }
        if routes.len() >= REMEMBERED_KINDS {
            routes.clear();
        }
        let route = Route::find(&self.all, kind).map(Arc::new);
        routes.insert(kind.clone(), route.clone());
        route
    }

    /// Puts a worker into the pool with its options. It must be in no other one.
    pub(super) fn add(&mut self, address: &WorkerAddress, options: &WorkerOptions, status: WorkerStatus) {
        let known = self.all.iter().find(|(_, pool)| pool.options() == options).map(|(id, _)| *id);
        let id = known.unwrap_or_else(|| {
            self.note_change();
            self.last_id += 1;
            self.last_id
        });
        self.all.entry(id).or_insert_with(|| Pool::new(options.clone())).join(address, status);
        self.memberships.insert(address.clone(), (id, status));
    }

    /// Takes a worker out of its pool, if it is in one.
    pub(super) fn remove(&mut self, address: &WorkerAddress) {
        let Some((id, status)) = self.memberships.remove(address) else { return };
        let Some(pool) = self.all.get_mut(&id) else { return };
        pool.leave(address, status);
        if pool.members().is_empty() {
            self.all.remove(&id);
            self.note_change();
        }
    }

    /// Updates a worker's status in its pool.
    pub(super) fn update_status(&mut self, address: &WorkerAddress, status: WorkerStatus) {
        let Some((id, known)) = self.memberships.get_mut(address) else { return };
        if let Some(pool) = self.all.get_mut(id) {
            pool.change(address, *known, status);
        }
        *known = status;
    }

    /// Returns whether a pool was added or removed since the last call.
    pub(super) fn take_change(&mut self) -> bool {
        take(&mut self.has_changed)
    }

    fn note_change(&mut self) {
        self.routes.get_mut().clear();
        self.has_changed = true;
    }

    /// Panics unless the pools have exactly these workers, and the cached routes fit the pools. The load of a worker
    /// changes with the time, so each is given with a test of what its pool may know about it.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants<'a>(
        &self,
        running: impl Iterator<Item = (&'a WorkerAddress, &'a WorkerOptions, impl Fn(WorkerStatus) -> bool)>,
    ) {
        let mut recounted = BTreeMap::new();
        for (address, options, fits) in running {
            let (id, status) = self.memberships[address];
            assert!(fits(status), "the pool of worker {address} has an old {status:?}");
            recounted.entry(id).or_insert_with(|| Pool::new(options.clone())).join(address, status);
        }
        assert_eq!(self.all, recounted, "the pools");
        assert_eq!(self.memberships.len(), self.iter().map(|pool| pool.members().len()).sum::<usize>(), "the members");
        for (kind, route) in self.routes.borrow().iter() {
            assert_eq!(route.as_deref(), Route::find(&self.all, kind).as_ref(), "the cached route of {kind}");
        }
    }
}
