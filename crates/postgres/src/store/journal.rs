//! Stores a relay's journal in `waljet.journal` and `waljet.journal_page`.
//!
//! The journal is the log of which event was published at which stream sequence. If NATS loses messages, the relay uses
//! it to store the same events at the same sequences again (a refill). `waljet.journal` has one row of metadata per
//! relay, and `waljet.journal_page` has the entries, in pages of consecutive sequences.
//!
//! The metadata is the *head*. Its *floor* is the first sequence that a refill stores again. Its *boundary* has the
//! outbox's high watermarks, by which a catch-up (a repair from the table) tells old rows from missing events. A
//! *record-only* journal lists the published events without their real sequences, and allows no refill.

mod absences;
mod changes;
mod clean_up;
mod durables;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio_postgres::SimpleQueryRow;
use waljet_event::Timestamp;
use waljet_fault::Remedy::Init;
use waljet_fault::{Action, Fault};
use waljet_pipeline::Sharing;
use waljet_pipeline::error::{DROP_SLOT_WARNING, JOURNAL};
use waljet_pipeline::journal::{Boundary, Call, Copies, Head, Journal, JournalChange, JournalPage, PageSource};

use crate::PolledDatabase;
use crate::accepted_gaps::{add_given_up, add_unread};
use crate::connect::control_connection::ControlConnection;
use crate::connect::lazy_connection::LazyConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, parsed, text};
use crate::connect::server_error::ServerError;
use crate::connect::shared_connection::SharedControlConnection;
use crate::error::{self, READ};
use crate::sql::{bytea, quote_literal, timestamptz};

type Periods = Vec<RangeInclusive<Timestamp>>;

/// The tables in schema `waljet`, which `migrations/0030` creates.
pub(crate) const JOURNAL_TABLES: [&str; 2] = ["journal", "journal_page"];

/// The privileges that a relay needs on the journal's tables.
pub(crate) const JOURNAL_PRIVILEGES: [&str; 4] = ["SELECT", "INSERT", "UPDATE", "DELETE"];

/// SQL for the last sequence of the journal in the row `j`: the end of its last page, or else just below its floor.
const END: &str = "greatest(j.floor - 1, (SELECT max(last_sequence) FROM waljet.journal_page WHERE slot = j.slot))";

/// The columns that [`page`] reads.
const PAGE: &str = "first_sequence, last_sequence, entries, \
    (extract(epoch FROM oldest_row_at) * 1000000)::bigint AS oldest_row_at, \
    (extract(epoch FROM stored_at) * 1000000)::bigint AS stored_at";

/// Appended to the stream's name and creation time in the row of a record-only journal. Its entry numbers are not
/// stream sequences, but stream readers would treat them as such. With the suffix they never find the
/// row, since a stream's name cannot contain a space. In a record-only row, `refilled_to` holds [`Head::lost_from`].
const RECORD_SUFFIX: &str = " (record)";

/// About the size of a page with one event. It limits the number of pages that a query looks at.
const SMALL_PAGE: usize = 64;

/// The journal of one relay.
#[derive(Debug)]
pub struct JournalTable {
    connect: ConnectOptions,
    /// The name of the relay's checkpoint, as SQL.
    slot: String,
    /// The running relay's connection. Without one, requests use `own`.
    shared: Option<SharedConnection>,
    own: LazyConnection,
    /// See [`Self::read_as_owner`].
    reads_as_owner: bool,
    /// Whether the pages of expired events stay until the cleanup [releases](Self::release_pages) them.
    is_swept: bool,
    /// The privileges that the role needs on the tables.
    privileges: &'static [&'static str],
}

/// The connection over which a running relay stores its checkpoint. The journal uses it too, and so needs no other.
#[derive(Clone, Debug)]
pub enum SharedConnection {
    /// The control connection of a relay that reads a slot.
    Control(SharedControlConnection),
    /// The lease connection of a polling relay.
    Lease(Arc<PolledDatabase>),
}

impl JournalTable {
    /// Creates a store for the journal of a slot, without connecting.
    #[must_use]
    pub fn new(connect: ConnectOptions, slot: &str, shared: Option<SharedConnection>) -> Self {
        Self {
            own: LazyConnection::common(&connect),
            privileges: if connect.only_reads { READ } else { &JOURNAL_PRIVILEGES },
            connect,
            slot: quote_literal(slot),
            shared,
            reads_as_owner: false,
            is_swept: false,
        }
    }

    /// Makes the store require only `SELECT`, for a reader of the stream.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self { privileges: READ, ..self }
    }

    /// Makes the store read the journal's head and missing ranges as the owner of the tables, for a caller that may be
    /// a superuser.
    #[must_use]
    pub fn read_as_owner(self) -> Self {
        Self { reads_as_owner: true, ..self }
    }

    /// Records that the relay continues without some missing events (`gap`), so that `waljet status` shows the loss.
    /// `since` is the last time at which no event was missing.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn note_given_up(&self, gap: &str, since: Timestamp) -> Result<(), Fault> {
        let sql = format!(
            "UPDATE waljet.journal SET {} WHERE slot = {}",
            add_given_up(gap, None, &timestamptz(since)),
            self.slot
        );
        self.rows("note that events are given up", &sql).await.map(drop)
    }

    /// Records that no slot had the events from `since` until now, and that a catch-up reads them from the table. The
    /// note has no `gave_up` member, so `waljet status` does not show it as a loss.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn note_unread(&self, since: Timestamp) -> Result<(), Fault> {
        let sql = format!("UPDATE waljet.journal SET {} WHERE slot = {}", add_unread(&timestamptz(since)), self.slot);
        self.rows("note a period without a slot", &sql).await.map(drop)
    }

    /// Returns the periods in which rows were inserted that no slot has sent: first those of accepted gaps, and then
    /// those that a catch-up has read from the table.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn periods_without_slot(&self) -> Result<(Periods, Periods), Fault> {
        let sql = format!(
            "SELECT kind, note -> kind ->> 0 AS first, note -> kind ->> 1 AS last \
             FROM waljet.journal, jsonb_array_elements(given_up) note, unnest('{{rows,unread}}'::text[]) kind \
             WHERE slot = {}",
            self.slot
        );
        let rows = self.rows("read which events were given up", &sql).await?;
        let of = |kind: &str| {
            let rows = rows.iter().filter(|row| text(row, "kind") == kind);
            rows.filter_map(|row| Some(read_time(row, "first")?..=read_time(row, "last")?)).collect()
        };
        Ok((of("rows"), of("unread")))
    }

    /// Returns a pair for each journal of the streams with this name: its `history` (the creation time of the first
    /// stream with its sequences), and the last sequence known to have been stored by the time `at`.
    ///
    /// # Errors
    ///
    /// The role may not read the journal, or any fault of the connection.
    pub async fn sequences_at(&self, stream: &str, at: Timestamp) -> Result<Vec<(String, u64)>, Fault> {
        self.check_access().await?;
        // Take the last page that was stored by then. If all such pages have expired, `below_floor_at` still tells
        // when the message just below the floor was stored.
        let sql = format!(
            "SELECT history, sequence FROM waljet.journal j, LATERAL (SELECT greatest(CASE WHEN below_floor_at <= {at} THEN floor - 1 END, \
               (SELECT max(last_sequence) FROM waljet.journal_page WHERE slot = j.slot AND stored_at <= {at})) AS sequence) reached \
             WHERE stream = {} AND sequence IS NOT NULL",
            quote_literal(stream),
            at = time(Some(at)),
        );
        let rows = self.rows("read the journal", &sql).await?;
        rows.iter().map(|row| Ok((parsed(row, "history")?, parsed(row, "sequence")?))).collect()
    }

    /// Returns the age of the page with the first event after `sequence`. That is the age of the page's oldest event,
    /// which may be shortly before `sequence`.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn age_after(&self, sequence: u64) -> Result<Option<Duration>, Fault> {
        let sql = format!(
            "SELECT extract(epoch FROM now() - least(oldest_row_at, stored_at)) AS age FROM waljet.journal_page \
             WHERE slot = {} AND last_sequence > {sequence} AND stored_at IS NOT NULL ORDER BY last_sequence LIMIT 1",
            self.slot
        );
        let rows = self.rows("read the journal", &sql).await?;
        Ok(rows.first().and_then(|row| Duration::try_from_secs_f64(parsed(row, "age").ok()?).ok()))
    }

    /// Returns the first row of a query. `columns` lists its names and types, for a read as the tables' owner.
    async fn read_row(&self, query: &str, columns: &str) -> Result<Option<SimpleQueryRow>, Fault> {
        let context = "read the journal";
        if !self.reads_as_owner {
            return Ok(self.rows(context, query).await?.into_iter().next());
        }
        let control = self.own.acquire(ControlConnection::connect(&self.connect)).await?;
        control.row_as_owner(context, &JOURNAL_TABLES, (query, columns)).await.inspect(|_| control.keep_open())
    }

    /// Runs `sql` on the relay's connection, or else on this store's own. `context` names the action in errors.
    async fn rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        let rows = match &self.shared {
            Some(SharedConnection::Lease(database)) => database.lease_rows(context, sql).await,
            Some(SharedConnection::Control(shared)) => match shared.current() {
                Some(control) => control.rows(context, sql).await,
                None => Err(error::lost(context, std::io::ErrorKind::NotConnected.into())),
            },
            None => self.own_rows(context, sql).await,
        };
        rows.map_err(|fault| match ServerError::of(&fault).map(|error| error.sqlstate.as_str()) {
            // The table or the schema does not exist.
            Some("42P01" | "3F000") => not_created(),
            // Insufficient privilege.
            Some("42501") => self.not_granted(),
            // Retry any other fault: it must not make the relay continue without its journal.
            _ => Fault { action: Action::Retry, ..fault },
        })
    }

    async fn own_rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.own.acquire(ControlConnection::connect(&self.connect)).await?.finish(context, sql).await
    }

    /// Checks in the catalog whether the tables can be used. Simply trying a statement would put an error in the
    /// server's log each time.
    async fn check_access(&self) -> Result<(), Fault> {
        let granted =
            Vec::from_iter(self.privileges.iter().map(|name| format!("has_table_privilege(c.oid, '{name}')")));
        let sql = format!(
            "SELECT has_schema_privilege(n.oid, 'USAGE') AND {} AS is_granted, pg_is_in_recovery() AS is_standby \
             FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE nspname = 'waljet' AND relname IN ('{}')",
            granted.join(" AND "),
            JOURNAL_TABLES.join("', '")
        );
        let tables = self.rows("look for the journal", &sql).await?;
        if tables.len() < JOURNAL_TABLES.len() {
            Err(not_created())
        } else if self.privileges != READ && tables.iter().any(|table| flag(table, "is_standby")) {
            let what = "the server is a standby, and the journal cannot be written there (table waljet.journal)";
            Err(Fault::acting(JOURNAL, Action::Halt, what)
                .hint(format!("connect to the primary, and drop the slot on the standby ({DROP_SLOT_WARNING})")))
        } else if tables.iter().all(|table| flag(table, "is_granted")) {
            Ok(())
        } else {
            Err(self.not_granted())
        }
    }

    fn not_granted(&self) -> Fault {
        // Reading the head also reads the checkpoint. A relay has that grant anyway, but a read-only role needs it too.
        let checkpoint = if self.privileges == READ { ", waljet.checkpoint" } else { "" };
        let tables = format!("waljet.journal, waljet.journal_page{checkpoint}");
        Fault { action: Action::Halt, ..error::not_granted(JOURNAL, self.privileges, &tables, self.connect.user()) }
    }
}

fn not_created() -> Fault {
    Fault::acting(JOURNAL, Action::Halt, "the table waljet.journal does not exist").hint(Init)
}

impl Journal for JournalTable {
    fn head(&self) -> Call<'_, Option<Head>> {
        Box::pin(async move {
            self.check_access().await?;
            let sql = format!(
                "SELECT stream, stream_created, history, floor, deleted, refilled_to, plan, servers, holes, copies, \
                 stream_settings, id_rules, {END} AS last, \
                 (extract(epoch FROM below_floor_at) * 1000000)::bigint AS below_floor_at, \
                 EXISTS (SELECT FROM waljet.checkpoint WHERE slot <> j.slot AND stream = j.stream) AS has_other_relay \
                 FROM waljet.journal j WHERE slot = {}",
                self.slot
            );
            let columns = "stream text, stream_created text, history text, floor text, deleted text, \
                refilled_to text, plan text, last text, below_floor_at text, has_other_relay boolean, \
                servers text, holes text, copies text, stream_settings text, id_rules text";
            self.read_row(&sql, columns).await?.as_ref().map(head).transpose()
        })
    }

    fn boundary(&self) -> Call<'_, Option<(Boundary, u64)>> {
        Box::pin(async move {
            self.check_access().await?;
            let sql = format!("SELECT floor, settled_to, boundary FROM waljet.journal WHERE slot = {}", self.slot);
            let Some(row) = self.rows("read the journal", &sql).await?.pop() else { return Ok(None) };
            let boundary = Boundary::from_json(optional(&row, "boundary").as_deref(), parsed(&row, "settled_to")?);
            Ok(Some((boundary, parsed(&row, "floor")?)))
        })
    }

    fn change(&self, change: JournalChange) -> Call<'_, ()> {
        Box::pin(async move {
            let mut statements = changes::statements(&self.slot, &change);
            // Delete the pages that are no longer needed now, unless the cleanup still reads them and releases them
            // itself.
            if !self.is_swept && matches!(change, JournalChange::RaiseFloor(..) | JournalChange::Boundary(Some(_))) {
                statements.push(changes::remove_settled(&self.slot, u64::MAX));
            }
            if statements.is_empty() {
                return Ok(());
            }
            self.rows("change the journal", &statements.join("; ")).await.map(drop)
        })
    }

    fn add<'a>(&'a self, page: &'a JournalPage, created: &'a str) -> Call<'a, bool> {
        Box::pin(async move {
            let (slot, first, last) = (&self.slot, page.first(), page.last());
            let range = format!("'{{[{first},{last}]}}'::int8multirange");
            // A page fits a normal journal, a record-only one, or both, depending on where its entries come from.
            let accepted_created = match page.source() {
                PageSource::Sent => quote_literal(created),
                PageSource::Recorded => of_record(created),
                PageSource::ReadBack => format!("{}, {}", quote_literal(created), of_record(created)),
            };
            // - `before` has the journal's last sequence, and no row if the journal belongs to another stream.
            // - `added` inserts the page unless an existing page overlaps it.
            // - `noted` maintains `missing`, the sequences without a page: it adds those between the old end and this
            //   page, and removes the page's own. It writes the row only if that changes anything.
            let sql = format!(
                "WITH before AS (SELECT {END} AS last FROM waljet.journal j WHERE slot = {slot} \
                   AND stream_created IN ({accepted_created})), \
                 added AS (INSERT INTO waljet.journal_page \
                   (slot, first_sequence, last_sequence, oldest_row_at, stored_at, entries) \
                   SELECT {slot}, {first}, {last}, {}, {}, {} FROM before \
                   WHERE ((SELECT first_sequence FROM waljet.journal_page WHERE slot = {slot} AND last_sequence >= {first} \
                     ORDER BY last_sequence LIMIT 1) <= {last}) IS NOT TRUE \
                   ON CONFLICT DO NOTHING RETURNING slot), \
                 noted AS (UPDATE waljet.journal j \
                   SET missing = missing + int8multirange(int8range(least(last + 1, {first}), {first})) - {range} \
                   FROM before, added WHERE j.slot = {slot} AND (last + 1 < {first} OR missing && {range})) \
                 TABLE added",
                time(page.oldest_row_at),
                time(page.stored_at),
                bytea(&page.bytes),
            );
            Ok(!self.rows("write the journal", &sql).await?.is_empty())
        })
    }

    fn pages(&self, from: u64, bytes: usize) -> Call<'_, Vec<JournalPage>> {
        Box::pin(async move {
            // `before` is the total size of the preceding pages, so the first page is returned whatever its size.
            let sql = format!(
                "SELECT {PAGE} FROM (SELECT *, sum(length(entries)) OVER (ORDER BY last_sequence) - length(entries) AS before \
                   FROM (SELECT * FROM waljet.journal_page WHERE slot = {} AND last_sequence >= {from} \
                     ORDER BY last_sequence LIMIT {}) next) counted \
                 WHERE before <= {bytes} ORDER BY last_sequence",
                self.slot,
                1 + bytes / SMALL_PAGE
            );
            self.rows("read the journal", &sql).await?.iter().map(page).collect()
        })
    }

    fn last_missing(&self, up_to: u64) -> Call<'_, Option<RangeInclusive<u64>>> {
        Box::pin(async move {
            // The missing ranges, and everything after the journal's end, limited to `floor..=up_to`.
            let sql = format!(
                "SELECT (missing + int8multirange(int8range({END} + 1, NULL))) \
                   * int8multirange(int8range(floor, greatest(floor, {up_to} + 1))) AS missing \
                 FROM waljet.journal j WHERE slot = {}",
                self.slot
            );
            let found = self.read_row(&sql, "missing text").await?;
            found.as_ref().map_or(Ok(None), |row| Ok(ranges(text(row, "missing"))?.pop()))
        })
    }

    fn end_of_pages_older_than(&self, age: Duration) -> Call<'_, Option<u64>> {
        Box::pin(async move {
            // `+ 0` makes the server find the old pages by their age. Otherwise it would walk the index on the sequence
            // backwards, through all younger pages.
            let sql = format!(
                "SELECT max(last_sequence + 0) AS last FROM waljet.journal_page \
                 WHERE slot = {} AND oldest_row_at < now() - {} * interval '1 second' HAVING count(*) > 0",
                self.slot,
                age.as_secs_f64()
            );
            self.rows("read the journal", &sql).await?.first().map(|row| parsed(row, "last")).transpose()
        })
    }
}

/// Returns a stream's name or creation time as SQL, in the form that a record-only journal stores.
fn of_record(value: &str) -> String {
    quote_literal(&format!("{value}{RECORD_SUFFIX}"))
}

/// Parses the row that [`Journal::head`] selects.
fn head(row: &SimpleQueryRow) -> Result<Head, Fault> {
    let is_record_only = text(row, "stream").ends_with(RECORD_SUFFIX);
    let refilled_to = parsed(row, "refilled_to")?;
    Ok(Head {
        stream: text(row, "stream").trim_end_matches(RECORD_SUFFIX).to_owned(),
        created: text(row, "stream_created").trim_end_matches(RECORD_SUFFIX).to_owned(),
        is_record_only,
        lost_from: (is_record_only && refilled_to > 0).then_some(refilled_to),
        history: parsed(row, "history")?,
        floor: parsed(row, "floor")?,
        below_floor_at: read_time(row, "below_floor_at"),
        end: parsed(row, "last")?,
        deleted: ranges(text(row, "deleted"))?,
        copies: copies(row)?,
        servers: optional(row, "servers"),
        holes: ranges(text(row, "holes"))?,
        settings: json(row, "stream_settings")?,
        id_rules: json(row, "id_rules")?,
        refilled_to: if is_record_only { 0 } else { refilled_to },
        plan: JournalPage::from_plan(&read_bytea(row, "plan")?),
        sharing: Sharing { has_other_relay: flag(row, "has_other_relay"), ..Sharing::default() },
    })
}

/// Parses the column `copies`: for each replay, the sequences at which it has stored copies of old events.
fn copies(row: &SimpleQueryRow) -> Result<Copies, Fault> {
    let stored: BTreeMap<String, String> = json(row, "copies")?;
    stored.into_iter().map(|(replay, sequences)| Ok((replay, ranges(&sequences)?))).collect()
}

/// Reads a `jsonb`. NULL is empty.
fn json<T: DeserializeOwned + Default>(row: &SimpleQueryRow, column: &str) -> Result<T, Fault> {
    match text(row, column) {
        "" => Ok(T::default()),
        stored => serde_json::from_str(stored).map_err(|cause| {
            error::protocol(format_args!("column {column} of waljet.journal has unexpected JSON: {cause}"))
        }),
    }
}

fn page(row: &SimpleQueryRow) -> Result<JournalPage, Fault> {
    Ok(JournalPage {
        range: parsed(row, "first_sequence")?..=parsed(row, "last_sequence")?,
        oldest_row_at: read_time(row, "oldest_row_at"),
        stored_at: read_time(row, "stored_at"),
        bytes: read_bytea(row, "entries")?,
    })
}

/// Reads an `int8multirange`, such as `{[1,3),[7,8)}`.
fn ranges(text: &str) -> Result<Vec<RangeInclusive<u64>>, Fault> {
    let range = |range: &str| {
        let (first, after) = range.split_once(')')?.0.split_once(',')?;
        Some(first.parse().ok()?..=after.parse::<u64>().ok()?.checked_sub(1)?)
    };
    let ranges: Option<_> = text.split('[').skip(1).map(range).collect();
    ranges.ok_or_else(|| error::protocol(format_args!("it sent {text:?} for ranges of sequences")))
}

fn time(time: Option<Timestamp>) -> String {
    time.map_or_else(|| "NULL::timestamptz".to_owned(), timestamptz)
}

fn read_time(row: &SimpleQueryRow, column: &str) -> Option<Timestamp> {
    optional(row, column)?.parse().ok().map(Timestamp::from_unix_micros)
}

/// Reads a `bytea` in the form `\x01ff`. NULL is empty.
fn read_bytea(row: &SimpleQueryRow, column: &str) -> Result<Vec<u8>, Fault> {
    let digit = |digit: u8| char::from(digit).to_digit(16).map(|value| value as u8);
    let (pairs, _) = text(row, column).trim_start_matches("\\x").as_bytes().as_chunks();
    let bytes: Option<_> = pairs.iter().map(|[high, low]| Some(digit(*high)? << 4 | digit(*low)?)).collect();
    bytes.ok_or_else(|| error::protocol(format_args!("it sent no hexadecimal digits for {column}")))
}
