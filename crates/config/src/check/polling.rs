//! Rejects the settings that do not work with `postgres.source = "poll"`, in which the relay queries the outbox table
//! instead of reading a replication slot.

use waljet_fault::Fault;
use waljet_pipeline::constant;

use super::{Effective, check_order, tables};

/// The columns that polling needs: the key in `outbox.columns`, a suggested column name, and its SQL definition.
const COLUMNS: [(&str, &str, &str); 2] = [
    ("xid", "xid", "xid8 NOT NULL DEFAULT pg_current_xact_id()"),
    ("sequence", "seq", "bigint GENERATED ALWAYS AS IDENTITY"),
];

/// Rejects settings that polling cannot support. A polling relay reads only table rows, and stores its state in the
/// same database.
pub(super) fn check(values: &Effective, faults: &mut Vec<Fault>) {
    if !values.is("postgres.source", "poll") {
        return;
    }
    let mut reject = |path: &str, why: &str, hint: &str| {
        faults.push(values.conflict_because(path, &format!("postgres.source is \"poll\", {why}")).hint(hint));
    };
    if values.text_if("outbox.message_prefix").is_some() {
        let hint = "write the events to an outbox table, and remove this key";
        reject("outbox.message_prefix", "and logical messages are only in the WAL", hint);
    }
    if values.text_if("checkpoint.store").is_some_and(|store| store != "postgres") {
        reject("checkpoint.store", "which needs its checkpoint in the database", "remove this key");
    }
    if values.duration_if("replay.window").is_some_and(|window| !window.is_zero()) {
        reject(
            "replay.window",
            "so there is no slot to retain WAL",
            "remove this key, and use retention.keep to keep rows for replays",
        );
    }
    for (section, table) in tables(values) {
        for (key, column, definition) in COLUMNS {
            let path = format!("{section}.columns.{key}");
            if values.text_if(&path).is_none_or(|name| constant(&name).is_some()) {
                let statement = format!("ALTER TABLE {} ADD COLUMN {column} {definition}", table.quoted());
                reject(&path, "which needs this column", &format!("{statement}; then set {path} = {column:?}"));
            }
        }
    }
    faults.extend(check_order(values, "poll.interval", "poll.idle_interval"));
}
