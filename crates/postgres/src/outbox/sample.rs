//! The columns of a table and some of its rows, for guessing what the columns mean.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pgoutput::{Oid, Value};
use waljet_pipeline::{ColumnLayout, MessageOptions, SourceChange, Step};

use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, parsed, text};
use crate::options::TableName;
use crate::outbox::scan::assembler;
use crate::sql::quote_ident;

/// About this many pages from all over the table show which values it has.
const RANDOM_PAGES: u32 = 128;
/// So many pages at its end usually have the newest rows. The server adds up to 64 empty ones at a time.
const LAST_PAGES: u32 = 72;
/// These pages cannot have more rows. Without a limit, the end of each partition would be read.
const LAST_ROWS: u32 = LAST_PAGES * 291;
/// A value with more bytes is read as `{}`. It can only be a payload or headers, and would need further pages.
const LONGEST_VALUE: u32 = 2000;

/// A table with some of its rows.
#[derive(Clone, Debug)]
pub struct TableSample {
    /// Its name.
    pub name: TableName,
    /// Its columns in their order, without generated ones, which a slot does not send. Empty if there is no such table.
    pub columns: Vec<SampledColumn>,
}

/// A column with its values in the sample.
#[derive(Clone, Debug, Default)]
pub struct SampledColumn {
    /// Its name.
    pub name: String,
    /// Its name for SQL, with quotes only if it needs them.
    pub sql_name: String,
    /// The name of its base type in `pg_type`, such as `int8`. All kinds of strings and enums are `text`.
    pub type_name: String,
    /// The object id of its type.
    pub type_oid: u32,
    /// Whether it allows NULL.
    pub is_nullable: bool,
    /// Whether a sequence gives it its values.
    pub is_serial: bool,
    /// Whether an index makes it unique, alone or together with the partition key.
    pub is_unique: bool,
    /// Its default, as SQL.
    pub default: Option<String>,
    /// Its text in each row.
    pub values: Vec<Option<String>>,
}

impl TableSample {
    /// Reads the columns from the catalogue, which needs no privilege.
    pub fn without_rows<'a>(connect: &'a ConnectOptions, table: &'a TableName) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let sql = format!(
                "SELECT attname, quote_ident(attname) AS sql_name, {}, NOT attnotnull AS is_nullable,
                    CASE WHEN base.typcategory IN ('S', 'E') THEN 'text' ELSE base.typname END AS type,
                    pg_get_expr(adbin, adrelid) AS default,
                    attidentity <> '' OR pg_get_expr(adbin, adrelid) LIKE 'nextval(%' AS is_serial,
                    EXISTS (SELECT FROM pg_index, LATERAL (SELECT (indkey::int2[])[0:indnkeyatts - 1] AS keys) k
                        WHERE indrelid = attrelid AND indisunique AND indisvalid AND indpred IS NULL
                            AND attnum = ANY (keys) AND keys <@ (partattrs::int2[] || attnum)) AS is_unique
                FROM pg_attribute JOIN pg_class c ON c.oid = attrelid AND relkind IN ('r', 'p')
                    JOIN pg_type t ON t.oid = atttypid
                    JOIN pg_type base ON base.oid = coalesce(nullif(t.typbasetype, 0), t.oid)
                    LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
                    LEFT JOIN pg_partitioned_table ON partrelid = attrelid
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
                    default: optional(row, "default"),
                    values: Vec::new(),
                });
            }
            Ok(Self { name: table.clone(), columns })
        })
    }

    /// Reads the rows of some pages, whatever the size of the table. An unchanged table gives the same rows each time.
    pub fn read_rows<'a>(&'a mut self, connect: &'a ConnectOptions) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let (context, control) = (format!("read some rows of {}", self.name), connect.turn().await?);
            let size = format!(
                "WITH RECURSIVE tree AS
                    (SELECT {} AS oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid)
                SELECT 100.0 * {RANDOM_PAGES} / greatest(sum(pages), {RANDOM_PAGES}) AS percent,
                    greatest(max(pages) - {LAST_PAGES}, 0) AS last
                FROM (SELECT pg_relation_size(oid) / current_setting('block_size')::int AS pages FROM tree) sizes",
                self.name.oid()
            );
            let size = control.row(&context, &size).await?;
            let (percent, last): (f64, u64) = (parsed(&size, "percent")?, parsed(&size, "last")?);
            let list: Vec<String> = self.columns.iter().map(SampledColumn::short_text).collect();
            let select = format!("SELECT {} FROM {}", list.join(", "), self.name.quoted());
            let sql = format!(
                "SET LOCAL enable_tidscan = on; SET LOCAL enable_seqscan = off;
                {select} TABLESAMPLE SYSTEM ({percent}) REPEATABLE (0) WHERE ctid < '({last},0)';
                {select} WHERE ctid >= '({last},0)' LIMIT {LAST_ROWS}"
            );
            let rows = control.finish(&context, &sql).await;
            let rows = rows.map_err(|fault| self.name.hint_select(fault, connect.user()))?;
            for (index, column) in self.columns.iter_mut().enumerate() {
                column.values = rows.iter().map(|row| row.try_get(index).ok().flatten().map(str::to_owned)).collect();
            }
            Ok(())
        })
    }

    /// Returns the number of rows.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.columns.first().map_or(0, |column| column.values.len())
    }

    /// Returns what the relay makes of each row.
    pub fn steps(&self, making: MessageOptions) -> Result<Vec<Step>, Fault> {
        let layout = |of: &SampledColumn| ColumnLayout { name: of.name.clone(), now: None, type_oid: Oid(of.type_oid) };
        let mut assembler = assembler(making, &self.name, self.columns.iter().map(layout).collect())?;
        let step = |index: usize| {
            let texts = self.columns.iter().map(|column| column.values.get(index)?.as_deref());
            let row = texts.map(|text| text.map_or(Value::Null, |text| Value::Text(text.as_bytes()))).collect();
            assembler.step(SourceChange::Insert { table: Oid(0), row }, 0)
        };
        (0..self.rows()).map(step).collect()
    }
}

impl SampledColumn {
    /// Returns SQL for its text. The stored size is known without reading the value, but may be that of a compressed one.
    fn short_text(&self) -> String {
        let name = quote_ident(&self.name);
        let empty = if self.type_name == "bytea" { "'{}'::bytea::text" } else { "'{}'" };
        format!(
            "CASE WHEN pg_column_size({name}) > {LONGEST_VALUE} THEN {empty} \
             WHEN octet_length({name}::text) > {LONGEST_VALUE} THEN {empty} ELSE {name}::text END"
        )
    }
}
