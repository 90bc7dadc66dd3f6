//! Builds the `waljet check` findings for the stores (a PostgreSQL table or a NATS bucket) in which the relay keeps its
//! checkpoint and its dead letters.

use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, hint};

use crate::dead_letter::describe_store;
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

/// Checks a dead-letter store, given its numbers of `open` dead letters and of events that are parked behind them.
#[must_use]
pub fn dead_letter_store_check(store: &str, open: Result<(usize, usize), Fault>) -> Check {
    const NAME: &str = "dead letters";
    match open {
        Ok((dead, parked)) if dead + parked > 0 => {
            let hint = hint!("retry or discard them; to list them, run: {}", command("dead-letters list"));
            Check::warning(NAME, describe_store(store, dead, parked), hint)
        }
        open => store_check(NAME, open.map(|_| describe_store(store, 0, 0))),
    }
}
