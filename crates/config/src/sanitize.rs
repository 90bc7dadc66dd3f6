//! Removes characters that get into values by accident when people type them or mount them as files.

use std::path::Path;

use super::key::{Key, ValueKind};
use super::origin::{GivenValue, ValueOrigin};
use super::resolve::key_of_file_variant;
use super::value::RawValue;

/// Cleans up values. It handles:
///
/// - Line breaks at the end of a secret, as `echo` and mounted files leave them.
/// - Spaces and quotes around a variable's value: `docker run --env-file` keeps them.
/// - A leading `~` in a path, which normally only a shell expands.
pub(super) fn clean_up_values(given: &mut [GivenValue], home: Option<&Path>) {
    // A secret may really begin and end with a quote. So its quotes are removed only if another variable had quotes
    // too, which shows that they come from an environment file.
    let mut has_quoted_variable = false;
    for one in given.iter_mut() {
        let Some(kind) = kind(&one.path) else { continue };
        let is_variable = matches!(one.origin, ValueOrigin::Environment(_));
        let (RawValue::Untyped(text) | RawValue::Text(text)) = &mut one.raw else { continue };
        if kind.is_secret() {
            text.truncate(text.trim_end_matches(['\r', '\n']).len());
        } else if is_variable && !matches!(kind, ValueKind::Table | ValueKind::OptionalTable) {
            *text = text.trim().to_owned();
            // The double quotes around a body template make it a JSON string.
            let is_json =
                matches!(kind, ValueKind::Text) && super::templates::is_key(&one.path) && text.starts_with('"');
            if let Some(inner) = unquoted(text).filter(|_| !is_json) {
                *text = inner;
                has_quoted_variable = true;
            }
        }
        if let (ValueKind::Path, Some(rest), Some(home)) = (kind, text.strip_prefix("~/"), home) {
            *text = home.join(rest).display().to_string();
        }
    }
    if !has_quoted_variable {
        return;
    }
    for one in given {
        let is_variable = matches!(one.origin, ValueOrigin::Environment(_));
        if is_variable
            && kind(&one.path).is_some_and(|kind| kind.is_secret())
            && let RawValue::Untyped(text) = &mut one.raw
            && let Some(inner) = unquoted(text)
        {
            *text = inner;
        }
    }
}

/// Returns the type of a key's value. For a key that ends in `_file`, it is a path.
fn kind(path: &str) -> Option<ValueKind> {
    Key::find(path).map(|key| key.kind).or_else(|| key_of_file_variant(path).map(|_| ValueKind::Path))
}

/// Returns what a pair of quotes encloses.
fn unquoted(text: &str) -> Option<String> {
    let inner = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote));
    inner('"').or_else(|| inner('\'')).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tidied(given: &[(&str, &str)], origin: &ValueOrigin) -> Vec<String> {
        let raw = |text: &str| match origin {
            ValueOrigin::Environment(_) => RawValue::Untyped(text.to_owned()),
            _ => RawValue::Text(text.to_owned()),
        };
        let make =
            |(path, text): &(&str, &str)| GivenValue { path: (*path).into(), raw: raw(text), origin: origin.clone() };
        let mut given: Vec<GivenValue> = given.iter().map(make).collect();
        clean_up_values(&mut given, Some(Path::new("/home/me")));
        let text = |given: GivenValue| {
            if let RawValue::Untyped(text) | RawValue::Text(text) = given.raw { text } else { String::new() }
        };
        given.into_iter().map(text).collect()
    }

    #[test]
    fn variables_lose_blanks_and_quotes_that_cannot_be_meant() {
        let variable = ValueOrigin::Environment("X".into());
        let quoted = [("nats.url", "\"nats://a:1\"\r"), ("nats.password", "\"p'w\""), ("postgres.password", "pw\r\n")];
        assert_eq!(tidied(&quoted, &variable), ["nats://a:1", "p'w", "pw"]);
        let plain = [("nats.url", "nats://a:1 "), ("nats.password", "\"pw\""), ("outbox.table", "\"a.b\"")];
        assert_eq!(tidied(&plain, &variable), ["nats://a:1", "\"pw\"", "\"a.b\""]);
    }

    #[test]
    fn values_of_a_file_keep_all_but_a_line_break_after_a_secret() {
        let file = ValueOrigin::File { path: "w.toml".into(), line: 1 };
        let given = [("postgres.dbname", " 'a' "), ("nats.password", "pw \n"), ("nats.credentials", "~/a.creds")];
        assert_eq!(tidied(&given, &file), [" 'a' ", "pw ", "/home/me/a.creds"]);
        assert_eq!(tidied(&[("nats.token_file", "~/t"), ("nats.tls.ca", "~t")], &file), ["/home/me/t", "~t"]);
    }
}
