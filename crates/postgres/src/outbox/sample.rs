//! Reads the column definitions of an existing outbox table, and a sample of its rows.
//!
//! To propose a configuration for a table that another program has designed, waljet guesses which column is the event
//! id, the payload and so on. This module supplies the evidence: types, defaults, indexes and some values. It can also
//! convert the sampled rows to messages, to try a proposed configuration.

mod merged;
mod rows;

use std::collections::HashSet;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pgoutput::{ColumnValue, Oid};
use waljet_pipeline::{AssemblerStep, ColumnLayout, MessageOptions, SourceChange};

use self::merged::Merged;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, parsed, text};
use crate::options::TableName;
use crate::outbox::scan::assembler;
use crate::sql::{array_literal, quote_ident};

/// The object ids of `text` and `varchar`.
const TEXT: u32 = 25;
const VARCHAR: u32 = 1043;
/// The flags in `pg_index.indoption` for the reverse of the default order.
const DESC_NULLS_FIRST: u8 = 3;
/// A value with more bytes is read as `{}`. It can only be a payload or headers, and is probably stored in TOAST.
const MAX_VALUE_BYTES: u32 = 2000;

/// A table with some of its rows.
#[derive(Clone, Debug)]
pub struct TableSample {
    /// The table's name, or a pattern.
    pub name: TableName,
    /// The table's columns in order, without generated ones, which a slot does not send. Empty if there is no such
    /// table.
    pub columns: Vec<SampledColumn>,
    /// The tables of a pattern.
    pub merged: Option<Merged>,
}

/// A column with its values in the sample.
#[derive(Clone, Debug, Default)]
pub struct SampledColumn {
    /// The column's name.
    pub name: String,
    /// The column's name as SQL, quoted only if necessary.
    pub sql_name: String,
    /// The name of its base type in `pg_type`, such as `int8`. All kinds of strings and enums are `text`.
    pub type_name: String,
    /// The object id of its type.
    pub type_oid: u32,
    /// Whether the column allows NULL.
    pub is_nullable: bool,
    /// Whether a sequence gives it its values.
    pub is_serial: bool,
    /// Whether an index makes it unique, alone or together with the partition key.
    pub is_unique: bool,
    /// For a pattern: whether no sampled table has a value twice. Different tables may have the same values.
    pub is_distinct_in_each_table: bool,
    /// Whether a B-tree index of all rows begins with it, in the column's collation.
    pub is_indexed: bool,
    /// Whether such an index also has the order of a plain `ORDER BY`, forward or backward.
    pub is_ordered: bool,
    /// The column's default, as SQL.
    pub default: Option<String>,
    /// The column's text value in each sampled row.
    pub values: Vec<Option<String>>,
}

impl TableSample {
    /// Reads the columns from the catalog, which needs no privilege.
    pub fn without_rows<'a>(connect: &'a ConnectOptions, table: &'a TableName) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            // One row for each column. `base` is the column's type, or the base type of a domain. `is_unique` looks for
            // a unique index whose keys are this column and at most the partition key. `btree` looks at the B-tree
            // indexes that begin with this column.
            let sql = format!(
                "SELECT attname, quote_ident(attname) AS sql_name, {}, NOT attnotnull AS is_nullable,
                    CASE WHEN base.typcategory IN ('S', 'E') THEN 'text' ELSE base.typname END AS type,
                    pg_get_expr(adbin, adrelid) AS default,
                    attidentity <> '' OR pg_get_expr(adbin, adrelid) LIKE 'nextval(%' AS is_serial,
                    EXISTS (SELECT FROM pg_index, LATERAL (SELECT (indkey::int2[])[0:indnkeyatts - 1] AS keys) k
                        WHERE indrelid = attrelid AND indisunique AND indisvalid AND indpred IS NULL
                            AND attnum = ANY (keys) AND keys <@ (partattrs::int2[] || attnum)) AS is_unique,
                    btree.is_indexed, btree.is_ordered
                FROM pg_attribute JOIN pg_class c ON c.oid = attrelid AND relkind IN ('r', 'p')
                    JOIN pg_type t ON t.oid = atttypid
                    JOIN pg_type base ON base.oid = coalesce(nullif(t.typbasetype, 0), t.oid)
                    LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
                    LEFT JOIN pg_partitioned_table ON partrelid = attrelid,
                    LATERAL (SELECT count(*) > 0 AS is_indexed,
                            count(*) FILTER (WHERE opcdefault AND indoption[0] IN (0, {DESC_NULLS_FIRST})) > 0 AS is_ordered
                        FROM pg_index JOIN pg_opclass op ON op.oid = indclass[0] JOIN pg_am am ON am.oid = opcmethod
                        WHERE indrelid = attrelid AND indisvalid AND indpred IS NULL AND indkey[0] = attnum
                            AND indcollation[0] = attcollation AND amname = 'btree') btree
                WHERE attrelid = {} AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum",
                crate::domains::resolved_atttypid(),
                table.oid()
            );
            let mut columns = Vec::new();
            for row in &connect.rows(&format!("read the columns of {table}"), &sql).await? {
                columns.push(SampledColumn {
                    name: text(row, "attname").to_owned(),
                    sql_name: text(row, "sql_name").to_owned(),
                    type_name: text(row, "type").to_owned(),
                    type_oid: parsed(row, "atttypid")?,
                    is_nullable: flag(row, "is_nullable"),
                    is_serial: flag(row, "is_serial"),
                    is_unique: flag(row, "is_unique"),
                    is_distinct_in_each_table: false,
                    is_indexed: flag(row, "is_indexed"),
                    is_ordered: flag(row, "is_ordered"),
                    default: optional(row, "default"),
                    values: Vec::new(),
                });
            }
            Ok(Self { name: table.clone(), columns, merged: None })
        })
    }

    /// Reads the rows of some pages, whatever the size of the table. An unchanged table gives the same rows each time.
    pub fn read_rows<'a>(&'a mut self, connect: &'a ConnectOptions) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(rows::read(self, connect, SampledColumn::short_text, Vec::new()))
    }

    /// Reads the sample again with complete values, in the form that a slot sends. It also looks up the rows that have
    /// one of `keys` in an indexed column for which `is_key` is true.
    pub fn with_full_rows<'a>(
        &self,
        connect: &'a ConnectOptions,
        is_key: impl Fn(&SampledColumn) -> bool,
        keys: &[&str],
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        let indexed = self.columns.iter().filter(|column| column.is_indexed && is_key(column));
        let lookups: Vec<_> = indexed.filter_map(|column| column.is_any_of(keys)).collect();
        let unread: Vec<_> = self.sampled_tables().iter().map(|table| self.part(table, &[])).collect();
        let (name, tables, is_pattern) = (self.name.clone(), self.tables().to_vec(), self.merged.is_some());
        Box::pin(async move {
            let (mut parts, mut bytes) = (Vec::new(), 0);
            for mut part in unread {
                rows::read(&mut part, connect, |column| quote_ident(&column.name), lookups.clone()).await?;
                if !is_pattern {
                    return Ok(part);
                }
                bytes += part.bytes();
                parts.push(part);
                if bytes > rows::MAX_BYTES {
                    break;
                }
            }
            Ok(Self::merge(name, tables, parts))
        })
    }

    /// Returns a sample of the rows with these indexes, in that order.
    #[must_use]
    pub fn select(&self, rows: &[usize]) -> Self {
        let select = |column: &SampledColumn| SampledColumn {
            values: rows.iter().map(|row| column.values.get(*row).cloned().flatten()).collect(),
            name: column.name.clone(),
            sql_name: column.sql_name.clone(),
            type_name: column.type_name.clone(),
            default: column.default.clone(),
            ..*column
        };
        let merged = self.merged.as_ref().map(|merged| merged.select(rows));
        Self { name: self.name.clone(), columns: self.columns.iter().map(select).collect(), merged }
    }

    /// Returns the number of rows.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.columns.first().map_or(0, |column| column.values.len())
    }

    /// Converts each row to a message as the relay would. The result for a row is its message, or why it has none.
    pub fn steps(&self, message_options: MessageOptions) -> Result<Vec<AssemblerStep>, Fault> {
        if self.merged.is_some() {
            return self.steps_by_table(&message_options);
        }
        let layout = |of: &SampledColumn| ColumnLayout { name: of.name.clone(), now: None, type_oid: Oid(of.type_oid) };
        let mut assembler = assembler(message_options, &self.name, self.columns.iter().map(layout).collect())?;
        let step = |index: usize| {
            let texts = self.columns.iter().map(|column| column.values.get(index)?.as_deref());
            let row =
                texts.map(|text| text.map_or(ColumnValue::Null, |text| ColumnValue::Text(text.as_bytes()))).collect();
            assembler.handle_change(SourceChange::Insert { table: Oid(0), row }, 0)
        };
        (0..self.rows()).map(step).collect()
    }
}

impl SampledColumn {
    /// Returns whether no table has a sampled value twice.
    #[must_use]
    pub fn has_distinct_values(&self) -> bool {
        self.is_distinct_in_each_table || self.values.iter().collect::<HashSet<_>>().len() == self.values.len()
    }

    /// Returns the SQL condition that the column equals one of `keys`. Keys that are invalid for the column's type are
    /// left out. Returns `None` if no key remains, or if the condition could not use an index.
    fn is_any_of(&self, keys: &[&str]) -> Option<String> {
        let (is_valid, cast): (fn(&str) -> bool, _) = match self.type_name.as_str() {
            "int2" | "int4" | "int8" => (|key| key.parse::<i64>().is_ok(), "::int8[]"),
            "uuid" => (is_uuid, "::uuid[]"),
            // Every database encoding has these characters.
            "text" => (|key| key.bytes().all(|byte| byte.is_ascii_graphic()), "::text[]"),
            _ => return None,
        };
        let valid: Vec<_> = keys.iter().copied().filter(|key| is_valid(key)).map(Some).collect();
        let column = quote_ident(&self.name);
        // A comparison with `text` cannot use the index of an enum, or that of other string types.
        let is_searchable = self.type_name != "text" || [TEXT, VARCHAR].contains(&self.type_oid);
        (is_searchable && !valid.is_empty()).then(|| format!("{column} = ANY ({}{cast})", array_literal(valid)))
    }

    /// Returns SQL for the column's text, with `{}` in place of a large value. The stored size is tested first, since
    /// that does not read the value, and then the real size, since the value may be compressed.
    fn short_text(&self) -> String {
        let name = quote_ident(&self.name);
        let empty = if self.type_name == "bytea" { "'{}'::bytea::text" } else { "'{}'" };
        format!(
            "CASE WHEN pg_column_size({name}) > {MAX_VALUE_BYTES} THEN {empty} \
             WHEN octet_length({name}::text) > {MAX_VALUE_BYTES} THEN {empty} ELSE {name}::text END"
        )
    }
}

fn is_uuid(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
}
