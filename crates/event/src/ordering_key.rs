//! The key whose events are kept in order.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Identifies events that must stay in order: a digest of aggregate type and aggregate id.
///
/// If two keys have the same digest, their events only wait for each other unnecessarily.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct OrderingKey(u64);

impl OrderingKey {
    /// Returns the digest of the two halves.
    #[must_use]
    pub fn of(aggregate_type: &str, aggregate_id: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        (aggregate_type, aggregate_id).hash(&mut hasher);
        Self(hasher.finish())
    }

    /// Returns the key of the same aggregate within a table whose events never wait for those of another.
    #[must_use]
    pub fn within(self, table: Option<&str>) -> Self {
        let Some(table) = table else { return self };
        let mut hasher = DefaultHasher::new();
        (self.0, table).hash(&mut hasher);
        Self(hasher.finish())
    }
}
