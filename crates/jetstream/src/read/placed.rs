//! The subjects under which a stream stores messages: with a subject transform, these differ from the published ones.

use serde_json::Value;
use waljet_event::filter::{covers, of_destination, overlap};

/// Returns filters for all subjects under which a stream stores the messages that were published below `space`.
pub(crate) fn places(space: &str, transform: Option<&Value>) -> Vec<String> {
    let text = |name: &str| transform.and_then(|transform| transform[name].as_str()).filter(|text| !text.is_empty());
    let Some(to) = text("dest") else { return vec![space.to_owned()] };
    let from = text("src").unwrap_or(">");
    match (covers(from, space), overlap(from, space)) {
        (true, _) => vec![of_destination(to)],
        (false, true) => vec![space.to_owned(), of_destination(to)],
        (false, false) => vec![space.to_owned()],
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stored_messages_are_searched_under_their_transformed_subjects() {
        let of = |src: &str, dest: &str| places("outbox.>", Some(&json!({ "src": src, "dest": dest })));
        assert_eq!(places("outbox.>", None), ["outbox.>"]);
        assert_eq!(of("outbox.>", "kept.>"), ["kept.>"]);
        assert_eq!(of("", "all.>"), ["all.>"]);
        assert_eq!(of("outbox.order.*", "orders.{{wildcard(1)}}"), ["outbox.>", "orders.*"]);
        assert_eq!(of("other.*", "o.$1"), ["outbox.>"]);
        assert_eq!(of(">", "a.{{partition(3,1)}}.$2.x"), ["a.*.*.x"]);
        assert_eq!(of(">", "a.{{SplitFromLeft(1,3)}}.x"), ["a.>"]);
    }
}
