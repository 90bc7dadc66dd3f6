//! Builds the SQL statements for each `JournalChange`. In all functions, `slot` is the journal's name as a literal.
//!
//! The journal is the relay's index of published events, from which a *refill* rebuilds a lost stream. It has one row
//! of metadata (`waljet.journal`), and pages of entries (`waljet.journal_page`). The main columns of that row:
//!
//! - `floor`: the first sequence that a refill stores again.
//! - `deleted`, `missing`, `holes`: the sequences that a refill leaves empty, that have no page, and that NATS has
//!   lost. They are multiranges, for which `+` is the union, `-` the difference and `*` the intersection.
//! - `copies`: JSON that maps each replay to the sequences of the old events that it has published again.
//! - `plan`: entries that were recorded before their messages were sent.
//! - `given_up`: a JSON array with a note for each gap (a possible loss of events) that an operator has accepted.
//! - `settled_to`: the sequence up to which a catch-up (a repair from the outbox table) needs no pages.

use std::ops::RangeInclusive;

use serde_json::json;
use waljet_pipeline::journal::{Head, JournalChange, JournalPage};

use super::{RECORD_SUFFIX, of_record, time};
use crate::accepted_gaps::add_given_up;
use crate::sql::{bytea, quote_literal};

/// Returns the statements of a change, which must run in one transaction.
pub(super) fn statements(slot: &str, change: &JournalChange) -> Vec<String> {
    let set = |columns: String| update(slot, &columns);
    let set_plan = |plan: &Option<JournalPage>| {
        set(format!("plan = {}", plan.as_ref().map_or_else(|| "NULL".to_owned(), |plan| bytea(&plan.to_plan()))))
    };
    let add_deleted = |ranges: &[_]| set(format!("deleted = deleted + {}", multirange(ranges)));
    let remove_pages = format!("DELETE FROM waljet.journal_page WHERE slot = {slot}");
    match change {
        JournalChange::Begin(head) => {
            let Head { stream, created, history, floor, is_record_only, .. } = &**head;
            let quote = if *is_record_only { of_record } else { quote_literal };
            let (stream, created, history) = (quote(stream), quote(created), quote_literal(history));
            // Replace the row, but carry over the notes about accepted gaps.
            let replace = format!(
                "WITH old AS (DELETE FROM waljet.journal WHERE slot = {slot} RETURNING given_up) \
                 INSERT INTO waljet.journal (slot, stream, stream_created, history, floor, given_up) \
                 VALUES ({slot}, {stream}, {created}, {history}, {floor}, coalesce((TABLE old), '[]'))"
            );
            vec![remove_pages, replace]
        }
        JournalChange::Plan(plan) => vec![set_plan(plan)],
        JournalChange::RaiseFloor(floor, below) => {
            // Intersecting with `[floor,)` forgets the sequences below the new floor.
            let above = format!("'{{[{floor},)}}'");
            let columns = format!(
                "floor = {floor}, below_floor_at = {}, deleted = deleted * {above}, missing = missing * {above}",
                time(*below)
            );
            // Forget the copies below the floor, except for a run of consecutive copies that reaches up to the floor. A
            // reader that stopped just before that run needs it to see that only copies have expired, and no event.
            let all = "SELECT range_agg(one) FROM jsonb_each_text(copies), unnest(value::int8multirange) one";
            let first = format!("SELECT lower(run) FROM unnest(({all})) run WHERE run @> floor - 1");
            let kept = format!("int8range(coalesce(({first}), floor), NULL)");
            vec![format!("{} AND floor < {floor}", set(columns)), keep_copies(slot, &kept)]
        }
        JournalChange::Deleted(ranges) => vec![add_deleted(ranges)],
        JournalChange::Copies(copies) => {
            copies.iter().flat_map(|(replay, ranges)| [add_deleted(ranges), add_copies(slot, replay, ranges)]).collect()
        }
        JournalChange::GiveUp { gap, events, sequences } => {
            let mut statements = note_given_up(slot, gap, *events);
            statements.extend([add_deleted(sequences), set("holes = holes - deleted".to_owned())]);
            statements
        }
        JournalChange::Compact(page) => vec![compact(slot, page)],
        JournalChange::Continue(created, refilled_to) => {
            let created = quote_literal(created);
            vec![set(format!("stream_created = {created}, refilled_to = greatest(refilled_to, {refilled_to})"))]
        }
        JournalChange::Rename(stream) => vec![set(format!("stream = {}", quote_literal(stream)))],
        JournalChange::CutAfter(last, plan) => {
            let cut = set(format!("deleted = deleted * '{{(,{last}]}}'"));
            let cut_copies = keep_copies(slot, &format!("int8range(NULL, {last}, '(]')"));
            vec![set_plan(plan), cut, cut_copies, format!("{remove_pages} AND last_sequence > {last}")]
        }
        // Here and for `Republished`, `nullif` clears the checkpoint's gap only if it is still the repaired one.
        JournalChange::Refilled { created, closed_gap } => vec![format!(
            "UPDATE waljet.checkpoint SET stream_created = {}, gap = nullif(gap, {}) WHERE slot = {slot}",
            quote_literal(created),
            quote_literal(closed_gap.as_deref().unwrap_or_default())
        )],
        JournalChange::RecordOnly { stream, created, lost_from } => {
            // A record-only journal allows no refill, so its column `refilled_to` is reused for `lost_from`.
            let (stream, created, first) = (of_record(stream), of_record(created), lost_from.unwrap_or(0));
            let cleared = if lost_from.is_some() { "" } else { ", plan = NULL, servers = NULL" };
            vec![set(format!(
                "stream = {stream}, stream_created = {created}, refilled_to = {first}, holes = '{{}}'{cleared}"
            ))]
        }
        JournalChange::Index(floor) => {
            vec![index(slot, *floor), format!("{remove_pages} AND last_sequence >= {floor}")]
        }
        JournalChange::Republished { mark, closed_gap, servers } => {
            let event = mark.event.map_or_else(|| "NULL".to_owned(), |event| quote_literal(&event.to_string()));
            let checkpoint = format!(
                "UPDATE waljet.checkpoint SET stream = {}, stream_created = {}, stream_sequence = {}, \
                 stream_event = {event}, gap = nullif(gap, {}) WHERE slot = {slot}",
                quote_literal(&mark.stream),
                quote_literal(&mark.created),
                mark.last_sequence,
                quote_literal(closed_gap.as_deref().unwrap_or_default())
            );
            // The recorded ack floors are old sequences.
            let columns = "refilled_to = 0, plan = NULL, durable_consumers = NULL";
            vec![set(format!("{columns}, servers = {}", quote_literal(servers))), checkpoint]
        }
        JournalChange::Holes(servers, holes) => {
            vec![set(format!("servers = {}, holes = {}", quote_literal(servers), multirange(holes)))]
        }
        JournalChange::Settings(settings) => {
            vec![set(format!("stream_settings = {}", quote_literal(&json!(settings).to_string())))]
        }
        JournalChange::IdRules(rules) => vec![set(format!("id_rules = {}", quote_literal(&json!(rules).to_string())))],
        JournalChange::RowsGone(range) => {
            // Advance `settled_to` only if the range continues it without leaving out a sequence.
            let (first, last) = (range.start(), range.end());
            vec![format!("{} AND settled_to + 1 BETWEEN {first} AND {last}", set(format!("settled_to = {last}")))]
        }
        JournalChange::Boundary(Some(boundary)) => {
            let (json, last) = (quote_literal(&boundary.to_json()), boundary.settled_to);
            vec![set(format!("boundary = {json}, settled_to = greatest(settled_to, {last})"))]
        }
        JournalChange::Boundary(None) => vec![set("boundary = NULL, settled_to = 0".to_owned())],
    }
}

/// Removes the pages up to `last` that are below the floor and up to `settled_to`, so that neither a refill nor a
/// catch-up (a repair from the table) needs them.
pub(super) fn remove_settled(slot: &str, last: u64) -> String {
    // The lower bound is only for the planner. With just an upper bound of unknown value, it expects a third of the
    // pages to match, and may scan them all.
    format!(
        "DELETE FROM waljet.journal_page WHERE slot = {slot} AND last_sequence \
         BETWEEN (SELECT min(last_sequence) FROM waljet.journal_page WHERE slot = {slot}) \
         AND (SELECT least({last}, floor - 1, settled_to)::bigint FROM waljet.journal WHERE slot = {slot})"
    )
}

/// Returns the statement that makes the row of a record-only journal that of a normal one with this floor.
fn index(slot: &str, floor: u64) -> String {
    let [stream, created] = ["stream", "stream_created"].map(|name| format!("replace({name}, '{RECORD_SUFFIX}', '')"));
    let columns = format!(
        "stream = {stream}, stream_created = {created}, floor = {floor}, \
         below_floor_at = CASE WHEN floor = {floor} THEN below_floor_at END, \
         settled_to = least(settled_to, {floor} - 1), refilled_to = 0, plan = NULL, servers = NULL, \
         deleted = '{{}}', missing = '{{}}', holes = '{{}}', copies = '{{}}'"
    );
    update(slot, &columns)
}

/// Returns the statements that add a note for a gap unless the last one is about it, and then add to that note's count
/// of events. The JSON path `{-1,…}` selects the last note.
fn note_given_up(slot: &str, gap: &str, events: u64) -> Vec<String> {
    let is_new = format!("given_up #>> '{{-1,gave_up}}' IS DISTINCT FROM {}", quote_literal(gap));
    let sum = format!("to_jsonb(coalesce((given_up #>> '{{-1,events}}')::bigint, 0) + {events})");
    vec![
        format!("{} AND {is_new}", update(slot, &add_given_up(gap, Some(0), &time(None)))),
        update(slot, &format!("given_up = jsonb_set(given_up, '{{-1,events}}', {sum})")),
    ]
}

/// Returns the statement that adds the sequences of a replay's copies of events.
fn add_copies(slot: &str, replay: &str, ranges: &[RangeInclusive<u64>]) -> String {
    let replay = quote_literal(replay);
    let all = format!("coalesce(copies ->> {replay}, '{{}}')::int8multirange + {}", multirange(ranges));
    update(slot, &format!("copies = copies || jsonb_build_object({replay}, {all})"))
}

/// Returns the statement that limits the recorded copies to `range`, an SQL expression.
fn keep_copies(slot: &str, range: &str) -> String {
    let kept = format!(
        "copies = (SELECT coalesce(jsonb_object_agg(key, kept), '{{}}') FROM jsonb_each_text(copies), \
           LATERAL (SELECT value::int8multirange * int8multirange({range}) AS kept) cut WHERE NOT isempty(kept))"
    );
    format!("{} AND copies <> '{{}}'", update(slot, &kept))
}

/// Returns the statement that merges a range of pages into the last of them. It changes nothing if the last page has
/// been deleted or replaced meanwhile.
fn compact(slot: &str, page: &JournalPage) -> String {
    let (first, last) = (page.first(), page.last());
    let [oldest_row_at, stored_at] = [page.oldest_row_at, page.stored_at].map(time);
    format!(
        "WITH merged AS (UPDATE waljet.journal_page \
           SET first_sequence = {first}, oldest_row_at = {oldest_row_at}, stored_at = {stored_at}, entries = {} \
           WHERE slot = {slot} AND last_sequence = {last} AND first_sequence >= {first} \
             AND (stored_at = {stored_at}) IS NOT FALSE RETURNING 1) \
         DELETE FROM waljet.journal_page USING merged \
         WHERE slot = {slot} AND last_sequence >= {first} AND last_sequence < {last}",
        bytea(&page.bytes)
    )
}

fn update(slot: &str, columns: &str) -> String {
    format!("UPDATE waljet.journal SET {columns} WHERE slot = {slot}")
}

fn multirange(ranges: &[RangeInclusive<u64>]) -> String {
    let ranges: Vec<_> = ranges.iter().map(|range| format!("[{},{}]", range.start(), range.end())).collect();
    format!("'{{{}}}'", ranges.join(","))
}
