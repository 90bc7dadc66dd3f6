//! Detects, while the relay runs, that events are inserted into [child tables](ChildTables) of the outbox, whose rows
//! are not published.
//!
//! A child table may be a harmless archive, so its mere existence is only logged as a warning. The relay samples the
//! tables' statistics periodically, and reports a fault if inserts are redirected to a child, or if the children have
//! gained rows since the first sample.

use waljet_fault::{Check, Fault, Finding, Hint};

use crate::setup::risks::child_tables::ChildTables;

/// The first and the latest sample of the child tables on one connection.
#[derive(Debug, Default)]
pub(crate) struct ChildTableTracker {
    first: Vec<ChildTables>,
    last: Vec<ChildTables>,
}

impl ChildTableTracker {
    /// Records a sample, and logs new findings. Returns whether the [fault](Self::fault) has appeared or disappeared.
    pub(crate) fn update(&mut self, sample: Vec<ChildTables>) -> bool {
        let had_children = self.last.iter().any(|children| children.fault().is_some());
        let had_fault = self.fault().is_some();
        if self.first.is_empty() {
            self.first.clone_from(&sample);
        }
        self.last = sample;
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

    /// Returns why the relay is not ready. Rows that a child table already had at the start are ignored, because they
    /// may be an archive.
    pub(crate) fn fault(&self) -> Option<Fault> {
        let samples = self.first.iter().zip(&self.last);
        // Report child tables to which inserts are routed, or which have gained rows since the first sample.
        samples
            .filter(|(first, last)| last.are_routed || last.new_rows > first.new_rows)
            .find_map(|(_, last)| last.fault())
    }
}
