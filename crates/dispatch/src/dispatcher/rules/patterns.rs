//! A prefix index that finds the patterns matching an event type, without testing each of up to a thousand patterns.

use std::collections::{BTreeSet, HashMap};

use waljet_event::matches_pattern;

/// Types and patterns, such as `order.paid` and `order.*`, each with a value.
///
/// The entries are indexed by their *prefix*, the text before the first `*`. A pattern can only match a type that
/// begins with its prefix.
#[derive(Debug)]
pub(super) struct PatternIndex<T> {
    by_prefix: HashMap<String, Vec<(String, T)>>,
    /// The lengths of those prefixes that a `*` follows.
    prefix_lengths: BTreeSet<usize>,
}

impl<T> PatternIndex<T> {
    pub(super) fn new<'a>(patterns: impl IntoIterator<Item = (&'a String, T)>) -> Self {
        let mut index = Self { by_prefix: HashMap::new(), prefix_lengths: BTreeSet::new() };
        for (pattern, value) in patterns {
            index.prefix_lengths.extend(pattern.find('*'));
            index.by_prefix.entry(prefix_of(pattern).to_owned()).or_default().push((pattern.clone(), value));
        }
        index
    }

    /// Returns the values of the patterns that match a type.
    pub(super) fn matching<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a T> {
        // Look up each prefix of the type whose length some pattern uses, and the whole type.
        let prefixes = self.prefix_lengths.range(..kind.len()).filter_map(|length| kind.get(..*length)).chain([kind]);
        let candidates = prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).flatten();
        candidates.filter(|(pattern, _)| matches_pattern(pattern, kind)).map(|(_, value)| value)
    }

    /// Returns whether the index has a pattern with exactly this text.
    pub(super) fn contains(&self, pattern: &str) -> bool {
        self.by_prefix.get(prefix_of(pattern)).is_some_and(|entries| entries.iter().any(|(own, _)| own == pattern))
    }
}

fn prefix_of(pattern: &str) -> &str {
    pattern.split_once('*').map_or(pattern, |(prefix, _)| prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_finds_the_same_patterns_as_a_search_of_all() {
        let patterns = ["*", "order", "order*", "order.*", "order.paid", "*.paid", "o*.p*d", "é*", "user.*.changed"];
        let patterns = patterns.map(str::to_owned);
        let index = PatternIndex::new(patterns.iter().zip(0..));
        for kind in ["", "o", "order", "order.", "order.paid", "order.*", "été", "€", "user.name.changed", "x.paid"]
        {
            let mut found: Vec<usize> = index.matching(kind).copied().collect();
            found.sort_unstable();
            let expected: Vec<_> = (0..patterns.len()).filter(|at| matches_pattern(&patterns[*at], kind)).collect();
            assert_eq!(found, expected, "{kind}");
        }
        assert!(patterns.iter().all(|pattern| index.contains(pattern)));
        assert!(!index.contains("order.") && !index.contains("order.*.x"));
    }
}
