//! What `--type` selects.

/// Returns whether `wanted` names the type of an event: as the outbox has it, such as `created`, or as workers and
/// targets know it, such as `order.created`.
pub(crate) fn names_type(wanted: &str, aggregate_type: Option<&[u8]>, event_type: Option<&[u8]>) -> bool {
    let without_aggregate = aggregate_type.and_then(|first| wanted.as_bytes().strip_prefix(first)?.strip_prefix(b"."));
    event_type.is_some_and(|own| own == wanted.as_bytes() || Some(own) == without_aggregate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_type_is_named_with_or_without_its_aggregate_type() {
        let is_named = |wanted| names_type(wanted, Some(b"order"), Some(b"created"));
        assert_eq!(["created", "order.created"].map(is_named), [true; 2]);
        assert_eq!(["user.created", "order.paid", "ordercreated", "order", ""].map(is_named), [false; 5]);
        assert!(!names_type("order.created", Some(b"order"), None));
    }
}
