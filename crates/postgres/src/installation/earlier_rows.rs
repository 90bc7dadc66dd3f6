//! Records the *earlier rows*, which the relay must not publish: rows that an outbox had before its relay started, or
//! that `--where` has excluded. A catch-up, which publishes missing events from the table, skips them.
//!
//! The record contains a hash of each id. A high watermark would not work: many tables have neither a sequence nor a
//! timestamp, and the rows that a previous poller has not sent are interleaved with those that it has. An id also
//! survives an update of its row, a table rewrite and a dump.
//!
//! The record is in two tables. `waljet.takeover` has one row for each slot and outbox table. `waljet.earlier_rows` is
//! a hash table: each row is a *bucket*, with an array of the hashes that share their low 16 bits. [`Recording`] writes
//! the record, and [`EarlierRows`] turns it into an SQL condition.

use waljet_fault::Remedy::Init;
use waljet_fault::{Action, Fault, hint};
use waljet_pipeline::{OutboxTable, Visible};

use super::existing_rows::IS_READABLE;
use crate::connect::control_connection::long_read::BlockingWatch;
use crate::connect::control_connection::{ControlConnection, REPEATABLE_READ};
use crate::connect::row::{flag, optional, parsed, text};
use crate::error::{PRIVILEGE, TABLE_MISSING, hint_own_tables};
use crate::options::{SourceOptions, TableName};
use crate::outbox::limits::AgeColumns;
use crate::outbox::row::{NEXT_ROW_TIMEOUT, micros, until_writers_end};
use crate::outbox::writer::is_stored;
use crate::setup::slot::DEFAULT_CREATE_TIMEOUT;
use crate::sql::{array_literal, quote_ident, quote_literal};

/// The tables of the record, in schema `waljet`.
pub(crate) const TABLES: [&str; 2] = ["takeover", "earlier_rows"];

/// The bits of a hash that choose its row of `waljet.earlier_rows`. This is a part of the stored format.
const BUCKET_MASK: u32 = 0xFFFF;

const CONTEXT: &str = "record the earlier rows";

/// The end of the stream before the relay's first event.
#[derive(Clone, Debug, Default)]
pub struct StreamBefore {
    /// When the stream was created, in the format of NATS.
    pub created: String,
    /// The stream's last sequence.
    pub sequence: u64,
}

/// The record of the earlier rows.
#[derive(Debug)]
pub struct EarlierRows {
    /// For each table, the SQL condition that a row is an earlier one; `None` if the table has no record.
    pub conditions: Vec<Option<String>>,
    /// `None` if there is no record.
    pub stream: Option<StreamBefore>,
    /// Whether `--where` has excluded the rows. Otherwise, a backfill without a condition publishes them.
    pub by_condition: bool,
}

impl EarlierRows {
    /// Reads the record. A role needs no privilege if nothing was ever recorded.
    pub async fn read(source: &SourceOptions, tables: &[(&OutboxTable, &TableName)]) -> Result<Self, Fault> {
        let (control, slot) = (ControlConnection::connect(&source.connect).await?, quote_literal(&source.slot));
        let mut found = Self { conditions: vec![None; tables.len()], stream: None, by_condition: false };
        if !control.has_had_rows("takeover").await? {
            return Ok(found);
        }
        // Use the id and time columns that were recorded, even if others are configured now, because the hashes were
        // made from them. Fall back to the configuration only if they no longer exist.
        let column = "SELECT attname FROM pg_attribute WHERE attrelid = listed.oid AND attname =";
        // Find the record by OID or by name: a renamed table has kept its OID, and a rebuilt one its name. The first
        // condition only checks the privilege that the returned one will need.
        let sql = format!(
            r#"SELECT outbox::oid AS oid, ({column} id_column) AS id, ({column} time_column) AS time, newest,
                by_condition, stream_created, stream_sequence
            FROM waljet.takeover WHERE (SELECT true FROM waljet.earlier_rows LIMIT 0) IS NULL AND slot = {slot}
                AND (outbox = listed.oid OR outbox_name =
                    (SELECT format('"%s"."%s"', replace(listed.schema, '"', '""'), replace(listed.name, '"', '""'))))
            ORDER BY outbox <> listed.oid LIMIT 1"#
        );
        let listed: Vec<_> = tables.iter().map(|(_, name)| (*name, [])).collect();
        let all = control.rows_of_each("read which rows are from before the relay", [], listed, &sql).await;
        let all = all.map_err(|fault| with_grant(fault, "SELECT", &control))?;
        for (((table, name), condition), mut rows) in tables.iter().zip(&mut found.conditions).zip(all) {
            let Some(row) = rows.pop() else { continue };
            let hash = hash(name, &optional(&row, "id").unwrap_or_else(|| table.columns.id.clone()));
            // This form costs one index lookup per row. For a join, the planner would need statistics.
            let mut is_earlier = format!(
                "{hash} = ANY ((SELECT hashes FROM waljet.earlier_rows \
                 WHERE slot = {slot} AND outbox = {}::oid AND bucket = {hash} & {BUCKET_MASK})::bigint[])",
                parsed::<u32>(&row, "oid")?
            );
            if let (Some(time), Ok(newest)) = (optional(&row, "time"), parsed::<i64>(&row, "newest")) {
                // A row that is newer than all recorded ones is not an earlier row, even if it reuses an id.
                is_earlier = format!("({} > {newest}) IS NOT TRUE AND {is_earlier}", micros(Some(&time)));
            }
            *condition = Some(is_earlier);
            found.by_condition |= flag(&row, "by_condition");
            let (created, sequence) = (parsed(&row, "stream_created")?, parsed(&row, "stream_sequence")?);
            found.stream = Some(StreamBefore { created, sequence });
        }
        Ok(found)
    }

    /// Returns whether a table that the role may read has rows, and the tables for the record exist.
    pub async fn can_be_recorded(source: &SourceOptions, tables: &[(&OutboxTable, &TableName)]) -> Result<bool, Fault> {
        let control = ControlConnection::connect(&source.connect).await?;
        for ((_, name), columns) in tables.iter().zip(AgeColumns::read(&control, tables).await?) {
            let any_row = format!("SELECT FROM {} LIMIT 1", name.quoted());
            if columns.is_readable && !control.rows(CONTEXT, &any_row).await?.is_empty() {
                return has_tables(&control).await;
            }
        }
        Ok(false)
    }

    /// Returns the ids of a table's rows that do not meet its [condition](Self::conditions). With `first`, only those
    /// that are visible in this snapshot. A table that the role may not read has none.
    pub async fn other_ids(
        source: &SourceOptions,
        (table, name): (&OutboxTable, &TableName),
        is_earlier: Option<&str>,
        first: Option<&Visible>,
    ) -> Result<Vec<String>, Fault> {
        let (control, context) = (source.connect.acquire().await?, format!("look for new rows of {name}"));
        let mut ids = Vec::new();
        let readable = format!("SELECT FROM pg_class c WHERE oid = {} AND {IS_READABLE}", name.oid());
        let any_row = format!("SELECT FROM {} LIMIT 1", name.quoted());
        if !control.rows(&context, &readable).await?.is_empty() && !control.rows(&context, &any_row).await?.is_empty() {
            let is_visible = first.map(|first| is_stored(table.columns.xid.as_deref().unwrap_or_default(), first));
            let sql = format!(
                "SELECT {} AS id FROM {} WHERE ({}) IS NOT TRUE AND {}",
                id_text(name, &table.columns.id),
                name.quoted(),
                is_earlier.unwrap_or("false"),
                is_visible.as_deref().unwrap_or("true")
            );
            // A long read needs a session that is not shared.
            let rows = ControlConnection::connect(&source.connect).await?.scan(&context, name, sql).await?;
            ids.extend(rows.iter().map(|row| text(row, "id").to_owned()));
        }
        control.keep_open();
        Ok(ids)
    }

    /// Removes the record, because a backfill publishes these rows. Returns `false` if it stays, because a condition
    /// has excluded them.
    pub async fn release(source: &SourceOptions) -> Result<bool, Fault> {
        let (control, slot) = (ControlConnection::connect(&source.connect).await?, quote_literal(&source.slot));
        if !control.has_had_rows("takeover").await? {
            return Ok(true);
        }
        let excluded_by_condition = format!("SELECT 1 FROM waljet.takeover WHERE slot = {slot} AND by_condition");
        if as_owner(&control, &excluded_by_condition).await?.is_some() {
            return Ok(false);
        }
        remove(&control, &slot, "true").await.map(|()| true)
    }
}

/// Which rows of a table the relay has to publish. All others are earlier rows.
#[derive(Debug)]
pub enum OwnRows<'a> {
    /// No row.
    None,
    /// The rows that meet a [checked](super::backfill::check_condition) condition.
    Matching(&'a str),
    /// The rows with these ids, which the slot will send.
    InSlot(Vec<&'a str>),
    /// The rows that are not visible in the first snapshot of a polling relay.
    After(&'a Visible),
}

/// A transaction that replaces the record of the earlier rows. It sees the rows that were committed at its start.
///
/// It is ended if a migration waits for its locks. The caller then [starts again](Self::unless_interrupted).
#[derive(Debug)]
pub struct Recording {
    watch: BlockingWatch,
    pub(super) control: ControlConnection,
    /// The slot's name, as an SQL literal.
    pub(super) slot: String,
}

impl Recording {
    /// Begins when the present writers of the `awaited` tables have ended.
    pub async fn begin(source: &SourceOptions, awaited: &[&TableName]) -> Result<Self, Fault> {
        let recording = Self::begin_transaction(source, awaited).await?;
        remove(&recording.control, &recording.slot, "true").await.map(|()| recording)
    }

    /// Like [`begin`](Self::begin), but replaces only the record of the tables of `source`, and awaits them all.
    pub async fn begin_beside_others(source: &SourceOptions) -> Result<Self, Fault> {
        let tables = Vec::from_iter(source.tables.iter().map(|table| &table.name));
        let recording = Self::begin_transaction(source, &tables).await?;
        let is_replaced = format!("outbox::oid = ANY ({})", source.oids());
        remove(&recording.control, &recording.slot, &is_replaced).await.map(|()| recording)
    }

    async fn begin_transaction(source: &SourceOptions, awaited: &[&TableName]) -> Result<Self, Fault> {
        let control = ControlConnection::connect(&source.connect).await?;
        if !has_tables(&control).await? {
            return Err(Fault::acting(
                TABLE_MISSING,
                Action::Halt,
                "could not record the outbox's existing rows: table waljet.takeover does not exist",
            )
            .hint(hint!("keep the checkpoint in PostgreSQL (checkpoint.store), and run {}", Init)));
        }
        until_writers_end(&control, awaited, DEFAULT_CREATE_TIMEOUT).await?;
        control.set(&[("statement_timeout", "0")]).await?;
        for table in &source.tables {
            control.wait_for_migration(&table.name).await?;
        }
        // A table that is rewritten after the snapshot would seem to be empty.
        let locks: String =
            source.tables.iter().map(|table| format!("LOCK {} IN ACCESS SHARE MODE;", table.name.quoted())).collect();
        control.begin_locked(CONTEXT, REPEATABLE_READ, &locks).await?;
        Ok(Self { watch: control.end_if_blocking().await?, control, slot: quote_literal(&source.slot) })
    }

    /// Records the earlier rows of a table, and returns their number.
    pub async fn add(
        &self,
        (table, name): (&OutboxTable, &TableName),
        own: OwnRows<'_>,
        stream: &StreamBefore,
    ) -> Result<u64, Fault> {
        let (Self { control, slot, .. }, id, outbox) = (self, &table.columns.id, name.oid());
        let time = AgeColumns::read(control, &[(table, name)]).await?.pop().and_then(|columns| columns.created_at);
        let is_own = match &own {
            OwnRows::None => "false".to_owned(),
            // The line break ends any `--` comment in the condition.
            OwnRows::Matching(condition) => format!("{condition}\n"),
            OwnRows::InSlot(ids) => {
                format!("{} = ANY ({})", id_text(name, id), array_literal(ids.iter().copied().map(Some)))
            }
            OwnRows::After(first) => {
                format!("{} IS NOT TRUE", is_stored(table.columns.xid.as_deref().unwrap_or_default(), first))
            }
        };
        // Group the hashes by bucket. The time is read only for integer ids, because only those can be reused. The
        // hashes pass through this process, since the owner of the record need not be allowed to read the outbox.
        let declare = format!(
            "DECLARE earlier NO SCROLL CURSOR FOR
            SELECT hash & {BUCKET_MASK} AS bucket, array_agg(hash) AS hashes, count(*), max(time) AS newest
            FROM (SELECT {} AS hash, CASE WHEN pg_typeof({}) = ANY ('{{int2,int4,int8}}'::regtype[]) THEN {} END AS time
                FROM {} WHERE ({is_own}) IS NOT TRUE OFFSET 0) found GROUP BY 1",
            hash(name, id),
            quote_ident(id),
            micros(time.as_deref()),
            name.quoted()
        );
        control.rows(CONTEXT, &declare).await?;
        let (mut count, mut newest) = (0, None);
        loop {
            let buckets = control.rows_within(CONTEXT, "FETCH 512 FROM earlier", NEXT_ROW_TIMEOUT).await?;
            if buckets.is_empty() {
                break;
            }
            for bucket in &buckets {
                count += parsed::<u64>(bucket, "count")?;
                newest = newest.max(parsed::<i64>(bucket, "newest").ok());
            }
            let all = |column| array_literal(buckets.iter().map(|bucket| Some(text(bucket, column))));
            let insert = format!(
                "INSERT INTO waljet.earlier_rows SELECT {slot}, {outbox}, bucket, hashes::bigint[]
                FROM unnest({}::integer[], {}::text[]) found (bucket, hashes) RETURNING NULL",
                all("bucket"),
                all("hashes")
            );
            as_owner(control, &insert).await?;
        }
        control.rows(CONTEXT, "CLOSE earlier").await?;
        // The columns are `slot`, `outbox`, `outbox_name`, `id_column`, `time_column`, `newest`, `by_condition`,
        // `stream_created` and `stream_sequence`.
        let insert = format!(
            "INSERT INTO waljet.takeover VALUES ({slot}, {outbox}, {}, {}, {}, {}, {}, {}, {}) RETURNING NULL",
            quote_literal(&name.quoted()),
            quote_literal(id),
            time.as_deref().map_or_else(|| "NULL".to_owned(), quote_literal),
            newest.map_or_else(|| "NULL".to_owned(), |newest| newest.to_string()),
            matches!(own, OwnRows::Matching(_)),
            quote_literal(&stream.created),
            stream.sequence
        );
        as_owner(control, &insert).await.map(|_| count)
    }

    /// Commits the new record.
    pub async fn commit(&self) -> Result<(), Fault> {
        self.control.commit(CONTEXT).await
    }

    /// Runs `work`, which uses this recording. Returns `None` if the transaction had to make way for a migration.
    pub async fn unless_interrupted<T>(
        &self,
        work: impl Future<Output = Result<T, Fault>>,
    ) -> Result<Option<T>, Fault> {
        match work.await {
            Err(_) if self.watch.has_ended_session() => Ok(None),
            result => result.map(Some),
        }
    }
}

async fn has_tables(control: &ControlConnection) -> Result<bool, Fault> {
    let sql = format!("SELECT {} IS NOT NULL AS present", TableName::new("waljet", "takeover").oid());
    Ok(flag(&control.row(CONTEXT, &sql).await?, "present"))
}

async fn remove(control: &ControlConnection, slot: &str, condition: &str) -> Result<(), Fault> {
    let sql = format!(
        "WITH hashes AS (DELETE FROM waljet.earlier_rows WHERE slot = {slot} AND {condition})
        DELETE FROM waljet.takeover WHERE slot = {slot} AND {condition} RETURNING NULL"
    );
    as_owner(control, &sql).await.map(drop)
}

/// Runs a statement as the owner of the record's tables, and returns its first value.
async fn as_owner(control: &ControlConnection, statement: &str) -> Result<Option<String>, Fault> {
    let value = control.value_as_owner(CONTEXT, &TABLES, statement).await;
    value.map_err(|fault| with_grant(fault, "SELECT, INSERT, DELETE", control))
}

fn with_grant(fault: Fault, privileges: &str, control: &ControlConnection) -> Fault {
    if fault.code != PRIVILEGE {
        return fault;
    }
    hint_own_tables(fault, privileges, "waljet.takeover, waljet.earlier_rows", &control.role)
}

fn hash(table: &TableName, id: &str) -> String {
    format!("hashtextextended({}, 0)", id_text(table, id))
}

/// Returns SQL for the id's text as the slot sends it. It uses `concat`, because a cast to `text` could run a function
/// that the table's owner has defined.
fn id_text(table: &TableName, id: &str) -> String {
    format!("concat({}.{}) COLLATE \"C\"", table.quoted(), quote_ident(id))
}
