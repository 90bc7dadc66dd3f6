//! Validates JSON, and finds values in it without changing their bytes.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

/// Checks a text without building a value.
pub(super) fn is_valid(payload: &[u8]) -> bool {
    serde_json::from_slice::<serde::de::IgnoredAny>(payload).is_ok()
}

/// Returns the members of an object by their keys, or the items of an array by their indexes. Of several members with
/// the same key, the last one counts, as in PostgreSQL.
pub(super) fn children(json: &str) -> serde_json::Result<BTreeMap<String, &RawValue>> {
    match json.trim_ascii_start().bytes().next() {
        Some(b'{') => serde_json::from_str(json),
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(json)?;
            Ok(items.into_iter().enumerate().map(|(index, item)| (index.to_string(), item)).collect())
        }
        _ => serde_json::from_str::<&RawValue>(json).map(|_| BTreeMap::new()),
    }
}

/// Returns the slice of a document at the end of a path, like PostgreSQL's `#>` operator.
pub(super) fn find<'a>(json: &'a str, path: &[String]) -> serde_json::Result<Option<&'a str>> {
    let mut found = json.trim_ascii();
    for key in path {
        let Some(child) = children(found)?.remove(key) else { return Ok(None) };
        found = child.get();
    }
    Ok(Some(found))
}
