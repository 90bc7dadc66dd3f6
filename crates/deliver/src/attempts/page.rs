//! Cursor-based pagination over a target's attempts, newest first.

use std::fmt;
use std::str::FromStr;

use super::Attempt;
use crate::rules::Time;

/// Which attempts are wanted.
#[derive(Clone, Debug)]
pub struct AttemptQuery {
    /// Selects only the attempts for the event with this id.
    pub event: Option<String>,
    /// The maximum number of attempts on the page.
    pub limit: usize,
    /// The cursor of the previous page, after which this page begins.
    pub cursor: Option<Cursor>,
}

/// What a query has found.
#[derive(Clone, Debug)]
pub struct AttemptPage {
    /// The attempts, newest first.
    pub attempts: Vec<Attempt>,
    /// Where the next page begins, if there is one.
    pub cursor: Option<Cursor>,
}

impl AttemptQuery {
    /// Selects a page from `all`, which is sorted oldest first.
    #[must_use]
    pub fn select(&self, all: Vec<Attempt>) -> AttemptPage {
        let mut wanted = all.into_iter().rev().filter(|attempt| {
            self.cursor.is_none_or(|cursor| Cursor::of(attempt) < cursor)
                && self.event.as_deref().is_none_or(|id| attempt.is_of(id))
        });
        let attempts: Vec<_> = wanted.by_ref().take(self.limit).collect();
        // There is a next page only if another attempt matches.
        AttemptPage { cursor: wanted.next().and(attempts.last()).map(Cursor::of), attempts }
    }
}

/// The position of an attempt among its target's attempts. It stays valid when new attempts are added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor(Time, u64);

impl Cursor {
    pub(crate) fn of(attempt: &Attempt) -> Self {
        Self(attempt.at, attempt.sequence.unwrap_or(0))
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.0.0, self.1)
    }
}

impl FromStr for Cursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once('_').and_then(|(at, sequence)| at.parse().ok().zip(sequence.parse().ok()));
        parsed.map(|(at, sequence)| Self(Time(at), sequence)).ok_or("expected the cursor of an earlier page")
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::attempt;
    use super::*;

    #[test]
    fn pages_neither_repeat_nor_skip_while_attempts_are_added() {
        let pages = |event: Option<&str>| {
            let (mut query, mut pages) =
                (AttemptQuery { event: event.map(Into::into), limit: 3, cursor: None }, vec![]);
            for count in 9.. {
                let page = query.select((0..count).map(|number| attempt(number, "")).collect());
                pages.push(page.attempts.iter().map(|attempt| attempt.attempt).collect::<Vec<_>>());
                let Some(cursor) = page.cursor else { break };
                query.cursor = cursor.to_string().parse().ok();
            }
            pages
        };
        assert_eq!(pages(None), [[8, 7, 6], [5, 4, 3], [2, 1, 0]]);
        assert_eq!(pages(Some("e1")), [[7, 4, 1]]);
    }
}
