//! Finds tables whose rows a query of the outbox shows, but the slot does not: those that inherit from the outbox, and
//! partitions without WAL.
//!
//! A child table may just be an archive of published rows. So it never stops a relay, and is a fault only if it
//! receives new events.
//!
//! It is assumed to receive events if a rule or a trigger redirects the inserts, or if the statistics show more new
//! rows in it than were deleted from the outbox. A redirecting trigger is recognized by `INSERT INTO` and `RETURN NULL`
//! in its function.

use waljet_fault::Remedy::{CatchUp, Init};
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Hint, hint};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, optional, parsed, text};
use crate::error::TABLE_KIND;
use crate::options::SourceOptions;
use crate::sql::{NO_JIT, quote_literal};

/// The child tables and unlogged partitions of one outbox.
#[derive(Clone, Debug)]
pub(crate) struct ChildTables {
    outbox: String,
    slot: String,
    /// The names of the first few; `None` if there is no such table.
    names: Option<String>,
    are_partitions: bool,
    /// The statements that give unlogged partitions their WAL.
    set_logged: Option<String>,
    /// Whether the statistics show rows in the children.
    pub(super) have_rows: bool,
    /// Whether a trigger or a rule of the outbox inserts rows elsewhere instead.
    pub(crate) are_routed: bool,
    /// The inserts into the children minus the deletes from the outbox, from the statistics. Moving rows to an archive
    /// does not raise this number.
    pub(crate) new_rows: i64,
}

impl ChildTables {
    /// Returns one entry for each outbox table.
    pub(crate) async fn read(control: &ControlConnection, options: &SourceOptions) -> Result<Vec<Self>, Fault> {
        if options.tables.is_empty() {
            return Ok(Vec::new());
        }
        let mut all = Vec::new();
        for row in control.cached("look for child tables of the outbox", NO_JIT, &select(options)).await?.iter() {
            all.push(Self {
                outbox: text(row, "outbox").to_owned(),
                slot: options.slot.clone(),
                names: optional(row, "names"),
                are_partitions: flag(row, "are_partitions"),
                set_logged: optional(row, "set_logged"),
                have_rows: flag(row, "have_rows"),
                are_routed: flag(row, "are_routed"),
                new_rows: parsed(row, "new_rows")?,
            });
        }
        Ok(all)
    }

    /// Returns the fault of an outbox that passes its rows on to child tables, and so should not get a slot.
    pub(crate) async fn routed(control: &ControlConnection, options: &SourceOptions) -> Result<Option<Fault>, Fault> {
        Ok(Self::read(control, options).await?.iter().filter(|children| children.are_routed).find_map(Self::fault))
    }

    /// Returns the fault to report if the children receive new events.
    pub(crate) fn fault(&self) -> Option<Fault> {
        let (outbox, names) = (&self.outbox, self.names.as_ref()?);
        let kind = if self.are_partitions { "unlogged or foreign partitions" } else { "child tables" };
        let route = if self.are_routed { "; a trigger or a rule redirects its inserts" } else { "" };
        let what =
            format!("the slot never sends rows that are inserted into {kind} of {outbox}, such as {names}{route}");
        Some(Fault::new(TABLE_KIND, what).hint(self.repair()))
    }

    /// Returns the steps that publish the missed rows and prevent further loss.
    fn repair(&self) -> Hint {
        // The relay believes that the missed rows are published: the snapshot in its checkpoint and the high watermarks
        // in its journal (its index of published events) have moved past them. `forget` clears both, so that a catch-up
        // (a repair from the table) looks up each row in the journal.
        let slot = quote_literal(&self.slot);
        let forget = format!(
            "UPDATE waljet.checkpoint SET snapshot = NULL WHERE slot = {slot}; \
             UPDATE waljet.journal SET boundary = NULL, settled_to = 0 WHERE slot = {slot};"
        );
        let drop = command("slot drop --yes");
        if self.are_partitions {
            let first = self.set_logged.as_deref().unwrap_or("replace them by ordinary tables;");
            return hint!(
                "these steps drop the slot ({DROP_SLOT_WARNING}): stop the relay; then {first} \
                 then {forget} then {}; then {}",
                drop,
                CatchUp
            );
        }
        hint!(
            "these steps drop the slot ({DROP_SLOT_WARNING}); \
             switch to polling (serve runs the last two steps itself when it starts): stop the relay; then \
             {forget} then \
             export WALJET_POSTGRES__SOURCE=poll; then {}; then {}; then {}",
            drop,
            Init,
            CatchUp
        )
    }

    /// Returns the finding that follows from the catalog alone.
    pub(crate) fn check(&self) -> Option<Check> {
        const NAME: &str = "child tables";
        let fault = self.fault()?;
        if self.are_routed {
            return Some(Check::fault(NAME, fault));
        }
        Some(Check::warning(NAME, fault.message, hint!("unless they are only an archive: {}", fault.advice?)))
    }
}

/// Returns the query for `ChildTables::read`.
///
/// `t` lists the outbox tables, and `tree` their descendants, except those that are configured as an outbox themselves.
/// `child` keeps the descendants that the slot does not send. `are_routed` looks for a redirecting `BEFORE INSERT` row
/// trigger (`tgtype` 7), or an `ON INSERT DO INSTEAD` rule (`ev_type` 3) that refers to a descendant. Sizes are not
/// queried, because that waits for locks.
fn select(options: &SourceOptions) -> String {
    format!(
        "WITH RECURSIVE t(outbox, root) AS (SELECT schema || '.' || name, oid FROM {} listed), \
         tree AS (SELECT root, root AS oid FROM t UNION SELECT root, inhrelid FROM pg_inherits JOIN tree ON inhparent = oid \
           WHERE NOT EXISTS (SELECT FROM t WHERE t.root = inhrelid)), \
         child AS (SELECT root, relispartition, relkind, relpages, pg_stat_get_tuples_inserted(oid) AS inserted, \
             relnamespace::regnamespace || '.' || quote_ident(relname) AS name FROM tree JOIN pg_class USING (oid) \
           WHERE oid <> root AND (NOT relispartition OR relkind = 'f' OR relkind = 'r' AND relpersistence = 'u')) \
         SELECT outbox, nullif(array_to_string((array_agg(name ORDER BY name))[:3], ', '), '') AS names, \
           bool_or(relispartition) AS are_partitions, bool_or(inserted > 0 OR relpages > 0) AS have_rows, \
           string_agg('ALTER TABLE ' || name || ' SET LOGGED;', ' ') FILTER (WHERE relispartition AND relkind = 'r') AS set_logged, \
           coalesce(sum(inserted), 0) - coalesce(pg_stat_get_tuples_deleted(root), 0) AS new_rows, \
           bool_or(NOT relispartition) AND (EXISTS (SELECT FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid \
               WHERE tgrelid = root AND tgtype & 7 = 7 AND tgenabled IN ('O', 'A') \
               AND prosrc ~* 'insert[[:space:]]+into.*return[[:space:]]+null') \
             OR EXISTS (SELECT FROM pg_rewrite r WHERE ev_class = root AND ev_type = '3' AND is_instead \
               AND ev_enabled IN ('O', 'A') AND EXISTS (SELECT FROM pg_depend JOIN tree ON refobjid = tree.oid \
                 WHERE classid = 'pg_rewrite'::regclass AND objid = r.oid AND tree.oid <> tree.root))) AS are_routed \
         FROM t LEFT JOIN child USING (root) GROUP BY outbox, root ORDER BY outbox",
        options.listed()
    )
}
