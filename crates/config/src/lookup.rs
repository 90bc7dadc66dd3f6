//! Finds keys by their paths, and suggests keys for mistyped paths.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use super::key::Key;
use super::keys::KEYS;

impl Key {
    /// Finds a key by its path.
    pub fn find(path: &str) -> Option<&'static Self> {
        static BY_PATH: LazyLock<HashMap<&str, &Key>> =
            LazyLock::new(|| KEYS.iter().map(|key| (key.path, key)).collect());
        BY_PATH.get(pattern(path).as_str()).copied()
    }
}

/// Returns a path with `*` instead of numbers.
fn pattern(path: &str) -> String {
    let part = |part: &str| if part.parse::<usize>().is_ok() { "*".to_owned() } else { part.to_owned() };
    path.split('.').map(part).collect::<Vec<_>>().join(".")
}

/// Returns the TOML header line of a table, such as `[outbox]` or `[[route.rules]]`. It has no array indexes.
pub(crate) fn header(table: &str) -> String {
    let table = pattern(table);
    let name = table.replace(".*", "");
    if table.ends_with(".*") { format!("[[{name}]]") } else { format!("[{name}]") }
}

/// Returns whether `path` is an array of tables that keys are in: `route.rules`.
pub(crate) fn is_list(path: &str) -> bool {
    static LISTS: LazyLock<HashSet<&str>> = LazyLock::new(|| KEYS.iter().filter_map(Key::list).collect());
    LISTS.contains(path)
}

/// Returns whether `path` is a table that keys are in: `outbox`, `outbox.columns`.
pub(crate) fn is_section(path: &str) -> bool {
    let path = pattern(path);
    let path = path.as_str();
    KEYS.iter().any(|key| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
}

/// Returns the section, or the array of tables, that `path` was probably meant to be.
pub(crate) fn nearest_section(path: &str) -> Option<&'static str> {
    static SECTIONS: LazyLock<Vec<&str>> = LazyLock::new(|| {
        let sections = KEYS.iter().flat_map(|key| [key.list(), key.path.rsplit_once('.').map(|(section, _)| section)]);
        let mut seen = HashSet::new();
        sections.flatten().filter(|section| !section.contains('*') && seen.insert(*section)).collect()
    });
    closest(&normalize(path), SECTIONS.iter().copied(), 1 + path.len() / 5)
}

/// Returns the known path with the smallest edit distance, if the distance is at most `max_distance`.
fn closest<'a>(path: &str, known: impl Iterator<Item = &'a str>, max_distance: usize) -> Option<&'a str> {
    let length = path.chars().count();
    // The distance is expensive, and never less than the difference in length.
    let possible = known.filter(|known| known.len().abs_diff(length) <= max_distance);
    let near = possible.map(|known| (strsim::osa_distance(path, known), known)).min_by_key(|(distance, _)| *distance);
    near.filter(|(distance, _)| *distance <= max_distance).map(|(_, known)| known)
}

/// Normalizes a path to the spelling of keys: lower case, with underscores between words.
fn normalize(path: &str) -> String {
    path.to_ascii_lowercase().replace('-', "_")
}

/// Returns the known path that `path` was probably meant to be.
pub(crate) fn nearest(path: &str) -> Option<String> {
    let file_variants = KEYS.iter().filter(|key| key.has_file_twin()).map(|key| format!("{}_file", key.path));
    let known: Vec<String> = KEYS.iter().map(|key| key.path.to_owned()).chain(file_variants).collect();
    let path = &normalize(path);
    let known = || known.iter().map(String::as_str);
    let name = path.rsplit('.').next();
    let in_other_section = || known().find(|known| known.rsplit('.').next() == name);
    let within = |max_distance| closest(&pattern(path), known(), max_distance);
    let max_distance = 1 + path.len() / 6;
    // A wrong section is more likely than three typos: `postgres.stream` is not meant as `postgres.streaming`.
    let found = within(max_distance.min(2)).or_else(in_other_section).or_else(|| within(max_distance))?;
    // The known paths have `*` for an array index. Put back the index that the user wrote.
    let number = path.split('.').find(|part| part.parse::<usize>().is_ok()).unwrap_or("0");
    Some(found.replace('*', number))
}

#[cfg(test)]
mod tests {
    use super::super::key::variable;
    use super::*;

    #[test]
    fn a_misspelt_or_misplaced_key_is_recognised() {
        assert_eq!(nearest("postgres.slto").as_deref(), Some("postgres.slot"));
        assert_eq!(nearest("window.max_event").as_deref(), Some("window.max_events"));
        assert_eq!(nearest("nats.password_fil").as_deref(), Some("nats.password_file"));
        assert_eq!(nearest("publication").as_deref(), Some("postgres.publication"));
        assert_eq!(nearest("postgres.stream").as_deref(), Some("nats.stream"));
        assert_eq!(nearest("kafka.brokers"), None);
        assert_eq!(nearest("route.rules.1.subjcet").as_deref(), Some("route.rules.1.subject"));
        assert_eq!(nearest("NATS.MAX-AGE").as_deref(), Some("nats.max_age"));
        assert_eq!(nearest("window.maxEvents").as_deref(), Some("window.max_events"));
    }

    #[test]
    fn a_misspelt_section_is_recognised() {
        for (typed, section) in [
            ("Postgres", "postgres"),
            ("postgresql", "postgres"),
            ("nats.TLS", "nats.tls"),
            ("dead-letters", "dead_letter"),
            ("route.rule", "route.rules"),
        ] {
            assert_eq!(nearest_section(typed), Some(section), "{typed}");
        }
        assert_eq!(nearest_section("kafka"), None);
    }

    #[test]
    fn variables_nest_by_two_underscores() {
        assert_eq!(variable("outbox.columns.aggregate_id"), "WALJET_OUTBOX__COLUMNS__AGGREGATE_ID");
    }

    #[test]
    fn keys_of_a_section_are_listed_together() {
        let mut sections: Vec<&str> =
            KEYS.iter().filter_map(|key| key.path.rsplit_once('.')).map(|(table, _)| table).collect();
        sections.dedup();
        let count = sections.len();
        sections.sort_unstable();
        sections.dedup();
        assert_eq!(sections.len(), count);
    }

    #[test]
    fn every_key_has_one_path_and_a_sentence() {
        for (at, key) in KEYS.iter().enumerate() {
            assert!(KEYS[at + 1..].iter().all(|other| other.path != key.path), "{}", key.path);
            assert!(key.doc.ends_with('.') && key.doc.len() > 10, "{}", key.path);
            assert!(!is_section(key.path), "{}", key.path);
        }
    }
}
