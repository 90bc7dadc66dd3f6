//! A session's LRU caches of prepared statements and results, for [repeated](super::repeated) queries. Does no I/O.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;

/// How many statements a session remembers, and how many results.
const CAPACITY: usize = 64;

/// The statements and the results that a session has used last.
#[derive(Debug)]
pub(super) struct SessionCache {
    /// The number in the name of each statement; `None` if it has run, but is not prepared yet.
    statements: LruCache<Option<u64>>,
    /// Prepared statements that have left the cache, and that the server still has.
    evicted: Vec<u64>,
    /// The number of the last prepared statement. Its name is `w` and that number in hex.
    last_number: u64,
    results: LruCache<KnownResult>,
}

/// The last result of a query.
#[derive(Debug)]
struct KnownResult {
    /// The hash of each row.
    hashes: Vec<i64>,
    /// The result itself, kept only if it equals the previous one. For a result that changes each time, asking whether
    /// it has changed would just double the work.
    stable: Option<Arc<dyn Any + Send + Sync>>,
}

/// The SQL to send for a list of statements.
pub(super) struct PreparedRequest {
    pub(super) sql: String,
    /// The entries for `statements`, to be added only if the request succeeds.
    learned: Vec<(String, Option<u64>)>,
}

impl SessionCache {
    pub(super) fn new() -> Self {
        // Start at a random number, so that behind an undetected pooler a name does not collide with another client's
        // statement.
        let last_number = fastrand::u64(..1 << 24);
        Self { statements: LruCache::new(), evicted: Vec::new(), last_number, results: LruCache::new() }
    }

    /// Writes each statement as its text at first, prepares it at its second use, and from then on only names it.
    pub(super) fn request(&mut self, settings: &str, statements: &[&str]) -> PreparedRequest {
        let mut sql: String = self.evicted.drain(..).map(|number| format!("DEALLOCATE w{number:x};")).collect();
        let mut learned = Vec::new();
        sql.push_str(settings);
        for &statement in statements {
            match self.statements.get(statement) {
                // It cannot be prepared.
                _ if statement.starts_with("DO ") => sql.extend([statement, ";"]),
                Some(Some(number)) => sql.push_str(&format!("EXECUTE w{number:x};")),
                Some(None) => {
                    // Forget the statement until the request has succeeded. A failed request may or may not have
                    // prepared it, so that name is never used again, and the statement starts over as text.
                    self.statements.remove(statement);
                    self.last_number += 1;
                    let number = self.last_number;
                    sql.push_str(&format!("PREPARE w{number:x} AS {statement}; EXECUTE w{number:x};"));
                    learned.push((statement.to_owned(), Some(number)));
                }
                None => {
                    sql.extend([statement, ";"]);
                    learned.push((statement.to_owned(), None));
                }
            }
        }
        PreparedRequest { sql, learned }
    }

    /// Records the statements that a successful request has run or prepared.
    pub(super) fn note_success(&mut self, request: PreparedRequest) {
        for (statement, number) in request.learned {
            self.evicted.extend(self.statements.insert(statement, number).flatten());
        }
    }

    /// Returns the result of a query and its hashes, if the last two were the same.
    pub(super) fn stable_result<T: Any + Send + Sync>(&mut self, query: &str) -> Option<(Arc<T>, Vec<i64>)> {
        let known = self.results.get(query)?;
        Some((known.stable.clone()?.downcast().ok()?, known.hashes.clone()))
    }

    /// Records the result of a query and the hashes of its rows.
    pub(super) fn note_result(&mut self, query: &str, hashes: Vec<i64>, result: Arc<dyn Any + Send + Sync>) {
        let stable = self.results.get(query).is_some_and(|known| known.hashes == hashes).then_some(result);
        self.results.insert(query.to_owned(), KnownResult { hashes, stable });
    }
}

/// Values by the text of their statement, the most recently used one first.
#[derive(Debug)]
struct LruCache<T>(VecDeque<(String, T)>);

impl<T> LruCache<T> {
    fn new() -> Self {
        Self(VecDeque::new())
    }

    fn get(&mut self, text: &str) -> Option<&T> {
        let entry = self.remove(text)?;
        self.0.push_front(entry);
        self.0.front().map(|(_, value)| value)
    }

    /// Inserts a value, and returns the value that it evicts.
    fn insert(&mut self, text: String, value: T) -> Option<T> {
        let evicted = self.remove(&text).or_else(|| self.0.remove(CAPACITY - 1));
        self.0.push_front((text, value));
        evicted.map(|(_, value)| value)
    }

    fn remove(&mut self, text: &str) -> Option<(String, T)> {
        self.0.remove(self.0.iter().position(|(known, _)| known == text)?)
    }
}
