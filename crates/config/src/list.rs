//! Parses a list that is written as a single string, as it must be in an environment variable.

use std::net::Ipv6Addr;

use toml::Spanned;
use toml::de::{DeInteger, DeTable, DeValue};

/// The hint to show if [`is_in_other_notation`] is true.
pub(super) const NOTATIONS: &str = r#"write a list as a, b or as ["a", "b"]"#;

/// Returns the items of `a, b` or `["a", "b"]`; `None` for other notations, whose punctuation would end up in items.
pub(super) fn items(text: &str) -> Option<Vec<String>> {
    array(text).or_else(|| (!is_in_other_notation(text)).then(|| split(text)))
}

/// Returns the items of a TOML array.
pub(super) fn array(text: &str) -> Option<Vec<String>> {
    if !text.trim_start().starts_with('[') {
        return None;
    }
    let document = format!("list = {}", text.trim());
    let table = DeTable::parse(&document).ok().filter(|table| table.get_ref().len() == 1)?;
    let DeValue::Array(items) = table.get_ref().get("list")?.get_ref() else { return None };
    items.iter().map(item).collect()
}

/// Converts an array item to a string.
pub(super) fn item(value: &Spanned<DeValue<'_>>) -> Option<String> {
    match value.get_ref() {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(value) => integer(value).map(|value| value.to_string()),
        _ => None,
    }
}

/// Reads a TOML integer of any base.
pub(super) fn integer(value: &DeInteger<'_>) -> Option<i64> {
    i64::from_str_radix(value.as_str(), value.radix()).ok()
}

/// Returns whether a text is a list in an unsupported notation: YAML's `[a, b]`, PostgreSQL's `{a,b}`, or `"a", "b"`.
pub(super) fn is_in_other_notation(text: &str) -> bool {
    let text = text.trim();
    let is_quoted = |item: &String| {
        let inner = |quote| item.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote));
        ['"', '\''].into_iter().any(|quote| inner(quote).is_some())
    };
    let has_brackets = text.starts_with('[') && !begins_with_address(text);
    let has_braces = text.starts_with('{') && text.ends_with('}');
    array(text).is_none() && (has_brackets || has_braces || split(text).iter().any(is_quoted))
}

/// Splits a text at its commas.
pub(super) fn split(text: &str) -> Vec<String> {
    text.split(',').map(|item| item.trim().to_owned()).collect()
}

/// Returns whether a text starts with a bracketed IPv6 address, as in `[::1]:4222`. These brackets do not start a list.
fn begins_with_address(text: &str) -> bool {
    let inner = text.strip_prefix('[').and_then(|rest| rest.split_once([']', '%']));
    inner.is_some_and(|(address, _)| address.parse::<Ipv6Addr>().is_ok())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};

    use super::NOTATIONS;
    use crate::origin::{GivenValue, ValueOrigin};
    use crate::resolve::resolve;
    use crate::value::{ConfigValue, RawValue};

    /// Returns the parsed value of a variable, or the message and hint with which it is rejected.
    fn variable(path: &str, text: &str) -> Result<Json, String> {
        let origin = ValueOrigin::Environment("X".to_owned());
        let given = GivenValue { path: path.to_owned(), raw: RawValue::Untyped(text.to_owned()), origin };
        let mut faults = Vec::new();
        let effective = resolve(&[given], &|_| Ok(String::new()), &mut faults);
        match faults.pop() {
            Some(fault) => Err(format!("{}; {}", fault.message, fault.hint.unwrap_or_default())),
            None => Ok(effective.value(path).map_or(Json::Null, ConfigValue::to_json)),
        }
    }

    #[test]
    fn a_variable_has_a_list_with_commas_or_as_in_toml() {
        for (path, text, expected) in [
            ("dead_letter.redact", "password, iban", json!(["password", "iban"])),
            ("dead_letter.redact", r#"["password", "iban"]"#, json!(["password", "iban"])),
            ("dead_letter.redact", "[\n 'a,b', # why\n]\n", json!(["a,b"])),
            ("postgres.port", "[5432, 5433]", json!(["5432", "5433"])),
            ("postgres.host", "[::1], [fe80::1%eth0]", json!(["[::1]", "[fe80::1%eth0]"])),
            ("nats.url", r#"["nats://a:1","nats://b:2"]"#, json!(["nats://a:1", "nats://b:2"])),
            ("nats.url", "[::1]:4222", json!(["[::1]:4222"])),
            ("dispatch.databases", r#"["postgres://a:1,b:2/c"]"#, json!(["postgres://a:1,b:2/c"])),
            ("deliver.allow_networks", "[]", json!([])),
        ] {
            assert_eq!(variable(path, text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_list_in_another_notation_is_refused_without_its_secrets() {
        for path in ["dead_letter.redact", "nats.url", "dispatch.databases"] {
            for form in ["[X, b]", "[X b]", "[\"X\", \"b\"", "{X,b}", "\"X\", \"b\"", "[[\"X\"]]", "[\"X\"]\nb = 1"] {
                let refusal = variable(path, &form.replace('X', "nats://u:hunter2@a:1"));
                let is_right = |said: &String| said.ends_with(NOTATIONS) && !said.contains("hunter2");
                assert!(refusal.as_ref().is_err_and(is_right), "{path} {form}: {refusal:?}");
            }
        }
    }
}
