//! Checks that two rows of an outbox table cannot have the same event id. JetStream would drop the second event as a
//! duplicate.
//!
//! The id column must be a UUID or have a unique index. Otherwise the result is a fault, or only a warning if
//! duplicates are unlikely. Partitioned tables need extra rules, because their unique indexes must include the
//! partition key.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::{Check, Fault};
use waljet_pipeline::error::SAME_ID;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, optional};
use crate::error::PRIVILEGE;
use crate::options::{SourceTable, TableName};
use crate::sql::quote_ident;

/// The properties of the id column in the catalog.
#[derive(Clone, Debug, Default)]
struct Ids {
    /// The column has the type uuid.
    is_uuid: bool,
    /// The column's default makes unique ids. But an insert can bring its own id, and a sequence can be reset.
    made_unique: bool,
    /// The id column has its own unique index.
    own_index: bool,
    /// The table's partition key, if it has one.
    partition_key: Option<String>,
    /// The columns of a unique index that contains the id and other columns.
    shared: Option<String>,
    /// The columns of the `shared` index besides the id and the partition key.
    besides: Option<String>,
    /// Whether the partition key is a time.
    by_time: bool,
    /// Whether the id is the first column of the `shared` index.
    leads: bool,
}

/// Checks that the id column of each table is unique. JetStream deduplicates by id and stores only the first event, so events are
/// lost if, for example, each tenant has its own numbers.
pub(super) async fn check(control: &ControlConnection, tables: &[SourceTable]) -> Result<Vec<Option<Check>>, Fault> {
    let listed: Vec<_> = tables.iter().map(|table| (&table.name, [table.id()])).collect();
    let all = control.rows_of_each("check that the ids of the outbox are unique", ["id"], listed, SELECT).await?;
    let checks = tables.iter().zip(all);
    Ok(checks.map(|(table, rows)| Ids::from_row(rows.first()?).check_unique(&table.name, table.id())).collect())
}

/// The name of the check that compares the ids of different tables.
pub const COMMON_IDS: &str = "common ids";

/// How many tables are compared with each other, and how many of the highest ids of each.
const COMPARED_TABLES: usize = 10;
const COMPARED_IDS: u32 = 1000;

/// Looks for an id that two tables have in common. `tables` are those whose numeric ids get no prefix, each with its
/// column. The relay would take the second event for the first one.
pub(super) async fn check_distinct(
    control: &ControlConnection,
    tables: &[(&TableName, &str)],
) -> Result<Option<Check>, Fault> {
    let tables = &tables[..tables.len().min(COMPARED_TABLES)];
    for (one, own_id) in tables {
        for (other, other_id) in tables.iter().filter(|(other, _)| other != one) {
            let sql = format!(
                "SELECT FROM (SELECT {} AS id FROM {} ORDER BY 1 DESC LIMIT {COMPARED_IDS}) highest \
                 JOIN {} other ON other.{} = highest.id LIMIT 1",
                quote_ident(own_id),
                one.quoted(),
                other.quoted(),
                quote_ident(other_id)
            );
            match control.rows(&format!("compare the ids of {one} and {other}"), &sql).await {
                Ok(common) if !common.is_empty() => {
                    let what = format!("tables {one} and {other} have rows with the same id, and neither has a prefix");
                    let hint =
                        "remove id_prefix = \"\" from the later table's section: its ids then begin with its name";
                    return Ok(Some(Check::fault(COMMON_IDS, Fault::new(SAME_ID, what).hint(hint))));
                }
                // Another check reports a table that cannot be read.
                Err(fault) if fault.code != PRIVILEGE => return Err(fault),
                _ => {}
            }
        }
    }
    Ok(None)
}

/// The query for [`Ids::from_row`]. Its common table expressions are:
///
/// - `id`: the id column, with its default expression (`made`).
/// - `part`: the columns of the partition key.
/// - `i`: each key column of each valid, non-partial unique index that contains the id.
/// - `shared`: the one of those indexes with the fewest columns.
///
/// For a domain, its base type counts. For a partitioned table, only an index that all partitions have counts.
const SELECT: &str = "WITH id AS (SELECT a.attrelid, a.attnum, a.attidentity, \
      coalesce(pg_get_expr(d.adbin, d.adrelid), '') AS made, \
      (WITH RECURSIVE t AS (SELECT a.atttypid AS oid UNION SELECT typbasetype FROM pg_type \
          JOIN t USING (oid) WHERE typbasetype <> 0) SELECT bool_or(oid = 'uuid'::regtype) FROM t) AS is_uuid \
      FROM pg_attribute a LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum \
      WHERE a.attrelid = listed.oid AND a.attname = listed.id AND NOT a.attisdropped), \
    part AS (SELECT partrelid, partattrs::int2[] AS attrs FROM pg_partitioned_table WHERE partrelid = listed.oid), \
    i AS (SELECT i.indexrelid, k.attnum, k.place, i.indnkeyatts \
      FROM pg_index i, id, unnest(i.indkey::int2[]) WITH ORDINALITY AS k (attnum, place) \
      WHERE i.indrelid = id.attrelid AND i.indisunique AND i.indisvalid AND i.indpred IS NULL \
      AND k.place <= i.indnkeyatts AND id.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1])), \
    shared AS (SELECT i.indexrelid, string_agg(a.attname, ', ' ORDER BY i.place) AS names, \
      string_agg(a.attname, ', ' ORDER BY i.place) FILTER (WHERE i.attnum <> id.attnum \
        AND i.attnum <> ALL (coalesce(part.attrs, '{}'))) AS besides, \
      bool_or(i.attnum = id.attnum AND i.place = 1) AS leads FROM id JOIN i ON true \
      LEFT JOIN part ON true LEFT JOIN pg_attribute a ON a.attrelid = id.attrelid AND a.attnum = i.attnum \
      GROUP BY i.indexrelid ORDER BY count(*), i.indexrelid LIMIT 1) \
    SELECT id.is_uuid, id.attidentity <> '' OR id.made ~* 'uuid|ulid|nextval' AS made_unique, \
    EXISTS (SELECT FROM i WHERE i.indnkeyatts = 1) AS own_index, \
    pg_get_partkeydef(part.partrelid) AS partition_key, shared.names AS shared, shared.besides, shared.leads, \
    (SELECT bool_and(a.atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype)) \
      FROM pg_attribute a WHERE a.attrelid = part.partrelid AND a.attnum = ANY (part.attrs)) AS by_time \
    FROM id LEFT JOIN part ON true LEFT JOIN shared ON true";

impl Ids {
    fn from_row(row: &SimpleQueryRow) -> Self {
        Self {
            is_uuid: flag(row, "is_uuid"),
            made_unique: flag(row, "made_unique"),
            own_index: flag(row, "own_index"),
            partition_key: optional(row, "partition_key"),
            shared: optional(row, "shared"),
            besides: optional(row, "besides"),
            by_time: flag(row, "by_time"),
            leads: flag(row, "leads"),
        }
    }

    /// Returns a warning or a fault if ids may repeat. A unique index of a partitioned table must contain the partition
    /// key, so it only proves that id and key are unique together. That is accepted if the key is a time.
    fn check_unique(&self, table: &TableName, column: &str) -> Option<Check> {
        if self.is_uuid || self.own_index {
            return None;
        }
        let name = format!("ids of {table}");
        let (quoted, id) = (table.quoted(), quote_ident(column));
        let index = match &self.shared {
            Some(columns) => format!("is unique only together with other columns ({columns})"),
            None => "has no unique index".to_owned(),
        };
        let what = format!("column {column:?} {index}; if events have the same id, only the first one is stored");
        let uuids = format!(
            "map a column of type uuid: ALTER TABLE {quoted} ADD COLUMN event_id uuid NOT NULL DEFAULT \
             gen_random_uuid(); and set outbox.columns.id = \"event_id\""
        );
        // The index has only the id and the partition key, and PostgreSQL allows no narrower unique index.
        let is_best_possible_index = self.partition_key.is_some() && self.shared.is_some() && self.besides.is_none();
        let hint = match (&self.partition_key, &self.shared) {
            _ if is_best_possible_index && self.by_time => return None,
            (None, _) => format!("CREATE UNIQUE INDEX CONCURRENTLY ON {quoted} ({id}); if ids repeat, {uuids}"),
            (Some(key), None) => format!("{uuids}; if {key} is a time, a unique key that contains it is enough"),
            (Some(_), Some(_)) => uuids,
        };
        // Duplicates are unlikely if a default generates the ids, or if the best possible index starts with the id.
        Some(if self.made_unique || is_best_possible_index && self.leads {
            Check::warning(name, what, hint)
        } else {
            Check::fault(name, Fault::new(SAME_ID, what).hint(hint))
        })
    }
}

#[cfg(test)]
mod tests {
    use waljet_fault::Finding;

    use super::*;

    /// Returns `F` for a fault, `W` for a warning and `-` for nothing.
    fn found(ids: &Ids) -> char {
        match ids.check_unique(&TableName::new("public", "outbox"), "id").map(|check| check.finding) {
            Some(Finding::Fault(_)) => 'F',
            Some(Finding::Warning { .. }) => 'W',
            Some(Finding::Good(_)) | None => '-',
        }
    }

    #[test]
    fn only_ids_that_nothing_keeps_unique_are_refused() {
        let shared = |besides: Option<&str>| Ids {
            shared: Some("tenant_id, id".into()),
            besides: besides.map(str::to_owned),
            ..Ids::default()
        };
        assert_eq!(found(&Ids::default()), 'F');
        assert_eq!(found(&shared(Some("tenant_id"))), 'F');
        assert_eq!(found(&Ids { made_unique: true, ..shared(Some("tenant_id")) }), 'W');
        assert_eq!(found(&Ids { is_uuid: true, ..shared(Some("tenant_id")) }), '-');
        assert_eq!(found(&Ids { own_index: true, ..Ids::default() }), '-');
        let partitioned = |ids| Ids { partition_key: Some("RANGE (created_at)".into()), ..ids };
        assert_eq!(found(&partitioned(Ids::default())), 'F');
        assert_eq!(found(&partitioned(Ids { by_time: true, ..shared(None) })), '-');
        assert_eq!(found(&partitioned(Ids { by_time: true, ..shared(Some("tenant_id")) })), 'F');
        assert_eq!(found(&partitioned(Ids { leads: true, ..shared(None) })), 'W');
        assert_eq!(found(&partitioned(shared(None))), 'F');
    }
}
