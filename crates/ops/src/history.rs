//! The entries with which the history of an event says what an operator has done to it.

use waljet_event::{Timestamp, headers};
use waljet_job::now;
use waljet_pipeline::dead_letter::HistoryEntry;

use crate::Caller;

/// What the history of a skipped event says was done.
pub(crate) const SKIP: &str = "skip";

/// Creates the history entry for something that is done now.
pub(crate) fn history_entry(caller: Caller, did: &str) -> HistoryEntry {
    let Caller { name: by, reason } = caller;
    HistoryEntry { at: time_text(now()), by, did: did.to_owned(), reason, changes: Vec::new() }
}

/// Writes a time as the history does.
pub(crate) fn time_text(time: Timestamp) -> String {
    headers::commit_time(time).unwrap_or_else(|| "-".to_owned())
}
