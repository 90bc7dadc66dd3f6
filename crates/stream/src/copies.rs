//! The sequences that a refill has left empty because they had only the copies of replays.
//!
//! They are in the stream's `metadata`, since a reader may have no access to the journal.

use std::ops::RangeInclusive;

use serde_json::{Value, json};

const NAME: &str = "waljet.copies";
/// Only so many of the newest ranges are noted, since each answer about the stream has them.
const RANGES: usize = 1000;

/// Writes such sequences, in rising order, into the settings of a stream.
pub fn note_copies(ranges: &[RangeInclusive<u64>], settings: &mut Value) {
    let newest = ranges.iter().skip(ranges.len().saturating_sub(RANGES));
    let pairs: Value = newest.map(|range| json!([range.start(), range.end()])).collect();
    settings["metadata"][NAME] = json!(pairs.to_string());
}

/// The noted ranges, with both ends.
#[derive(Default)]
pub(crate) struct Copies(Vec<(u64, u64)>);

impl Copies {
    pub(crate) fn find(metadata: &Value) -> Self {
        Self(metadata[NAME].as_str().and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default())
    }

    /// Returns how many of the sequences `from..=to` they have.
    pub(crate) fn among(&self, from: u64, to: u64) -> u64 {
        let later = self.0.iter().skip(self.0.partition_point(|(_, last)| *last < from));
        let inside = later.take_while(|(first, _)| *first <= to);
        inside.map(|(first, last)| (to.min(*last) + 1).saturating_sub(from.max(*first))).sum()
    }
}
