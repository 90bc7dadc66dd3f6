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
        // The `*` of each pattern can match the whole middle part of the other pattern.
        (Some((first, last)), Some((other_first, other_last))) => {
            (first.starts_with(other_first) || other_first.starts_with(first))
                && (last.ends_with(other_last) || other_last.ends_with(last))
        }
        _ => matches_pattern(one, other) || matches_pattern(other, one),
    }
}

/// Why a pattern looks like a mistake. The text continues a sentence that begins with the pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidPattern {
    /// The pattern is empty.
    #[error("is empty")]
    Empty,
    /// The pattern contains a control character, such as a line break or a tab.
    #[error("has a control character")]
    Control,
    /// The pattern begins or ends with a space, as after splitting `order.created, order.paid` at its comma.
    #[error("begins or ends with a space")]
    Space,
    /// The pattern uses another system's wildcard: `order.>` (NATS), `order.#` (AMQP) or `order.%` (SQL).
    #[error("has a wildcard that waljet does not know")]
    Wildcard,
    /// The pattern is a list, such as `order.created,order.paid`.
    #[error("has several types in one text")]
    List,
    /// The pattern has an empty part, such as `order.` or `.created`.
    #[error("has nothing on one side of its dot")]
    Part,
}

impl InvalidPattern {
    /// Returns whether even a search rejects the pattern. Handlers and targets reject all mistakes, but a real type can
    /// begin or end with a space, or contain a comma as in `Shop.Paid, Shop`.
    #[must_use]
    pub fn is_refused(self) -> bool {
        !matches!(self, Self::Space | Self::List)
    }

    /// Says what to write instead.
    #[must_use]
    pub fn hint(self) -> &'static str {
        match self {
            Self::Empty => "write a type such as order.created, or * for all types",
            Self::Control | Self::Space => "remove that character",
            Self::Wildcard | Self::Part => "write * for any characters, as in order.*",
            Self::List => "name each type by itself; if one type really has the separator, write * in its place",
        }
    }
}

/// Checks a pattern for syntax that is common in other systems but means something else here.
///
/// Unusual but real types, such as `Order Line.created` and `Pair<A, B>.changed`, are accepted. The length is not
/// checked, because consumers and targets have different limits. The SQL functions `waljet.add_consumer` and
/// `waljet.check_target` apply the same rules.
///
/// # Errors
///
/// The first rule that the pattern breaks. Rules that cause a [rejection](InvalidPattern::is_refused) come first.
pub fn check_pattern(pattern: &str) -> Result<(), InvalidPattern> {
    // The arguments of a generic class may have commas and blanks.
    let outer = pattern.split_once('<').map_or(pattern, |(outer, _)| outer);
    let between_dots = outer.split_once('.').and_then(|(_, rest)| rest.rsplit_once('.'));
    if pattern.is_empty() {
        Err(InvalidPattern::Empty)
    } else if pattern.contains(char::is_control) {
        Err(InvalidPattern::Control)
    } else if pattern.split('.').any(|part| matches!(part, ">" | "#" | "%")) {
        Err(InvalidPattern::Wildcard)
    } else if pattern.split_once('.').is_some_and(|(first, rest)| first.is_empty() || rest.is_empty()) {
        Err(InvalidPattern::Part)
    } else if pattern.starts_with(is_space) || pattern.ends_with(is_space) {
        Err(InvalidPattern::Space)
    } else if outer.contains([',', ';', '|']) || between_dots.is_some_and(|(between, _)| between.contains(' ')) {
        Err(InvalidPattern::List)
    } else {
        Ok(())
    }
}

/// Returns whether a character is white space, or one of the invisible characters that come with copied text.
#[must_use]
pub fn is_space(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\u{feff}' | '\u{200b}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_patterns_in_the_style_of_other_systems_are_found() {
        for real in
            ["*", "*.v2", "OrderPaid", "Order Line.paid", "a.was paid", "a.b.", "Pair<A, B>.c", "a.b->c", "a.#7"]
        {
            assert_eq!(check_pattern(real), Ok(()), "{real}");
        }
        for (expected, patterns) in [
            (InvalidPattern::Empty, &[""][..]),
            (InvalidPattern::Control, &["a.b\n", "a.\0", "a.\u{85}b"]),
            (InvalidPattern::Space, &[" a.b", "a.b ", "\u{a0}a.b", "\u{feff}a.b", "a.b\u{200b}"]),
            (InvalidPattern::Wildcard, &["a.>", ">", "#.b", "a.%.c"]),
            (InvalidPattern::List, &["a.b, a.c", "a.b a.c", "A;B", "a.(b|c)", "a.{b,c}", "A,B<C>"]),
            (InvalidPattern::Part, &["a.", ".b", "."]),
        ] {
            for pattern in patterns {
                assert_eq!(check_pattern(pattern), Err(expected), "{pattern:?}");
            }
        }
    }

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
