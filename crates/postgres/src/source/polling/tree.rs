//! The partitions of a polled table, and the tables that inherit from it.
//!
//! A statement is planned before it takes its snapshot, and attaching a table does not wait for readers of the parent.
//! So the snapshot of a round can show rows of a table that its plan lacks. A round is therefore only recorded if its
//! snapshot shows the tree that was known before the statement began.

use waljet_fault::Fault;
use waljet_pgoutput::Oid;

use crate::connect::control::Control;
use crate::connect::row::text;
use crate::options::TableName;
use crate::sql::quote_literal;

/// A table with all tables below it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tree {
    /// Their OIDs, as the text of an array.
    members: String,
    /// The OIDs of those that are below the table and are not being detached, as the text of an array.
    pub(super) partitions: String,
    /// A text that changes when a table is attached or detached.
    links: String,
}

impl Tree {
    /// Reads the tree. Every statement that begins afterwards is planned with it, or with a later one.
    pub(super) async fn read(control: &Control, name: &TableName, oid: Oid) -> Result<Self, Fault> {
        let context = format!("read the partitions of {name}");
        let sql = format!(
            "WITH RECURSIVE tree \
             AS (SELECT '{oid}'::oid AS oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid) \
             SELECT ARRAY(SELECT oid FROM tree ORDER BY 1) AS members, {} AS links, \
             ARRAY(SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid \
               WHERE NOT inhdetachpending ORDER BY 1) AS partitions",
            links("ARRAY(TABLE tree)")
        );
        let row = control.row(&context, &sql).await?;
        let [members, partitions, links] = ["members", "partitions", "links"].map(|name| text(&row, name).to_owned());
        let tree = Self { members, partitions, links };
        if tree.links != "{}" {
            // A commit is visible a moment before other sessions are told to renew their caches. Its locks last until
            // then.
            control.rows(&context, &format!("SELECT; LOCK {} IN ACCESS SHARE MODE", name.quoted())).await?;
        }
        Ok(tree)
    }

    /// Returns the condition that the snapshot of a statement shows this tree.
    pub(super) fn is_unchanged(&self) -> String {
        format!("{} = {}", links(&format!("{}::oid[]", quote_literal(&self.members))), quote_literal(&self.links))
    }
}

fn links(parents: &str) -> String {
    format!(
        "ARRAY(SELECT concat(inhrelid, ':', xmin) FROM pg_inherits \
           WHERE inhparent = ANY ({parents}) ORDER BY inhrelid, inhparent)::text"
    )
}
