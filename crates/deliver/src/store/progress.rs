//! Queries for delivery progress: the totals of all targets (webhook endpoints), and each target's progress with given
//! events. A successful delivery leaves no row, so it is derived from the target's position in the stream.

use std::collections::HashMap;

use serde::Deserialize;
use waljet_event::{Timestamp, headers, pasted};
use waljet_fault::Fault;
use waljet_postgres::consumers::{EventProgress, OpenRow};
use waljet_postgres::sql::{array_literal, quote_literal};
use waljet_stream::{Event, StoredHead, StreamPosition};

use super::database::decoded;
use super::{TargetRow, TargetStatus, TargetStore};
use crate::message::{MAX_STORED_TEXT_BYTES, short};
use crate::mismatch::Mismatch;
use crate::options::DelivererOptions;
use crate::rules::{AfterDeadLetter, FailureReason, Ordering, Time};

/// The sums over all targets.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct DeliveryTotals {
    /// The number of events that targets have accepted.
    pub delivered: u64,
    /// The number of events that wait.
    pub waiting: u64,
    /// When the oldest waiting event was stored.
    pub waiting_since: Option<Time>,
}

/// What is saved about one target and the events that are looked for.
#[derive(Default, Deserialize)]
struct Saved {
    target: i64,
    /// The target has finished its events up to this sequence, except those that have a row.
    position: u64,
    /// The newest row comes first.
    rows: Vec<ProgressRow>,
}

#[derive(Deserialize)]
struct ProgressRow {
    number: u64,
    sequence: i64,
    event_id: Box<str>,
    state: String,
    attempts: u32,
    due: Option<Time>,
    reason: Option<FailureReason>,
    status: Option<u16>,
    /// The id and the copied head (subject and headers) of the event that this one waits for.
    behind: Option<(String, Option<String>)>,
}

impl TargetStatus {
    /// Returns whether a request has failed since the target's oldest waiting event was stored.
    #[must_use]
    pub fn is_retrying(&self) -> bool {
        self.waiting > 0 && self.waiting_since.is_some_and(|since| self.last_failure_at >= Some(since))
    }
}

impl TargetStore {
    /// Reads the sums.
    pub async fn totals(&self) -> Result<DeliveryTotals, Fault> {
        let query = "SELECT coalesce(sum(delivered), 0) AS delivered, coalesce(sum(waiting), 0) AS waiting,
                min(waiting_since) AS waiting_since
            FROM waljet.target_status";
        Ok(self.0.select_cached("read the targets", query).await?.pop().unwrap_or_default())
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
            self.0.cached("search the targets", &format!("SELECT to_json({first})")).await?.pop().unwrap_or_default();
        let list = array_literal(names.iter().map(|name| Some(name.as_str())));
        let mut found = self.read(&format!("name = ANY ({list}::text[])")).await?;
        found.sort_by_key(|(row, _)| names.iter().position(|name| *name == row.name));
        Ok(found)
    }

    /// Returns the event with this id, without its payload, if a target has a copy of it.
    pub async fn kept_event(&self, id: &str) -> Result<Option<Event>, Fault> {
        let ids: Vec<_> = pasted::spellings(id).iter().map(|id| short(id)).collect();
        let ids = array_literal(ids.iter().map(|id| Some(&**id)));
        let sql = format!(
            "SELECT to_json(encode(head, 'base64')) FROM waljet.target_event WHERE event_id = ANY ({ids}) AND head <> ''"
        );
        let heads: Vec<String> =
            if self.has_had_targets().await? { self.0.rows("look for the event", &sql).await? } else { Vec::new() };
        // Long ids are cut off in the column.
        let mut events = heads.iter().filter_map(|head| Some(StoredHead::parse(&decoded(head)).ok()?.with_payload("")));
        Ok(events.find(|event| pasted::is_id(id, event.original_id())))
    }

    /// Calls `each` for every target, with its progress for each of `events`, or the reason why an event does not
    /// match.
    ///
    /// An event that the stream has lost has no position, but may still have a row.
    pub async fn progress(
        &self,
        options: &DelivererOptions,
        events: &[(&Event, Option<StreamPosition>)],
        mut each: impl FnMut(TargetRow, TargetStatus, Vec<Result<EventProgress, Mismatch>>),
    ) -> Result<(), Fault> {
        let ids: Vec<_> = events.iter().map(|(event, _)| short(event.original_id())).collect();
        let id_list = array_literal(ids.iter().map(|id| Some(&**id)));
        let dead_letters_block = options.limits.after_dead_letter == AfterDeadLetter::Park;
        // One statement, so that rows and positions come from the same snapshot. It returns a `Saved` for each target:
        //
        // - `position` is how far the deliverer has read the stream (`d.head`), or less if the target is behind. It is
        //   0 for a target without a saved state.
        // - `rows` has the target's rows for the given event ids.
        // - `behind`, in each of these rows, is the earliest event of the same key that the row waits for. Repeats
        //   (resent events) wait only for repeats, and other events only for other events.
        let query = format!(
            "SELECT t.id AS target, coalesce(found.rows, '[]') AS rows,
                least(coalesce(d.head, 0), (coalesce(s.behind #> '{{resend,others}}', s.behind) ->> 'after')::bigint,
                    CASE WHEN s.target IS NULL THEN 0 END) AS position
            FROM waljet.target t LEFT JOIN waljet.delivery d ON true LEFT JOIN waljet.target_state s ON s.target = t.id
            LEFT JOIN (
                SELECT target, json_agg(e ORDER BY number DESC) AS rows FROM (
                    SELECT target, number, sequence, event_id, state, attempts, due, reason, status,
                        (SELECT json_build_array(event_id, encode(head, 'base64')) FROM waljet.target_event
                            WHERE target = e.target AND key = e.key AND sequence < e.sequence AND state <> 'discarded'
                                AND e.state = 'waiting' AND is_repeat = e.is_repeat
                                AND (state <> 'dead' OR {dead_letters_block} AND NOT is_repeat)
                            ORDER BY sequence LIMIT 1) AS behind
                    FROM waljet.target_event e WHERE event_id = ANY ({id_list}::text[])) e
                GROUP BY target) found ON found.target = t.id"
        );
        let saved = self.0.select::<Saved>("look for the events", &query).await?;
        let mut saved: HashMap<i64, Saved> = saved.into_iter().map(|saved| (saved.target, saved)).collect();
        // An event with a row is unfinished. Without one, it is done if the target's position has passed it.
        let report_target = |target: TargetRow, status| {
            let saved = saved.remove(&target.id).unwrap_or_default();
            let target = target.with(options);
            let progress = events.iter().zip(&ids).map(|(&(event, position), id)| {
                if let Some(row) = saved.row(id, position) {
                    return Ok(EventProgress::Open(row.open(target.options.order)));
                }
                let Some(StreamPosition { sequence, stored_at, .. }) = position else {
                    return Ok(EventProgress::Ahead);
                };
                let progress = if sequence <= saved.position { EventProgress::Done } else { EventProgress::Ahead };
                target.mismatch(event, Time(stored_at)).map_or(Ok(progress), Err)
            });
            let progress = progress.collect();
            each(target, status, progress);
        };
        self.each(report_target).await
    }
}

impl Saved {
    /// Finds the row of an event, preferably by id and sequence. The id alone is enough only if it was not truncated,
    /// since two long ids may begin the same way.
    fn row(&self, id: &str, position: Option<StreamPosition>) -> Option<&ProgressRow> {
        let sequence = position.map(|position| position.sequence.cast_signed());
        let mut rows = self.rows.iter().filter(|row| *row.event_id == *id);
        let is_whole = id.len() < MAX_STORED_TEXT_BYTES;
        rows.clone().find(|row| Some(row.sequence) == sequence).or_else(|| rows.next().filter(|_| is_whole))
    }
}

impl ProgressRow {
    fn open(&self, ordering: Ordering) -> OpenRow {
        let behind = self.behind.as_ref().filter(|_| ordering == Ordering::Aggregate);
        OpenRow {
            number: self.number,
            is_dead: self.state == "dead",
            is_discarded: self.state == "discarded",
            last_change: None,
            is_postponed: false,
            is_being_sent: self.state == "sending",
            attempts: self.reason.map_or(0, |_| self.attempts),
            error: self.reason.map(|reason| reason.explain(self.status)),
            due: self.due.map(|due| Timestamp(due.0)),
            behind: behind.map(|(id, head)| whole_id(id, head.as_deref())),
        }
    }
}

/// Returns the full event id from the copied head. The column has only the beginning of a long id, with which no
/// command would find the event.
fn whole_id(column: &str, head: Option<&str>) -> String {
    let head = head.and_then(|head| StoredHead::parse(&decoded(head)).ok());
    head.map_or_else(|| headers::decoded_start(column).into(), |head| head.with_payload("").original_id().to_owned())
}
