//! Helpers for NATS subject filters: wildcard matching, and a subject for probing permissions.

pub(crate) use waljet_event::filter::{covers, overlap};

/// Returns a concrete subject that matches `filter`, and that no event is published to.
pub(crate) fn probe(filter: &str) -> String {
    let token = |token| match token {
        "*" => "waljet-check",
        ">" => "waljet-check.permission",
        literal => literal,
    };
    filter.split('.').map(token).collect::<Vec<_>>().join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_matches_its_filter() {
        for filter in ["outbox.>", "outbox.*.created", "outbox.*.*", "outbox"] {
            assert!(covers(filter, &probe(filter)), "{filter}");
        }
    }
}
