//! When the database is asked for stored events whose time has come.

use std::time::Duration;

use tokio::time::Instant;

use super::UNTIL_TICK;
use crate::database::{DueCursor, DuePage, InventoryPage, Owned};
use crate::keeper::Job;

/// The shortest pause between two inventories.
const BETWEEN_INVENTORIES: Duration = Duration::from_secs(10);
/// An inventory reads all stored events. With many of them, the pause is so many times as long as it has taken.
const PAUSE_FACTOR: u32 = 100;

/// Plans the searches and the inventories, page by page.
pub(super) struct Search {
    cursor: DueCursor,
    next_search: Instant,
    inventory: Inventory,
    next_inventory: Instant,
}

/// How far an inventory has come.
#[derive(Default)]
struct Inventory {
    last_key: String,
    rows: usize,
    took: Duration,
}

impl Search {
    pub(super) fn new(now: Instant) -> Self {
        Self { cursor: DueCursor::default(), next_search: now, inventory: Inventory::default(), next_inventory: now }
    }

    /// Returns a job, if it is time for one. A search comes first, since it finds the oldest events first.
    pub(super) fn job(&mut self, owned: Owned) -> Option<Job> {
        let now = Instant::now();
        if self.next_search <= now {
            self.next_search = now + UNTIL_TICK;
            Some(Job::Due(owned, self.cursor))
        } else {
            (self.next_inventory <= now).then(|| Job::Inventory(owned, self.inventory.last_key.clone()))
        }
    }

    /// Lets the next search come at once.
    pub(super) fn hurry(&mut self) {
        self.next_search = Instant::now();
    }

    pub(super) fn found(&mut self, page: &DuePage) {
        self.cursor = page.next;
        if page.has_more {
            self.hurry();
        }
    }

    /// Takes a page of the inventory. After the last one, it returns the number of all rows.
    pub(super) fn counted(&mut self, page: InventoryPage, took: Duration) -> Option<usize> {
        self.inventory.rows += page.rows;
        self.inventory.took += took;
        if let Some(last_key) = page.last {
            self.inventory.last_key = last_key;
            return None;
        }
        let Inventory { rows, took, .. } = std::mem::take(&mut self.inventory);
        self.next_inventory = Instant::now() + BETWEEN_INVENTORIES.max(took * PAUSE_FACTOR);
        Some(rows)
    }
}
