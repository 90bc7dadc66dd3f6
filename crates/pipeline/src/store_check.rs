//! The check of a store of checkpoints or dead letters.

use waljet_fault::{Check, Fault};

use crate::error::{CHECKPOINT_MISSING, DEAD_LETTERS_MISSING};

/// Makes a check of what was `found` in a store. A relay can start without the store, so its absence is a warning.
#[must_use]
pub fn store_check(name: &str, found: Result<String, Fault>) -> Check {
    match found {
        Ok(found) => Check::good(name, found),
        Err(fault) if [CHECKPOINT_MISSING, DEAD_LETTERS_MISSING].contains(&fault.code) => {
            Check::warning(name, fault.summary(), fault.advice.unwrap_or_default()).asking_for(fault.remedy)
        }
        Err(fault) => Check::fault(name, fault),
    }
}
