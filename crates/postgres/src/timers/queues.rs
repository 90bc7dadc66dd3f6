//! SQL fragments that find the due rows of `waljet.timer`, the table of events that are published later.
//!
//! The column `retry_at` also encodes a timer's state, and so which column has the time of its next attempt:
//!
//! | `retry_at` | state | next attempt |
//! | --- | --- | --- |
//! | NULL | waits for its first attempt | `due_at` |
//! | before `PAUSED` | the outbox has rejected it, with the error in `refusal` | `retry_at` |
//! | `PAUSED` | paused | none |
//! | `REPEATS`, which is after `PAUSED` | repeats | `repeat_at` |
//!
//! Each of the three time columns has its own index, so a query searches them separately and combines the results.
//! Searches begin at `FLOOR`, a time before which no timer is expected.

use super::floor::FLOOR;

/// The value of `retry_at` in a paused timer. The table rejects `infinity`.
pub(super) const PAUSED: &str = "'9999-01-01 00:00+00'";

/// The value of `retry_at` in a repeating timer that is not paused.
pub(super) const REPEATS: &str = "'9999-06-01 00:00+00'";

/// The type and tenant of the timer `t`, as one text.
pub(super) const KIND: &str = "ROW(t.aggregate_type, t.event_type, t.tenant_id)::text";

/// A subset of the timers, which one index orders by the time of their next attempt.
struct TimerQueue {
    /// The SQL condition for the subset.
    condition: String,
    /// The column with the time of the next attempt.
    time: &'static str,
}

/// Returns an SQL expression for the time at which the next timer is due or tried again, or `infinity`. It looks
/// only one minute ahead, because beyond that it might have to skip any number of cancelled timers in an index.
pub(super) fn next_try() -> String {
    let queues = [
        TimerQueue { condition: "retry_at IS NULL".to_owned(), time: "due_at" },
        TimerQueue { condition: "retry_at IS NOT NULL".to_owned(), time: "retry_at" },
        repeating("true"),
    ];
    let first = |TimerQueue { condition, time }: &TimerQueue| {
        format!(
            "(SELECT {time} FROM waljet.timer WHERE {condition} \
             AND {time} BETWEEN {FLOOR} AND now() + interval '1 min' ORDER BY 1 LIMIT 1)"
        )
    };
    format!("least({}, 'infinity')", queues.iter().map(first).collect::<Vec<_>>().join(", "))
}

/// Returns a query for the first `limit` timers `t` of each index that are due, were not rejected, and match
/// `condition`. `lock` is a locking clause such as `FOR UPDATE`, or empty.
pub(super) fn untried(condition: &str, limit: &str, lock: &str) -> String {
    let single = TimerQueue { condition: "retry_at IS NULL".to_owned(), time: "due_at" };
    let first = |TimerQueue { condition: own, time }| {
        format!(
            "SELECT * FROM (SELECT id, due_at, set_at FROM waljet.timer t WHERE {own} \
             AND {time} BETWEEN {FLOOR} AND now() AND {condition} ORDER BY {time}, set_at LIMIT {limit} {lock}) first"
        )
    };
    [single, repeating("refusal IS NULL")].map(first).join(" UNION ALL ")
}

/// Like [`untried`], for rejected timers whose next attempt is before `until`.
pub(super) fn refused(until: &str, limit: &str, lock: &str) -> String {
    let single = TimerQueue { condition: format!("retry_at < {PAUSED} AND due_at <= {until}"), time: "retry_at" };
    let first = |TimerQueue { condition, time }| {
        format!(
            "SELECT * FROM (SELECT id, due_at, set_at FROM waljet.timer WHERE {condition} \
             AND {time} BETWEEN {FLOOR} AND {until} ORDER BY {time} LIMIT {limit} {lock}) first"
        )
    };
    [single, repeating("refusal IS NOT NULL")].map(first).join(" UNION ALL ")
}

/// Returns the repeating timers that meet a condition.
fn repeating(condition: &str) -> TimerQueue {
    TimerQueue { condition: format!("retry_at > {PAUSED} AND {condition}"), time: "repeat_at" }
}
