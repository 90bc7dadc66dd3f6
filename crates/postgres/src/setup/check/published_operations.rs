//! Checks which operations a publication sends besides inserts, and gives two kinds of warnings.
//!
//! - It sends too little. An `UPDATE` that moves a row to another partition is decoded as a delete and an insert.
//!   Unless the publication sends that delete with the event id, the relay takes the row for a new event.
//! - It sends too much. Besides inserts, the relay only uses updates, for rows that their own transaction changes.
//!   PostgreSQL rejects published updates and deletes on a table without a primary key or another replica identity.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::{Check, Fault};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, optional};
use crate::options::{SourceOptions, SourceTable};
use crate::sql::{quote_ident, quote_literal};

/// The first version whose publications can hold schemas.
const FIRST_VERSION_WITH_SCHEMAS: u32 = 150_000;

/// A publication, and what it sends besides inserts.
#[derive(Clone, Debug, Default)]
struct Publication {
    /// The publication's name as SQL.
    quoted: String,
    /// Which of `update`, `delete` and `truncate` the publication sends.
    also: Vec<String>,
    /// Whether the publication also has tables other than the outbox, which may be for other subscribers.
    shared: bool,
}

/// What the catalog says about a table whose rows may change.
#[derive(Clone, Debug, Default)]
struct PublishedTable {
    /// The table's name for messages.
    name: String,
    /// The table's name as SQL.
    quoted: String,
    /// The column with the event id.
    id: String,
    /// Whether the table has a replica identity. Without one, PostgreSQL rejects published updates and deletes.
    has_replica_identity: bool,
    /// Whether a deletion includes the event id.
    deletes_include_id: bool,
    /// Whether the table has a primary key.
    has_key: bool,
    /// The partition key, if it has one.
    partition_key: Option<String>,
    /// Whether the partition key is a timestamp or a date, which is assumed never to be updated.
    by_time: bool,
    /// The columns of the partition key besides the id, as SQL; `None` if it has expressions, so that no primary key is
    /// possible.
    key_columns: Option<Vec<String>>,
}

/// Checks what the publication sends of these outbox tables besides inserts. `also` lists it, as in "update, delete".
pub(super) async fn check(
    control: &ControlConnection,
    options: &SourceOptions,
    published: &[&SourceTable],
    also: &str,
) -> Result<Vec<Check>, Fault> {
    let listed: Vec<_> = published.iter().map(|table| (&table.name, [table.id()])).collect();
    let all = control.rows_of_each("see how changes of the outbox are published", ["id"], listed, SELECT).await?;
    let tables: Vec<PublishedTable> =
        all.iter().flatten().zip(published).map(|(row, table)| PublishedTable::from_row(row, table)).collect();
    let schemas = if control.version >= FIRST_VERSION_WITH_SCHEMAS {
        "OR EXISTS (SELECT FROM pg_publication_namespace n WHERE n.pnpubid = p.oid)"
    } else {
        ""
    };
    let sql = format!(
        "SELECT p.puballtables \
         OR EXISTS (SELECT FROM pg_publication_rel r WHERE r.prpubid = p.oid AND r.prrelid <> ALL ({})) {schemas} AS shared \
         FROM pg_publication p WHERE p.pubname = {}",
        options.oids(),
        quote_literal(&options.publication)
    );
    let rows = control.rows("see what else the publication holds", &sql).await?;
    let publication = Publication {
        quoted: quote_ident(&options.publication),
        also: also.split(", ").filter(|one| !one.is_empty()).map(str::to_owned).collect(),
        shared: rows.first().is_some_and(|row| flag(row, "shared")),
    };
    let mut checks = Vec::new();
    if let Some((what, hint)) = publication.more_than_needed(&tables) {
        checks.push(Check::warning(format!("publication {:?}", options.publication), what, hint));
    }
    for (number, table) in tables.iter().enumerate() {
        if let Some((what, hint)) = publication.moves(&tables, number) {
            checks.push(Check::warning(format!("table {}", table.name), what, hint));
        }
    }
    Ok(checks)
}

/// The query whose row [`PublishedTable::from_row`] reads.
///
/// `t` is the table, and `part` and `keys` are the columns of its partition key. `held` has a row for the table and for
/// each partition: whether it has a replica identity (`identified`), and whether that includes the event id (`by_id`).
///
/// For a partitioned table, the partitions decide, because they hold the rows. If there are none yet, the parent shows
/// what the first one will be like.
const SELECT: &str = "WITH t AS (SELECT listed.oid), \
    part AS (SELECT partrelid, partattrs::int2[] AS attrs FROM pg_partitioned_table, t WHERE partrelid = t.oid), \
    held AS (SELECT c.relkind, c.relreplident = 'f' OR i.indexrelid IS NOT NULL AS identified, \
      c.relreplident = 'f' OR coalesce(a.attnum = ANY (i.indkey::int2[]), false) AS by_id \
      FROM t JOIN pg_class c \
      ON c.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_tree(t.oid::regclass)) || t.oid) \
      LEFT JOIN pg_index i ON i.indrelid = c.oid AND i.indisvalid AND i.indimmediate \
      AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident ELSE false END \
      LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = listed.id), \
    keys AS (SELECT a.attname, a.atttypid FROM part \
      JOIN pg_attribute a ON a.attrelid = part.partrelid AND a.attnum = ANY (part.attrs)) \
    SELECT coalesce(bool_and(identified) FILTER (WHERE relkind = 'r'), bool_and(identified)) AS identified, \
    coalesce(bool_and(by_id) FILTER (WHERE relkind = 'r'), bool_and(by_id)) AS by_id, \
    EXISTS (SELECT FROM t JOIN pg_index i ON i.indrelid = t.oid AND i.indisprimary) AS has_key, \
    (SELECT pg_get_partkeydef(partrelid) FROM part) AS partition_key, \
    (SELECT bool_and(atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype)) FROM keys) \
    AS by_time, (SELECT 0 <> ALL (attrs) FROM part) AS by_columns, \
    (SELECT string_agg(quote_ident(attname), E'\\x1f') FROM keys WHERE attname <> listed.id) AS key_columns FROM held";

impl PublishedTable {
    fn from_row(row: &SimpleQueryRow, table: &SourceTable) -> Self {
        let partition_key = optional(row, "partition_key");
        let columns = optional(row, "key_columns").unwrap_or_default();
        let columns = columns.split('\u{1f}').filter(|name| !name.is_empty()).map(str::to_owned).collect();
        Self {
            name: table.name.to_string(),
            quoted: table.name.quoted(),
            id: table.columns.first().cloned().unwrap_or_default(),
            has_replica_identity: flag(row, "identified"),
            deletes_include_id: flag(row, "by_id"),
            has_key: flag(row, "has_key"),
            by_time: flag(row, "by_time"),
            key_columns: (partition_key.is_none() || flag(row, "by_columns")).then_some(columns),
            partition_key,
        }
    }

    /// Returns the statement that lets a deletion include the event id; `None` if there is none that always works.
    fn add_key(&self) -> Option<String> {
        let columns = self.key_columns.as_ref().filter(|_| !self.has_key)?;
        let all: Vec<String> = std::iter::once(quote_ident(&self.id)).chain(columns.iter().cloned()).collect();
        Some(format!("ALTER TABLE {} ADD PRIMARY KEY ({});", self.quoted, all.join(", ")))
    }
}

impl Publication {
    fn sends(&self, what: &str) -> bool {
        self.also.iter().any(|one| one == what)
    }

    /// Returns the statement that limits the publication to inserts and these operations.
    fn set(&self, updates: bool, deletes: bool) -> String {
        let operations = [("insert", true), ("update", updates), ("delete", deletes)].into_iter();
        let publish = operations.filter_map(|(name, is_sent)| is_sent.then_some(name)).collect::<Vec<_>>().join(", ");
        format!("ALTER PUBLICATION {} SET (publish = '{publish}');", self.quoted)
    }

    /// Like [`set`](Self::set), for a statement that removes operations.
    fn reduce(&self, updates: bool, deletes: bool) -> String {
        let caveat = if self.shared { "if no other subscriber needs more: " } else { "" };
        format!("{caveat}{}", self.set(updates, deletes))
    }

    /// Returns a message and a hint if operations are published needlessly, or fail for lack of a replica identity.
    fn more_than_needed(&self, tables: &[PublishedTable]) -> Option<(String, String)> {
        let needs_deletes = self.sends("delete")
            && tables.iter().any(|table| table.partition_key.is_some() && table.deletes_include_id);
        let changes = [("update", "UPDATE"), ("delete", "DELETE")].into_iter();
        let rejected: Vec<&str> = changes.filter(|(what, _)| self.sends(what)).map(|(_, command)| command).collect();
        if let Some(table) = tables.iter().find(|table| !table.has_replica_identity && !rejected.is_empty()) {
            let what = format!(
                "also publishes {}, and {} has no primary key: PostgreSQL rejects every {} of its rows",
                self.also.join(", "),
                table.name,
                rejected.join(" and ")
            );
            // If another table needs its deletes published, advise a primary key instead of publishing less.
            return Some((
                what,
                table.add_key().filter(|_| needs_deletes).unwrap_or_else(|| self.reduce(false, needs_deletes)),
            ));
        }
        let is_used = |what: &str| what == "update" || (needs_deletes && what == "delete");
        let useless: Vec<&str> = self.also.iter().map(String::as_str).filter(|what| !is_used(what)).collect();
        let hint = self.reduce(self.sends("update"), needs_deletes);
        (!useless.is_empty()).then(|| (format!("also publishes {}, which the relay ignores", useless.join(", ")), hint))
    }

    /// Returns a message and a hint if rows of `tables[number]` can move between partitions and would look new.
    fn moves(&self, tables: &[PublishedTable], number: usize) -> Option<(String, String)> {
        let table = tables.get(number)?;
        let key = table.partition_key.as_ref().filter(|_| !table.by_time)?;
        if self.sends("delete") && table.deletes_include_id {
            return None;
        }
        let what = format!(
            "partitioned by {key}: a row that an UPDATE moves to another partition arrives as a new \
             insert, and its event is published again"
        );
        // Once deletes are published, each table needs a replica identity, and that of this table must include the id.
        // Find the tables that fall short of that, and the statements that add their keys.
        let is_ready = |index: usize, other: &PublishedTable| {
            other.deletes_include_id || index != number && other.has_replica_identity
        };
        let lacking = tables.iter().enumerate().filter(|(index, other)| !is_ready(*index, other));
        let keys: Option<Vec<String>> = lacking.map(|(_, table)| table.add_key()).collect();
        let never = "never update these columns";
        let hint = match keys {
            None => {
                format!(
                    "{never}: only a primary key with column {:?} could distinguish such rows from new ones",
                    table.id
                )
            }
            Some(mut all) => {
                if !self.sends("delete") {
                    all.push(self.set(self.sends("update"), true));
                }
                format!("{never}, or let the publication report moved rows: {}", all.join(" "))
            }
        };
        Some((what, hint))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing finding fails the test")]
mod tests {
    use super::*;

    fn publication(also: &[&str]) -> Publication {
        Publication { quoted: "\"p\"".into(), also: also.iter().map(|&one| one.into()).collect(), shared: false }
    }

    fn plain() -> PublishedTable {
        PublishedTable {
            name: "public.outbox".into(),
            quoted: "\"public\".\"outbox\"".into(),
            id: "id".into(),
            has_replica_identity: true,
            deletes_include_id: true,
            has_key: true,
            key_columns: Some(Vec::new()),
            ..PublishedTable::default()
        }
    }

    fn by_status() -> PublishedTable {
        PublishedTable {
            partition_key: Some("LIST (status)".into()),
            key_columns: Some(vec!["status".into()]),
            ..plain()
        }
    }

    fn without_key(table: PublishedTable) -> PublishedTable {
        PublishedTable { has_replica_identity: false, deletes_include_id: false, has_key: false, ..table }
    }

    #[test]
    fn deletions_are_of_use_only_where_rows_move() {
        let hint =
            |also: &[&str], table: PublishedTable| publication(also).more_than_needed(&[table]).map(|(_, hint)| hint);
        let only = "ALTER PUBLICATION \"p\" SET (publish = 'insert');";
        let both = "ALTER PUBLICATION \"p\" SET (publish = 'insert, update, delete');";
        assert_eq!(hint(&[], plain()), None);
        assert_eq!(hint(&["delete"], plain()).unwrap(), only);
        assert_eq!(hint(&["delete"], by_status()), None);
        assert_eq!(hint(&["update", "delete", "truncate"], by_status()).unwrap(), both);
        assert_eq!(hint(&["update"], by_status()), None);
        assert_eq!(hint(&["update"], without_key(plain())).unwrap(), only);
        assert_eq!(hint(&["delete"], without_key(by_status())).unwrap(), only);
        // Of two tables, one needs them.
        assert_eq!(publication(&["delete"]).more_than_needed(&[plain(), by_status()]), None);
        let (what, hint) = publication(&["delete"]).more_than_needed(&[without_key(plain()), by_status()]).unwrap();
        assert_eq!(hint, "ALTER TABLE \"public\".\"outbox\" ADD PRIMARY KEY (\"id\");");
        assert!(what.ends_with("PostgreSQL rejects every DELETE of its rows"), "{what}");
        let shared = Publication { shared: true, ..publication(&["truncate"]) };
        assert!(shared.more_than_needed(&[plain()]).unwrap().1.starts_with("if no other subscriber needs more: "));
    }

    #[test]
    fn what_identifies_moved_rows_is_named_where_people_may_move_them() {
        let hint = |also: &[&str], tables: &[PublishedTable]| publication(also).moves(tables, 0).map(|(_, hint)| hint);
        assert_eq!(hint(&[], &[plain()]), None);
        assert_eq!(hint(&[], &[PublishedTable { by_time: true, ..by_status() }]), None);
        assert_eq!(hint(&["delete"], &[by_status()]), None);
        let publish = "ALTER PUBLICATION \"p\" SET (publish = 'insert, delete');";
        let key = "ALTER TABLE \"public\".\"outbox\" ADD PRIMARY KEY (\"id\", status);";
        let rows = "never update these columns, or let the publication report moved rows:";
        assert_eq!(hint(&[], &[by_status()]).unwrap(), format!("{rows} {publish}"));
        assert_eq!(hint(&[], &[without_key(by_status())]).unwrap(), format!("{rows} {key} {publish}"));
        assert_eq!(hint(&["delete"], &[without_key(by_status())]).unwrap(), format!("{rows} {key}"));
        // The deletions of the other table are published, too.
        let other = "ALTER TABLE \"public\".\"outbox\" ADD PRIMARY KEY (\"id\");";
        assert_eq!(hint(&[], &[by_status(), without_key(plain())]).unwrap(), format!("{rows} {other} {publish}"));
        for table in [
            PublishedTable { deletes_include_id: false, ..by_status() },
            PublishedTable { key_columns: None, ..without_key(by_status()) },
        ] {
            assert!(hint(&[], &[table]).unwrap().starts_with("never update these columns: only a primary key"));
        }
    }
}
