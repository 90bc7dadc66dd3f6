//! Records which sequences held only *copies*: old events that a replay has published again. A refill, which restores
//! lost events at their original sequences, does not restore copies. So readers must expect these sequences to be
//! empty.
//!
//! The relay's journal in PostgreSQL has the complete list. For readers without access to it, the newest ranges are
//! also written into a note in the stream's settings, such as `fix1:11-20,25-25 fix2:40-90`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde_json::Value;

use crate::note;

const NAME: &str = "waljet.copies";
/// The maximum size of the note in `metadata`. Every `STREAM.INFO` response includes it.
const MAX_LEN_IN_METADATA: usize = 32 * 1024;
/// The maximum size of the note in `description`, which is limited to 4 KiB and also holds the user's text.
const MAX_LEN_IN_DESCRIPTION: usize = 2 * 1024;

/// The sequences of the copies of each replay, in rising order, by its name. The name is empty if it is not known.
pub type Copies = BTreeMap<String, Vec<RangeInclusive<u64>>>;

/// Writes the newest copies into the settings of a stream. If there are none, it removes the note. `has_metadata` says
/// whether the server supports stream metadata. If not, the note goes into the description.
pub fn note_copies(copies: &Copies, settings: &mut Value, has_metadata: bool) {
    let mut all: Vec<_> =
        copies.iter().flat_map(|(replay, ranges)| ranges.iter().map(move |range| (range, replay))).collect();
    all.sort_unstable_by_key(|(range, _)| *range.start());
    let mut kept = BTreeMap::<_, Vec<_>>::new();
    let mut capacity = if has_metadata { MAX_LEN_IN_METADATA } else { MAX_LEN_IN_DESCRIPTION };
    // Keep ranges from the newest backwards while they fit. Each takes a separator, and each replay its name.
    for (range, replay) in all.into_iter().rev() {
        let text = format!("{}-{}", range.start(), range.end());
        let size = text.len() + 1 + if kept.contains_key(replay) { 0 } else { replay.len() + 1 };
        let Some(left) = capacity.checked_sub(size) else { break };
        capacity = left;
        kept.entry(replay).or_default().insert(0, text);
    }
    let replays: Vec<_> = kept.iter().map(|(replay, ranges)| format!("{replay}:{}", ranges.join(","))).collect();
    note::set(NAME, (!replays.is_empty()).then(|| replays.join(" ")), settings, has_metadata);
}

/// Reads what [`note_copies`] has written.
pub(crate) fn noted(metadata: &Value, description: &str) -> Copies {
    let range =
        |text: &str| text.split_once('-').and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?));
    let note = note::find(NAME, metadata, description).unwrap_or_default();
    // The older form (stored format 9) is a JSON list of ranges, without the names of replays.
    if let Ok(pairs) = serde_json::from_str::<Vec<(u64, u64)>>(note) {
        return Copies::from([(String::new(), pairs.into_iter().map(|(first, last)| first..=last).collect())]);
    }
    note.split(' ')
        .filter_map(|text| text.rsplit_once(':'))
        .map(|(replay, ranges)| (replay.to_owned(), ranges.split(',').filter_map(range).collect()))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_stored_form_is_read() {
        for (note, replay) in [("[[3,5],[9,9]]", ""), ("fix1:3-5,9-9", "fix1")] {
            assert_eq!(noted(&json!({ "waljet.copies": note }), "")[replay], [3..=5, 9..=9]);
        }
    }

    #[test]
    fn the_note_has_the_newest_copies_that_fit() {
        let many: Vec<_> = (1..=10_000).map(|run| 2 * run..=2 * run).collect();
        let copies = Copies::from([("old".to_owned(), many.clone()), (String::new(), vec![30_000..=30_009])]);
        for (has_metadata, limit) in [(true, MAX_LEN_IN_METADATA), (false, MAX_LEN_IN_DESCRIPTION)] {
            let mut settings = json!({});
            note_copies(&copies, &mut settings, has_metadata);
            let found = noted(&settings["metadata"], settings["description"].as_str().unwrap_or_default());
            assert!(found[""] == copies[""] && many.ends_with(&found["old"]));
            assert!(settings.to_string().len().abs_diff(limit) < 64);
        }
    }
}
