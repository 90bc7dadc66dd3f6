//! Removes the leftovers of a database that was reset by dropping its schemas or tables: the slot, and an empty
//! publication. The leftover slot would send the dropped rows, and none of the rows that the new outbox has received.
//!
//! Dropping a slot that is still needed would lose events, so most of this file looks for proof of a reset. The main
//! evidence is the *marker* that a migration leaves when it creates `public.outbox`, and that the relay removes when it
//! starts. A *catch-up* publishes missing events from the outbox table.

use waljet_fault::{Action, Fault};
use waljet_pipeline::error::DROP_SLOT_WARNING;
use waljet_pipeline::poll::POLLED;

use super::Installation;
use crate::connect::row::{flag, parsed};
use crate::error::{PRIVILEGE, hint_for};
use crate::options::TableName;
use crate::setup::slot;
use crate::sql::{quote_ident, quote_literal};

const CONTEXT: &str = "remove the slot and publication of the dropped outbox";

/// The objects of an outbox that no longer exists.
struct Leftovers {
    has_slot: bool,
    /// The process that still reads the slot.
    reader: Option<i32>,
    has_empty_publication: bool,
}

impl Installation {
    /// Drops slot and publication if their `public.outbox` was dropped, and returns whether it has done so. The setup
    /// then creates both again. If schema `waljet` has stayed, a catch-up publishes the new table's rows.
    pub async fn forget_dropped_outbox(&self, publication: &str) -> Result<bool, Fault> {
        let Some(leftovers) = self.leftovers(publication).await? else { return Ok(false) };
        if let Some(pid) = leftovers.reader {
            return Err(slot::active(&self.control, &self.slot, pid, Action::Retry).await);
        }
        if self.unsent_rows().await?.is_some() {
            // The catch-up must skip rows that were loaded from elsewhere, as a first start does.
            self.note_unsent_rows().await?;
        }
        let mut statements = Vec::new();
        if leftovers.has_empty_publication {
            statements.push(format!("DROP PUBLICATION {};", quote_ident(publication)));
        }
        // The statements run in one transaction. A rollback does not restore a slot, so the slot is dropped last.
        if leftovers.has_slot {
            statements.push(format!("SELECT pg_drop_replication_slot({});", quote_literal(&self.slot)));
        }
        let sql = statements.join(" ");
        let dropped = self.control.rows(CONTEXT, &sql).await;
        let warning = if leftovers.has_slot { format!(" ({DROP_SLOT_WARNING})") } else { String::new() };
        let hint = format!("have an administrator run{warning}: {sql}");
        dropped.map(|_| true).map_err(|fault| hint_for(PRIVILEGE, fault, hint))
    }

    /// Finds the leftovers of a dropped outbox, or returns `None` if the outbox was not dropped. A marker alone does
    /// not prove that the outbox is new, because the relay may have lacked the privilege to remove it.
    async fn leftovers(&self, publication: &str) -> Result<Option<Leftovers>, Fault> {
        let (slot, publication) = (quote_literal(&self.slot), quote_literal(publication));
        let outbox = TableName::new("public", "outbox").oid();
        // `is_slot_older` says that the outbox was created after the slot's `catalog_xmin`. The query returns no row,
        // so that nothing is dropped, if:
        // - the slot has another plugin, or there is neither a slot nor a publication that the role owns;
        // - the server is a standby;
        // - the slot may also serve other tables or logical messages, and so hold the only copy of their events. A
        //   `message_prefix` function that is newer than the slot's position does not count as such a use: the
        //   migrations have created it after the reset.
        let sql = format!(
            "SELECT slot_name IS NOT NULL AS has_slot, active_pid, p.oid IS NOT NULL AS has_publication,
                puballtables OR EXISTS (SELECT FROM pg_publication_tables WHERE pubname = {publication}) AS has_tables,
                (SELECT age(xmin) FROM pg_type WHERE typrelid = {outbox}) BETWEEN 0 AND age(catalog_xmin) AS is_slot_older
            FROM (SELECT) one LEFT JOIN pg_publication p ON pubname = {publication}
                LEFT JOIN pg_replication_slots ON slot_name = {slot} AND database = current_database()
            WHERE coalesce(plugin = 'pgoutput', pg_has_role(pubowner, 'USAGE')) AND NOT pg_is_in_recovery()
                AND NOT EXISTS (SELECT FROM pg_publication_rel
                    WHERE CASE WHEN p.oid IS NULL THEN true ELSE prpubid = p.oid AND prrelid IS DISTINCT FROM {outbox} END)
                AND NOT EXISTS (SELECT FROM pg_proc
                    WHERE proname = 'message_prefix' AND pronamespace = to_regnamespace('waljet')
                        AND age(xmin) NOT BETWEEN 0 AND age(catalog_xmin))"
        );
        let Some(found) = self.control.rows(CONTEXT, &sql).await?.pop() else { return Ok(None) };
        let has_empty_publication = flag(&found, "has_publication") && !flag(&found, "has_tables");
        let is_marked = self.marks().await?.own_time.is_some();
        // Decide by whether the checkpoint's table still exists, and whether the publication has any table.
        let was_dropped = match (self.has("checkpoint"), flag(&found, "has_tables")) {
            // Nothing else is left of the installation, so an outbox that is missing or has no mark counts, too.
            (false, false) => is_marked || has_empty_publication,
            // The publication is for all tables, or the migrations have added the new outbox to it.
            (false, true) => is_marked && flag(&found, "is_slot_older"),
            (true, false) => {
                // The checkpoint's column `publication` begins with the OID of the table that the relay has read.
                let reads_this_table = format!(
                    "SELECT 1 FROM waljet.checkpoint
                    WHERE slot = {slot} AND split_part(publication, ':', 1) IN ('{POLLED}', {outbox}::text)"
                );
                is_marked && self.texts(&[], &reads_this_table).await?.is_empty()
            }
            // The relay notices a changed publication, and catches up.
            (true, true) => false,
        };
        let (has_slot, reader) = (flag(&found, "has_slot"), parsed(&found, "active_pid").ok());
        Ok(was_dropped.then_some(Leftovers { has_slot, reader, has_empty_publication }))
    }
}
