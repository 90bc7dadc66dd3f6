//! Patterns for the types of events, in routes, targets and workers.

/// Returns whether a type matches a pattern, in which `*` stands for any characters.
#[must_use]
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(mut text) = text.strip_prefix(first) else { return false };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    for part in middle.split('*').filter(|part| !part.is_empty()) {
        match text.split_once(part) {
            Some((_, behind)) => text = behind,
            None => return false,
        }
    }
    text.ends_with(last)
}

/// Returns whether some type matches both patterns, as `order.paid` does for `order.*` and `*.paid`.
#[must_use]
pub fn patterns_overlap(one: &str, other: &str) -> bool {
    let ends = |pattern| Some((str::split_once(pattern, '*')?.0, str::rsplit_once(pattern, '*')?.1));
    match (ends(one), ends(other)) {
        // The `*` of each pattern can stand for all that the other has between its ends.
        (Some((first, last)), Some((other_first, other_last))) => {
            (first.starts_with(other_first) || other_first.starts_with(first))
                && (last.ends_with(other_last) || other_last.ends_with(last))
        }
        _ => matches_pattern(one, other) || matches_pattern(other, one),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_overlap_if_one_type_matches_both() {
        for (one, other, expected) in [
            ("order.paid", "order.paid", true),
            ("order.paid", "order.*", true),
            ("order.*", "*.paid", true),
            ("o*x*d", "or*y*id", true),
            ("order.paid", "order.lost", false),
            ("order.*", "user.*", false),
            ("*.paid", "*.lost", false),
            ("order.*", "order", false),
        ] {
            assert_eq!(patterns_overlap(one, other), expected, "{one} and {other}");
            assert_eq!(patterns_overlap(other, one), expected, "{other} and {one}");
        }
    }
}
