//! Stores the last failed attempts of an event as JSON lines in the `history` column of `waljet.consumer_event`.
//!
//! The column also has a line for each decision of an operator.

use serde::{Deserialize, Serialize};
use waljet_event::Timestamp;
use waljet_event::headers::commit_time;

use crate::rules::{AttemptHistory, KEPT_ATTEMPTS};

/// **Stored data**: the prefix that distinguishes the line of a failed attempt from all other lines.
const LINE_PREFIX: &str = r#"{"attempt":"#;

/// The history line of one failed attempt. Other versions read it, so fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredTry {
    /// The attempt number that the handler was given. This must be the first field.
    pub attempt: u32,
    /// When the attempt failed: RFC 3339, UTC.
    pub at: String,
    /// The error.
    pub error: String,
    /// The stack trace, which only the last attempt keeps. This must be the last field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stack: Option<String>,
}

impl StoredTry {
    /// Returns whether a history line describes a failed attempt rather than an operator's decision.
    pub fn is_line(line: &str) -> bool {
        line.starts_with(LINE_PREFIX)
    }

    /// Parses the failed attempts in a history, oldest first.
    pub fn among(history: &str) -> Vec<Self> {
        history.lines().filter(|line| Self::is_line(line)).filter_map(|line| serde_json::from_str(line).ok()).collect()
    }
}

/// Formats failed attempts as history lines.
pub(super) fn lines(AttemptHistory { entries, stack, epoch }: &AttemptHistory) -> String {
    let mut text = String::new();
    for (index, one) in entries.iter().enumerate() {
        let line = StoredTry {
            attempt: one.attempt,
            at: commit_time(Timestamp(epoch.0 + one.at.as_micros() as i64)).unwrap_or_default(),
            error: one.reason.clone(),
            stack: stack.clone().filter(|_| index + 1 == entries.len()),
        };
        // Serializing strings and numbers cannot fail.
        text += &serde_json::to_string(&line).unwrap_or_default();
        text.push('\n');
    }
    text
}

/// Returns an SQL expression that trims a history: it drops the older attempts, and all stack traces but the last.
///
/// The subquery splits the history into lines, and numbers the lines of attempts from the newest one, which has
/// `from_end = 1`. The outer query joins the lines again. It keeps all decisions of operators.
///
/// The column has the type `bytea`. The format `escape` converts it to text in a database of any encoding, and leaves
/// line breaks and quotation marks as they are.
pub(super) fn shortened(history: &str) -> String {
    format!(
        r#"(SELECT decode(string_agg(CASE WHEN is_try AND from_end > 1
                THEN regexp_replace(line, ',"stack":.*', '}}') ELSE line END || chr(10), '' ORDER BY place), 'escape')
            FROM (
                SELECT line, place, is_try, count(*) FILTER (WHERE is_try) OVER (ORDER BY place DESC) AS from_end
                FROM unnest(string_to_array(encode({history}, 'escape'), chr(10))) WITH ORDINALITY kept (line, place),
                    starts_with(line, '{LINE_PREFIX}') AS is_try
                WHERE line <> ''
            ) numbered WHERE NOT is_try OR from_end <= {KEPT_ATTEMPTS})"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::Time;

    #[test]
    fn tries_are_read_back_from_among_the_decisions_of_operators() {
        let mut kept = AttemptHistory::default();
        kept.add(1, Time::ZERO, "first\nline", Some("a.py"));
        kept.add(2, Time::from_secs(61), "second", Some("b.py\nc.py"));
        let history = format!("{{\"at\":\"\",\"by\":\"anna\",\"did\":\"retry\"}}\n{}", lines(&kept));
        let read = StoredTry::among(&history);
        let found: Vec<_> = read.iter().map(|one| (one.attempt, &*one.error, one.stack.as_deref())).collect();
        assert_eq!(found, [(1, "first\nline", None), (2, "second", Some("b.py\nc.py"))]);
        assert_eq!(read[1].at, "2000-01-01T00:01:01.000000Z");
    }
}
