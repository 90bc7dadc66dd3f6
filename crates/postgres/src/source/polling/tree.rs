//! Detects changes to the partitions of a polled table, and to the tables that inherit from it.
//!
//! Each poll takes a snapshot, and afterwards treats all rows that are visible in it as read. But a statement is
//! planned before it takes its snapshot, and attaching a table does not wait for readers of the parent. So the snapshot
//! can include rows of a table that is missing from the query plan, and those rows would be lost. A poll is therefore
//! only recorded if its snapshot shows the same inheritance tree as was read before the statement began.

use std::collections::BTreeSet;

use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::options::TableName;

/// A table with all of its partitions and child tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InheritanceTree {
    /// The OIDs of all tables in the tree, as an array literal.
    members: String,
    /// The OIDs of the descendants that are not being detached, as an array literal.
    pub(super) partitions: String,
    /// A fingerprint that changes when a table is attached or detached.
    fingerprint: String,
}

impl InheritanceTree {
    /// Reads the trees of tables, each of which comes with its OID. Every statement that begins afterwards is planned
    /// with these trees, or with later ones.
    pub(super) async fn read_all(
        control: &ControlConnection,
        tables: Vec<(&TableName, [&str; 1])>,
    ) -> Result<Vec<Self>, Fault> {
        let context = "read the partitions of the outbox";
        let sql = format!(
            "WITH RECURSIVE tree \
             AS (SELECT listed.root::text::oid AS oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid) \
             SELECT ARRAY(SELECT oid FROM tree ORDER BY 1) AS members, {} AS links, \
             ARRAY(SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid \
               WHERE NOT inhdetachpending ORDER BY 1) AS partitions",
            fingerprint("ARRAY(TABLE tree)")
        );
        let rows = control.rows_of_each(context, ["root"], tables.clone(), &sql).await?;
        let mut trees = Vec::new();
        for ((name, _), row) in tables.into_iter().zip(rows.into_iter().flatten()) {
            let [members, partitions, fingerprint] =
                ["members", "partitions", "links"].map(|name| text(&row, name).to_owned());
            // An empty fingerprint means that the table has no children.
            if fingerprint != "{}" {
                // A commit becomes visible a moment before other sessions are told to invalidate their caches, so the
                // next statement could still be planned with the old tree. The committing transaction holds its locks
                // until then, so wait for them. `SELECT;` makes the request a transaction block, which `LOCK` requires.
                control.rows(context, &format!("SELECT; LOCK {} IN ACCESS SHARE MODE", name.quoted())).await?;
            }
            trees.push(Self { members, partitions, fingerprint });
        }
        Ok(trees)
    }

    /// Returns the condition that the snapshot of a statement shows these trees.
    pub(super) fn are_unchanged<'a>(trees: impl Iterator<Item = &'a Self>) -> String {
        let (mut members, mut links) = (Vec::new(), BTreeSet::new());
        for tree in trees {
            members.extend(items(&tree.members));
            links.extend(items(&tree.fingerprint));
        }
        let parents = format!("'{{{}}}'::oid[]", members.join(","));
        format!("{} = '{{{}}}'", fingerprint(&parents), Vec::from_iter(links).join(","))
    }
}

/// Returns the items of an array literal that needs no quotes.
pub(super) fn items(array: &str) -> impl Iterator<Item = &str> {
    array.trim_matches(['{', '}']).split(',').filter(|item| !item.is_empty())
}

/// Returns SQL for a text with the OID and `xmin` of each child of `parents`, an SQL array.
fn fingerprint(parents: &str) -> String {
    format!(
        "ARRAY(SELECT DISTINCT concat(inhrelid, ':', xmin) COLLATE \"C\" FROM pg_inherits \
           WHERE inhparent = ANY ({parents}) ORDER BY 1)::text"
    )
}
