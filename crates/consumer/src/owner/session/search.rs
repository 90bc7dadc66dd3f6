//! When the database is asked for stored events whose time has come.

use std::time::Duration;

use tokio::time::Instant;

use super::UNTIL_TICK;
use crate::owner::database::{DueCursor, DuePage, Inventory, Owned};
use crate::owner::keeper::Job;

/// The shortest pause between two inventories.
const INVENTORY: Duration = Duration::from_secs(10);
/// An inventory reads all stored events. With many of them, the pause is so many times as long as it has taken.
const INVENTORY_FACTOR: u32 = 200;

/// Plans the searches. They find each row once, so an inventory begins them anew now and then, in case one was missed.
pub(super) struct Search {
    cursor: DueCursor,
    next_page: Instant,
    next_inventory: Instant,
}

impl Search {
    pub(super) fn new(now: Instant) -> Self {
        Self { cursor: DueCursor::default(), next_page: now, next_inventory: now }
    }

    /// Returns a job, if it is time for one.
    pub(super) fn job(&mut self, owned: Owned) -> Option<Job> {
        let now = Instant::now();
        if self.next_inventory <= now {
            Some(Job::Inventory(owned))
        } else if self.next_page <= now {
            self.next_page = now + UNTIL_TICK;
            Some(Job::Due(owned, self.cursor))
        } else {
            None
        }
    }

    pub(super) fn found(&mut self, page: &DuePage) {
        self.cursor = page.next;
        if page.has_more {
            self.next_page = Instant::now();
        }
    }

    pub(super) fn took_inventory(&mut self, inventory: &Inventory, took: Duration) {
        let pause = if inventory.has_more { took } else { INVENTORY.max(took * INVENTORY_FACTOR) };
        *self = Self { next_inventory: Instant::now() + pause, ..Self::new(Instant::now()) };
    }
}
