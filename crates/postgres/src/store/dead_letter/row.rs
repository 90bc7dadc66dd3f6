//! Converts dead letters (events that the relay could not publish) to rows of `waljet.dead_letter` and back.
//!
//! Texts are sent as bytes with their encoding, so that no database changes them.

use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use waljet_event::{History, Lsn, Position, Timestamp};
use waljet_pipeline::RawEvent;
use waljet_pipeline::dead_letter::{DeadLetter, DeadLetterState, OpenDeadLetter};

/// The columns of an event that are text.
pub(super) const TEXTS: [&str; 8] =
    ["event_id", "aggregate_type", "aggregate_id", "event_type", "tenant_id", "schema_version", "headers", "context"];

/// Stores one part of a payload.
pub(super) const PART: &str =
    "INSERT INTO waljet.dead_letter_payload (number, version, part, data) VALUES ($1, $2, $3, $4)";

/// Stores payloads that have only one part.
pub(super) const SMALL_PAYLOADS: &str = "INSERT INTO waljet.dead_letter_payload (number, version, part, data) \
    SELECT number, 0, 0, data FROM unnest($1::bigint[], $2::bytea[]) AS payload (number, data)";

/// Stores that the stream contains these events, even if an operator has discarded a dead letter in the meantime. The
/// second condition lets the planner use the index while the table has no statistics.
pub(super) const STORED: &str = "UPDATE waljet.dead_letter SET state = 'stored', open = false, last_at = now(), \
    stream_sequence = stored.sequence::numeric FROM unnest($1::bigint[], $2::text[]) AS stored (letter, sequence) \
    WHERE number = stored.letter AND number = ANY ($1)";

/// Closes discarded dead letters, so that later events of their keys do not wait for them.
pub(super) const DISCARDED: &str =
    "UPDATE waljet.dead_letter SET open = false, last_at = now() WHERE number = ANY ($1) AND state = 'discarded'";

/// Stores that a retry of a dead letter failed. If an operator has discarded it in the meantime, it stays discarded.
pub(super) const REFUSED: &str = "UPDATE waljet.dead_letter SET reason = $2, error = $3, attempts = attempts + 1, \
    last_at = now(), sent_after = NULL, state = CASE state WHEN 'discarded' THEN state ELSE 'dead' END, \
    history = history || jsonb_build_object('at', \
      to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"'), \
      'by', 'waljet run', 'did', 'refused', 'reason', $2::text) \
    WHERE number = $1 AND sent_after IS NOT NULL AND open";

/// The columns of an [`OpenDeadLetter`].
pub(super) fn open(encoding: &str) -> String {
    let text = |column| format!("convert_to({column}, '{encoding}') AS {column}");
    format!(
        "number, state, reason, {}, {}, {}, coalesce(payload_bytes, 0) + coalesce(octet_length(headers), 0) AS size",
        text("aggregate_type"),
        text("aggregate_id"),
        text("context")
    )
}

/// The columns of a [`DeadLetter`], without its payload.
pub(super) fn all(encoding: &str) -> String {
    let texts: Vec<String> =
        TEXTS.iter().map(|column| format!("convert_to({column}, '{encoding}') AS {column}")).collect();
    let time = |column| format!("(extract(epoch FROM {column}) * 1000000)::bigint AS {column}");
    format!(
        "number, state, reason, error, attempts, {}, {}, {}, system_id::text, timeline, commit_lsn::text, \
         ordinal::text, {}, payload_bytes, payload_version, subject, sent_after::text, stream_sequence::text, \
         history::text",
        time("first_at"),
        time("last_at"),
        time("commit_time"),
        texts.join(", ")
    )
}

/// Stores dead letters unless they already exist, and numbers them in their order. Returns each as an
/// [`OpenDeadLetter`], and whether it is new.
pub(super) fn insert(encoding: &str) -> String {
    // The texts follow 13 other parameters. The no-op update returns an existing row, and `xmax = 0` shows a new one.
    let arrays: Vec<String> = (14..14 + TEXTS.len()).map(|index| format!("${index}::bytea[]")).collect();
    let time = |column| format!("'epoch'::timestamptz + {column} * interval '1 microsecond'");
    format!(
        "INSERT INTO waljet.dead_letter (slot, state, reason, error, attempts, first_at, last_at, \
           system_id, timeline, commit_lsn, ordinal, commit_time, payload_bytes, sent_after, {texts}) \
         SELECT $1, state, reason, error, attempts, {at}, {at}, system_id::numeric, timeline, commit_lsn::pg_lsn, \
           ordinal::numeric, {commit_time}, payload_bytes, sent_after::numeric, {converted} \
         FROM unnest($2::text[], $3::text[], $4::text[], $5::bigint[], $6::bigint[], $7::text[], $8::bigint[], \
           $9::text[], $10::text[], $11::bigint[], $12::bigint[], $13::text[], {arrays}) WITH ORDINALITY \
           AS letter (state, reason, error, attempts, at, system_id, timeline, commit_lsn, ordinal, commit_time, \
             payload_bytes, sent_after, {texts}, place) \
         ORDER BY place \
         ON CONFLICT (slot, system_id, commit_lsn, ordinal, commit_time) DO UPDATE SET slot = EXCLUDED.slot \
         RETURNING {returned}, xmax = 0 AS fresh",
        texts = TEXTS.join(", "),
        at = time("at"),
        commit_time = time("commit_time"),
        converted = TEXTS.map(|column| format!("convert_from({column}, '{encoding}')")).join(", "),
        arrays = arrays.join(", "),
        returned = open(encoding),
    )
}

/// A parameter of a statement.
type Parameter<'a> = Box<dyn ToSql + Send + Sync + 'a>;

/// Returns the parameters of [`insert`]: the slot, and an array for each column.
pub(super) fn values<'a>(slot: &'a str, letters: &'a [DeadLetter]) -> Vec<Parameter<'a>> {
    fn array<'a, T: ToSql + Send + Sync + 'a>(
        of: &'a [DeadLetter],
        value: impl Fn(&'a DeadLetter) -> T,
    ) -> Parameter<'a> {
        Box::new(of.iter().map(value).collect::<Vec<T>>())
    }
    let mut all: Vec<Parameter<'a>> = vec![
        Box::new(slot),
        array(letters, |letter| letter.state.name()),
        array(letters, |letter| &letter.reason),
        array(letters, |letter| &letter.error),
        array(letters, |letter| i64::from(letter.attempts)),
        array(letters, |letter| letter.at.unix_micros()),
        array(letters, |letter| letter.position.history.system_id.to_string()),
        array(letters, |letter| i64::from(letter.position.history.timeline)),
        array(letters, |letter| letter.position.commit_lsn.to_string()),
        array(letters, |letter| letter.position.ordinal.to_string()),
        array(letters, |letter| letter.commit_time.unix_micros()),
        array(letters, |letter| letter.event.payload.as_ref().map(|payload| signed(payload.len() as u64))),
        array(letters, |letter| letter.sent_after.map(|sequence| sequence.to_string())),
    ];
    all.extend((0..TEXTS.len()).map(|column| array(letters, |letter| texts(&letter.event)[column])));
    all
}

/// Returns the text fields of an event in the order of [`TEXTS`].
pub(super) fn texts(event: &RawEvent) -> [Option<&[u8]>; TEXTS.len()] {
    let RawEvent {
        id,
        aggregate_type,
        aggregate_id,
        event_type,
        tenant_id,
        schema_version,
        headers,
        context,
        payload: _,
    } = event;
    [id, aggregate_type, aggregate_id, event_type, tenant_id, schema_version, headers, context]
        .map(|text| text.as_deref())
}

/// Converts a number for the table, whose numbers are signed. Real numbers are much smaller than the limit.
pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(super) fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

/// Reads `commit_lsn`, `ordinal` and `commit_time`.
pub(super) fn position(row: &Row) -> Option<(Lsn, u64, Timestamp)> {
    let time = Timestamp::from_unix_micros(row.get(2));
    Some((row.get::<_, &str>(0).parse().ok()?, row.get::<_, &str>(1).parse().ok()?, time))
}

fn state(row: &Row) -> DeadLetterState {
    DeadLetterState::named(row.get("state")).unwrap_or(DeadLetterState::Dead)
}

fn text(row: &Row, column: &str) -> Option<bytes::Bytes> {
    row.get::<_, Option<&[u8]>>(column).map(bytes::Bytes::copy_from_slice)
}

fn number(row: &Row, column: &str) -> Option<u64> {
    row.get::<_, Option<&str>>(column).and_then(|text| text.parse().ok())
}

/// Reads the columns of [`open`].
pub(super) fn open_letter(row: &Row) -> OpenDeadLetter {
    let key = RawEvent {
        aggregate_type: text(row, "aggregate_type"),
        aggregate_id: text(row, "aggregate_id"),
        context: text(row, "context"),
        ..RawEvent::default()
    };
    OpenDeadLetter {
        number: unsigned(row.get("number")),
        key: key.key(),
        state: state(row),
        reason: row.get("reason"),
        size: usize::try_from(row.get::<_, i64>("size")).unwrap_or_default(),
    }
}

/// Reads the columns of [`all`].
pub(super) fn letter(row: &Row) -> DeadLetter {
    let history = History {
        system_id: number(row, "system_id").unwrap_or_default(),
        timeline: u32::try_from(row.get::<_, i64>("timeline")).unwrap_or_default(),
    };
    let commit_lsn = row.get::<_, &str>("commit_lsn").parse().unwrap_or(Lsn::ZERO);
    let time = |column: &str| Timestamp::from_unix_micros(row.get(column));
    DeadLetter {
        position: Position { history, commit_lsn, ordinal: number(row, "ordinal").unwrap_or_default() },
        commit_time: time("commit_time"),
        event: RawEvent {
            id: text(row, "event_id"),
            aggregate_type: text(row, "aggregate_type"),
            aggregate_id: text(row, "aggregate_id"),
            event_type: text(row, "event_type"),
            payload: None,
            headers: text(row, "headers"),
            tenant_id: text(row, "tenant_id"),
            schema_version: text(row, "schema_version"),
            context: text(row, "context"),
        },
        subject: row.get("subject"),
        state: state(row),
        reason: row.get("reason"),
        error: row.get("error"),
        attempts: u32::try_from(row.get::<_, i64>("attempts")).unwrap_or(u32::MAX),
        at: time("first_at"),
        sent_after: number(row, "sent_after"),
    }
}
