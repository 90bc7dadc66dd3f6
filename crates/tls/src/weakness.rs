//! Records connections that are less secure than their settings suggest.
//!
//! Such connections are allowed, because existing installations rely on them. Most weaknesses show only during a
//! handshake, and a process performs many handshakes. So a process-wide set lets the log report each weakness once, and
//! lets `waljet check` list them all.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

static RECORDED: Mutex<BTreeSet<Weakness>> = Mutex::new(BTreeSet::new());

/// A protection that a connection lacks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Weakness {
    /// The kind of server: `postgres` or `nats`.
    pub end: &'static str,
    /// What is lacking. It must contain no text from a server, which could otherwise make the set grow without limit.
    pub message: String,
    /// How to get the protection.
    pub hint: &'static str,
}

impl Weakness {
    /// Adds the weakness to the process-wide set. Returns whether it is new.
    pub fn record(&self) -> bool {
        RECORDED.lock().unwrap_or_else(PoisonError::into_inner).insert(self.clone())
    }

    /// Returns all weaknesses that this process has recorded.
    pub fn recorded() -> BTreeSet<Self> {
        RECORDED.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
