//! Samples the tables that match a pattern as if they were one table, since they share one section of the configuration.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;
use waljet_pipeline::{AssemblerStep, MessageOptions};

use super::{SampledColumn, TableSample, rows};
use crate::connect::options::ConnectOptions;
use crate::connect::row::text;
use crate::options::TableName;

/// The most tables of a pattern that are read.
const MAX_TABLES: usize = 100;

/// The tables behind the sample of a pattern.
#[derive(Clone, Debug)]
pub struct Merged {
    /// All matching tables, beginning with those that were read.
    tables: Vec<TableName>,
    /// How many of them were read.
    read: usize,
    /// For each row, the index of its table.
    origins: Vec<usize>,
}

impl Merged {
    pub(super) fn select(&self, rows: &[usize]) -> Self {
        let origins = rows.iter().filter_map(|row| self.origins.get(*row).copied()).collect();
        Self { tables: self.tables.clone(), read: self.read, origins }
    }
}

impl TableSample {
    /// Samples the tables that match a pattern. Those with the most inserts come first, because the stream's newest
    /// messages are probably theirs. The result has only the columns that all sampled tables have.
    pub fn of_pattern<'a>(
        connect: &'a ConnectOptions,
        pattern: &'a TableName,
        matching: &'a [TableName],
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let sql = format!(
                "SELECT schema, name FROM {} listed ORDER BY (SELECT sum(pg_stat_get_tuples_inserted(part)) \
                 FROM (SELECT listed.oid UNION SELECT relid::oid FROM pg_partition_tree(listed.oid)) parts (part)) DESC, place",
                TableName::listed(matching)
            );
            let rows = connect.rows(&format!("compare the tables of {pattern}"), &sql).await?;
            let tables: Vec<_> =
                rows.iter().map(|row| TableName::new(text(row, "schema"), text(row, "name"))).collect();
            let (mut parts, mut bytes) = (Vec::new(), 0);
            for table in tables.iter().take(MAX_TABLES) {
                if bytes > rows::MAX_BYTES {
                    break;
                }
                let mut part = Self::without_rows(connect, table).await?;
                part.read_rows(connect).await?;
                bytes += part.bytes();
                parts.push(part);
            }
            Ok(Self::merge(pattern.clone(), tables, parts))
        })
    }

    /// Returns the table of a row.
    #[must_use]
    pub fn table_of(&self, row: usize) -> &TableName {
        self.merged.as_ref().and_then(|merged| merged.tables.get(*merged.origins.get(row)?)).unwrap_or(&self.name)
    }

    /// Returns the table, or all tables that match the pattern.
    #[must_use]
    pub fn tables(&self) -> &[TableName] {
        self.merged.as_ref().map_or(std::slice::from_ref(&self.name), |merged| &merged.tables)
    }

    /// Returns those of the [`tables`](Self::tables) that were read.
    #[must_use]
    pub fn sampled_tables(&self) -> &[TableName] {
        let all = self.tables();
        all.get(..self.merged.as_ref().map_or(1, |merged| merged.read)).unwrap_or(all)
    }

    /// Returns some rows of one table as a sample of that table alone.
    pub(super) fn part(&self, table: &TableName, rows: &[usize]) -> Self {
        Self { name: table.clone(), merged: None, ..self.select(rows) }
    }

    /// Converts each row as a row of its own table, on which its id and its subject may depend.
    pub(super) fn steps_by_table(&self, options: &MessageOptions) -> Result<Vec<AssemblerStep>, Fault> {
        let mut steps = Vec::new();
        for table in self.sampled_tables() {
            let rows: Vec<_> = (0..self.rows()).filter(|row| self.table_of(*row) == table).collect();
            let of_table = self.part(table, &rows).steps(options.clone())?;
            steps.extend(rows.into_iter().zip(of_table));
        }
        steps.sort_by_key(|(row, _)| *row);
        Ok(steps.into_iter().map(|(_, step)| step).collect())
    }

    /// Joins the samples of the first of `tables`.
    pub(super) fn merge(pattern: TableName, tables: Vec<TableName>, parts: Vec<Self>) -> Self {
        let origins = parts.iter().enumerate().flat_map(|(index, part)| std::iter::repeat_n(index, part.rows()));
        let merged = Some(Merged { tables, read: parts.len(), origins: origins.collect() });
        let mut parts = parts.into_iter();
        let mut columns = parts.next().map(|first| first.columns).unwrap_or_default();
        for column in &mut columns {
            column.is_distinct_in_each_table = column.has_distinct_values();
        }
        for mut part in parts {
            columns.retain_mut(|column| {
                let is_same =
                    |other: &&mut SampledColumn| other.name == column.name && other.type_name == column.type_name;
                let Some(other) = part.columns.iter_mut().find(is_same) else { return false };
                column.is_unique &= other.is_unique;
                column.is_distinct_in_each_table &= other.has_distinct_values();
                column.values.append(&mut other.values);
                true
            });
        }
        Self { name: pattern, columns, merged }
    }

    /// Returns the size of the values.
    pub(super) fn bytes(&self) -> usize {
        self.columns.iter().flat_map(|column| column.values.iter().flatten()).map(String::len).sum()
    }
}
