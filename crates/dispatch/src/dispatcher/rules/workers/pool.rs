//! A worker pool: the running workers that have identical options, such as the replicas of one service.
//!
//! Any of them can take the same tasks. So a pool keeps them sorted by how busy they are, and finding a worker for an
//! event takes no longer with a thousand of them than with two.

use std::collections::BTreeSet;

use super::super::clock::Tick;
use super::super::request::{WorkerAddress, WorkerOptions};

/// Identifies a pool for as long as it has workers.
pub(crate) type PoolId = u64;

/// The load of a fully busy worker, in thousandths of its concurrency. From this load on, a new task is queued.
pub(super) const FULL: usize = 1000;

/// What a pool knows about one of its workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WorkerStatus {
    /// The worker's load, in thousandths of its concurrency. `None` if it can take no task.
    pub(super) load: Option<usize>,
    /// How many more tasks the worker would start at once.
    pub(super) free_capacity: usize,
    /// The tick of its last task.
    pub(super) last_served: Option<Tick>,
    pub(super) is_unhealthy: bool,
}

/// A worker that can take a task. The lowest in sort order should get the next task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AvailableWorker {
    load: usize,
    pub(crate) last_served: Option<Tick>,
    pub(crate) address: WorkerAddress,
}

impl AvailableWorker {
    /// Returns whether a task would start at once, and not wait in the worker's queue.
    pub(crate) fn has_free_capacity(&self) -> bool {
        self.load < FULL
    }

    fn of(address: &WorkerAddress, status: WorkerStatus) -> Option<Self> {
        Some(Self { load: status.load?, last_served: status.last_served, address: address.clone() })
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Pool {
    options: WorkerOptions,
    has_batches: bool,
    members: BTreeSet<WorkerAddress>,
    available_workers: BTreeSet<AvailableWorker>,
    /// How many members are healthy, and their total free capacity.
    healthy_workers: usize,
    free_capacity: usize,
}

/// Queries for the other components.
impl Pool {
    pub(crate) fn options(&self) -> &WorkerOptions {
        &self.options
    }

    /// Returns whether a handler of the pool takes several events at once.
    pub(crate) fn has_batches(&self) -> bool {
        self.has_batches
    }

    pub(crate) fn members(&self) -> &BTreeSet<WorkerAddress> {
        &self.members
    }

    /// Returns the workers that can take a task, beginning with the least busy one.
    pub(crate) fn available_workers(&self) -> impl Iterator<Item = &AvailableWorker> {
        self.available_workers.iter()
    }

    pub(crate) fn has_healthy_worker(&self) -> bool {
        self.healthy_workers > 0
    }

    /// Returns how many further tasks its healthy workers would start at once.
    pub(crate) fn free_capacity(&self) -> usize {
        self.free_capacity
    }
}

/// Updates by [`Workers`](super::Workers).
impl Pool {
    pub(super) fn new(options: WorkerOptions) -> Self {
        let has_batches = options.handlers.iter().any(|handler| handler.batch > 1);
        Self {
            options,
            has_batches,
            members: BTreeSet::new(),
            available_workers: BTreeSet::new(),
            healthy_workers: 0,
            free_capacity: 0,
        }
    }

    pub(super) fn join(&mut self, address: &WorkerAddress, status: WorkerStatus) {
        self.members.insert(address.clone());
        self.add_to_totals(address, status);
    }

    pub(super) fn leave(&mut self, address: &WorkerAddress, status: WorkerStatus) {
        self.members.remove(address);
        self.remove_from_totals(address, status);
    }

    /// Replaces the status of a member.
    pub(super) fn change(&mut self, address: &WorkerAddress, before: WorkerStatus, after: WorkerStatus) {
        if before != after {
            self.remove_from_totals(address, before);
            self.add_to_totals(address, after);
        }
    }

    /// Adds a worker to the sorted set and to the totals.
    fn add_to_totals(&mut self, address: &WorkerAddress, status: WorkerStatus) {
        self.available_workers.extend(AvailableWorker::of(address, status));
        if !status.is_unhealthy {
            self.healthy_workers += 1;
            self.free_capacity += status.free_capacity;
        }
    }

    /// Removes a worker from the sorted set and from the totals.
    fn remove_from_totals(&mut self, address: &WorkerAddress, status: WorkerStatus) {
        if let Some(available) = AvailableWorker::of(address, status) {
            self.available_workers.remove(&available);
        }
        if !status.is_unhealthy {
            self.healthy_workers -= 1;
            self.free_capacity -= status.free_capacity;
        }
    }
}
