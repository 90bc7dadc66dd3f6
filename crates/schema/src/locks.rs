//! The locks that an upgrade takes first, so that it cannot deadlock with busy consumers.
//!
//! The migrations lock `consumer_done` first, and later `consumer_declaration` and `consumer`. In some versions, a
//! claim (the call with which a worker marks an event as done) reads those two before it waits for `consumer_done`. So
//! each would wait for the other.

use std::ops::RangeInclusive;

use crate::{CONSUMERS, LOCK, Part};

/// The versions of [`CONSUMERS`] in which each claim begins by reading `consumer`.
const READS_CONSUMER_FIRST: RangeInclusive<usize> = 7..=16;

impl Part {
    /// Returns the versions whose upgrade has to begin with locks, and the statements that take them.
    #[must_use]
    pub fn upgrade_locks(&self) -> Option<(RangeInclusive<usize>, String)> {
        // A consumer without workers locks the tables in the other order. So first take its advisory lock, at which its
        // transactions wait before they touch a table.
        let statements = format!(
            "SELECT pg_advisory_xact_lock({LOCK}, id) FROM waljet.consumer\n\
             WHERE name NOT IN (SELECT name FROM waljet.consumer_declaration);\n\
             LOCK TABLE waljet.consumer;\n"
        );
        (self.name == CONSUMERS.name).then_some((READS_CONSUMER_FIRST, statements))
    }
}
