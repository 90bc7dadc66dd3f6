//! Recognizes a new table that is a copy of another one of its pattern, with the same ids.
//!
//! Only numeric ids get a prefix for their table. A catch-up would take a copied row with any other id for an event that
//! it has published, and leave it out. Only the operator knows whether the tenant was moved or cloned.

use std::collections::HashMap;

use futures_util::future::BoxFuture;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint};
use waljet_pipeline::error::SAME_ID;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{parsed, text};
use crate::connect::server_error::ServerError;
use crate::options::{SourceOptions, SourceTable, TableName};
use crate::sql::{array_literal, quote_ident};

const CONTEXT: &str = "compare the ids of the outbox tables";

/// A copy has the ids of its original in all rows, so a few of them suffice.
const SAMPLED_IDS: usize = 3;

/// How many tables one query searches.
const TABLES_PER_QUERY: usize = 100;

/// The other tenants wait for the comparison.
const TIME_LIMITS: &str = "SET LOCAL lock_timeout = 200; SET LOCAL statement_timeout = 2000; SET LOCAL jit = off;";

/// The SQLSTATEs of a lock timeout, and of a missing table or schema.
const PASSING_ERRORS: [&str; 3] = ["55P03", "42P01", "3F000"];

/// Returns each of the `new` tables whose rows that meet `condition` are copies, with the table of the originals.
///
/// Fails only if a table is locked or was just dropped, so that another attempt can succeed. It gives up at a lasting
/// obstacle, such as a large table without an index on its ids, which would keep every new table out.
pub(super) async fn find(
    control: &ControlConnection,
    source: &SourceOptions,
    (new, condition): (&[&SourceTable], &str),
    covered: &[&SourceTable],
) -> Result<HashMap<TableName, TableName>, Fault> {
    let mut copies = HashMap::new();
    for pattern in &source.patterns.all {
        let matches =
            |table: &&&SourceTable| source.patterns.of(&table.name).is_some_and(|own| own.table == pattern.table);
        let [new, covered] = [new, covered].map(|all| Vec::from_iter(all.iter().filter(matches).map(|one| &one.name)));
        let id = quote_ident(pattern.table.id());
        if let Err(fault) = compare(control, &id, (&new, condition), &covered, &mut copies).await {
            if PASSING_ERRORS.iter().any(|sqlstate| ServerError::has_sqlstate(&fault, sqlstate)) {
                return Err(fault);
            }
            tracing::debug!(error = fault.summary(), "could not look for copied tables");
        }
    }
    Ok(copies)
}

async fn compare(
    control: &ControlConnection,
    id: &str,
    (new, condition): (&[&TableName], &str),
    covered: &[&TableName],
    copies: &mut HashMap<TableName, TableName>,
) -> Result<(), Fault> {
    let mut sampled: HashMap<String, &TableName> = HashMap::new();
    for &table in new {
        // The line break ends any `--` comment in the condition.
        let sql = format!(
            "{TIME_LIMITS} SELECT {id}::text AS id FROM {} WHERE ({condition}\n) LIMIT {SAMPLED_IDS}",
            table.quoted()
        );
        for row in control.rows(CONTEXT, &sql).await?.iter().filter(|row| text(row, "id").parse::<i128>().is_err()) {
            let first = *sampled.entry(text(row, "id").to_owned()).or_insert(table);
            if first != table {
                copies.insert(table.clone(), first.clone());
            }
        }
    }
    if sampled.is_empty() {
        return Ok(());
    }
    let ids = array_literal(sampled.keys().map(|id| Some(&**id)));
    for tables in covered.chunks(TABLES_PER_QUERY) {
        let select = |(index, table): (usize, &&TableName)| {
            format!("SELECT {index} AS index, {id} AS id FROM {}", table.quoted())
        };
        let union = Vec::from_iter(tables.iter().enumerate().map(select)).join(" UNION ALL ");
        let sql = format!("{TIME_LIMITS} SELECT index, id::text FROM ({union}) tables WHERE id = ANY ({ids})");
        for row in control.rows(CONTEXT, &sql).await? {
            if let Some(copy) = sampled.get(text(&row, "id")) {
                copies.insert((*copy).clone(), tables[parsed::<usize>(&row, "index")?].clone());
            }
        }
    }
    Ok(())
}

pub(super) fn advice() -> Hint {
    hint!(
        "to publish none of these rows: {}; to publish them as new events, first give them new ids",
        command("init --skip-existing")
    )
}

/// Fails if the rows of the `added` tables that meet a condition are copies of rows in the other tables of a source.
///
/// # Errors
///
/// Also any fault of the connection.
pub fn reject_copies<'a>(
    source: &'a SourceOptions,
    added: &'a [SourceTable],
    condition: &'a str,
) -> BoxFuture<'a, Result<(), Fault>> {
    Box::pin(async move {
        let control = source.connect.acquire().await?;
        let (new, covered): (Vec<_>, Vec<_>) =
            source.tables.iter().partition(|table| added.iter().any(|added| added.name == table.name));
        let copies = find(&control, source, (&new, condition), &covered).await?;
        control.keep_open();
        let Some((copy, original)) = copies.into_iter().next() else { return Ok(()) };
        let what = format!("rows of table {copy} have the ids of rows in {original}, and would count as published");
        Err(Fault::new(SAME_ID, what).hint(advice()))
    })
}
