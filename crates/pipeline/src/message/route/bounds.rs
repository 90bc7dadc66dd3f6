//! Validates `route.subjects`, the allowlist of subject filters that rows may publish to.

use waljet_event::Subject;

/// Why a filter cannot limit the subjects of events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidFilter {
    /// Rows could choose any subject.
    #[error("the first token must be literal, such as orders in orders.>")]
    Prefix,
    /// Rows could call the API of JetStream, or reply to a request.
    #[error("subjects that begin with $ or _ are reserved for NATS, for inboxes and for waljet")]
    Reserved,
    /// The text is not a valid subject filter.
    #[error("each token must be a word without white space, a single *, or a single > at the end")]
    Syntax,
}

/// Checks one filter of `route.subjects`.
pub fn check_subject_filter(filter: &str) -> Result<(), InvalidFilter> {
    if filter.starts_with(['*', '>']) {
        return Err(InvalidFilter::Prefix);
    }
    if filter.starts_with(['$', '_']) {
        return Err(InvalidFilter::Reserved);
    }
    let tokens = filter.strip_suffix(".>").unwrap_or(filter).split('.');
    let literals: Vec<&str> = tokens.filter(|token| *token != "*").collect();
    Subject::check(&literals.join(".")).map_err(|_| InvalidFilter::Syntax)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_begins_with_a_literal_token_that_is_not_reserved() {
        for (filters, expected) in [
            ("orders|orders.>|orders.*.paid|orders.*.>|zamówienia._new", Ok(())),
            (">|*|*.created", Err(InvalidFilter::Prefix)),
            ("$JS.API.>|$KV.a.>|_INBOX.>|_R_.>|_WALJET_WORK.>|_WALJET_ATTEMPTS.>", Err(InvalidFilter::Reserved)),
            ("|.>|a..b|a.|a.>.b|a.b*|a>|a b|a.\n", Err(InvalidFilter::Syntax)),
        ] {
            for filter in filters.split('|') {
                assert_eq!(check_subject_filter(filter), expected, "{filter:?}");
            }
        }
    }
}
