//! Retries and discards the dead letters of targets (webhook endpoints). Each decision updates the event's row and adds
//! a row to `waljet.target_change`, on which the deliverer acts within a second, or at its next start.

use waljet_event::pasted;
use waljet_fault::Fault;
use waljet_pipeline::dead_letter::{Decision, HistoryEntry};
use waljet_postgres::sql::{bytea, quote_literal};

use super::lock_wait::LockWait;
use super::rows::{PAGE, TargetRow};
use super::targets::TargetStore;
use crate::message::{MAX_STORED_TEXT_BYTES, short};
use crate::rules::Sequence;

/// Each method fails with any fault of the connection or of its statement.
impl TargetStore {
    /// Retries or discards an event. `false` if its state does not allow that any more.
    pub async fn decide(&self, number: u64, decision: Decision, entry: &HistoryEntry) -> Result<bool, Fault> {
        let allowed = match decision {
            Decision::Retry => "state = 'dead'",
            Decision::Discard => "state <> 'discarded'",
        };
        let sql = format!(
            "WITH decided AS (
                UPDATE waljet.target_event SET {} WHERE number = {number} AND {allowed} RETURNING target, sequence)
            INSERT INTO waljet.target_change (target, kind, sequence)
            SELECT target, '{}', sequence FROM decided RETURNING 1",
            assignments(decision, entry),
            decision.name()
        );
        self.0.run(&format!("{} dead letter {number}", decision.name()), &sql).await
    }

    /// Retries or discards the dead letters of a target, or only that of one event. Returns their number.
    ///
    /// It changes one page at a time, so that others can use the connection in between.
    pub async fn decide_dead(
        &self,
        TargetRow { id, name, .. }: &TargetRow,
        event_id: Option<&str>,
        (decision, entry): (Decision, &HistoryEntry),
    ) -> Result<u64, Fault> {
        let verb = decision.name();
        let which = event_id.map_or_else(|| "true".to_owned(), has_id);
        let context = format!("{verb} the dead letters of target {name:?}");
        let lock_wait = LockWait::begin();
        let (mut count, mut after) = (0, Sequence::MIN + 1);
        loop {
            // `page` selects the next dead letters, and `locked` locks those that no other transaction has locked.
            // `decided` changes them only if the whole page was locked, so that the events keep their order.
            // `announced` tells the deliverer about each change.
            let sql = format!(
                "WITH page AS (
                    SELECT number FROM waljet.target_event
                    WHERE target = {id} AND sequence > {after} AND state = 'dead' AND {which}
                    ORDER BY sequence LIMIT {PAGE}),
                locked AS (
                    SELECT number FROM waljet.target_event WHERE number IN (TABLE page) AND state = 'dead'
                    FOR NO KEY UPDATE SKIP LOCKED),
                decided AS (
                    UPDATE waljet.target_event SET {} WHERE number IN (TABLE locked)
                        AND (SELECT count(*) FROM locked) = (SELECT count(*) FROM page) RETURNING sequence),
                announced AS (
                    INSERT INTO waljet.target_change (target, kind, sequence)
                    SELECT {id}, '{verb}', sequence FROM decided ORDER BY sequence)
                SELECT json_build_array((SELECT count(*) FROM page), max(sequence)) FROM decided",
                assignments(decision, entry)
            );
            // The result is the size of the page and its last decided sequence, which is null if a row was locked.
            match self.0.rows::<(u64, Option<Sequence>)>(&context, &sql).await?.pop() {
                Some((decided, Some(last))) => {
                    count += decided;
                    after = last;
                }
                Some((1.., None)) => lock_wait.wait(&context).await?,
                Some((0, None)) | None => return Ok(count),
            }
        }
    }
}

fn assignments(decision: Decision, entry: &HistoryEntry) -> String {
    let change = match decision {
        Decision::Retry => "state = 'retry', crashes = 0",
        Decision::Discard => "state = 'discarded', payload = NULL",
    };
    format!("{change}, {}", noted(entry))
}

/// Returns the assignments that append `entry` to the history. It is stored as bytes, since the encoding of the
/// database may lack characters.
pub(super) fn noted(entry: &HistoryEntry) -> String {
    format!("changed_at = now(), history = history || {}", bytea(format!("{}\n", entry.to_json()).as_bytes()))
}

/// The maximum length of one encoded character: four bytes of UTF-8, each written as `%XX`.
const MAX_ENCODED_CHAR_BYTES: usize = 12;

/// Returns the SQL condition for the row of an event. `event_id` is either the full id, or the shortened or encoded
/// form that the commands and `waljet.target_delivery` show.
pub(super) fn has_id(event_id: &str) -> String {
    let stored = short(event_id);
    let is_plain = event_id.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ');
    let whole = quote_literal(&stored);
    // A long id is stored truncated, perhaps in the middle of an encoded character, and is shown without that partial
    // character. So the shown id may be only a prefix of the stored one.
    if stored.len() + MAX_ENCODED_CHAR_BYTES > MAX_STORED_TEXT_BYTES && !is_plain {
        return format!(
            "(event_id = {whole} OR length(event_id) = {MAX_STORED_TEXT_BYTES} AND starts_with(event_id, {whole}))"
        );
    }
    let as_given = quote_literal(if is_plain { event_id } else { &stored });
    // A pasted id may differ from the stored one in case. The first spelling is the id as given.
    let other_cases = pasted::spellings(event_id).into_iter().skip(1).filter(|_| is_plain);
    let others: String = other_cases.map(|spelling| format!(", {}", quote_literal(&spelling))).collect();
    format!("event_id IN ({whole}, {as_given}{others})")
}
