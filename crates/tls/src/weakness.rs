//! Connections that are less protected than their settings suggest.
//!
//! They are not refused, because installations rely on them. Most show only in a handshake, and a process makes many of
//! those. So it keeps one list, with which the log names each weakness once, and `waljet check` names them all.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

static RECORDED: Mutex<BTreeSet<Weakness>> = Mutex::new(BTreeSet::new());

/// A protection that a connection lacks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Weakness {
    /// The kind of server: `postgres` or `nats`.
    pub end: &'static str,
    /// What is lacking. It must have no text from a server, which could then make the list grow without limit.
    pub message: String,
    /// How to get the protection.
    pub hint: &'static str,
}

impl Weakness {
    /// Adds it to the list of this process. Returns whether it is new.
    pub fn record(&self) -> bool {
        RECORDED.lock().unwrap_or_else(PoisonError::into_inner).insert(self.clone())
    }

    /// Returns all that the connections of this process have had.
    pub fn recorded() -> BTreeSet<Self> {
        RECORDED.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
