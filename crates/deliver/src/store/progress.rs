//! How far the targets are: all together, and each with one event. A success leaves no row, so it follows from the
//! positions.

use std::collections::HashMap;

use serde::Deserialize;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_postgres::consumers::{EventProgress, OpenRow};
use waljet_postgres::sql::quote_literal;
use waljet_stream::Event;

use super::{TargetRow, TargetStatus, Targets};
use crate::options::Options;
use crate::rules::{Reason, Time};

/// The sums over all targets.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Totals {
    /// The events that they have accepted.
    pub delivered: u64,
    /// The events that wait.
    pub waiting: u64,
}

#[derive(Deserialize)]
struct Row {
    target: i64,
    /// It has finished its events up to this sequence, except those with a row.
    position: u64,
    number: Option<u64>,
    state: Option<String>,
    attempts: Option<u32>,
    due: Option<Time>,
    reason: Option<Reason>,
    status: Option<u16>,
    behind: Option<String>,
}

impl TargetStatus {
    /// Returns whether a request has failed since its oldest waiting event was stored.
    #[must_use]
    pub fn is_retrying(&self) -> bool {
        self.waiting > 0 && self.waiting_since.is_some_and(|since| self.last_failure_at >= Some(since))
    }
}

impl Targets {
    /// Reads the sums.
    pub async fn totals(&self) -> Result<Totals, Fault> {
        let query = "SELECT coalesce(sum(delivered), 0) AS delivered, coalesce(sum(waiting), 0) AS waiting
            FROM waljet.target_status";
        Ok(self.0.select("read the targets", query).await?.pop().unwrap_or_default())
    }

    /// Reads at most `count` targets whose name, tenant or host contains a text. Those that fail come first.
    pub async fn search(&self, text: &str, count: usize) -> Result<Vec<(TargetRow, TargetStatus)>, Fault> {
        // Not the whole URL: its path may have a secret, which a search would reveal letter by letter.
        let first = format!(
            "ARRAY(SELECT name::text FROM waljet.target_status s JOIN waljet.target USING (name)
                WHERE strpos(lower(concat_ws(' ', name, s.tenant_id, substring(url, '://(?:[^/]*@)?([^/?#]*)'))),
                    lower({})) > 0
                ORDER BY dead_letters = 0 AND state IN ('healthy', 'paused') AND pause_cause IS NULL,
                    waiting = 0, waiting_since, name
                LIMIT {count})",
            quote_literal(text)
        );
        let names: Vec<String> =
            self.0.rows("search the targets", &format!("SELECT to_json({first})")).await?.pop().unwrap_or_default();
        let list = names.iter().map(|name| quote_literal(name)).collect::<Vec<_>>().join(", ");
        let mut found = self.read(&format!("name = ANY (ARRAY[{list}]::text[])")).await?;
        found.sort_by_key(|(row, _)| names.iter().position(|name| *name == row.name));
        Ok(found)
    }

    /// Reads the targets that want an event, and how far each is with it.
    pub async fn progress(
        &self,
        options: &Options,
        event: &Event,
        sequence: u64,
        stored_at: Timestamp,
    ) -> Result<Vec<(TargetRow, TargetStatus, EventProgress)>, Fault> {
        let query = format!(
            "SELECT t.id AS target, e.number, e.state, e.attempts, e.due, e.reason, e.status,
                least(coalesce(d.head, 0), (coalesce(s.behind #> '{{resend,others}}', s.behind) ->> 'after')::bigint,
                    CASE WHEN s.target IS NULL THEN 0 END) AS position,
                (SELECT event_id FROM waljet.target_event WHERE target = t.id AND key = e.key AND sequence < e.sequence
                    AND state <> 'discarded' AND e.state = 'waiting' ORDER BY sequence LIMIT 1) AS behind
            FROM waljet.target t LEFT JOIN waljet.delivery d ON true LEFT JOIN waljet.target_state s ON s.target = t.id
                LEFT JOIN waljet.target_event e ON e.target = t.id AND e.sequence = {sequence}
            ORDER BY e.number"
        );
        let rows = self.0.select::<Row>("look for the event", &query).await?;
        let mut rows: HashMap<i64, Row> = rows.into_iter().map(|row| (row.target, row)).collect();
        let mut wanting = Vec::new();
        let each = |target: TargetRow, status| {
            let target = target.with(options);
            let progress = rows.remove(&target.id).map_or(EventProgress::Ahead, |row| row.progress(sequence));
            if matches!(progress, EventProgress::Open(_)) || target.takes(event, Time(stored_at.0)) {
                wanting.push((target, status, progress));
            }
        };
        self.each(each).await?;
        Ok(wanting)
    }
}

impl Row {
    fn progress(self, sequence: u64) -> EventProgress {
        let Some((number, state)) = self.number.zip(self.state) else {
            return if sequence <= self.position { EventProgress::Done } else { EventProgress::Ahead };
        };
        EventProgress::Open(OpenRow {
            number,
            is_dead: state == "dead",
            is_discarded: state == "discarded",
            is_postponed: false,
            attempts: self.attempts.unwrap_or_default(),
            error: self.reason.map(|reason| reason.explain(self.status)),
            due: self.due.map(|due| Timestamp(due.0)),
            behind: self.behind,
        })
    }
}
