//! Notices that events go to [child tables](ChildTables) of the outbox while the relay runs.

use waljet_fault::{Check, Fault, Finding, Hint};

use crate::setup::risks::child_tables::ChildTables;

/// The first and the last reading of a connection.
#[derive(Debug, Default)]
pub(crate) struct ChildMonitor {
    first: Vec<ChildTables>,
    last: Vec<ChildTables>,
}

impl ChildMonitor {
    /// Takes a reading, and logs what is new. Returns whether the [fault](Self::fault) has come or gone.
    pub(crate) fn update(&mut self, reading: Vec<ChildTables>) -> bool {
        let had_children = self.last.iter().any(|children| children.fault().is_some());
        let had_fault = self.fault().is_some();
        if self.first.is_empty() {
            self.first.clone_from(&reading);
        }
        self.last = reading;
        match (self.fault(), self.last.iter().find_map(ChildTables::check)) {
            (Some(Fault { code, message, advice: hint, .. }), _) if !had_fault => {
                tracing::error!(
                    %code,
                    error = message,
                    hint = hint.as_ref().map(Hint::printed).map(display),
                    "events are not published"
                );
            }
            (None, Some(Check { finding: Finding::Warning { message, .. }, advice: hint, .. })) if !had_children => {
                tracing::warn!(
                    found = message,
                    hint = hint.as_ref().map(Hint::printed).map(display),
                    "the outbox has child tables"
                );
            }
            _ => {}
        }
        had_fault != self.fault().is_some()
    }

    /// Returns why the relay is not ready. Rows that a child had at the start may be an archive.
    pub(crate) fn fault(&self) -> Option<Fault> {
        let readings = self.first.iter().zip(&self.last);
        readings
            .filter(|(first, last)| last.are_routed || last.new_rows > first.new_rows)
            .find_map(|(_, last)| last.fault())
    }
}
