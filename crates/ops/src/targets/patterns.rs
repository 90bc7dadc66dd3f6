//! Reports a webhook target with a type pattern that matches no event. It has no backlog, so it looks healthy.

use waljet_deliver::TargetRow;

use crate::problem::{Condition, Problem, SystemPart};

/// Returns the problem of a target's types, if it has one.
pub(crate) fn of_patterns(row: &TargetRow) -> Option<Problem> {
    let (pattern, why) = row.suspect_pattern()?;
    let what = format!("its type {pattern:?} {why}, so it probably misses events");
    // Select the row by id, because the name would need SQL quoting.
    let hint = format!("{}: UPDATE waljet.target SET events = '{{TYPE,TYPE}}' WHERE id = {}", why.hint(), row.id);
    Some(Problem::new(SystemPart::Target, &row.name, Condition::Attention, "wrong type", what).hint(hint))
}
