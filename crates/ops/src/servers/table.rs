//! Detects that the default table may not be the outbox that the user means: no table is configured, but others look
//! like an outbox. `waljet check` and `waljet init` warn about that, and `init` stops if a slot would lose events.

use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Hint, hint};
use waljet_job::halt;
use waljet_postgres::error::TABLE_MISSING;
use waljet_postgres::existing_slot::sent_in_place_of_outbox;
use waljet_postgres::{TableName, outbox_tables};
use waljet_relay::RelayOptions;

/// The other tables that look like an outbox, while the configuration names none.
pub(crate) struct OtherTables<'a> {
    relay: &'a RelayOptions,
    tables: Vec<TableName>,
}

impl<'a> OtherTables<'a> {
    /// Returns `None` if a table is named, or there is no other.
    pub(crate) async fn find(Config { relay, servers, .. }: &'a Config) -> Result<Option<Self>, Fault> {
        if servers.names_table {
            return Ok(None);
        }
        let mut tables = outbox_tables(&relay.source.connect).await?;
        tables.retain(|table| relay.tables().all(|(_, default)| default != table));
        Ok((!tables.is_empty()).then_some(Self { relay, tables }))
    }

    /// Returns the warning that lists these tables, for a command that continues with the default table.
    pub(crate) fn warning(&self) -> Check {
        let default = self.relay.table_names();
        let what = format!("no table is configured, so the relay reads {default}, and not {}", names(&self.tables));
        Check::warning("other tables", what, self.hint())
    }

    /// Fails if the default table is missing, and the existing slot carries changes of one of the other tables. The
    /// relay confirms every change that it reads, so it would discard that table's events.
    pub(crate) async fn protect_slot(&self) -> Result<(), Fault> {
        let source = &self.relay.source;
        let sent = if self.relay.polls() { Vec::new() } else { sent_in_place_of_outbox(source, &self.tables).await? };
        if sent.is_empty() {
            return Ok(());
        }
        let (slot, default, sent) = (&source.slot, self.relay.table_names(), names(&sent));
        let what = format!(
            "no table is configured, and {default} does not exist: a relay for that table would discard the events of \
             {sent} in slot {slot:?}"
        );
        Err(halt(TABLE_MISSING, what).hint(self.hint()))
    }

    /// Says how to choose either table.
    pub(crate) fn hint(&self) -> Hint {
        let (default, others) = (self.relay.table_names(), names(&self.tables));
        hint!(
            "if you mean {default}, set outbox.table to it; for {others}, this prints a configuration: {}",
            command("config detect")
        )
    }
}

fn names(tables: &[TableName]) -> String {
    tables.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
