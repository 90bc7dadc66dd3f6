//! Subject filters with the wildcards `*` and `>`.

/// Returns whether `outer` matches every subject that `inner` matches.
#[must_use]
pub fn covers(outer: &str, inner: &str) -> bool {
    let (mut outer, mut inner) = (outer.split('.'), inner.split('.'));
    loop {
        match (outer.next(), inner.next()) {
            (None, None) => return true,
            (Some(">"), Some(_)) => return true,
            (Some(_), Some(">")) | (Some(_), None) | (None, Some(_)) => return false,
            (Some("*"), Some(_)) => {}
            (Some(a), Some(b)) if a == b => {}
            (Some(_), Some(_)) => return false,
        }
    }
}

/// Returns whether any subject matches both filters.
#[must_use]
pub fn overlap(a: &str, b: &str) -> bool {
    let (mut a, mut b) = (a.split('.'), b.split('.'));
    loop {
        match (a.next(), b.next()) {
            (None, None) => return true,
            (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
            (Some(_), None) | (None, Some(_)) => return false,
            (Some(x), Some(y)) if x == "*" || y == "*" || x == y => {}
            (Some(_), Some(_)) => return false,
        }
    }
}

/// Returns a filter for all subjects of a subject transform's destination, such as `kept.{{wildcard(1)}}`.
#[must_use]
pub fn of_destination(pattern: &str) -> String {
    let mut tokens = Vec::new();
    for token in pattern.split('.') {
        let function = token.strip_prefix("{{").map(|function| function.trim_start().to_ascii_lowercase());
        tokens.push(match function {
            // These functions may turn one token into several.
            Some(function) if function.starts_with("split") || function.starts_with("slice") => {
                tokens.push(">");
                break;
            }
            Some(_) => "*",
            None if token.starts_with('$') && token[1..].parse::<u32>().is_ok() => "*",
            None => token,
        });
    }
    tokens.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_covers_what_it_takes_and_no_more() {
        for (outer, inner) in
            [("a.>", "a.b"), ("a.>", "a.b.c"), (">", "a"), ("a.*", "a.b"), ("a.>", "a.>"), ("a.>", "a.*.c")]
        {
            assert!(covers(outer, inner), "{outer} {inner}");
        }
        for (outer, inner) in
            [("a.>", "a"), ("a.*", "a.b.c"), ("a.*", "a.>"), ("a.b", "a.*"), ("a.b", "a.c"), ("a", "a.b")]
        {
            assert!(!covers(outer, inner), "{outer} {inner}");
        }
    }

    #[test]
    fn filters_overlap_if_one_subject_matches_both() {
        for (a, b) in [("a.*", "*.b"), ("a.>", "a.b.c"), (">", "x"), ("a.*.c", "a.b.>")] {
            assert!(overlap(a, b) && overlap(b, a), "{a} {b}");
        }
        for (a, b) in [("a.>", "b.>"), ("a.*", "a"), ("a.b", "a.c")] {
            assert!(!overlap(a, b) && !overlap(b, a), "{a} {b}");
        }
    }
}
