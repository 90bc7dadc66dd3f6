//! Schedules the polling for stored events (which wait in the database) that are due: an incremental search each
//! second, and an occasional full scan (an *inventory*) for what that search misses.

use std::time::Duration;

use tokio::time::Instant;

use super::NEXT_TICK_DELAY;
use crate::database::{DueCursor, DuePage, InventoryPage, OwnerToken};
use crate::db_writer::DbJob;

/// The minimum interval between two inventories.
const MIN_INVENTORY_INTERVAL: Duration = Duration::from_secs(10);
/// An inventory reads all stored events. If there are many, the interval is this multiple of the last inventory's
/// duration.
const PAUSE_FACTOR: u32 = 100;

/// Plans the searches and the inventories, page by page.
pub(super) struct DueScan {
    cursor: DueCursor,
    next_search: Instant,
    inventory: Inventory,
    next_inventory: Instant,
}

/// How far an inventory has come.
#[derive(Default)]
struct Inventory {
    /// The key after which the next page begins; empty for the first page.
    last_key: String,
    rows: usize,
    took: Duration,
}

impl DueScan {
    pub(super) fn new(now: Instant) -> Self {
        Self { cursor: DueCursor::default(), next_search: now, inventory: Inventory::default(), next_inventory: now }
    }

    /// Returns a job if one is due. The incremental search has priority, because it finds the oldest events first.
    pub(super) fn job(&mut self, owned: OwnerToken) -> Option<DbJob> {
        let now = Instant::now();
        if self.next_search <= now {
            self.next_search = now + NEXT_TICK_DELAY;
            Some(DbJob::Due(owned, self.cursor))
        } else {
            (self.next_inventory <= now).then(|| DbJob::Inventory(owned, self.inventory.last_key.clone()))
        }
    }

    /// Makes the next search due immediately.
    pub(super) fn hurry(&mut self) {
        self.next_search = Instant::now();
    }

    pub(super) fn on_due_page(&mut self, page: &DuePage) {
        self.cursor = page.next;
        if page.has_more {
            self.hurry();
        }
    }

    /// Handles one page of the inventory. After the last page, returns the total number of rows.
    pub(super) fn on_inventory_page(&mut self, page: InventoryPage, took: Duration) -> Option<usize> {
        self.inventory.rows += page.rows;
        self.inventory.took += took;
        if let Some(last_key) = page.last {
            self.inventory.last_key = last_key;
            return None;
        }
        let Inventory { rows, took, .. } = std::mem::take(&mut self.inventory);
        self.next_inventory = Instant::now() + MIN_INVENTORY_INTERVAL.max(took * PAUSE_FACTOR);
        Some(rows)
    }
}
