//! Detects whether another installation of waljet has used a database. `waljet dev` asks this before it adopts a
//! database, and `waljet serve` before it treats a start as the first one.
//!
//! Not every process records its identity, so this relies on what they leave behind: a checkpoint (a
//! relay's stored position), a slot, the state of consumers or webhook targets, or a publication. The only checkpoint
//! that counts as the caller's own is that of a polling relay with the configured name.

use waljet_fault::Fault;
use waljet_pipeline::poll::POLLED;

use super::Installation;
use crate::sql::quote_literal;

impl Installation {
    /// Describes something that another installation has left, if there is any. A polling relay with the configured
    /// checkpoint is not "another" one. It must store its checkpoint before its other components start, or their state
    /// would count as such a trace.
    pub async fn trace_of_another(&self) -> Result<Option<String>, Fault> {
        let is_own = format!("slot = {} AND publication = '{POLLED}'", quote_literal(&self.slot));
        let others = format!("SELECT slot FROM waljet.checkpoint WHERE ({is_own}) IS NOT TRUE ORDER BY 1 LIMIT 1");
        if let Some(name) = self.texts(&["checkpoint"], &others).await?.pop() {
            return Ok(Some(format!("it has the checkpoint {name:?}")));
        }
        if let Some(name) = self.slots().await?.pop() {
            return Ok(Some(format!("it has the slot {name:?}")));
        }
        if self.texts(&["checkpoint"], "SELECT slot FROM waljet.checkpoint").await?.is_empty() {
            return self.trace_without_checkpoint().await;
        }
        Ok(None)
    }

    /// Looks for other traces: a database need not have a relay, and a relay may keep its checkpoint in NATS.
    async fn trace_without_checkpoint(&self) -> Result<Option<String>, Fault> {
        let dispatched = "SELECT name FROM waljet.consumer JOIN waljet.consumer_declaration USING (name) LIMIT 1";
        if let Some(name) = self.texts(&["consumer_declaration"], dispatched).await?.pop() {
            return Ok(Some(format!("a dispatcher has served its consumer {name:?}")));
        }
        let served = "SELECT target FROM waljet.target_state LIMIT 1";
        if !self.texts(&["target_state"], served).await?.is_empty() {
            return Ok(Some("a deliverer has served its targets".to_owned()));
        }
        // A publication shows a relay that keeps its checkpoint in NATS, unless the checkpoint's table exists: then
        // both may come from a migration with the output of `waljet init --print`.
        let has_relay = self.has_publication && !self.has("checkpoint") && !self.is_copy;
        Ok(has_relay.then(|| "it has the publication of a relay".to_owned()))
    }
}
