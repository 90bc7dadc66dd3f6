//! Finds the "sent mark": the column in which a poller (the user's present relay) marks the rows that it has sent.
//!
//! `waljet config detect` and `waljet init --backfill` derive from it an SQL condition for the rows that are still
//! unsent. The guess uses column names, types, defaults and sampled values.

use std::collections::BTreeSet;

use serde::Serialize;
use waljet_postgres::SampledColumn;
use waljet_postgres::sql::quote_literal;

use super::names::{self, TIMES, has_type, is_filled, is_one_of, named, texts};

/// Status values that mean "not sent yet" (`WAITING`), and "abandoned by the poller" (`GIVEN_UP`).
const WAITING: &str = "pending new created scheduled ready queued waiting unsent unpublished unprocessed notpublished";
const GIVEN_UP: &str = "dead deadletter deadlettered discarded cancelled canceled skipped";

/// Where the manual explains how to keep a poller for rows that are due later.
pub(crate) const SIDE_BY_SIDE: &str = "\"Run both side by side\" in docs/relay/migrate-from-a-poller.md";

/// How a poller distinguishes sent rows from unsent ones.
#[derive(Debug, Serialize)]
pub struct SentMark {
    /// The column.
    pub column: String,
    /// The SQL condition for unsent rows; `None` if the sampled values do not reveal it.
    pub unsent: Option<String>,
    /// An additional status column, which the poller may read instead.
    pub status: Option<String>,
}

/// Finds the sent marker. Prefers a timestamp or a flag to a status, which can have values that the sample lacks.
pub(crate) fn find(columns: &[SampledColumn]) -> Option<SentMark> {
    let status = named(columns, names::STATUS).find(|column| has_type(column, "text int2 int4 int8 bool"));
    let (column, unsent) = match timestamp_or_flag(columns, status) {
        Some(column) => (column, unset_condition(column)),
        None => status.map(|status| (status, waiting_condition(status)))?,
    };
    let other_status = status.map(|status| status.name.clone()).filter(|name| *name != column.name);
    Some(SentMark { column: column.name.clone(), unsent, status: other_status })
}

/// Finds a column such as `sent_at` or `is_published`, which is unset in a new row, and which the poller sets.
fn timestamp_or_flag<'a>(columns: &'a [SampledColumn], status: Option<&SampledColumn>) -> Option<&'a SampledColumn> {
    let has_values = |column: &SampledColumn| texts(column).next().is_some();
    let status_shows_progress = status.is_some_and(|status| texts(status).any(|value| !is_one_of(value, WAITING)));
    let has_marked_rows = status_shows_progress
        || named(columns, names::SENT).any(|column| has_values(column) && unset_condition(column).is_some());

    // `enqueued_at` can be the insert time or the sent mark. It is the mark if some rows lack it, or if another column
    // has the insert time and there is no status column.
    let has_creation_time = named(columns, names::CREATED_AT).any(|column| !is_one_of(&column.name, names::ENQUEUED));
    let enqueued =
        named(columns, names::ENQUEUED).filter(|column| !is_filled(column) || (has_creation_time && status.is_none()));

    named(columns, names::SENT)
        .chain(enqueued)
        // If the poller has evidently marked rows, it does not use a column that is empty in all rows.
        .filter(|column| !has_marked_rows || has_values(column))
        .find(|column| unset_condition(column).is_some())
}

/// Returns the column with a time before which a poller would not send a row.
pub(super) fn due_at(columns: &[SampledColumn]) -> Option<String> {
    due_times(columns).next().map(|column| column.name.clone())
}

/// Returns all columns with a due time. A table can have one for scheduled events and another one for retries.
pub(crate) fn due_times(columns: &[SampledColumn]) -> impl Iterator<Item = &SampledColumn> {
    named(columns, names::DUE_AT).filter(|column| has_type(column, TIMES))
}

/// Returns the SQL condition for a flag or timestamp that is not set yet. `None` if new rows have a value already.
fn unset_condition(column: &SampledColumn) -> Option<String> {
    let name = &column.sql_name;
    match column.type_name.as_str() {
        "bool" => Some(format!("{name} IS NOT TRUE")),
        "int2" | "int4" | "int8" => Some(format!("coalesce({name}, 0) = 0")),
        _ => {
            let begins_empty = column.is_nullable && column.default.as_ref().is_none_or(|sql| sql.starts_with("NULL"));
            begins_empty.then(|| format!("{name} IS NULL"))
        }
    }
}

/// Returns the SQL condition for the status values of unsent rows, if the sample or the default reveals them.
fn waiting_condition(status: &SampledColumn) -> Option<String> {
    let name = &status.sql_name;
    let values: BTreeSet<_> = texts(status).collect();
    // The sampled values that are among `words`, as SQL literals.
    let literals = |words| values.iter().filter(move |value| is_one_of(value, words)).map(|value| quote_literal(value));
    let condition = if literals(names::SENT).next().is_some() {
        // Select by exclusion, so that rows which the poller has claimed or would retry count as unsent.
        let ended: Vec<_> = literals(names::SENT).chain(literals(GIVEN_UP)).collect();
        format!("{name} NOT IN ({})", ended.join(", "))
    } else {
        let initial = default_word(status).map(quote_literal).or_else(|| literals(WAITING).next())?;
        // If the sample has any other value, it is unknown whether that means "sent" or "waits for a retry".
        if status.type_name != "bool" && values.iter().any(|value| quote_literal(value) != initial) {
            return None;
        }
        format!("{name} = {initial}")
    };
    let begins_empty = status.is_nullable && status.default.is_none();
    Some(if begins_empty { format!("{condition} OR {name} IS NULL") } else { condition })
}

/// Returns a column's default, such as `new` for `'new'::text`. The user will paste it into a condition and run that
/// with their own privileges, so only a plain word is accepted, never an SQL expression.
fn default_word(column: &SampledColumn) -> Option<&str> {
    let word = column.default.as_ref()?.split("::").next()?.trim_matches('\'');
    (word != "NULL" && word.chars().all(|c| c.is_alphanumeric() || c == '_')).then_some(word)
}
