//! The ids of copies that `waljet replay` publishes.

/// The separator between the id of an event and the name of the run that copied it.
const MARK: &str = ":replay:";

/// Returns the id of the copy that a run publishes for an event.
#[must_use]
pub fn replayed_id(id: &str, run: &str) -> String {
    [id, MARK, run].concat()
}

/// Returns what identifies a copy that is published under its original id. It is never sent, but lets a resumed replay
/// tell its own copies from those of other runs.
#[must_use]
pub fn kept_copy_key(id: &str, run: &str) -> String {
    [id, MARK, run, ":keep-ids"].concat()
}

/// Returns the id of the original event; the id itself if it does not belong to a copy.
#[must_use]
pub fn original_id(id: &str) -> &str {
    // The name of a run has no colon. A copy of a copy has two separators, and the id ends at the first one.
    id.split_once(MARK).map_or(id, |(original, _)| original)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_leads_back_to_its_event() {
        let copy = replayed_id("018f6b1e", "20261224");
        assert_eq!((copy.as_str(), original_id(&copy)), ("018f6b1e:replay:20261224", "018f6b1e"));
        assert_eq!(original_id("orders:17"), "orders:17");
    }
}
