//! Remembers the quota (`rate`, `burst`, `max_running`) that each handler has specified for a shared, named `limit`.
//!
//! Handlers that share a limit can run in different processes, and only one of them needs to specify the quota. That
//! quota stays in force while its process is down, until a release changes the handler or an operator drops its types.
//!
//! A handler is recognized by its event type patterns. Names and patterns are kept as hashes, because this state is
//! saved in the database for the next dispatcher, and the database's encoding might reject their text.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::super::handler::{HandlerSpec, Quota, stable_hash};

/// The remembered quotas of all named limits. Stored as JSON, which other versions of waljet read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NamedQuotas(Vec<NamedQuota>);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct NamedQuota {
    /// The [hash](mark_of) of the limit's name.
    limit: u64,
    /// The hashes of the handler's patterns.
    patterns: BTreeSet<u64>,
    quota: Quota,
}

impl NamedQuotas {
    /// Records the quotas of the running handlers. An entry that shares a pattern with a running handler is from that
    /// handler or an earlier release of it, and is replaced. The entries of handlers that are down stay.
    pub(super) fn follow(&mut self, handlers: &[&HandlerSpec]) {
        let running = hashes(handlers.iter().flat_map(|handler| &handler.types));
        self.0.retain(|known| known.patterns.is_disjoint(&running));
        for HandlerSpec { types, quota, limit, .. } in handlers {
            if let Some(name) = limit.as_ref().filter(|_| quota.is_limited()) {
                self.0.push(NamedQuota { limit: mark_of(name), patterns: hashes(types.iter()), quota: *quota });
            }
        }
    }

    /// Forgets the quotas of handlers that have none of these declared patterns. Returns whether it forgot any.
    pub(crate) fn keep_declared<'a>(&mut self, patterns: impl Iterator<Item = &'a String>) -> bool {
        let (declared, before) = (hashes(patterns), self.0.len());
        self.0.retain(|known| !known.patterns.is_disjoint(&declared));
        self.0.len() < before
    }

    /// Returns the quotas for a limit. `marks` are the hashes that identify it, including that of its name.
    pub(super) fn of(&self, marks: &BTreeSet<u64>) -> impl Iterator<Item = Quota> {
        self.0.iter().filter(|known| marks.contains(&known.limit)).map(|known| known.quota)
    }
}

/// Returns the hash of a limit's name. The line break keeps it distinct from the hash of any pattern.
pub(super) fn mark_of(name: &str) -> u64 {
    stable_hash(&format!("\n{name}"))
}

fn hashes<'a>(patterns: impl Iterator<Item = &'a String>) -> BTreeSet<u64> {
    patterns.map(|pattern| stable_hash(pattern)).collect()
}
