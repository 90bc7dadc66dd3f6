//! Matches the Relation messages of `pgoutput` with the configured outbox tables, even if tables or columns were
//! renamed. The catalog is read once for each connection, while the messages may describe a much earlier state.
//!
//! The server decodes a row with the catalog as it was when the row was written, and sends the relation's name and
//! columns of that time. A rename does not change the OID of a relation. So a relation with the OID of an outbox table
//! belongs to it, whatever its name was. A relation that had the name of an outbox table belongs to it as well: a
//! migration may have replaced the table by a new one.
//!
//! A relation whose name matches a pattern is never passed over unseen. If the relay does not know it, the source waits,
//! so that the relay can decide on the table. If the table no longer exists, its rows are events.

mod columns;

use std::collections::{HashMap, HashSet};

use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pgoutput::{Oid, Relation};
use waljet_pipeline::error::OUTBOX_RENAMED;
use waljet_pipeline::{ColumnLayout, Moves, TableLayout};

pub(crate) use self::columns::Attribute;
use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, if_present, text};
use crate::error;
use crate::installation::patterns;
use crate::options::{SourceOptions, SourceTable, TableName};
use crate::setup::publication::tables_changed;
use crate::source::replication::final_rows::RowKey;
use crate::sql::quote_literal;

/// The outbox tables in the catalog.
#[derive(Clone, Debug, Default)]
pub(crate) struct Relations {
    /// The end of the WAL before the catalog was read. Later renames are not known.
    at: Lsn,
    tables: Vec<OutboxRelation>,
    patterns: Vec<TableName>,
    /// For each pattern, what is known of a matching table that only the WAL still has.
    former_matches: Vec<OutboxRelation>,
    /// The tables that match a pattern now.
    matching: HashSet<Oid>,
    /// The names of the tables that the relay leaves out, and the OIDs of those that match a pattern.
    unread: (HashSet<TableName>, HashSet<Oid>),
}

/// One outbox table.
#[derive(Clone, Debug, Default)]
struct OutboxRelation {
    /// The configured schema and name.
    name: String,
    /// Its schema and name in the catalog, if the session has followed a rename.
    renamed_to: Option<String>,
    /// An identity or `serial` column, if the table is partitioned.
    serial: Option<String>,
    /// The configured column with the event id.
    id: String,
    /// The configured columns that messages are made of.
    mapped: Vec<String>,
    /// `None` if the table does not exist.
    oid: Option<Oid>,
    /// Whether only the WAL still has the table. A later table with its name is another one.
    is_dropped: bool,
    /// Whether a pattern has matched it.
    is_matched: bool,
    /// The partitions of the table. Rows may be sent under their names.
    partitions: Vec<Oid>,
    /// How the publication reports a row that an `UPDATE` moves to another partition.
    moves: Moves,
    /// All columns in order, including dropped ones.
    attributes: Vec<Attribute>,
}

impl OutboxRelation {
    fn named(table: &SourceTable) -> Self {
        Self {
            name: table.name.to_string(),
            id: table.id().to_owned(),
            mapped: table.mapped().chain(&*table.earlier).cloned().collect(),
            ..Self::default()
        }
    }
}

impl Relations {
    /// Reads the catalog, without locks.
    pub(crate) async fn read(control: &ControlConnection, options: &SourceOptions) -> Result<Self, Fault> {
        let mut tables: Vec<OutboxRelation> = options.tables.iter().map(OutboxRelation::named).collect();
        if tables.is_empty() && options.patterns.is_empty() {
            return Ok(Self::default());
        }
        // Read the position first. Each later statement has a newer snapshot.
        let sql = format!(
            "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
             ELSE pg_current_wal_insert_lsn() END AS at; \
             WITH t(number, oid) AS ({tables}) SELECT t.number, c.oid, c.relkind = 'p' AS partitioned, \
             a.attname, a.atttypid, a.attisdropped, a.attgenerated <> '' AS generated, \
             c.relkind = 'p' AND EXISTS (SELECT FROM pg_depend d JOIN pg_sequence s ON s.seqrelid = d.objid \
               WHERE d.classid = 'pg_class'::regclass AND d.refclassid = d.classid AND d.refobjid = c.oid \
               AND d.refobjsubid = a.attnum) AS is_serial, \
             EXISTS (SELECT FROM pg_publication WHERE pubname = {publication} AND pubdelete) AS deletes \
             FROM t JOIN pg_class c ON c.oid = t.oid LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 \
             ORDER BY t.number, a.attnum; \
             WITH RECURSIVE t(number, oid) AS ({tables}), tree(number, oid) AS ( \
               SELECT t.number, c.oid FROM t JOIN pg_class c ON c.oid = t.oid WHERE c.relkind = 'p' \
               UNION ALL SELECT tree.number, i.inhrelid FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid) \
             SELECT number, oid AS partition FROM tree",
            tables = format_args!("SELECT place - 1, oid FROM {} listed", options.listed()),
            publication = quote_literal(&options.publication),
        );
        let mut at = Lsn::ZERO;
        // The three statements return the position, the columns and the partitions, and differ in their column names.
        for row in control.rows("look for the outbox tables", &sql).await? {
            if let Some(lsn) = if_present(&row, "at") {
                at = lsn.parse().map_err(error::protocol)?;
                continue;
            }
            let Some(table) = text(&row, "number").parse().ok().and_then(|number: usize| tables.get_mut(number)) else {
                continue;
            };
            let oid = |column| text(&row, column).parse().ok().map(Oid);
            if let Some(partition) = if_present(&row, "partition").and_then(|_| oid("partition")) {
                table.partitions.push(partition);
                continue;
            }
            table.oid = oid("oid");
            // A row that moves to another partition is decoded as a delete and an insert. Without published deletes, it
            // looks like a new row.
            table.moves = match (flag(&row, "partitioned"), flag(&row, "deletes")) {
                (false, _) => Moves::Never,
                (true, true) => Moves::Whole,
                (true, false) => Moves::AsInsert,
            };
            if flag(&row, "is_serial") {
                table.serial = Some(text(&row, "attname").to_owned());
            }
            table.attributes.extend(oid("atttypid").map(|type_oid| Attribute {
                name: (!flag(&row, "attisdropped")).then(|| text(&row, "attname").to_owned()),
                type_oid,
                generated: flag(&row, "generated"),
            }));
        }
        tables.extend(options.changes.dropped.iter().map(|(table, oid)| OutboxRelation {
            oid: Some(*oid),
            is_dropped: true,
            ..OutboxRelation::named(table)
        }));
        for (relation, table) in tables.iter_mut().zip(&options.tables) {
            relation.renamed_to = options.renamed.get(&table.name).map(ToString::to_string);
            // Another table under the same name is a new one.
            if let Some(oid) = options.patterns.matched.get(&table.name) {
                if relation.oid != Some(*oid) {
                    return Err(tables_changed(&format!("table {} was dropped or renamed", table.name)));
                }
                relation.is_matched = true;
            }
        }
        let names: HashSet<TableName> = options.changes.unread.iter().map(|(name, _)| name.clone()).collect();
        let oids = names.iter().filter_map(|name| options.patterns.matched.get(name)).copied().collect();
        Ok(Self {
            at,
            tables,
            patterns: options.patterns.all.iter().map(|pattern| pattern.table.name.clone()).collect(),
            former_matches: options.patterns.all.iter().map(|pattern| OutboxRelation::named(&pattern.table)).collect(),
            matching: patterns::find_for(control, options).await?.into_iter().map(|(_, oid)| oid).collect(),
            unread: (names, oids),
        })
    }

    /// Gives each mapped column that was renamed since `before` its old name back, because the configuration of the
    /// running relay still uses that name.
    pub(crate) fn with_mapped_names_of(mut self, before: &Self, options: &SourceOptions) -> Self {
        let before: HashMap<Option<Oid>, &OutboxRelation> = before.tables.iter().map(|one| (one.oid, one)).collect();
        for (now, table) in self.tables.iter_mut().zip(&options.tables) {
            let Some(before) = before.get(&now.oid) else { continue };
            let is_mapped = |name: &String| table.mapped().any(|mapped| mapped == name);
            for (index, old) in before.attributes.iter().enumerate() {
                // The old name was mapped and is gone, and the same column now has a name that is not mapped.
                if old.name.as_ref().is_some_and(is_mapped)
                    && now.attributes.iter().all(|attribute| attribute.name != old.name)
                    && let Some(renamed) = now.attributes.get_mut(index)
                    && renamed.name.as_ref().is_some_and(|name| !is_mapped(name))
                {
                    renamed.name.clone_from(&old.name);
                }
            }
        }
        self
    }

    /// Returns the fault for a table that existed `before` and now has another name.
    pub(crate) async fn renamed_since(
        &self,
        before: &Self,
        control: &ControlConnection,
    ) -> Result<Option<Fault>, Fault> {
        for (now, before) in self.tables.iter().zip(&before.tables) {
            let (None, Some(oid), true) = (now.oid, before.oid, now.name == before.name) else { continue };
            let sql = format!(
                "SELECT n.nspname || '.' || c.relname AS name FROM pg_class c \
                 JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = {oid}"
            );
            if let Some(row) = control.rows("look for a missing table", &sql).await?.first() {
                return Ok(Some(renamed(&now.name, text(row, "name"))));
            }
        }
        Ok(None)
    }

    /// Returns whether the first tables have these OIDs. A rename may have come between two reads of the catalog.
    pub(crate) fn has_oids(&self, oids: impl Iterator<Item = Oid>) -> bool {
        self.tables.iter().zip(oids).all(|(table, oid)| table.oid == Some(oid))
    }

    /// Returns whether an outbox table is partitioned.
    pub(crate) fn has_partitions(&self) -> bool {
        self.tables.iter().any(|table| table.moves != Moves::Never)
    }

    /// Returns whether a relation belongs to no outbox table.
    pub(crate) fn is_unrelated(&self, relation: &Relation) -> bool {
        self.layout(relation, Lsn::ZERO).is_ok_and(|layout| layout.outbox.is_none())
    }

    /// Returns what identifies the rows of a relation with this layout; `None` unless it belongs to an outbox table.
    pub(crate) fn row_key(&self, relation: &Relation, layout: &TableLayout) -> Option<RowKey> {
        let outbox = layout.outbox.as_ref()?;
        let table = self.tables.iter().find(|table| table.name == *outbox).or_else(|| {
            let text = String::from_utf8_lossy;
            let name = TableName::new(text(relation.schema_name()), text(&relation.name));
            self.former_matches.get(self.patterns.iter().position(|pattern| pattern.matches(&name))?)
        })?;
        let has_name = |column: &ColumnLayout, name: &String| column.name == *name || column.now.as_ref() == Some(name);
        let find = |name: &String| layout.columns.iter().position(|column| has_name(column, name));
        let is_used = |index: usize| table.mapped.iter().any(|name| has_name(&layout.columns[index], name));
        let key = RowKey::new(relation, find(&table.id), table.moves != Moves::Never, is_used);
        Some(key.with_serial(find(&table.id).zip(table.serial.as_ref().and_then(find))))
    }

    /// Returns the columns of a relation, and the outbox table that it belongs to. `commit_lsn` is the position of the
    /// transaction that sent it.
    ///
    /// # Errors
    ///
    /// [`OUTBOX_RENAMED`]: it is an outbox table that was renamed after the catalog was read. A new connection reads
    /// the catalog again.
    pub(crate) fn layout(&self, relation: &Relation, commit_lsn: Lsn) -> Result<TableLayout, Fault> {
        let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        let name = format!("{}.{}", text(relation.schema_name()), text(&relation.name));
        let columns = relation.columns.iter();
        let columns: Vec<ColumnLayout> = columns
            .map(|column| ColumnLayout { name: text(&column.name), now: None, type_oid: column.type_oid })
            .collect();
        // Whether the transaction was committed after the catalog was read.
        let is_newer = commit_lsn >= self.at;
        let by_oid = self.tables.iter().find(|table| table.oid == Some(relation.oid));
        if let Some(table) =
            by_oid.filter(|table| is_newer && *table.renamed_to.as_ref().unwrap_or(&table.name) != name)
        {
            let changed = || tables_changed(&format!("table {} was renamed to {name}", table.name));
            return Err(if table.is_matched { changed() } else { renamed(&table.name, &name) });
        }
        // A successor under the new name is not configured, so no position may pass its rows.
        let has_new_name = |table: &&OutboxRelation| by_oid.is_none() && table.renamed_to.as_ref() == Some(&name);
        if let Some(table) = self.tables.iter().find(has_new_name).filter(|_| is_newer) {
            return Err(renamed(&table.name, &name));
        }
        let partition = || self.tables.iter().find(|table| table.partitions.contains(&relation.oid));
        let named = || self.tables.iter().find(|table| table.name == name && !table.is_dropped && !table.is_matched);
        let outbox_table = by_oid.or_else(partition).or_else(named);
        let is_former_match = outbox_table.is_none() && self.is_former_match(relation, is_newer)?;
        let mut layout = TableLayout {
            table: relation.oid,
            outbox: outbox_table.map(|table| table.name.clone()).or(is_former_match.then_some(name)),
            moves: outbox_table.map_or(Moves::Never, |table| table.moves),
            columns,
            unclear: Vec::new(),
        };
        // Match the message's columns with the current ones. Renames can only be traced in the same relation, and not
        // in a partition or a replaced table.
        match (by_oid, outbox_table) {
            (Some(table), _) => columns::resolve_renames(&mut layout, &table.attributes, is_newer),
            (None, Some(table)) => columns::compare(&mut layout, &table.attributes),
            (None, None) => {}
        }
        // Note the current columns that these older rows lack: each may be new, or a renamed one.
        if let Some(table) = outbox_table.filter(|_| !is_newer) {
            layout.unclear = columns::unclear(&layout, &table.attributes);
        }
        Ok(layout)
    }

    /// Returns whether a relation counts as a table that has matched a pattern and is gone. It may instead have been
    /// invisible when the catalog was read.
    pub(crate) fn seems_gone(&self, relation: &Relation) -> bool {
        let has_relation =
            |table: &OutboxRelation| table.oid == Some(relation.oid) || table.partitions.contains(&relation.oid);
        !self.tables.iter().any(has_relation) && matches!(self.is_former_match(relation, false), Ok(true))
    }

    /// Returns whether the relay leaves a table out, and a transaction has written to it since that was decided.
    pub(crate) fn may_be_readable(&self, relation: &Relation, commit_lsn: Lsn) -> bool {
        let text = String::from_utf8_lossy;
        commit_lsn >= self.at
            && self.unread.0.contains(&TableName::new(text(relation.schema_name()), text(&relation.name)))
    }

    /// Returns whether a relation that the relay does not know has matched a pattern, and is gone or has left it.
    /// Fails if it may still match.
    fn is_former_match(&self, relation: &Relation, is_newer: bool) -> Result<bool, Fault> {
        let text = String::from_utf8_lossy;
        let name = TableName::new(text(relation.schema_name()), text(&relation.name));
        let (unread_names, unread_oids) = &self.unread;
        if unread_oids.contains(&relation.oid) {
            return Ok(false);
        }
        let matches = patterns::may_match(&name) && self.patterns.iter().any(|pattern| pattern.matches(&name));
        if self.matching.contains(&relation.oid) || matches && is_newer {
            return Err(tables_changed(&format!("table {name} is new")));
        }
        Ok(matches && !unread_names.contains(&name))
    }
}

fn renamed(table: &str, now: &str) -> Fault {
    Fault::new(OUTBOX_RENAMED, format!("table {table} was renamed to {now}"))
        .hint(format!("set outbox.table = \"{now}\" and start the relay again; it then publishes all waiting rows"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing value fails the test")]
mod tests {
    use waljet_pgoutput::{Column, ReplicaIdentity};

    use super::*;

    const BEFORE: Lsn = Lsn(50);
    const AFTER: Lsn = Lsn(100);

    impl Relations {
        pub(crate) fn of_table(oid: Oid) -> Self {
            let tables = vec![OutboxRelation { oid: Some(oid), ..OutboxRelation::default() }];
            Self { at: AFTER, tables, ..Self::default() }
        }
    }

    fn relations() -> Relations {
        let table = |name: &str, oid, partitions: &[u32]| OutboxRelation {
            name: name.into(),
            oid: Some(Oid(oid)),
            partitions: partitions.iter().copied().map(Oid).collect(),
            attributes: vec![Attribute { name: Some("id".into()), type_oid: Oid(25), generated: false }],
            ..OutboxRelation::default()
        };
        Relations {
            at: AFTER,
            tables: vec![table("public.events", 1, &[]), table("app.log", 2, &[2, 3])],
            ..Relations::default()
        }
    }

    /// Returns the outbox table that a relation belongs to.
    fn whose(oid: u32, name: &str, commit_lsn: Lsn) -> Result<Option<String>, Fault> {
        let (schema, name) = name.split_once('.').unwrap();
        let column = Column { key: false, name: "id".into(), type_oid: Oid(25), type_modifier: -1 };
        let relation = Relation {
            oid: Oid(oid),
            schema: schema.to_owned().into(),
            name: name.to_owned().into(),
            replica_identity: ReplicaIdentity::Default,
            columns: vec![column],
        };
        relations().layout(&relation, commit_lsn).map(|layout| layout.outbox)
    }

    #[test]
    fn a_relation_that_is_the_table_now_was_it_under_any_name() {
        let events = Some("public.events".to_owned());
        assert_eq!(whose(1, "public.events", BEFORE).unwrap(), events);
        assert_eq!(whose(1, "public.outbox", BEFORE).unwrap(), events);
        assert_eq!(whose(1, "old.events", BEFORE).unwrap(), events);
        // Also if two tables have exchanged their names.
        assert_eq!(whose(1, "app.log", BEFORE).unwrap(), events);
        assert_eq!(whose(3, "app.log_default", AFTER).unwrap(), Some("app.log".into()));
    }

    #[test]
    fn a_relation_that_had_the_name_of_the_table_then_was_it() {
        for at in [BEFORE, AFTER] {
            assert_eq!(whose(9, "public.events", at).unwrap(), Some("public.events".into()));
            assert_eq!(whose(9, "public.events_old", at).unwrap(), None);
        }
    }

    #[test]
    fn a_table_that_is_renamed_under_the_relay_is_looked_for_again() {
        let fault = whose(1, "public.later", AFTER).unwrap_err();
        assert_eq!(fault.code, OUTBOX_RENAMED);
        assert!(fault.hint.unwrap().contains("outbox.table = \"public.later\""));
    }
}
