//! Lenient parsing for list keys whose items are compared with event values, such as event types and tenant ids.
//!
//! These values can contain any character, as in `{6B29FC40}` or `Shop.Paid, Shop`. An item that looks like an
//! unsupported list notation therefore causes only a warning here, whereas other keys reject it.

use super::list::{NOTATIONS, is_in_other_notation, split};
use super::value::{ConfigValue, RawValue};

/// Parses a list in an unsupported notation by splitting it at its commas, if the key allows that. Returns `None` if an
/// item has unbalanced brackets, as in `[a, b]`, because the brackets were then meant to enclose the list.
pub(super) fn parse(path: &str, raw: &RawValue) -> Option<ConfigValue> {
    if !is_compared_with_events(path) || !raw.is_unsupported_list() {
        return None;
    }
    let items = split(raw.text()?);
    let has_balanced_brackets =
        |item: &String| !item.is_empty() && item.matches(['[', '{']).count() == item.matches([']', '}']).count();
    items.iter().all(has_balanced_brackets).then_some(ConfigValue::List(items))
}

/// Returns a warning for each item that looks like a mistake. `items` returns the items of one of the `paths`.
pub(super) fn warnings<'a>(
    paths: impl Iterator<Item = &'a String>,
    items: impl Fn(&str) -> Vec<String>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for path in paths.filter(|path| is_compared_with_events(path)) {
        for item in items(path) {
            if is_in_other_notation(&item) {
                warnings.push(format!(
                    "{path}: the brackets or quotes in {item:?} are treated as part of the value; {NOTATIONS}"
                ));
            }
        }
    }
    warnings
}

fn is_compared_with_events(path: &str) -> bool {
    matches!(
        path.split('.').collect::<Vec<_>>()[..],
        ["route", "rules", _, "aggregate_type" | "event_type" | "tenant_id" | "values"] | ["targets", _, "events"]
    )
}
