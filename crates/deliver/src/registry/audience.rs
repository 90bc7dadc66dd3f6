//! An *audience*: the webhook targets of one tenant (or those without a tenant), with a cache of which ones match
//! each event type.

use std::collections::HashMap;
use std::sync::Arc;

use crate::endpoint::Endpoint;

/// With more patterns than this, looking up an earlier result is faster than matching them.
const FEW_PATTERNS: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Audience {
    endpoints: Vec<Arc<Endpoint>>,
    /// The sum of the targets' `weight`s, which estimates the cost of matching one type.
    patterns: usize,
    /// The matching targets by event type. Each type is compared with the patterns once, so thousands of patterns do
    /// not slow down every event.
    by_type: HashMap<Box<str>, Vec<Arc<Endpoint>>>,
}

impl Audience {
    pub(super) fn add(&mut self, endpoint: Arc<Endpoint>) {
        self.patterns += weight(&endpoint);
        self.endpoints.push(endpoint);
        self.forget_types();
    }

    pub(super) fn remove(&mut self, endpoint: &Arc<Endpoint>) {
        self.patterns -= weight(endpoint);
        self.endpoints.retain(|other| !Arc::ptr_eq(other, endpoint));
        self.forget_types();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.endpoints.is_empty()
    }

    pub(super) fn forget_types(&mut self) {
        self.by_type = HashMap::new();
    }

    /// Calls `each` for every target that matches a type. Returns by how many bytes the cache has grown.
    pub(super) fn for_each_matching(&mut self, event_type: &str, each: impl FnMut(&Arc<Endpoint>)) -> usize {
        let matching = self.endpoints.iter().filter(|endpoint| endpoint.row.wants_type(event_type));
        if self.patterns <= FEW_PATTERNS {
            matching.for_each(each);
            return 0;
        }
        if let Some(cached) = self.by_type.get(event_type) {
            cached.iter().for_each(each);
            return 0;
        }
        let found: Vec<_> = matching.cloned().collect();
        found.iter().for_each(each);
        // An estimate of the entry's memory, with the map's overhead.
        let bytes = 4 * size_of_val(&found) + event_type.len() + size_of_val(&*found);
        self.by_type.insert(event_type.into(), found);
        bytes
    }
}

/// Returns the number of a target's patterns, at least 1. A long pattern counts as several.
fn weight(endpoint: &Endpoint) -> usize {
    let patterns = endpoint.row.options.events.iter().chain(endpoint.row.public_types.as_deref().unwrap_or_default());
    patterns.map(|pattern| 1 + pattern.len() / 32).sum::<usize>().max(1)
}
