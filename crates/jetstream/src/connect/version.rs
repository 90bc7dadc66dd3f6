//! Versions of nats-server, and the features that they introduced.

/// The version of a server: major, minor, patch.
pub(crate) type Version = (u64, u64, u64);

/// The first version whose streams have `metadata`.
pub(crate) const METADATA_SINCE: Version = (2, 10, 0);

/// The first version with fast-ingest batches.
pub(crate) const BATCHES_SINCE: Version = (2, 14, 0);

/// The first version that can move a consumer, with `CONSUMER.RESET`.
pub(crate) const RESET_SINCE: Version = (2, 14, 0);

/// The first version with atomic batches of messages that have ids.
pub(crate) const ATOMIC_SINCE: Version = (2, 12, 1);

/// Parses a server's version, `2.12.0-RC.1` as 2.12.0.
#[must_use]
pub(crate) fn version(text: &str) -> Option<Version> {
    let mut parts = text.trim_start_matches('v').splitn(3, '.').map(|part| {
        let digits = part.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
        digits.parse().ok()
    });
    Some((parts.next()??, parts.next()??, parts.next()??))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_read_with_or_without_a_suffix() {
        assert_eq!(version("2.9.10"), Some((2, 9, 10)));
        assert_eq!(version("2.12.0-RC.1"), Some((2, 12, 0)));
        assert_eq!(version("v2.15.1"), Some((2, 15, 1)));
        assert_eq!(version("2"), None);
        assert_eq!(version(""), None);
    }
}
