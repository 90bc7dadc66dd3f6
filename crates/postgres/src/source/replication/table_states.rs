//! Decides whether a slot's source can continue with other tables than before, and in which state each of them is.
//!
//! The publication's fingerprint has an entry for each table. An entry that changes means that rows may have been
//! skipped. An entry may appear for a table whose first rows can be copied, and disappear with its table. A migration may
//! also give a table's name to a *successor*, if the slot sends all rows of both.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::tables::{NO_TABLES, PublishedTable, TableSet, TableState};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, text};
use crate::options::{SourceOptions, SourceTable, TableName};
use crate::setup::publication::{Published, SETTLED_XMIN, tables_of};
use crate::source::finder::FoundTables;
use crate::sql::{quote_ident, quote_literal};

const CONTEXT: &str = "compare a table with the one that it has replaced";

/// The entry of each table that the relay has read so far, with its state.
pub(super) type KnownTables<'a> = HashMap<Oid, (&'a str, TableState)>;

/// Returns the tables in the fingerprint of a checkpoint. `None` if rows may have been skipped, or if the relay has polled.
pub(super) fn covered_by(stored: &str) -> Option<KnownTables<'_>> {
    let entries = stored.split(' ').filter(|entry| *entry != NO_TABLES);
    let table = |entry| Some((tables_of(entry).pop()?, (entry, TableState::COVERED)));
    entries.map(table).collect::<Option<_>>().filter(|_| !stored.ends_with('?'))
}

/// Returns the tables that are found now, as a checkpoint with their whole fingerprint would cover them.
pub(super) fn all_covered(found: &FoundTables, published: &Published) -> Vec<PublishedTable> {
    let table = |(entry, table): (&String, &SourceTable)| {
        let (name, id) = (table.name.to_string(), table.id().to_owned());
        Some(PublishedTable {
            oid: tables_of(entry).pop()?,
            name,
            id,
            entry: entry.clone(),
            state: TableState::COVERED,
            withheld_from: None,
        })
    };
    published.all.iter().map(|one| &one.fingerprint).zip(&found.source.tables).filter_map(table).collect()
}

pub(super) fn table_set(found: &FoundTables, tables: Vec<PublishedTable>) -> Arc<TableSet> {
    Arc::new(TableSet { outbox: Arc::clone(&found.outbox), published: Some(tables) })
}

/// Returns the tables that are found now, each with its state. `None` if only a catch-up can continue from the `known`
/// ones. `before` has the options with which those were read.
pub(super) async fn continued(
    control: &ControlConnection,
    (known, before): (&KnownTables<'_>, &SourceOptions),
    (found, published): (&FoundTables, &Published),
) -> Result<Option<Vec<PublishedTable>>, Fault> {
    let (source, mut tables) = (&*found.source, all_covered(found, published));
    let mut successors = Vec::new();
    for (index, table) in tables.iter_mut().enumerate() {
        let permit = source.changes.permits.iter().find(|new| new.oid == table.oid).map(|new| new.permit);
        let name = &source.tables[index].name;
        table.state = match known.get(&table.oid) {
            Some((entry, state)) if *entry == table.entry => *state,
            None if !source.changes.is_pending(name) && !source.patterns.matched.contains_key(name) => {
                successors.push(index);
                TableState::COVERED
            }
            known => TableState::of(known.map(|_| false), permit),
        };
        if table.state == TableState::NeedsCatchUp {
            return Ok(None);
        }
    }
    let read: HashSet<Oid> = tables.iter().map(|table| table.oid).collect();
    let matching: HashSet<&Oid> = source.patterns.matched.values().collect();
    let has_left = |oid: &Oid| {
        source.changes.gone.contains(oid)
            || !matching.contains(oid) && before.patterns.matched.values().any(|matched| matched == oid)
    };
    // A successor has the name of a table that the checkpoint covers, so no predecessor is in the middle of its copy.
    let replaced: Vec<_> = known.iter().filter(|(oid, _)| !read.contains(oid) && !has_left(oid)).collect();
    if replaced.len() != successors.len() {
        return Ok(None);
    }
    let mut migrations = Vec::new();
    for index in successors {
        let xid = found.outbox.tables[index].columns.xid.as_deref();
        // A lock, or a role that may not read the table, leaves the question to a catch-up.
        match migration_of(control, source, &source.tables[index].name, xid).await {
            Ok(Some(migration)) => migrations.push(migration),
            Ok(None) | Err(_) => return Ok(None),
        }
    }
    for (oid, (entry, _)) in replaced {
        if !was_sent_until(control, source, (*oid, entry), &migrations).await? {
            return Ok(None);
        }
    }
    Ok(Some(tables))
}

/// Returns whether a relay continues from the fingerprint in its checkpoint without a catch-up.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn continues_from(stored: &str, found: &FoundTables) -> Result<bool, Fault> {
    let Some(known) = covered_by(stored) else { return Ok(false) };
    let control = found.source.connect.acquire().await?;
    let published = Published::read(&control, &found.source).await?;
    let tables = continued(&control, (&known, &found.source), (found, &published)).await?;
    control.keep_open();
    Ok(tables.is_some() && published.fault(&found.source).is_none())
}

/// Returns the transaction that has created a table and added it to the publication, if it has written no row before
/// that. The slot then sends all rows of the table.
///
/// The table's row type is rewritten by a rename, and not by a `GRANT`. A row from a savepoint has its own transaction id,
/// but a command id between those of the two statements. An update erases both signs, which leaves the `xid` column.
///
/// Without that column, the table's very first row must still be in its place. The statistics come seconds late, so they
/// only rule out that a `VACUUM` has given this place to a later row.
async fn migration_of(
    control: &ControlConnection,
    source: &SourceOptions,
    table: &TableName,
    xid: Option<&str>,
) -> Result<Option<String>, Fault> {
    let oid = table.oid();
    let sql = format!(
        "SELECT e.xmin AS migration, d.cmin AS created, e.cmin AS added, EXISTS (SELECT FROM pg_attribute \
           WHERE attrelid = e.prrelid AND attname = {} AND atttypid = 'xid8'::regtype) AS has_xid, \
           (SELECT sum(pg_stat_get_tuples_updated(part)) > 0 FROM (SELECT e.prrelid \
             UNION SELECT relid::oid FROM pg_partition_tree(e.prrelid)) tree (part)) AS is_updated \
         FROM pg_publication p JOIN pg_publication_rel e ON e.prpubid = p.oid JOIN pg_class c ON c.oid = e.prrelid \
           JOIN pg_type t ON t.oid = c.reltype JOIN pg_depend d ON d.classid = 'pg_type'::regclass AND d.objid = t.oid \
         WHERE p.pubname = {} AND e.prrelid = {oid} AND t.xmin = e.xmin AND d.xmin = e.xmin \
           AND age(({SETTLED_XMIN})::xid) >= age(e.xmin) AND NOT row_security_active(c.oid)",
        quote_literal(xid.unwrap_or_default()),
        quote_literal(&source.publication)
    );
    let Some(row) = control.rows(CONTEXT, &sql).await?.pop() else { return Ok(None) };
    let [migration, created, added] = ["migration", "created", "added"].map(|name| quote_literal(text(&row, name)));
    let after_update = match xid.filter(|_| flag(&row, "has_xid")) {
        Some(xid) => format!("{}::xid = {migration}::xid", quote_ident(xid)),
        None => format!(
            "{} OR tableoid NOT IN (SELECT tableoid FROM {} WHERE ctid = '(0,1)')",
            flag(&row, "is_updated"),
            table.quoted()
        ),
    };
    let sql = format!(
        "SET LOCAL lock_timeout = 200; SELECT FROM {} WHERE age(xmin) >= age({migration}::xid) \
         OR {cmin} > {created} AND {cmin} < {added} \
         OR {after_update} LIMIT 1",
        table.quoted(),
        cmin = "cmin::text::bigint"
    );
    Ok(control.rows(CONTEXT, &sql).await?.is_empty().then(|| text(&row, "migration").to_owned()))
}

/// Returns whether the slot has sent all rows of a table until one of the migrations renamed it, or if it was dropped.
async fn was_sent_until(
    control: &ControlConnection,
    source: &SourceOptions,
    (oid, entry): (Oid, &str),
    migrations: &[String],
) -> Result<bool, Fault> {
    let sql = format!(
        "SELECT nspname, relname, t.xmin AS renamed FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
         JOIN pg_type t ON t.oid = reltype WHERE c.oid = {oid}"
    );
    let Some(row) = control.rows(CONTEXT, &sql).await?.pop() else { return Ok(true) };
    let name = TableName::new(text(&row, "nspname"), text(&row, "relname"));
    let old = SourceTable { name, ..source.tables[0].clone() };
    let old = SourceOptions::new(source.connect.clone(), &source.slot, &source.publication, vec![old]);
    Ok(migrations.iter().any(|migration| migration == text(&row, "renamed"))
        && Published::read(control, &old).await?.fingerprint() == entry)
}
