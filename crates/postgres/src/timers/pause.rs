//! The pause of the timers that a copy has got from its original.
//!
//! A paused timer is one whose next try never comes. So no relay moves it, and the relay's queries need no further
//! condition. `waljet.schedule` ends the pause of a timer that it replaces, since that is a new timer.

use std::time::Duration;

use waljet_fault::Fault;

use super::Timers;
use crate::connect::control::parsed;
use crate::sql::quote_literal;

/// The value of `retry_at` in a paused timer. The table refuses `infinity`.
pub(super) const PAUSED: &str = "'9999-01-01 00:00+00'";

/// How long resuming may take. There can be millions of timers.
const LIMIT: Duration = Duration::from_secs(3600);

/// Returns the statement that pauses all timers that exist.
pub(crate) fn pause_all() -> String {
    format!("UPDATE waljet.timer SET retry_at = {PAUSED}, refusal = NULL;")
}

impl Timers {
    /// Ends the pause of the timers whose type matches a pattern, and returns their number.
    pub async fn resume(&self, pattern: &str) -> Result<u64, Fault> {
        let sql = format!(
            "SET LOCAL statement_timeout = 0;
            WITH resumed AS (UPDATE waljet.timer SET retry_at = NULL
                WHERE retry_at = {PAUSED} AND aggregate_type || '.' || event_type LIKE {} RETURNING 1)
            SELECT count(*) FROM resumed",
            quote_literal(&for_like(pattern))
        );
        let rows = self.control.rows_within("resume the timers", &sql, LIMIT).await?;
        parsed(rows.first().ok_or_else(|| crate::error::protocol("it sent no count of resumed timers"))?, "count")
    }
}

/// Writes a pattern of types for `LIKE`.
fn for_like(pattern: &str) -> String {
    pattern.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_").replace('*', "%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_star_stands_for_other_characters() {
        assert_eq!(for_like(r"a_b%\.*"), r"a\_b\%\\.%");
    }
}
