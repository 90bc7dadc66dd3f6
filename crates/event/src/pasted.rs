//! Matches the event ids and aggregates that people paste into commands and into the status page.

/// Ids of at least this length, such as UUIDs and ULIDs, are compared case-insensitively. Shorter ids such as `a1` and
/// `A1` may belong to different events.
const MIN_CASE_INSENSITIVE_LEN: usize = 16;
/// An aggregate type may contain slashes. This many slashes are tried as the separator between the type and the id.
const MAX_SLASHES: usize = 8;
/// The characters that separate the words of an event type, in addition to the dot.
pub const SEPARATORS: &str = "_-:/ ";

/// Returns whether a pasted text is this id of an event or of an aggregate.
#[must_use]
pub fn is_id(pasted: &str, id: &str) -> bool {
    pasted == id || pasted.len() >= MIN_CASE_INSENSITIVE_LEN && pasted.eq_ignore_ascii_case(id)
}

/// Returns the spellings to look up in an index for a pasted id: unchanged, in lowercase, and in uppercase.
#[must_use]
pub fn spellings(pasted: &str) -> Vec<String> {
    let mut all = vec![pasted.to_owned()];
    for other in [pasted.to_ascii_lowercase(), pasted.to_ascii_uppercase()] {
        if is_id(pasted, &other) && !all.contains(&other) {
            all.push(other);
        }
    }
    all
}

/// Returns each type and id that a pasted aggregate can mean. The first has no type: the whole text may be an id.
pub fn interpretations(pasted: &str) -> impl Iterator<Item = (Option<&str>, &str)> {
    let split = move |(slash, _): (usize, &str)| (Some(&pasted[..slash]), &pasted[slash + 1..]);
    [(None, pasted)].into_iter().chain(pasted.match_indices('/').take(MAX_SLASHES).map(split))
}

/// Returns whether a pasted text such as `order/42` or `42` is the aggregate of an event.
///
/// If a table has the whole type in one column, `aggregate_type` is empty. Then `order/42` means those events of 42
/// whose type has the word `order` in it.
#[must_use]
pub fn is_aggregate(pasted: &str, (aggregate_type, aggregate_id): (&str, &str), event_type: &str) -> bool {
    let has_type = |kind: &str| kind == aggregate_type || aggregate_type.is_empty() && mentions(event_type, kind);
    interpretations(pasted).any(|(kind, id)| is_id(id, aggregate_id) && kind.is_none_or(has_type))
}

/// Returns whether a whole type, such as `order.paid` or `OrderPaid`, has the pasted type of an aggregate among its words.
#[must_use]
pub fn mentions(whole_type: &str, aggregate_type: &str) -> bool {
    words(whole_type).contains(&words(aggregate_type))
}

/// Returns the words of a type in lowercase, each between two dots: `OrderPaid` becomes `.order.paid.`.
#[must_use]
pub fn words(kind: &str) -> String {
    let mut words = String::from('.');
    let mut follows_lowercase = false;
    for character in kind.chars() {
        if follows_lowercase && character.is_ascii_uppercase() {
            words.push('.');
        }
        words.push(if SEPARATORS.contains(character) { '.' } else { character.to_ascii_lowercase() });
        follows_lowercase = character.is_ascii_lowercase() || character.is_ascii_digit();
    }
    words + "."
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_id_is_the_same_in_any_case() {
        let ulid = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
        assert!(is_id(&ulid.to_lowercase(), ulid) && !is_id("a1", "A1"));
        assert_eq!(spellings(ulid), [ulid.to_owned(), ulid.to_lowercase()]);
        assert_eq!(spellings("a1"), ["a1"]);
    }

    #[test]
    fn an_aggregate_is_named_with_or_without_its_type_also_if_its_id_has_slashes() {
        let names = |pasted| is_aggregate(pasted, ("file", "a/b"), "saved");
        assert_eq!(["file/a/b", "a/b"].map(names), [true; 2]);
        assert_eq!(["b", "user/a/b", "/a/b", "saved/a/b", "file/a"].map(names), [false; 5]);
    }

    #[test]
    fn a_whole_type_stands_in_for_the_type_of_the_aggregate() {
        for whole_type in ["order.paid", "OrderPaid"] {
            let names = |pasted| is_aggregate(pasted, ("", "42"), whole_type);
            assert_eq!(["order/42", "42", "/42", "user/42"].map(names), [true, true, true, false]);
        }
        let is_about_order = |whole_type| is_aggregate("order/42", ("", "42"), whole_type);
        assert_eq!(
            ["ORDER_PAID", "shop:newOrder", "preorder.created", "recorder"].map(is_about_order),
            [true, true, false, false]
        );
    }
}
