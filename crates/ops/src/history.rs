//! Creates the entries of an event's history, which is the audit log of operator actions on that event.

use waljet_event::{Timestamp, headers};
use waljet_job::now;
use waljet_pipeline::dead_letter::HistoryEntry;

use crate::Caller;

/// The action name in the history of a skipped event.
pub(crate) const SKIP: &str = "skip";

/// Creates the history entry for something that is done now.
pub(crate) fn history_entry(caller: Caller, did: &str) -> HistoryEntry {
    let Caller { name: by, reason } = caller;
    HistoryEntry { at: time_text(now()), by, did: did.to_owned(), reason, changes: Vec::new() }
}

/// Says who pauses a consumer or a target now, and why.
pub(crate) fn pause_note(Caller { name, reason }: &Caller) -> String {
    let now = time_text(now());
    let second = now.split('.').next().unwrap_or(&now);
    let why = reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    format!("{name}, {second}Z{why}")
}

/// Formats a time for a history entry.
pub(crate) fn time_text(time: Timestamp) -> String {
    headers::commit_time(time).unwrap_or_else(|| "-".to_owned())
}
