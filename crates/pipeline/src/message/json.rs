//! Validates that a payload is JSON.

/// Checks a text without building a value.
pub(super) fn is_valid(payload: &[u8]) -> bool {
    serde_json::from_slice::<serde::de::IgnoredAny>(payload).is_ok()
}
