//! SQL fragments for `waljet.timer`, the table of events that are published later. They depend on the table's *layout*,
//! because a relay must also work before the schema upgrade that adds repeating timers.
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

/// The value of `retry_at` in a repeating timer that is not paused. It hides the timer from a relay of 0.3.0.
const REPEATS: &str = "'9999-06-01 00:00+00'";

/// The type and tenant of the timer `t`, as one text.
pub(super) const KIND: &str = "ROW(t.aggregate_type, t.event_type, t.tenant_id)::text";

/// Which columns `waljet.timer` has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// The columns of schema versions 1 and 2.
    Single,
    /// The earlier columns, and the columns for repeating timers.
    Repeating,
}

/// A subset of the timers, which one index orders by the time of their next attempt.
struct TimerQueue {
    /// The SQL condition for the subset.
    condition: String,
    /// The column with the time of the next attempt.
    time: &'static str,
}

impl Layout {
    /// Returns an SQL expression for the time at which the next timer is due or tried again, or `infinity`. It looks
    /// only one minute ahead, because beyond that it might have to skip any number of cancelled timers in an index.
    pub(super) fn next_try(self) -> String {
        let mut queues = vec![
            TimerQueue { condition: "retry_at IS NULL".to_owned(), time: "due_at" },
            TimerQueue { condition: "retry_at IS NOT NULL".to_owned(), time: "retry_at" },
        ];
        queues.extend(self.repeating("true"));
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
    pub(super) fn untried(self, condition: &str, limit: &str, lock: &str) -> String {
        let single = TimerQueue { condition: "retry_at IS NULL".to_owned(), time: "due_at" };
        let first = |TimerQueue { condition: own, time }| {
            format!(
                "SELECT * FROM (SELECT id, due_at, set_at FROM waljet.timer t WHERE {own} \
                 AND {time} BETWEEN {FLOOR} AND now() AND {condition} ORDER BY {time}, set_at LIMIT {limit} {lock}) first"
            )
        };
        [single].into_iter().chain(self.repeating("refusal IS NULL")).map(first).collect::<Vec<_>>().join(" UNION ALL ")
    }

    /// Like [`Self::untried`], for rejected timers whose next attempt is before `until`.
    pub(super) fn refused(self, until: &str, limit: &str, lock: &str) -> String {
        let single = TimerQueue { condition: format!("retry_at < {PAUSED} AND due_at <= {until}"), time: "retry_at" };
        let first = |TimerQueue { condition, time }| {
            format!(
                "SELECT * FROM (SELECT id, due_at, set_at FROM waljet.timer WHERE {condition} \
                 AND {time} BETWEEN {FLOOR} AND {until} ORDER BY {time} LIMIT {limit} {lock}) first"
            )
        };
        let queues = [single].into_iter().chain(self.repeating("refusal IS NOT NULL"));
        queues.map(first).collect::<Vec<_>>().join(" UNION ALL ")
    }

    /// Returns the statement that fires the timers in the PL/pgSQL variable `ids`, and returns their rows.
    pub(super) fn take(self) -> &'static str {
        match self {
            Self::Single => "DELETE FROM waljet.timer WHERE id = ANY (ids) RETURNING *",
            Self::Repeating => "SELECT * FROM waljet.take_timers(ids, now())",
        }
    }

    /// Returns the `SET` list that postpones a timer until the time in the PL/pgSQL variable `next_try`.
    pub(super) fn postpone(self) -> &'static str {
        match self {
            Self::Single => "retry_at = next_try",
            Self::Repeating => {
                "retry_at = CASE WHEN every IS NULL THEN next_try ELSE retry_at END, \
                 repeat_at = CASE WHEN every IS NOT NULL THEN next_try END"
            }
        }
    }

    /// Returns the value of `retry_at` in a timer whose pause has ended.
    pub(super) fn resumed(self) -> String {
        match self {
            Self::Single => "NULL".to_owned(),
            Self::Repeating => format!("CASE WHEN every IS NOT NULL THEN timestamptz {REPEATS} END"),
        }
    }

    /// Returns the columns `every` and `zone`.
    pub(super) fn schedule(self) -> &'static str {
        match self {
            Self::Single => "NULL AS every, NULL AS zone",
            Self::Repeating => "every, zone",
        }
    }

    /// Returns the repeating timers that meet a condition, or `None` if the table cannot have any.
    fn repeating(self, condition: &str) -> Option<TimerQueue> {
        let condition = format!("retry_at > {PAUSED} AND {condition}");
        (self == Self::Repeating).then_some(TimerQueue { condition, time: "repeat_at" })
    }
}
