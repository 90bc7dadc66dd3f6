//! The lists that are compared with the values of events. Such a value can have any character, as `{6B29FC40}` and
//! `Shop.Paid, Shop` have. So what looks like another notation of a list gets a warning, where other keys refuse it.

use waljet_event::check_pattern;

use super::list::{NOTATIONS, is_in_other_notation, split};
use super::value::{Raw, Value};

/// Reads a text that other keys refuse, unless its brackets enclose several items.
pub(super) fn parse(path: &str, raw: &Raw) -> Option<Value> {
    let items = split(raw.text().filter(|_| is_compared_with_events(path) && raw.is_odd_list())?);
    let is_whole =
        |item: &String| !item.is_empty() && item.matches(['[', '{']).count() == item.matches([']', '}']).count();
    items.iter().all(is_whole).then_some(Value::List(items))
}

/// Returns a warning for each item that looks like a mistake. `items` returns those of one of the `paths`.
pub(super) fn warnings<'a>(
    paths: impl Iterator<Item = &'a String>,
    items: impl Fn(&str) -> Vec<String>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for path in paths.filter(|path| is_compared_with_events(path)) {
        for item in items(path) {
            if is_in_other_notation(&item) {
                warnings
                    .push(format!("{path}: the brackets or quotes of {item:?} are a part of the value; {NOTATIONS}"));
            } else if let Some(why) = check_pattern(&item).err().filter(|_| path.starts_with("targets.")) {
                warnings.push(format!("{path}: the type {item:?} {why}; {}", why.hint()));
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
