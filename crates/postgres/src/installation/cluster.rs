//! Recognizes a restored dump by its checkpoints (the relays' stored positions), whatever slot is configured now. Each
//! has the system identifier of the cluster in which it was written.
//!
//! A relay that continues in a new cluster overwrites only its own checkpoint. So an operator's confirmation that the
//! database is the original is a row of its own in `waljet.checkpoint`: its key is `original/` and the earlier system
//! identifier, and its `system_id` is the new one. A dump of that database is therefore recognized again.

use waljet_fault::{Action, Fault};

use super::Installation;
use crate::connect::identify::SYSTEM_ID;
use crate::connect::row::parsed;
use crate::sql::quote_literal;

/// The key prefix of a confirmation. No slot name has a slash.
const ORIGINAL: &str = "original/";

/// A checkpoint that was written in another cluster.
#[derive(Clone, Debug)]
pub struct ForeignCheckpoint {
    /// The relay's slot.
    pub slot: String,
    /// Whether that is the configured slot.
    pub is_own: bool,
    /// The system identifier of that cluster.
    pub system_id: u64,
    /// The system identifier of this cluster.
    pub present_id: u64,
}

impl Installation {
    /// Lists the checkpoints of other clusters that no operator has confirmed, beginning with the configured slot's.
    /// There are none for a role that may not read them, or on a server that hides its system identifier.
    ///
    /// # Errors
    ///
    /// A temporary fault of the connection.
    pub async fn foreign_checkpoints(&self) -> Result<Vec<ForeignCheckpoint>, Fault> {
        if !self.has("checkpoint") {
            return Ok(Vec::new());
        }
        let context = "compare the checkpoints with the cluster";
        let read = async {
            let present = parsed(&self.control.row(context, &format!("SELECT {SYSTEM_ID} AS id")).await?, "id")?;
            let sql = "SELECT string_agg(format('%s %s', system_id, slot), E'\\n') FROM ONLY waljet.checkpoint";
            Ok::<(u64, _), Fault>((present, self.control.value_as_owner(context, &["checkpoint"], sql).await?))
        };
        let (present_id, listed) = match read.await {
            Err(fault) if fault.action != Action::Retry => return Ok(Vec::new()),
            read => read?,
        };
        let rows = listed.iter().flat_map(|lines| lines.lines()).filter_map(|line| line.split_once(' '));
        let (here, elsewhere): (Vec<_>, Vec<_>) = rows.partition(|(system_id, _)| system_id.parse() == Ok(present_id));
        let confirmed: Vec<_> = here.iter().filter_map(|(_, slot)| slot.strip_prefix(ORIGINAL)).collect();
        let elsewhere =
            elsewhere.into_iter().filter(|(system_id, slot)| !slot.contains('/') && !confirmed.contains(system_id));
        let mut found: Vec<_> = elsewhere
            .map(|(system_id, slot)| ForeignCheckpoint {
                slot: slot.to_owned(),
                is_own: slot == self.slot,
                system_id: system_id.parse().unwrap_or_default(),
                present_id,
            })
            .collect();
        found.sort_by_key(|checkpoint| (!checkpoint.is_own, checkpoint.slot.clone()));
        Ok(found)
    }

    /// Records that this database has replaced the one in which the checkpoints were written. Without `with_own`, the
    /// configured slot's is left to the catch-up that follows.
    ///
    /// # Errors
    ///
    /// The role may not write checkpoints, or any fault of the connection.
    pub async fn confirm_cluster(&self, with_own: bool) -> Result<(), Fault> {
        for checkpoint in self.foreign_checkpoints().await?.iter().filter(|checkpoint| with_own || !checkpoint.is_own) {
            // A row without a stream would count as a relay that may publish to any stream.
            let sql = format!(
                "INSERT INTO waljet.checkpoint (slot, system_id, timeline, confirmed_lsn, stream)
                VALUES ({}, {SYSTEM_ID}, 0, '0/0', '')
                ON CONFLICT (slot) DO UPDATE SET system_id = excluded.system_id RETURNING slot",
                quote_literal(&format!("{ORIGINAL}{}", checkpoint.system_id))
            );
            self.control.value_as_owner("store that the database is the original", &["checkpoint"], &sql).await?;
        }
        Ok(())
    }
}
