//! Stores the checkpoint, the position up to which all events are in the stream, as a row of `waljet.checkpoint`.
//!
//! Invariant: the slot is never confirmed past the checkpoint. A running relay writes with a conditional upsert, which
//! never moves the checkpoint backwards, and never clears a recorded gap (a note that events may be missing). It uses
//! the same control connection (an ordinary SQL session) as the reader of the slot.
//!
//! The store remembers the last row that it has seen. If the table later has an older row, the database was restored to
//! an earlier state, which is reported as a fault.

mod held_back;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::Remedy::Init;
use waljet_fault::{Action, Check, Fault, hint};
use waljet_pipeline::error::CHECKPOINT_MISSING;
use waljet_pipeline::{
    Checkpoint, Checkpoints, Confirmed, Replace, StreamMark, Visible, database_went_back, store_check,
};

pub(crate) use self::held_back::OLD_POSITION;
use self::held_back::STAYS;
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, text};
use crate::connect::server_error::ServerError;
use crate::connect::shared_connection::SharedControlConnection;
use crate::error;
use crate::error::{ROW_SECURITY, STANDBY};
use crate::sql::quote_literal;
use crate::store::locked::hint_at_lock;

/// The table, which `migrations/0003` creates.
pub(crate) const CHECKPOINT_TABLE: &str = "waljet.checkpoint";

/// The condition that no other relay publishes to the stream of the checkpoint `own`.
pub(crate) const IS_ONLY_RELAY: &str =
    "NOT EXISTS (SELECT FROM waljet.checkpoint WHERE slot <> own.slot AND stream = own.stream)";

/// An upper bound for the WAL that storing a checkpoint writes (measured: 280 bytes). The slot may be this far ahead of
/// the checkpoint without a gap, because no event and its commit fit into the remainder.
const MAX_CHECKPOINT_WAL_BYTES: u64 = 384;

/// Stores checkpoints in the source database.
#[derive(Clone, Debug)]
pub struct CheckpointTable {
    connect: ConnectOptions,
    slot: String,
    control: SharedControlConnection,
    /// The session that holds the lock of a catch-up (a repair from the table). If set, all loads and saves use it, so
    /// they fail once the lock is lost.
    lock_session: Option<Arc<ControlConnection>>,
    /// The row that this process read or wrote last. If it is missing later, the database was reset to an earlier
    /// state.
    seen: Arc<Mutex<Option<KnownRow>>>,
}

/// A row that this process has read or written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KnownRow {
    confirmed: Confirmed,
    /// The time of the server's clock.
    at: Timestamp,
}

impl KnownRow {
    /// Returns the SQL condition that the stored row `old` is this one or a later one. It is always true if the server
    /// is now on another timeline, because a failover is checked elsewhere.
    fn is_current_or_later(self) -> String {
        let Self { confirmed: Confirmed { history: History { timeline, .. }, lsn }, at } = self;
        let at = at.unix_micros();
        format!(
            "((extract(epoch FROM old.updated_at) * 1000000)::bigint >= {at} \
               OR (old.timeline, {OLD_POSITION}) >= ({timeline}, '{lsn}') \
               OR left(pg_walfile_name(pg_current_wal_lsn()), 8) <> '{timeline:08X}')"
        )
    }
}

impl CheckpointTable {
    /// Creates a store for the checkpoint of a slot. `control` is the source's control connection, so that a relay
    /// needs only one.
    #[must_use]
    pub fn new(connect: ConnectOptions, slot: impl Into<String>, control: SharedControlConnection) -> Self {
        Self { connect, slot: slot.into(), control, lock_session: None, seen: Arc::default() }
    }

    /// Creates a store that fails when this session has ended.
    pub(crate) fn in_session(connect: ConnectOptions, slot: &str, session: Arc<ControlConnection>) -> Self {
        Self { lock_session: Some(session), ..Self::new(connect, slot, SharedControlConnection::default()) }
    }

    /// Reads the checkpoint. Fails if it is older than the row that this process saw last, as after a restore.
    async fn read_row(&self, control: &ControlConnection) -> Result<Option<Checkpoint>, Fault> {
        // The row on a standby belongs to the relay that reads the primary's slot.
        if control.standby {
            return Err(standby_fault());
        }
        let is_current = self.last_seen_row().map_or_else(|| "true".to_owned(), KnownRow::is_current_or_later);
        let sql = format!(
            "SELECT system_id, timeline, confirmed_lsn, stream, stream_created, stream_sequence, \
             stream_event, low_watermark, snapshot, snapshot_after, publication, \
             gap, (extract(epoch FROM updated_at) * 1000000)::bigint AS at, {is_current} AS kept \
             FROM {CHECKPOINT_TABLE} old WHERE slot = {}",
            quote_literal(&self.slot)
        );
        let rows = control.rows("read the checkpoint", &sql).await.map_err(|fault| self.explain_table_error(fault))?;
        let Some(found) = rows.first() else { return Ok(None) };
        let is_current = flag(found, "kept");
        let found = Checkpoint { low_watermark: optional(found, "low_watermark"), ..checkpoint(found)? };
        if !is_current {
            // Report the rollback only once, and trust the stored row from now on.
            let seen = self.lock_last_seen().take().map_or(Lsn::ZERO, |seen| seen.confirmed.lsn);
            let what = format!("{CHECKPOINT_TABLE} is at {}, but was at {seen} before", found.confirmed.lsn);
            return Err(database_went_back(&what));
        }
        *self.lock_last_seen() = Some(KnownRow { confirmed: found.confirmed, at: found.at });
        Ok(Some(found))
    }

    /// Reads the checkpoint as the owner of its table. `waljet init` may run as a superuser, and even reading a table
    /// can run code of its owner. The result has no low watermark, because the table may not be migrated yet.
    pub fn load_as_owner(&self) -> BoxFuture<'_, Result<Option<Checkpoint>, Fault>> {
        Box::pin(async move {
            let control = self.connect.acquire().await?;
            if control.standby {
                return Err(standby_fault());
            }
            let query = format!(
                "SELECT *, (extract(epoch FROM updated_at) * 1000000)::bigint AS at FROM {CHECKPOINT_TABLE} \
                 WHERE slot = {}",
                quote_literal(&self.slot)
            );
            let columns = "system_id text, timeline text, confirmed_lsn text, stream text, stream_created text, \
                stream_sequence text, stream_event text, snapshot text, snapshot_after text, publication text, \
                gap text, at text";
            let row = control.row_as_owner("read the checkpoint", &["checkpoint"], (&query, columns)).await;
            row.inspect(|_| control.keep_open())
                .map_err(|fault| self.explain_table_error(fault))?
                .as_ref()
                .map(checkpoint)
                .transpose()
        })
    }

    /// Reads the checkpoint for a caller that will not store one.
    ///
    /// # Errors
    ///
    /// The table cannot be read, or any fault of the connection.
    pub async fn load_read_only(&self) -> Result<Option<Checkpoint>, Fault> {
        // `load` normally opens a new connection, in case the server was replaced. That is not needed with a `fence`,
        // which rejects sessions on a restarted or replaced server.
        if self.connect.fence.is_some() { self.read_over_common_connection().await } else { self.load().await }
    }

    async fn read_over_common_connection(&self) -> Result<Option<Checkpoint>, Fault> {
        let control = self.connect.acquire().await?;
        self.read_row(&control).await.inspect(|_| control.keep_open())
    }

    fn last_seen_row(&self) -> Option<KnownRow> {
        *self.lock_last_seen()
    }

    fn lock_last_seen(&self) -> MutexGuard<'_, Option<KnownRow>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks that the checkpoint can be read and written.
    pub fn check(&self) -> BoxFuture<'_, Check> {
        Box::pin(async move {
            let found = self.read_and_check().await.map(|found| match found {
                Some(found) => format!("{CHECKPOINT_TABLE} is at {}", found.confirmed.lsn),
                None => format!("{CHECKPOINT_TABLE} has none for slot {:?} yet", self.slot),
            });
            store_check("checkpoint", found.map_err(|fault| hint_at_lock(fault, CHECKPOINT_TABLE)))
        })
    }

    async fn read_and_check(&self) -> Result<Option<Checkpoint>, Fault> {
        let control = self.control.current_or_new(&self.connect).await?;
        let found = self.read_row(&control).await?;
        let sql = format!(
            "SELECT has_table_privilege('{CHECKPOINT_TABLE}', 'INSERT') \
             AND has_table_privilege('{CHECKPOINT_TABLE}', 'UPDATE') AS granted"
        );
        let row = control.row("check the privileges for the checkpoint table", &sql).await?;
        if flag(&row, "granted") { Ok(found) } else { Err(self.missing_privilege_fault()) }
    }

    /// Replaces a server error about the table with a fault that says how to fix it.
    fn explain_table_error(&self, fault: Fault) -> Fault {
        let state = fault.cause.as_deref().and_then(|cause| cause.downcast_ref::<ServerError>());
        match state.map(|error| error.sqlstate.as_str()) {
            // The table or its schema does not exist.
            Some("42P01" | "3F000") => {
                let what = format!("the table {CHECKPOINT_TABLE} does not exist");
                Fault::acting(CHECKPOINT_MISSING, Action::Halt, what).hint(hint!("create it: {}", Init))
            }
            Some("42501") if fault.code != ROW_SECURITY => self.missing_privilege_fault(),
            Some("25006") if fault.code == STANDBY => standby_fault(),
            _ => fault,
        }
    }

    fn missing_privilege_fault(&self) -> Fault {
        let privileges = if self.connect.only_reads { error::READ } else { &["SELECT", "INSERT", "UPDATE"] };
        let fault = error::not_granted(CHECKPOINT_MISSING, privileges, CHECKPOINT_TABLE, self.connect.user());
        Fault { action: Action::Halt, ..fault }
    }

    /// Returns the upsert that stores a checkpoint. With [`Replace::Earlier`], it leaves a later checkpoint unchanged.
    /// The fingerprint of many tables is stored out of line, so it is kept instead of written again.
    fn upsert_sql(&self, checkpoint: &Checkpoint, replace: Replace) -> String {
        let literal = |text: Option<&str>| text.map_or_else(|| "NULL".to_owned(), quote_literal);
        let Confirmed { history: History { system_id, timeline }, lsn } = checkpoint.confirmed;
        let (stream, visible) = (checkpoint.stream.as_ref(), checkpoint.visible.as_ref());
        let sequence = stream.map_or_else(|| "NULL".to_owned(), |stream| stream.last_sequence.to_string());
        let where_clause = match replace {
            Replace::Anything => String::new(),
            Replace::Earlier => {
                let is_current =
                    self.last_seen_row().map(|seen| format!(" AND {}", seen.is_current_or_later())).unwrap_or_default();
                format!(
                    " WHERE old.system_id = EXCLUDED.system_id \
                     AND (old.timeline, {OLD_POSITION}) <= (EXCLUDED.timeline, '{lsn}') \
                     AND (old.gap IS NULL OR EXCLUDED.gap IS NOT NULL){is_current}"
                )
            }
        };
        let (lsn, publication) = held_back::to_columns(lsn, checkpoint.publication.as_deref());
        format!(
            "INSERT INTO {CHECKPOINT_TABLE} AS old (slot, system_id, timeline, confirmed_lsn, stream, stream_created, \
               stream_sequence, snapshot, snapshot_after, publication, gap, updated_at, stream_event, low_watermark) \
             VALUES ({slot}, {system_id}, {timeline}, '{lsn}', {name}, \
               {created}, {sequence}, {snapshot}, {after}, {publication}, {gap}, now(), {event}, {watermark}) \
             ON CONFLICT (slot) DO UPDATE SET system_id = EXCLUDED.system_id, timeline = EXCLUDED.timeline, \
             confirmed_lsn = CASE WHEN {STAYS} THEN old.confirmed_lsn ELSE EXCLUDED.confirmed_lsn END, \
             stream = EXCLUDED.stream, stream_created = EXCLUDED.stream_created, \
             stream_sequence = EXCLUDED.stream_sequence, snapshot = EXCLUDED.snapshot, \
             snapshot_after = EXCLUDED.snapshot_after, \
             publication = CASE WHEN old.publication = EXCLUDED.publication OR {STAYS} THEN old.publication \
               ELSE EXCLUDED.publication END, \
             low_watermark = EXCLUDED.low_watermark, \
             gap = EXCLUDED.gap, updated_at = EXCLUDED.updated_at, stream_event = EXCLUDED.stream_event{where_clause} \
             RETURNING (extract(epoch FROM updated_at) * 1000000)::bigint AS at",
            slot = quote_literal(&self.slot),
            name = literal(stream.map(|stream| stream.stream.as_str())),
            created = literal(stream.map(|stream| stream.created.as_str())),
            snapshot = literal(visible.map(|visible| visible.snapshot.as_str())),
            after = visible.map_or_else(|| "NULL".to_owned(), |visible| format!("'{}'", visible.after)),
            watermark = literal(checkpoint.low_watermark.as_deref()),
            publication = literal(publication.as_deref()),
            event = literal(stream.and_then(|stream| stream.event).map(|event| event.to_string()).as_deref()),
            gap = literal(checkpoint.gap.as_deref()),
        )
    }
}

impl Checkpoints for CheckpointTable {
    fn name(&self) -> &'static str {
        "postgres"
    }

    fn own_wal(&self) -> u64 {
        MAX_CHECKPOINT_WAL_BYTES
    }

    fn in_database(&self) -> bool {
        true
    }

    async fn last_start(&self) -> Option<Timestamp> {
        let sql = format!(
            "SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint AS at FROM {CHECKPOINT_TABLE} own \
             WHERE slot = {} AND {IS_ONLY_RELAY}",
            quote_literal(&self.slot)
        );
        // After a failure, the source reconnects, and asks again.
        let rows = self.control.current()?.rows("read when the server started", &sql).await.ok()?;
        text(rows.first()?, "at").parse().ok().map(Timestamp::from_unix_micros)
    }

    async fn load(&self) -> Result<Option<Checkpoint>, Fault> {
        if let Some(session) = &self.lock_session {
            return self.read_row(session).await;
        }
        if self.connect.only_reads {
            return self.read_over_common_connection().await;
        }
        // Use a new connection, because the old one may lead to a server that was replaced.
        let control = Arc::new(self.control.connect(&self.connect).await?);
        self.control.put_unused(Arc::clone(&control));
        self.read_row(&control).await
    }

    async fn save(&self, checkpoint: &Checkpoint, replace: Replace) -> Result<(), Fault> {
        let control = match self.lock_session.clone().or_else(|| self.control.current()) {
            Some(control) => control,
            // A running relay only writes over the connection whose database was verified.
            None if replace == Replace::Earlier => {
                return Err(error::lost("store the checkpoint", io::ErrorKind::NotConnected.into()));
            }
            None => {
                let control = Arc::new(ControlConnection::connect(&self.connect).await?);
                self.control.put(Arc::clone(&control));
                control
            }
        };
        let upsert_sql = self.upsert_sql(checkpoint, replace);
        let written =
            control.rows("store the checkpoint", &upsert_sql).await.map_err(|fault| self.explain_table_error(fault))?;
        if let Some(row) = written.first() {
            let at = Timestamp::from_unix_micros(text(row, "at").parse().map_err(error::protocol)?);
            *self.lock_last_seen() = Some(KnownRow { confirmed: checkpoint.confirmed, at });
            return Ok(());
        }
        // The upsert's condition failed. Read the row to find out why: a later checkpoint of another relay is fine,
        // but a row that this one may not replace, or a database that went back, is a fault.
        let stored = self.read_row(&control).await?;
        stored.map_or(Ok(true), |stored| replace.permits(&stored, checkpoint)).map(drop)
    }
}

/// Parses a row of `waljet.checkpoint`. The query must add `at`, which is `updated_at` in microseconds since 1970.
pub(crate) fn checkpoint(row: &SimpleQueryRow) -> Result<Checkpoint, Fault> {
    let parse = |column: &str| -> Result<u64, Fault> { text(row, column).parse().map_err(error::protocol) };
    let timeline = text(row, "timeline").parse().map_err(error::protocol)?;
    let history = History { system_id: parse("system_id")?, timeline };
    let lsn = text(row, "confirmed_lsn").parse().map_err(error::protocol)?;
    let event = optional(row, "stream_event").and_then(|event| event.parse().ok());
    let stream = match (optional(row, "stream"), optional(row, "stream_created")) {
        (Some(stream), Some(created)) => {
            Some(StreamMark { stream, created, last_sequence: parse("stream_sequence").unwrap_or(0), event })
        }
        _ => None,
    };
    let visible = match (optional(row, "snapshot"), optional(row, "snapshot_after")) {
        (Some(snapshot), Some(after)) => Some(Visible { snapshot, after: after.parse().map_err(error::protocol)? }),
        _ => None,
    };
    let at = Timestamp::from_unix_micros(text(row, "at").parse().map_err(error::protocol)?);
    let (lsn, publication) = held_back::from_columns(lsn, optional(row, "publication"));
    let gap = optional(row, "gap").map(Into::into);
    Ok(Checkpoint {
        confirmed: Confirmed { history, lsn },
        last_commit: None,
        stream,
        low_watermark: None,
        visible,
        publication,
        gap,
        at,
    })
}

/// Returns the fault for a standby, which accepts no writes.
fn standby_fault() -> Fault {
    let what = format!("the server is a standby, and {CHECKPOINT_TABLE} cannot be written there");
    Fault::acting(CHECKPOINT_MISSING, Action::Halt, what)
        .hint("connect to the primary, or store the checkpoint in NATS: set checkpoint.store = \"nats\"")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed parse fails the test")]
mod tests {

    use super::*;

    fn table() -> CheckpointTable {
        CheckpointTable::new(
            ConnectOptions::parse("host=h user=o'brien").unwrap(),
            "w",
            SharedControlConnection::default(),
        )
    }

    fn example() -> Checkpoint {
        let history = History { system_id: u64::MAX, timeline: 2 };
        let event = "7 1:1:0/5:2".parse().ok();
        let created = "2026-01-01T00:00:00Z".into();
        let stream = StreamMark { stream: "O'S".into(), created, last_sequence: 7, event };
        let confirmed = Confirmed { history, lsn: Lsn(0x16B_3748) };
        Checkpoint {
            confirmed,
            last_commit: None,
            stream: Some(stream),
            low_watermark: Some("5 0badcafe".into()),
            visible: None,
            publication: None,
            gap: None,
            at: Timestamp(0),
        }
    }

    #[test]
    fn what_is_written_is_quoted_and_never_goes_back_unless_it_may() {
        let sql = table().upsert_sql(&example(), Replace::Earlier);
        assert!(
            sql.contains(
                "'w', 18446744073709551615, 2, '0/16B3748', 'O''S', '2026-01-01T00:00:00Z', 7, NULL, NULL, NULL, NULL"
            ),
            "{sql}"
        );
        assert!(
            sql.ends_with(
                "'0/16B3748') AND (old.gap IS NULL OR EXCLUDED.gap IS NOT NULL) \
                           RETURNING (extract(epoch FROM updated_at) * 1000000)::bigint AS at"
            ),
            "{sql}"
        );
        let sql = table().upsert_sql(&Checkpoint { stream: None, ..example() }, Replace::Anything);
        assert!(sql.contains("'0/16B3748', NULL, NULL, NULL, NULL, NULL, NULL, NULL, now()"), "{sql}");
        assert!(!sql.contains("WHERE"), "{sql}");
    }

    #[test]
    fn the_last_event_of_the_stream_is_written() {
        let sql = table().upsert_sql(&example(), Replace::Earlier);
        assert!(
            sql.contains("stream_event, low_watermark) VALUES") && sql.contains("'7 1:1:0/5:2', '5 0badcafe') ON"),
            "{sql}"
        );
        assert!(sql.contains("stream_event = EXCLUDED.stream_event WHERE"), "{sql}");
    }

    #[test]
    fn what_was_written_has_to_be_there_when_it_is_written_again() {
        let table = table();
        *table.lock_last_seen() = Some(KnownRow { confirmed: example().confirmed, at: Timestamp::from_unix_micros(5) });
        let sql = table.upsert_sql(&example(), Replace::Earlier);
        assert!(sql.contains(&format!(">= 5 OR (old.timeline, {OLD_POSITION}) >= (2, '0/16B3748')")), "{sql}");
        assert!(sql.contains("<> '00000002')"), "{sql}");
        assert!(!table.upsert_sql(&example(), Replace::Anything).contains("pg_walfile_name"));
    }

    #[test]
    fn a_missing_grant_is_named_with_the_statement_that_gives_it() {
        let hint = table().missing_privilege_fault().hint.unwrap();
        assert!(hint.ends_with("ON waljet.checkpoint TO \"o'brien\";"), "{hint}");
    }
}
