//! Models the `handover` column and the log table `waljet.consumer_wait`, in which an owner saves its limits.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use waljet_engine::database::HandoverChange;
use waljet_engine::rules::Time;

use crate::dispatcher::rules::Handover;

#[derive(Debug, Default)]
pub(in super::super) struct StoredHandover {
    /// The JSON of the column and of each row, and when it was written.
    column: Option<(String, Time)>,
    log: BTreeMap<usize, (String, Time)>,
    /// Whether the log table is unusable, as it is without the grant.
    pub(in super::super) lacks_log: bool,
    pub(in super::super) written_bytes: usize,
}

impl StoredHandover {
    /// Returns whether the log can be used.
    pub(super) fn write(&mut self, change: HandoverChange, now: Time) -> bool {
        assert!(!self.lacks_log || !(change.clears_log || change.waits.is_some()));
        if change.clears_log {
            self.log.clear();
        }
        if let Some((number, waits)) = change.waits {
            self.written_bytes += waits.len();
            assert!(self.log.insert(number, (waits, now)).is_none());
        }
        if let Some(handover) = change.handover {
            self.written_bytes += handover.len();
            self.column = Some((handover, now));
        }
        !self.lacks_log
    }

    pub(super) fn read(&self, now: Time) -> Option<(Handover, Duration)> {
        self.column.as_ref().map(|(json, at)| (serde_json::from_str(json).unwrap(), now - *at))
    }

    pub(in super::super) fn rows_in_log(&self) -> usize {
        self.log.len()
    }

    /// Merges the log of waits into the column, as the trigger `pass_waits_on` does at a takeover. Here, the remaining
    /// times are counted from the last write.
    pub(super) fn pass_waits_on(&mut self) {
        let (Some((column, at)), Some((_, last))) = (&mut self.column, self.log.values().last()) else { return };
        *at = *last.max(&*at);
        // By limit: each counter, with the milliseconds until its next start and until the end of its pause.
        let mut limits = BTreeMap::<u64, Vec<[u64; 3]>>::new();
        for (waits, written_at) in std::mem::take(&mut self.log).into_values() {
            let left = |ms: u64| ms.saturating_sub((*at - written_at).as_millis() as u64);
            for (limit, [counter, start, pause]) in serde_json::from_str::<Vec<(u64, [u64; 3])>>(&waits).unwrap() {
                limits.entry(limit).or_default().push([counter, left(start), left(pause)]);
            }
        }
        let mut handover: Value = serde_json::from_str(column).unwrap();
        for saved in handover["gates"].as_array_mut().unwrap() {
            saved["waits"] = json!(limits.remove(&saved["id"].as_u64().unwrap()).unwrap_or_default());
        }
        *column = handover.to_string();
    }
}
