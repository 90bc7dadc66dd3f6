//! Checks whether a publication sends the rows of the outbox tables, and under which name.
//!
//! It also computes the publication's *fingerprint*: a text that changes with everything that decides which rows are
//! sent. The relay stores it with its position, and so notices a change even if that was undone later.

use std::collections::HashSet;

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Remedy::Init;
use waljet_fault::{Action, Fault, hint};
use waljet_pgoutput::Oid;
use waljet_pipeline::error::TABLES_CHANGED;
use waljet_pipeline::tables::NO_TABLES;

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, text};
use crate::error::{
    COLUMN_UNPUBLISHED, PUBLICATION_INSERT, PUBLICATION_MISSING, PUBLICATION_ROOT, PUBLICATION_TABLE, TABLE_KIND,
    TABLE_MISSING,
};
use crate::options::{SourceOptions, SourceTable, TableName};
use crate::sql::{NO_JIT, SEPARATOR, quote_ident, quote_literal};

/// SQL for the `xmin` that publication `p` has in a fingerprint. A [note](super::published_updates) can name an earlier one.
pub(crate) const SETTLED_XMIN: &str = "coalesce(nullif(split_part(obj_description(p.oid, 'pg_publication'), \
    concat('; xmin ', p.xmin, ' stands for '), 2), ''), p.xmin::text)";

/// The state of one publication and one table in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Membership {
    /// Whether the publication exists.
    pub(crate) exists: bool,
    /// Whether the publication publishes inserts.
    pub(crate) insert: bool,
    /// The other operations that it publishes, such as "update, delete".
    pub(crate) also: String,
    /// Whether the table is not in the publication, and PostgreSQL would reject its updates if it were added.
    pub(crate) would_reject_updates: bool,
    /// Whether rows of partitions are sent under the name of the partitioned table.
    pub(crate) via_root: bool,
    /// The table's `relkind`; `None` if the table does not exist.
    pub(crate) kind: Option<char>,
    /// The table's `relpersistence`.
    pub(crate) persistence: char,
    /// The table name that rows are sent under; `None` if they are not sent.
    pub(crate) published_as: Option<String>,
    /// If an `EXCEPT` clause excludes the table: the argument of `ALTER PUBLICATION … SET` that removes only this
    /// exception.
    pub(crate) without_exception: Option<String>,
    /// Whether an `EXCEPT` clause can be added and removed again, of which PostgreSQL keeps no trace.
    pub(crate) allows_exceptions: bool,
    /// Whether the publication has no other table.
    pub(crate) alone: bool,
    /// The row filters.
    pub(crate) filters: Option<String>,
    /// The column list, if there is one.
    pub(crate) columns: Option<Vec<String>>,
    /// The columns that are not sent: those that the column list omits. Without a column list, these are generated
    /// columns.
    pub(crate) omitted: Vec<String>,
    /// A text that changes if anything above changes. It starts with the table's OID.
    pub(crate) fingerprint: String,
    /// Whether a change to the publication may be committed in the WAL but not visible yet.
    pub(crate) is_uncertain: bool,
}

/// Returns the query for [`Membership::from_row`]. Its result has one row for each table, even if the publication or the
/// table is missing. The common table expressions for each table are:
///
/// - `p`: the publication.
/// - `t`: the table.
/// - `u` and `a`: the table (level 1) and its partition ancestors. Publishing an ancestor publishes the table, too.
/// - `e`: the tables in the publication's `EXCEPT` clause.
/// - `m`: each entry that publishes a member of `a`: by name, by schema, or `FOR ALL TABLES`.
/// - `top`: the highest published ancestor, whose name is sent with `publish_via_partition_root`.
/// - `s`: the oldest transaction that may still be open, as a 32-bit id.
///
/// `fingerprint` hashes the OIDs and `xmin` values of these catalog rows, so it changes whenever one is rewritten,
/// except by [`published_updates`](super::published_updates).
/// `in_doubt` is true if one of them has an `xmax` that is not older than `s`, compared modulo 2^32. `OFFSET 0` keeps
/// the planner from reading all entries of the publication for each table.
fn select<'a>(version: u32, publication: &str, tables: impl IntoIterator<Item = &'a TableName>) -> String {
    // Schemas, row filters and column lists exist since PostgreSQL 15.
    let (schemas, no_schema, filter, columns) = if version >= 150_000 {
        (
            "UNION ALL SELECT a.relid, a.level, pn.oid, pn.xmin, pn.xmax, NULL, NULL::int2[] \
             FROM p JOIN pg_publication_namespace pn ON pn.pnpubid = p.oid JOIN a ON a.relnamespace = pn.pnnspid",
            "NOT EXISTS (SELECT FROM p JOIN pg_publication_namespace pn ON pn.pnpubid = p.oid)",
            "pg_get_expr(pr.prqual, pr.prrelid)",
            "pr.prattrs::int2[]",
        )
    } else {
        ("", "true", "NULL", "NULL::int2[]")
    };
    // Since PostgreSQL 18, generated columns are sent if the column list names them, or if their values are stored and
    // the publication includes them.
    let generated = if version >= 180_000 { "(p.pubgencols <> 's' OR f.attgenerated <> 's')" } else { "true" };
    // Since PostgreSQL 19, a row of `pg_publication_rel` can also name a table that `FOR ALL TABLES` leaves out.
    let (is_exception, sequences, allows_exceptions) = if version >= 190_000 {
        ("pr.prexcept", "p.puballsequences", "p.puballtables")
    } else {
        ("false", "false", "false")
    };
    let has_identity = has_identity("t.oid");
    let (publication, listed) = (quote_literal(publication), TableName::listed(tables));
    format!(
        "SELECT state.* FROM {listed} listed, LATERAL (\
         WITH p AS (SELECT * , xmin AS pxmin, xmax AS pxmax, {SETTLED_XMIN} AS settled_xmin \
           FROM pg_publication p WHERE pubname = {publication}), \
         t AS (SELECT c.oid, c.relkind, c.relpersistence, c.relnamespace, c.xmax AS cxmax \
           FROM pg_class c WHERE c.oid = listed.oid), \
         u AS (SELECT t.oid AS relid, 1::bigint AS level FROM t UNION SELECT x.relid::oid, x.level FROM t, \
           pg_partition_ancestors(t.oid::regclass) WITH ORDINALITY AS x(relid, level)), \
         a AS (SELECT u.relid, u.level, c.relnamespace FROM u JOIN pg_class c ON c.oid = u.relid), \
         e AS (SELECT pr.prrelid AS relid, pr.prrelid IN (SELECT relid FROM u) AS is_ours \
           FROM p JOIN pg_publication_rel pr ON pr.prpubid = p.oid WHERE {is_exception}), \
         m(relid, level, oid, rxmin, rxmax, filter, attrs) AS ( \
           SELECT a.relid, a.level, pr.oid, pr.xmin, pr.xmax, {filter}, {columns} \
           FROM p, a, LATERAL (SELECT *, xmin, xmax FROM pg_publication_rel WHERE prrelid = a.relid OFFSET 0) pr \
           WHERE pr.prpubid = p.oid AND NOT {is_exception} {schemas} \
           UNION ALL SELECT a.relid, a.level, p.oid, p.pxmin, p.pxmax, NULL, NULL::int2[] \
           FROM p, a WHERE p.puballtables AND NOT EXISTS (SELECT FROM e WHERE is_ours)), \
         top AS (SELECT relid FROM m ORDER BY level DESC LIMIT 1), \
         s AS (SELECT (pg_snapshot_xmin(pg_current_snapshot())::text::numeric % 4294967296)::bigint AS oldest) \
         SELECT p.oid IS NOT NULL AS pub_exists, p.pubinsert, p.pubviaroot, \
         concat_ws(', ', CASE WHEN p.pubupdate THEN 'update' END, CASE WHEN p.pubdelete THEN 'delete' END, \
           CASE WHEN p.pubtruncate THEN 'truncate' END) AS also, t.relkind, t.relpersistence, \
         CASE WHEN p.pubupdate AND NOT EXISTS (SELECT FROM m) THEN NOT {has_identity} END AS would_reject_updates, \
         CASE WHEN EXISTS (SELECT FROM m) THEN CASE WHEN p.pubviaroot THEN (SELECT relid::regclass::text FROM top) \
         WHEN t.relkind = 'p' THEN 'its partitions' ELSE t.oid::regclass::text END END AS published_name, \
         CASE WHEN p.pubviaroot THEN (SELECT relid FROM top) = t.oid ELSE t.relkind <> 'p' END AS own_name, \
         CASE WHEN EXISTS (SELECT FROM e WHERE is_ours) THEN concat('ALL TABLES', \
           (SELECT ' EXCEPT (' || string_agg('TABLE ONLY ' || relid::regclass::text, ', ') || ')' FROM e WHERE NOT is_ours), \
           CASE WHEN {sequences} THEN ', ALL SEQUENCES' END) END AS without_exception, \
         {allows_exceptions} AS allows_exceptions, \
         {no_schema} AND (SELECT count(*) = 1 FROM p JOIN pg_publication_rel pr ON pr.prpubid = p.oid) AS alone, \
         (SELECT CASE WHEN bool_and(filter IS NOT NULL) THEN string_agg(filter, ' AND ') END FROM m \
           WHERE relid = CASE WHEN p.pubviaroot THEN (SELECT relid FROM top) ELSE t.oid END) AS filters, \
         (SELECT string_agg(f.attname, E'\\x1f') FROM m JOIN pg_attribute f ON f.attrelid = m.relid \
           AND f.attnum = ANY (m.attrs) WHERE m.attrs IS NOT NULL) AS columns, \
         CASE WHEN EXISTS (SELECT FROM m WHERE attrs IS NOT NULL) THEN (SELECT string_agg(f.attname, E'\\x1f') \
           FROM m JOIN pg_attribute f ON f.attrelid = m.relid AND f.attnum > 0 \
           AND NOT f.attisdropped AND f.attnum <> ALL (m.attrs) WHERE m.attrs IS NOT NULL) \
         ELSE (SELECT string_agg(f.attname, E'\\x1f') FROM pg_attribute f WHERE f.attrelid = t.oid AND f.attnum > 0 \
           AND NOT f.attisdropped AND f.attgenerated <> '' AND {generated}) END AS left_out, \
         concat_ws(':', t.oid, hashtextextended(concat_ws(';', p.oid, p.settled_xmin, p.pubinsert, \
               p.pubviaroot, p.puballtables, t.relkind, t.relpersistence, t.relnamespace, \
               (SELECT string_agg(concat_ws(':', m.relid, m.oid, m.rxmin), ',' ORDER BY m.level, m.oid) FROM m), \
               (SELECT string_agg(u.relid::text, ',' ORDER BY u.level) FROM u)), 0)) AS fingerprint, \
         EXISTS (SELECT FROM s, \
           (SELECT pxmax AS x FROM p UNION ALL SELECT cxmax FROM t UNION ALL SELECT rxmax FROM m) d \
           WHERE d.x::text <> '0' AND ((d.x::text::bigint - s.oldest + 4294967296) % 4294967296) < 2147483648) \
         AS in_doubt FROM (SELECT) one LEFT JOIN p ON true LEFT JOIN t ON true OFFSET 0) state ORDER BY listed.place"
    )
}

/// Returns the condition that the table with this OID, and all its partitions and children, have a replica identity
/// that the server sends. A partitioned table needs a primary key, because later partitions inherit nothing else.
pub(crate) fn has_identity(oid: &str) -> String {
    let generated = "SELECT FROM pg_attribute g WHERE g.attrelid = member.oid AND g.attgenerated <> '' \
                     AND NOT g.attisdropped";
    format!(
        "NOT EXISTS (WITH RECURSIVE tree(relid) AS (SELECT {oid} UNION SELECT inhrelid FROM pg_inherits \
           JOIN tree ON inhparent = tree.relid) SELECT FROM tree JOIN pg_class member ON member.oid = tree.relid \
         WHERE NOT (member.relkind = 'r' AND member.relreplident = 'f' AND NOT EXISTS ({generated})) \
         AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = member.oid AND i.indisvalid AND i.indimmediate \
           AND (member.relreplident = 'd' AND i.indisprimary \
             OR member.relkind = 'r' AND member.relreplident = 'i' AND i.indisreplident) \
           AND NOT EXISTS ({generated} AND g.attnum = ANY (i.indkey::int2[]))))"
    )
}

/// Returns whether two fingerprints of a publication contain the same tables, even if these were renamed. See
/// [`Identity::publication`](waljet_pipeline::Identity::publication).
#[must_use]
pub fn are_same_tables(one: Option<&str>, other: Option<&str>) -> bool {
    one.map(tables_of) == other.map(tables_of)
}

/// Returns for each table of the fingerprint `now` whether it was published in the same way, without any interruption,
/// since the fingerprint `before`.
#[must_use]
pub fn unchanged_tables(before: &str, now: &str) -> Vec<bool> {
    // The checkpoint writer appends a mark if the server may have skipped rows.
    let entries: HashSet<&str> = before.split(' ').filter(|_| !before.ends_with('?')).collect();
    now.split(' ').map(|entry| entries.contains(entry)).collect()
}

/// Returns whether the fingerprint `now` differs from the stored one only in tables that come and go. The source's tables
/// may be older than the checkpoint, so it may lack some that match its patterns.
#[must_use]
pub fn has_same_covered_tables(source: &SourceOptions, stored: &str, now: &str) -> bool {
    let is_same = |(table, is_unchanged): (&SourceTable, bool)| is_unchanged || source.changes.is_pending(&table.name);
    let (listed, read) = (tables_of(stored), tables_of(now));
    let is_known = |oid| !source.patterns.is_empty() || read.contains(oid) || source.changes.gone.contains(oid);
    (stored == NO_TABLES || !listed.is_empty() && !stored.ends_with('?'))
        && source.tables.iter().zip(unchanged_tables(stored, now)).all(is_same)
        && listed.iter().all(is_known)
}

/// Returns the fault with which a source stops, so that the relay searches for the tables of its patterns again.
pub(crate) fn tables_changed(what: &str) -> Fault {
    Fault::acting(TABLES_CHANGED, Action::Gap, what.to_owned()).hint("repeat the command")
}

/// Returns the tables in a fingerprint, which is a list of `<table OID>:<hash>` separated by spaces.
pub(crate) fn tables_of(fingerprint: &str) -> Vec<Oid> {
    let table = |one: &str| one.split(':').next()?.parse().ok().map(Oid);
    fingerprint.split(' ').filter_map(table).collect()
}

/// The state of one publication and all outbox tables in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Published {
    /// One entry for each table. If there is no table, one entry for the publication.
    pub(crate) all: Vec<Membership>,
}

impl Published {
    /// Reads the catalog.
    pub(crate) async fn read(control: &ControlConnection, options: &SourceOptions) -> Result<Self, Fault> {
        let mut names: Vec<TableName> = options.tables.iter().map(|table| table.name.clone()).collect();
        if names.is_empty() {
            names.push(TableName::new("", ""));
        }
        let context = format!("read publication {:?}", options.publication);
        // No position may pass the rows of a later table with a configured name, so that table takes precedence.
        let is_reused = || {
            format!("EXISTS (SELECT FROM {} listed WHERE oid IS NOT NULL)", TableName::listed(options.renamed.keys()))
        };
        let follows_renames = !options.renamed.is_empty() && !control.holds(&context, "", &is_reused()).await?;
        let present = names.iter().map(|name| if follows_renames { options.present_name(name) } else { name });
        let rows = control.cached(&context, NO_JIT, &select(control.version, &options.publication, present)).await?;
        if rows.len() != names.len() {
            return Err(crate::error::protocol("it sent too few catalog rows"));
        }
        let mut all: Vec<_> = rows.iter().zip(&names).map(|(row, table)| Membership::from_row(row, table)).collect();
        // No row can be skipped then, whatever happens to the publication.
        if options.tables.is_empty() && !options.patterns.is_empty() {
            all.iter_mut().for_each(|publication| NO_TABLES.clone_into(&mut publication.fingerprint));
        }
        Ok(Self { all })
    }

    /// Returns the fault if rows of a table are not sent, or not under its name.
    pub(crate) fn fault(&self, options: &SourceOptions) -> Option<Fault> {
        if !self.exists() {
            let tables: Vec<&TableName> = options.tables.iter().map(|table| &table.name).collect();
            return Some(missing(&options.publication, &tables));
        }
        self.of(options).find_map(|(membership, SourceTable { name, .. })| match membership.kind {
            None if options.patterns.matched.contains_key(name) => {
                Some(tables_changed(&format!("table {name} was dropped or renamed")))
            }
            _ => membership.fault(&options.publication, name),
        })
    }

    /// Returns the fault if the publication does not send all mapped columns.
    pub(crate) fn columns_fault(&self, options: &SourceOptions) -> Option<Fault> {
        let omitted =
            |(membership, table): (&Membership, &SourceTable)| membership.columns_fault(&options.publication, table);
        self.of(options).find_map(omitted)
    }

    /// Returns each table with its state.
    pub(crate) fn of<'a>(
        &'a self,
        options: &'a SourceOptions,
    ) -> impl Iterator<Item = (&'a Membership, &'a SourceTable)> {
        self.all.iter().zip(&options.tables)
    }

    /// Returns a text that changes if any setting changes that decides which rows are sent.
    pub(crate) fn fingerprint(&self) -> String {
        let all: Vec<&str> = self.all.iter().map(|membership| membership.fingerprint.as_str()).collect();
        all.join(" ")
    }

    /// Whether a change to the publication may be committed in the WAL but not visible yet.
    pub(crate) fn is_uncertain(&self) -> bool {
        self.all.iter().any(|membership| membership.is_uncertain)
    }

    /// Whether some tables are missing, and the publication sends all others.
    pub(crate) fn lacks_only_tables(&self, options: &SourceOptions) -> bool {
        let mut present = self.of(options).filter(|(membership, _)| membership.kind.is_some()).peekable();
        (present.peek().is_some() || !options.patterns.is_empty())
            && self.all.iter().any(|membership| membership.kind.is_none())
            && present.all(|(membership, table)| membership.fault(&options.publication, &table.name).is_none())
    }

    /// Whether the publication exists.
    pub(crate) fn exists(&self) -> bool {
        self.all.iter().any(|membership| membership.exists)
    }
}

/// Returns the current fingerprint of the publication, or `None` while a transaction changes it. See
/// [`Identity::publication`](waljet_pipeline::Identity::publication).
///
/// # Errors
///
/// The publication does not send the rows of all tables, or any fault of the connection.
pub fn fingerprint(options: &SourceOptions) -> BoxFuture<'_, Result<Option<String>, Fault>> {
    Box::pin(async move {
        let published = Published::read(&ControlConnection::connect(&options.connect).await?, options).await?;
        match published.fault(options) {
            Some(fault) => Err(fault),
            None => Ok((!published.is_uncertain()).then(|| published.fingerprint())),
        }
    })
}

/// Returns the names of a table's columns. The list is empty if the table does not exist.
pub fn columns<'a>(connect: &'a ConnectOptions, table: &'a TableName) -> BoxFuture<'a, Result<Vec<String>, Fault>> {
    Box::pin(async move {
        let sql = format!(
            "SELECT attname AS name FROM pg_attribute WHERE attrelid = {} AND attnum > 0 AND NOT attisdropped",
            table.oid()
        );
        let rows = connect.rows(&format!("read the columns of {table}"), &sql).await?;
        Ok(rows.iter().map(|row| text(row, "name").to_owned()).collect())
    })
}

impl Membership {
    /// Reads the row of [`select`].
    pub(crate) fn from_row(row: &SimpleQueryRow, table: &TableName) -> Self {
        let char_of = |column| text(row, column).chars().next();
        let published = optional(row, "published_name");
        let names =
            |column| optional(row, column).map(|names| names.split(SEPARATOR).map(str::to_owned).collect::<Vec<_>>());
        Self {
            exists: flag(row, "pub_exists"),
            insert: flag(row, "pubinsert"),
            also: text(row, "also").to_owned(),
            would_reject_updates: flag(row, "would_reject_updates"),
            via_root: flag(row, "pubviaroot"),
            kind: char_of("relkind"),
            persistence: char_of("relpersistence").unwrap_or('p'),
            published_as: published.map(|name| if flag(row, "own_name") { table.to_string() } else { name }),
            without_exception: optional(row, "without_exception"),
            allows_exceptions: flag(row, "allows_exceptions"),
            alone: flag(row, "alone"),
            filters: optional(row, "filters"),
            columns: names("columns"),
            omitted: names("left_out").unwrap_or_default(),
            fingerprint: text(row, "fingerprint").to_owned(),
            is_uncertain: flag(row, "in_doubt"),
        }
    }

    /// Returns the fault if the table cannot be an outbox table.
    pub(crate) fn table_fault(&self, table: &TableName) -> Option<Fault> {
        let quoted = table.quoted();
        let kind = match self.kind {
            None => {
                let fault = Fault::new(TABLE_MISSING, format!("table {table} does not exist"));
                return Some(fault.hint(hint!(
                    "if it was renamed, set outbox.table to its new name; otherwise create it with {}",
                    Init
                )));
            }
            Some('r' | 'p') => match self.persistence {
                'u' => "it is unlogged",
                't' => "it is temporary",
                _ => return None,
            },
            Some('v' | 'm') => "it is a view",
            Some('f') => "it is a foreign table",
            Some(_) => "it is not a table",
        };
        let fault = Fault::new(TABLE_KIND, format!("rows of {table} do not reach the WAL: {kind}"));
        Some(if self.persistence == 'u' {
            fault.hint(format!("ALTER TABLE {quoted} SET LOGGED;"))
        } else {
            fault.hint("use an ordinary or a partitioned table")
        })
    }

    /// Returns the fault if rows of the table are not sent, or not under its name.
    pub(crate) fn fault(&self, publication: &str, table: &TableName) -> Option<Fault> {
        let (quoted, table_sql) = (quote_ident(publication), table.quoted());
        if !self.exists {
            return Some(missing(publication, &[table]));
        }
        if let Some(fault) = self.table_fault(table) {
            return Some(fault);
        }
        if let Some(objects) = &self.without_exception {
            let message = format!("publication {publication:?} leaves out table {table} with EXCEPT");
            return Some(
                Fault::new(PUBLICATION_TABLE, message).hint(format!("ALTER PUBLICATION {quoted} SET {objects};")),
            );
        }
        let Some(published_as) = &self.published_as else {
            let message = format!("publication {publication:?} does not contain table {table}");
            let mut hint = format!("ALTER PUBLICATION {quoted} ADD TABLE {table_sql};");
            if self.would_reject_updates && self.also == "update" {
                // The first way spares the other tables, but does not reach the later partitions of a table.
                hint = match self.kind {
                    Some('r') => format!("ALTER TABLE {table_sql} REPLICA IDENTITY FULL; {hint}"),
                    _ => format!("ALTER PUBLICATION {quoted} SET (publish = 'insert'); {hint}"),
                };
            }
            return Some(Fault::new(PUBLICATION_TABLE, message).hint(hint));
        };
        if !self.insert {
            let message = format!("publication {publication:?} does not publish inserts");
            return Some(
                Fault::new(PUBLICATION_INSERT, message)
                    .hint(format!("ALTER PUBLICATION {quoted} SET (publish = 'insert');")),
            );
        }
        if *published_as != table.to_string() {
            let message = format!("publication {publication:?} sends rows of {table} under the name of {published_as}");
            let hint = if self.kind == Some('p') && !self.via_root {
                format!("ALTER PUBLICATION {quoted} SET (publish_via_partition_root = true);")
            } else {
                format!("set outbox.table to {published_as}")
            };
            return Some(Fault::new(PUBLICATION_ROOT, message).hint(hint));
        }
        None
    }

    /// Returns the fault if the publication does not send all mapped columns.
    pub(crate) fn columns_fault(&self, publication: &str, table: &SourceTable) -> Option<Fault> {
        // A required column is omitted if the column list lacks it or, without a list, if it is generated. An optional
        // (`assumed`) column counts only if the table has it.
        let is_omitted =
            |name: &&String| self.columns.as_ref().map_or(self.omitted.contains(name), |sent| !sent.contains(name));
        let needed = table.columns.iter().filter(is_omitted);
        let assumed = table.assumed.iter().filter(|name| self.omitted.contains(name));
        let omitted: Vec<&str> = needed.chain(assumed).map(String::as_str).collect();
        let table = &table.name;
        if omitted.is_empty() {
            return None;
        }
        let message =
            format!("publication {publication:?} does not send these columns of {table}: {}", omitted.join(", "));
        let quoted = quote_ident(publication);
        let hint = match self.columns {
            Some(_) => self.without_limits(publication, table),
            None => format!(
                "they are generated: map ordinary columns; or, with PostgreSQL 18, ALTER PUBLICATION {quoted} SET \
                 (publish_generated_columns = stored);"
            ),
        };
        Some(Fault::new(COLUMN_UNPUBLISHED, message).hint(hint))
    }

    /// Returns the statements that let the publication send all rows and columns of the table, and leave its other
    /// tables as they are.
    pub(crate) fn without_limits(&self, publication: &str, table: &TableName) -> String {
        let (publication, table) = (quote_ident(publication), table.quoted());
        if self.alone {
            return format!("ALTER PUBLICATION {publication} SET TABLE {table};");
        }
        format!(
            "BEGIN; ALTER PUBLICATION {publication} DROP TABLE {table}; ALTER PUBLICATION {publication} ADD TABLE \
             {table}; COMMIT;"
        )
    }
}

/// Returns the statement that creates a publication for the tables. A publication without tables sends no rows, but it
/// still sends logical messages.
pub(crate) fn create_statement(publication: &str, tables: &[&TableName]) -> String {
    let names: Vec<String> = tables.iter().map(|table| table.quoted()).collect();
    let tables = if names.is_empty() { String::new() } else { format!(" FOR TABLE {}", names.join(", ")) };
    format!(
        "CREATE PUBLICATION {}{tables} WITH (publish = 'insert', publish_via_partition_root = true)",
        quote_ident(publication)
    )
}

/// Returns the fault for a publication that does not exist.
fn missing(publication: &str, tables: &[&TableName]) -> Fault {
    let message = format!("publication {publication:?} does not exist");
    Fault::new(PUBLICATION_MISSING, message).hint(create_statement(publication, tables) + ";")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing fault fails the test")]
mod tests {
    use super::*;

    fn good() -> Membership {
        Membership {
            exists: true,
            insert: true,
            kind: Some('r'),
            persistence: 'p',
            published_as: Some("public.outbox".into()),
            alone: true,
            ..Membership::default()
        }
    }

    #[test]
    fn each_hole_has_its_code_and_the_statement_that_fixes_it() {
        let table = TableName::new("public", "outbox");
        let why = |membership: Membership| {
            membership.fault("My \"Pub", &table).map(|fault| (fault.code, fault.hint.unwrap_or_default()))
        };
        assert_eq!(why(good()), None);
        let create = "CREATE PUBLICATION \"My \"\"Pub\" FOR TABLE \"public\".\"outbox\" \
                      WITH (publish = 'insert', publish_via_partition_root = true);";
        assert_eq!(why(Membership::default()), Some((PUBLICATION_MISSING, create.into())));
        assert_eq!(why(Membership { kind: None, ..good() }).unwrap().0, TABLE_MISSING);
        assert_eq!(
            why(Membership { persistence: 'u', ..good() }),
            Some((TABLE_KIND, "ALTER TABLE \"public\".\"outbox\" SET LOGGED;".into()))
        );
        assert_eq!(
            why(Membership { published_as: None, ..good() }),
            Some((PUBLICATION_TABLE, "ALTER PUBLICATION \"My \"\"Pub\" ADD TABLE \"public\".\"outbox\";".into()))
        );
        assert_eq!(why(Membership { insert: false, ..good() }).unwrap().0, PUBLICATION_INSERT);
        let leaves = Membership { kind: Some('p'), published_as: Some("its partitions".into()), ..good() };
        assert_eq!(
            why(leaves),
            Some((
                PUBLICATION_ROOT,
                "ALTER PUBLICATION \"My \"\"Pub\" SET (publish_via_partition_root = true);".into()
            ))
        );
        let root = Membership { published_as: Some("root".into()), via_root: true, ..good() };
        assert_eq!(why(root), Some((PUBLICATION_ROOT, "set outbox.table to root".into())));
    }

    #[test]
    fn a_column_list_that_leaves_a_mapped_column_out_is_named() {
        let table = SourceTable {
            name: TableName::new("public", "outbox"),
            columns: ["id".into(), "payload".into()].into(),
            assumed: ["headers".into(), "tenant_id".into()].into(),
            further: [].into(),
            earlier: [].into(),
            plain_ids: true,
        };
        let omitted = vec!["payload".into(), "headers".into(), "seq".into()];
        let listed = Membership { columns: Some(vec!["id".into()]), omitted, ..good() };
        let fault = listed.columns_fault("p", &table).unwrap();
        assert!(fault.message.ends_with(": payload, headers"), "{}", fault.message);
        assert_eq!(fault.hint.unwrap(), "ALTER PUBLICATION \"p\" SET TABLE \"public\".\"outbox\";");
        // SET TABLE would take the others out.
        let beside = Membership { alone: false, ..listed };
        let hint = beside.columns_fault("p", &table).unwrap().hint.unwrap();
        assert!(hint.starts_with("BEGIN; ALTER PUBLICATION \"p\" DROP TABLE \"public\".\"outbox\";"), "{hint}");
        assert!(good().columns_fault("p", &table).is_none());
        let generated = Membership { omitted: vec!["payload".into(), "other".into()], ..good() };
        let fault = generated.columns_fault("p", &table).unwrap();
        assert!(fault.message.ends_with(": payload"), "{}", fault.message);
        assert!(fault.hint.unwrap().contains("publish_generated_columns"));
    }

    #[test]
    fn a_table_name_without_a_schema_is_in_public() {
        assert_eq!("outbox".parse::<TableName>().unwrap(), TableName::new("public", "outbox"));
        assert_eq!("a.B".parse::<TableName>().unwrap().quoted(), "\"a\".\"B\"");
        assert!(".x".parse::<TableName>().is_err());
    }
}
