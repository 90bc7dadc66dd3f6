//! Searches for the tables that match a pattern, such as `tenant_*.outbox`, and tells a new one from one with a history.
//!
//! A table is new unless it has a row that is older than the last search that did not find it. `waljet.covered_table`
//! records a recent search for each pattern. A table that cannot be read yet keeps the search before its discovery in
//! its own record, so that it is judged in the same way however long it waits.

mod swapped;

use std::collections::HashMap;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::ColumnZone;

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{parsed, text};
use crate::error::TABLE_LIMIT;
use crate::options::{Moment, SourceOptions, TableName, TablePattern};
use crate::outbox::time_zone::{ColumnTypes, TIMESTAMP, TIMESTAMPTZ, instant_sql};
use crate::sql::{quote_ident, quote_literal};

/// How many tables may match the patterns of a relay. The cost in PostgreSQL has been measured up to this number.
pub const MAX_TABLES: usize = 1000;

/// How much earlier than its first write a transaction may have begun, and how far the clock of a service may be behind.
const CLOCK_TOLERANCE: &str = "interval '5 seconds'";

/// `xid8` in `pg_type`.
const XID8: u32 = 5069;

const CONTEXT: &str = "search for outbox tables";

impl Moment {
    /// Takes a transaction id. It describes this moment once a search [follows](Self::is_followed_by) it.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn take(connect: &ConnectOptions) -> Result<Self, Fault> {
        let rows = connect.rows(CONTEXT, "SELECT to_json(now()) #>> '{}' AS at, pg_current_xact_id() AS xid").await?;
        let row = rows.first().ok_or_else(|| crate::error::protocol("it sent no transaction id"))?;
        Ok(Self { at: text(row, "at").to_owned(), xid: parsed(row, "xid")? })
    }

    /// Returns whether all transactions that were writing at this moment had ended before a search. The first rows of a
    /// long migration would otherwise look older than the last search.
    #[must_use]
    pub fn is_followed_by(&self, search: &Search) -> bool {
        self.xid < search.began.xid
    }
}

/// The result of a search.
#[derive(Debug)]
pub struct Search {
    /// The matching tables, in the order of their OIDs, which a rename does not change.
    pub tables: Vec<(TableName, Oid)>,
    /// For a table that is only read to its end after a rename, the name under which it has matched.
    pub earlier_names: HashMap<TableName, TableName>,
    /// When it began.
    pub began: Moment,
}

impl Search {
    /// Returns a result with these tables, whose OIDs are unknown.
    pub fn assuming<'a>(tables: impl Iterator<Item = &'a TableName>) -> Self {
        let tables = tables.map(|table| (table.clone(), Oid(0))).collect();
        Self { tables, earlier_names: HashMap::new(), began: Moment::default() }
    }
}

/// Returns the tables that match one of the patterns, without the partitions and children of such tables.
///
/// # Errors
///
/// Any fault of the connection.
pub fn matching<'a>(
    connect: &'a ConnectOptions,
    patterns: &'a [TableName],
) -> BoxFuture<'a, Result<Vec<TableName>, Fault>> {
    Box::pin(async move {
        let control = connect.acquire().await?;
        let found = find(&control, patterns.iter(), &[]).await?;
        control.keep_open();
        Ok(found.into_iter().map(|(name, _)| name).collect())
    })
}

/// Searches for the tables of a source's patterns. A table that is also configured by name does not count.
///
/// # Errors
///
/// Any fault of the connection.
pub fn search(source: &SourceOptions) -> BoxFuture<'_, Result<Search, Fault>> {
    Box::pin(async move {
        let control = source.connect.acquire().await?;
        let sql = "SELECT to_json(now()) #>> '{}' AS at, pg_snapshot_xmin(pg_current_snapshot()) AS xid";
        let row = control.row(CONTEXT, sql).await?;
        let began = Moment { at: text(&row, "at").to_owned(), xid: parsed(&row, "xid")? };
        let mut search = Search { tables: find_for(&control, source).await?, earlier_names: HashMap::new(), began };
        swapped::add(&control, source, &mut search).await?;
        control.keep_open();
        Ok(search)
    })
}

/// Like [`search`], on an open connection.
pub(crate) async fn find_for(
    control: &ControlConnection,
    source: &SourceOptions,
) -> Result<Vec<(TableName, Oid)>, Fault> {
    if source.patterns.is_empty() {
        return Ok(Vec::new());
    }
    let named: Vec<&TableName> = source.named_tables().collect();
    find(control, source.patterns.all.iter().map(|pattern| &pattern.table.name), &named).await
}

async fn find(
    control: &ControlConnection,
    patterns: impl Iterator<Item = &TableName>,
    named: &[&TableName],
) -> Result<Vec<(TableName, Oid)>, Fault> {
    let condition = |pattern: &TableName| {
        format!("nspname LIKE {} AND relname LIKE {}", like(&pattern.schema), like(&pattern.name))
    };
    let conditions: Vec<String> = patterns.map(condition).collect();
    if conditions.is_empty() {
        return Ok(Vec::new());
    }
    let sql = format!(
        "WITH RECURSIVE found AS (SELECT c.oid, nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
           WHERE relkind IN ('r', 'p') AND ({})), \
         named AS (SELECT oid FROM {} listed WHERE oid IS NOT NULL), \
         parts (oid) AS (SELECT inhrelid FROM pg_inherits WHERE inhparent IN (SELECT oid FROM found UNION TABLE named) \
           UNION SELECT inhrelid FROM pg_inherits JOIN parts ON inhparent = parts.oid) \
         SELECT * FROM found WHERE oid NOT IN (TABLE parts UNION TABLE named) ORDER BY oid",
        conditions.join(" OR "),
        TableName::listed(named.iter().copied())
    );
    let table = |row| Ok((TableName::new(text(row, "nspname"), text(row, "relname")), Oid(parsed(row, "oid")?)));
    let mut found: Vec<_> =
        control.repeated(CONTEXT, "", &[&sql]).await?.iter().map(table).collect::<Result<_, Fault>>()?;
    found.retain(|(name, _)| may_match(name));
    Ok(found)
}

/// Returns whether a table can match a pattern: it belongs to neither PostgreSQL nor waljet.
pub(crate) fn may_match(TableName { schema, .. }: &TableName) -> bool {
    !schema.starts_with("pg_") && !["information_schema", "waljet"].contains(&&**schema)
}

/// Returns one part of a pattern as a literal for `LIKE`.
fn like(pattern: &str) -> String {
    quote_literal(&pattern.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_").replace('*', "%"))
}

/// Returns the fault for more matching tables than a relay reads.
#[must_use]
pub fn too_many(what: &str) -> Fault {
    Fault::new(TABLE_LIMIT, format!("{what}: a relay reads at most {MAX_TABLES} tables that match its patterns"))
        .hint("divide the tables among several relays, each with its own pattern, slot and stream")
}

/// A matching table that the relay has not read yet.
pub(super) struct Candidate<'a> {
    pub(super) name: &'a TableName,
    pub(super) pattern: &'a TablePattern,
    pub(super) types: &'a ColumnTypes,
}

impl Candidate<'_> {
    /// Returns whether the table has all required columns.
    pub(super) fn fits(&self) -> bool {
        self.pattern.table.columns.iter().all(|column| self.types.of(column).is_some())
    }

    /// Returns the condition that a row, with the alias `r`, may be older than a search.
    pub(super) async fn is_older(&self, source: &SourceOptions, search: &Moment) -> Result<String, Fault> {
        let (columns, mut signs) = (&self.pattern.columns, Vec::new());
        let has_type = |column: &str, types: &[u32]| self.types.of(column).is_some_and(|own| types.contains(&own));
        // An id from the future is that of another cluster.
        if let Some(xid) = columns.xid.as_deref().filter(|xid| has_type(xid, &[XID8])) {
            let (xid, first) = (quote_ident(xid), search.xid);
            signs.push(format!("r.{xid} NOT BETWEEN '{first}' AND pg_snapshot_xmax(pg_current_snapshot())"));
        }
        if let Some(time) = columns.created_at.as_deref().filter(|time| has_type(time, &[TIMESTAMP, TIMESTAMPTZ])) {
            let zone = self.types.zone(&source.connect, Some(time), columns.time_zone.as_ref()).await?;
            if zone != ColumnZone::Unknown {
                let (time, at) = (instant_sql(time, &zone), quote_literal(&search.at));
                signs.push(format!("{time} < {at}::timestamptz - {CLOCK_TOLERANCE}"));
            }
        }
        // Without either column, a restored table differs from a new one only in that its rows came before the
        // publication did.
        if signs.is_empty() {
            signs.push(format!(
                "EXISTS (SELECT FROM pg_publication_rel e JOIN pg_publication p ON p.oid = e.prpubid \
                 WHERE p.pubname = {} AND e.prrelid = {} AND (age(r.xmin) > age(e.xmin) \
                   OR r.xmin = e.xmin AND r.cmin::text::bigint < e.cmin::text::bigint))",
                quote_literal(&source.publication),
                self.name.oid()
            ));
        }
        Ok(signs.join(" OR "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_star_is_a_wildcard() {
        assert_eq!(like("t_*%"), quote_literal("t\\_%\\%"));
    }
}
