//! Pauses and resumes the timers that a copy of a database has inherited from its original.
//!
//! A paused timer has its next attempt in the far future. So no relay moves it, and the relay's queries need no extra
//! condition. `waljet.schedule` unpauses a timer that it replaces, since the result is a new timer.

use std::time::Duration;

use waljet_fault::Fault;

use super::Timers;
use super::list::has_type;
use super::queues::{PAUSED, REPEATS};
use crate::connect::row::parsed;

/// How long resuming may take. There can be millions of timers.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3600);

/// Returns the statement that pauses all timers that exist.
pub(crate) fn pause_all() -> String {
    format!("UPDATE waljet.timer SET retry_at = {PAUSED}, refusal = NULL;")
}

impl Timers {
    /// Ends the pause of the timers whose type matches a pattern, and returns their number.
    pub async fn resume(&self, pattern: &str) -> Result<u64, Fault> {
        self.require_schema().await?;
        let sql = format!(
            "SET LOCAL statement_timeout = 0;
            WITH resumed AS (UPDATE waljet.timer SET retry_at = CASE WHEN every IS NOT NULL THEN timestamptz {REPEATS} END
                WHERE retry_at = {PAUSED} AND {} RETURNING 1)
            SELECT count(*) FROM resumed",
            has_type(pattern)
        );
        let control = self.acquire().await?;
        let rows = control.rows_within("resume the timers", &sql, RESUME_TIMEOUT).await?;
        control.keep_open();
        parsed(rows.first().ok_or_else(|| crate::error::protocol("it sent no count of resumed timers"))?, "count")
    }
}
