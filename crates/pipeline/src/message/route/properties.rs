//! A property test of the glob matching in routing rules. The fuzz target `patterns` calls [`check`], too.

use super::matches_pattern;

/// [`matches_pattern`] greedily takes the first match for each part of the pattern. It must agree with a reference
/// implementation that tries all matches, by dynamic programming.
pub(super) fn check(pattern: &str, text: &str) -> bool {
    let letters: Vec<char> = text.chars().collect();
    // For each length: whether the pattern so far matches that beginning of the text.
    let mut matched: Vec<bool> = (0..=letters.len()).map(|length| length == 0).collect();
    for sign in pattern.chars() {
        let mut next = vec![sign == '*' && matched[0]];
        for (at, letter) in letters.iter().enumerate() {
            next.push(if sign == '*' { next[at] || matched[at + 1] } else { matched[at] && sign == *letter });
        }
        matched = next;
    }
    assert_eq!(matches_pattern(pattern, text), matched[letters.len()], "{pattern:?} {text:?}");
    matched[letters.len()]
}

#[test]
fn a_pattern_matches_if_its_stars_can_stand_for_any_parts_of_the_text() {
    let matches = (0..20_000).filter(|seed| {
        let mut random = fastrand::Rng::with_seed(*seed);
        let mut text = |signs: [char; 5]| (0..random.usize(..7)).map(|_| signs[random.usize(..5)]).collect::<String>();
        check(&text(['a', '.', 'ü', '*', '*']), &text(['a', 'a', '.', 'ü', '*']))
    });
    assert!((1_000..19_000).contains(&matches.count()), "both results must be common");
}
