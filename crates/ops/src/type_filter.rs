//! Validates and matches the `--type` filter of the commands that list events.
//!
//! An outbox row has an aggregate type such as `order`, and an event type such as `created`. Together they form the
//! full type, `order.created`. The filter accepts the event type, the full type, or a pattern such as `order.*`. The
//! rules for ids and aggregates are in [`waljet_event::pasted`].

use waljet_config::error::CONFIG_VALUE;
use waljet_event::{check_pattern, matches_pattern};
use waljet_job::{Failure, halt};

/// The remark for a command that has found nothing, and cannot know why.
pub const HOW_TO_ASK: &str =
    "specify an event by its id, an aggregate as order/42 or as 42, and a type as order.created or as 'order.*'";

/// Rejects a type pattern in the syntax of another system, which would silently match nothing. If a real type could
/// have that form, returns a warning instead.
///
/// A command that lists stored items calls this only after finding none, because a dead letter can have any type.
pub(crate) fn check_type(wanted: Option<&str>) -> Result<Option<String>, Failure> {
    let Some(wanted) = wanted else { return Ok(None) };
    let Err(why) = check_pattern(wanted) else { return Ok(None) };
    if why.is_refused() {
        return Err(Failure::usage([halt(CONFIG_VALUE, format!("the type {wanted:?} {why}")).hint(why.hint())]));
    }
    Ok(Some(format!("warning: the type {wanted:?} {why}; {}", why.hint())))
}

/// Returns whether `wanted` names the type of an event: as the outbox has it, such as `created`, or as workers and
/// targets know it, such as `order.created` or `order.*`.
pub(crate) fn names_type(wanted: &str, aggregate_type: Option<&[u8]>, event_type: Option<&[u8]>) -> bool {
    let Some(own) = event_type else { return false };
    let without_aggregate = aggregate_type.and_then(|first| wanted.as_bytes().strip_prefix(first)?.strip_prefix(b"."));
    own == wanted.as_bytes()
        || Some(own) == without_aggregate
        || wanted.contains('*') && matches_pattern(wanted, &String::from_utf8_lossy(&full_type(aggregate_type, own)))
}

/// Joins the aggregate type and the event type, unless the event type already begins with the aggregate type.
pub(crate) fn full_type(aggregate_type: Option<&[u8]>, event_type: &[u8]) -> Vec<u8> {
    let Some(aggregate_type) = aggregate_type.filter(|name| !name.is_empty()) else { return event_type.to_vec() };
    let prefix = [aggregate_type, b"."].concat();
    let is_whole = event_type.get(..prefix.len()).is_some_and(|first| first.eq_ignore_ascii_case(&prefix));
    if is_whole { event_type.to_vec() } else { [&prefix, event_type].concat() }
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

    #[test]
    fn a_pattern_selects_the_events_that_it_selects_for_a_worker() {
        for event_type in ["created", "order.created"] {
            let is_named = |wanted| names_type(wanted, Some(b"order"), Some(event_type.as_bytes()));
            assert_eq!(["*", "order.*", "order.cr*", "*.created"].map(is_named), [true; 4]);
            assert_eq!(["user.*", "cr*", "order.order.*"].map(is_named), [false; 3]);
        }
    }
}
