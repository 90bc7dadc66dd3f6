//! The subjects under which a stream stores messages: with a subject transform, these differ from the published ones.

use serde_json::Value;
use waljet_event::SubjectSpace;
use waljet_event::filter::{covers, of_destination};

/// Returns filters for all subjects under which a stream stores the messages that were published to `space`.
#[must_use]
pub fn stored_subjects(space: impl Into<SubjectSpace>, transform: Option<&Value>) -> Vec<String> {
    let space = space.into();
    let mut filters = space.filters().to_vec();
    if let Some((from, to)) = transformed(transform).filter(|(from, _)| space.overlaps(from)) {
        filters.retain(|filter| !covers(from, filter));
        filters.push(to);
    }
    filters
}

/// Returns the filter for the subjects that a transform changes, and the filter for what it turns them into. `None` if
/// there is no transform.
pub(crate) fn transformed(transform: Option<&Value>) -> Option<(&str, String)> {
    let text = |name: &str| transform?[name].as_str().filter(|text| !text.is_empty());
    Some((text("src").unwrap_or(">"), of_destination(text("dest")?)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stored_messages_are_searched_under_their_transformed_subjects() {
        let of = |src: &str, dest: &str| stored_subjects("outbox.>", Some(&json!({ "src": src, "dest": dest })));
        assert_eq!(stored_subjects("outbox.>", None), ["outbox.>"]);
        assert_eq!(of("outbox.>", "kept.>"), ["kept.>"]);
        assert_eq!(of("", "all.>"), ["all.>"]);
        assert_eq!(of("outbox.order.*", "orders.{{wildcard(1)}}"), ["outbox.>", "orders.*"]);
        assert_eq!(of("other.*", "o.$1"), ["outbox.>"]);
        assert_eq!(of(">", "a.{{partition(3,1)}}.$2.x"), ["a.*.*.x"]);
        assert_eq!(of(">", "a.{{SplitFromLeft(1,3)}}.x"), ["a.>"]);
    }
}
