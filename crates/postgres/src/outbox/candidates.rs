//! Finds the tables that look like an outbox. It reads only the catalog, and so needs no privilege.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pipeline::Columns;

use crate::connect::options::ConnectOptions;
use crate::connect::row::text;
use crate::options::TableName;
use crate::sql::array_literal;

/// Returns the tables with "outbox" in their names, ignoring case. If there are none, it returns those with the columns
/// of a preset (a known outbox layout). That is only a fallback, because an event store may have such columns, too.
pub fn outbox_tables(connect: &ConnectOptions) -> BoxFuture<'_, Result<Vec<TableName>, Fault>> {
    Box::pin(async move {
        let named = tables(connect, "relname ~* 'outbox'").await?;
        if !named.is_empty() {
            return Ok(named);
        }
        let layouts = Columns::PRESETS.map(Columns::preset).map(|preset| {
            // A preset with few columns, such as `uuid` and `payload`, matches too easily, so require its sequence
            // column, too.
            let is_vague = preset.required().count() < 5;
            let names = preset.required().chain(preset.sequence.as_deref().filter(|_| is_vague));
            format!("{}::name[] <@ names", array_literal(names.map(Some)))
        });
        tables(connect, &format!("relname !~* 'inbox' AND ({})", layouts.join(" OR "))).await
    })
}

/// Returns the tables whose names or columns suggest events, for a person to choose from.
pub fn event_tables(connect: &ConnectOptions) -> BoxFuture<'_, Result<Vec<TableName>, Fault>> {
    Box::pin(tables(connect, "nspname || relname ~* 'outbox|event|messag|publish|outgoing' OR 'payload' = ANY (names)"))
}

/// Groups tables by the names and types of their columns.
pub async fn by_shape(connect: &ConnectOptions, tables: &[TableName]) -> Result<Vec<Vec<TableName>>, Fault> {
    // Each schema may have its own enum, so compare the names of the types.
    let sql = format!(
        "SELECT schema, name, (SELECT array_agg(ARRAY[attname, typname] ORDER BY attname)::text
            FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
            WHERE attrelid = listed.oid AND attnum > 0 AND NOT attisdropped) AS shape
        FROM {} listed ORDER BY place",
        TableName::listed(tables)
    );
    let mut groups: BTreeMap<String, Vec<TableName>> = BTreeMap::new();
    for row in &connect.rows("compare the columns of the outbox tables", &sql).await? {
        let table = TableName::new(text(row, "schema"), text(row, "name"));
        groups.entry(text(row, "shape").to_owned()).or_default().push(table);
    }
    Ok(groups.into_values().collect())
}

/// Returns the user's tables that meet a condition. A partition or a child is a part of its parent.
async fn tables(connect: &ConnectOptions, condition: &str) -> Result<Vec<TableName>, Fault> {
    let sql = format!(
        "SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace,
            LATERAL (SELECT ARRAY (SELECT attname FROM pg_attribute WHERE attrelid = c.oid) AS names) a
        WHERE relkind IN ('r', 'p') AND nspname !~ '^pg_' AND nspname NOT IN ('information_schema', 'waljet')
            AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid) AND ({condition})
        ORDER BY nspname, relname"
    );
    let rows = connect.rows("look for outbox tables", &sql).await?;
    Ok(rows.iter().map(|row| TableName::new(text(row, "nspname"), text(row, "relname"))).collect())
}
