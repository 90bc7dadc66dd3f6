//! Common names of outbox columns, from which `waljet config detect` guesses what a column holds.
//!
//! Each list is separated by spaces, and starts with the most likely name, in lower case and without punctuation.

use waljet_postgres::{SampledColumn, TableSample};

pub(super) const EVENT_ID: &str =
    "natsmsgid msgid eventid messageid uuid guid ulid dedupid dedupkey dedupekey deduplicationid idempotencykey";
pub(super) const AGGREGATE_TYPE: &str = "aggregatetype entitytype streamtype resourcetype aggregatename aggregate";
pub(super) const AGGREGATE_ID: &str = "partitionkey orderingkey messagekey aggregateid aggregatekey aggregaterootid \
    aggregateidentifier key entityid streamid resourceid groupid";
pub(super) const EVENT_TYPE: &str = "eventtype messagetype eventname type name event kind action payloadtype";
pub(super) const SUBJECT: &str = "subject topic routingkey destination channel";
/// Destinations in other message brokers. If there is no type column, such a column still distinguishes events.
pub(super) const QUEUE: &str = "queue exchange stream";
pub(super) const PAYLOAD: &str = "payload body data content envelope value message event";
pub(super) const HEADERS: &str = "headers header metadata meta attributes properties";
pub(super) const TENANT: &str = "tenantid tenant";
pub(super) const SCHEMA_VERSION: &str = "schemaversion eventversion";
pub(super) const CONTENT_TYPE: &str = "contenttype";
pub(super) const CREATED_AT: &str =
    "created creation create inserted added enqueued captured occurred occured timestamp";
/// Names of a sent marker, and status values that mean "sent".
pub(super) const SENT: &str = "published sent processed dispatched delivered relayed completed completion done \
    succeeded success pushed consumed acked acknowledged";
/// The time at which a poller has passed a row on to the broker, or else the time of the insert.
pub(super) const ENQUEUED: &str = "enqueued";
pub(super) const STATUS: &str = "status state publishstatus deliverystatus";
pub(super) const DUE_AT: &str = "available scheduled due visible notbefore deliver publish send process run \
    next nextattempt nextretry nexttry retry";

/// The PostgreSQL types of a column with a time.
pub(super) const TIMES: &str = "timestamptz timestamp";

/// Prefixes and suffixes that a name may have, as in `event_payload_json` and `OccurredOnUtc`.
const BEFORE: &str = "event message msg outbox record nats kafka serialized target destination is date";
const AFTER: &str = "json bytes name at on utc atutc onutc time date timestamp after for";

/// Returns the columns that have one of the names, the most likely one first.
pub(super) fn named<'a>(
    columns: &'a [SampledColumn],
    names: &str,
) -> impl Iterator<Item = &'a SampledColumn> + use<'a> {
    let mut found: Vec<_> = columns.iter().filter_map(|column| Some((rank(&column.name, names)?, column))).collect();
    found.sort_by_key(|(rank, _)| *rank);
    found.into_iter().map(|(_, column)| column)
}

/// Returns whether a text is one of the names.
pub(super) fn is_one_of(text: &str, names: &str) -> bool {
    rank(text, names).is_some()
}

/// Returns a sort key: the position of the matching name in the list, then the length, so `type` beats `type_name`.
fn rank(text: &str, names: &str) -> Option<(usize, usize)> {
    let text = text.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
    let allows = |list: &str, part: &str| part.is_empty() || list.split(' ').any(|word| word == part);
    let fits =
        |name| text.split_once(name).is_some_and(|(before, after)| allows(BEFORE, before) && allows(AFTER, after));
    Some((names.split(' ').position(fits)?, text.len()))
}

/// Returns whether a column has one of these types.
pub(super) fn has_type(column: &SampledColumn, types: &str) -> bool {
    types.split(' ').any(|name| name == column.type_name)
}

/// Returns the values of a column that are not NULL.
pub(super) fn texts(column: &SampledColumn) -> impl Iterator<Item = &str> {
    column.values.iter().flatten().map(String::as_str)
}

/// Returns the [`texts`] of the column with this name, or nothing if the table lacks that column.
pub(super) fn column_texts<'a>(table: &'a TableSample, name: &'a str) -> impl Iterator<Item = &'a str> {
    table.columns.iter().filter(move |column| column.name == name).flat_map(texts)
}

/// Returns whether each row of the sample has a value that is not blank.
pub(super) fn is_filled(column: &SampledColumn) -> bool {
    column.values.iter().all(|value| value.as_ref().is_some_and(|text| !text.trim().is_empty()))
}
