//! What each handler of a named `limit` has asked for.
//!
//! Such handlers can run in different processes, and only one needs to state the quota. So that stays in force while its
//! process is away, until a release changes the handler or an operator drops its types.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::super::handler::{Handler, Quota, stable_hash};

/// It is stored as JSON, which other versions of the program read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NamedQuotas(Vec<NamedQuota>);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct NamedQuota {
    /// The [mark](mark_of) of the limit's name.
    limit: u64,
    /// The hashes of the handler's patterns.
    patterns: BTreeSet<u64>,
    quota: Quota,
}

impl NamedQuotas {
    /// Takes the running handlers. Each replaces what is known of handlers with one of its patterns.
    pub(super) fn follow(&mut self, handlers: &[&Handler]) {
        let running = hashes(handlers.iter().flat_map(|handler| &handler.types));
        self.0.retain(|known| known.patterns.is_disjoint(&running));
        for Handler { types, quota, limit, .. } in handlers {
            if let Some(name) = limit.as_ref().filter(|_| quota.is_limited()) {
                self.0.push(NamedQuota { limit: mark_of(name), patterns: hashes(types.iter()), quota: *quota });
            }
        }
    }

    /// Forgets the handlers that have none of these patterns. Returns whether there was one.
    pub(crate) fn keep_declared<'a>(&mut self, patterns: impl Iterator<Item = &'a String>) -> bool {
        let (declared, before) = (hashes(patterns), self.0.len());
        self.0.retain(|known| !known.patterns.is_disjoint(&declared));
        self.0.len() < before
    }

    /// Returns the quotas of the limit with these marks.
    pub(super) fn of(&self, marks: &BTreeSet<u64>) -> impl Iterator<Item = Quota> {
        self.0.iter().filter(|known| marks.contains(&known.limit)).map(|known| known.quota)
    }
}

/// Returns the hash by which a limit's name is known. No pattern has a line break, so it is not taken for one.
pub(super) fn mark_of(name: &str) -> u64 {
    stable_hash(&format!("\n{name}"))
}

fn hashes<'a>(patterns: impl Iterator<Item = &'a String>) -> BTreeSet<u64> {
    patterns.map(|pattern| stable_hash(pattern)).collect()
}
