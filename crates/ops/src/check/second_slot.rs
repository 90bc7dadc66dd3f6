//! The check of `waljet check` for a second replication slot through which a relay publishes the same table to the
//! same stream. It reads the checkpoints: the rows in which relays record their slot and their progress.

use waljet_fault::Check;
use waljet_pipeline::error::DROP_SLOT_WARNING;
use waljet_postgres::installation::{Installation, Relays};
use waljet_postgres::sql::quote_literal;
use waljet_relay::RelayOptions;

/// The name of this check, which it shares with the check for inactive slots.
pub(super) const NAME: &str = "other slots";

/// Returns a warning if a checkpoint shows a second slot for this table and stream. Ignores unreadable checkpoints,
/// which other checks report.
pub(super) async fn check(relay: &RelayOptions) -> Option<Check> {
    let (configured, stream) = (&relay.source.slot, &relay.stream.stream);
    let installation = Installation::inspect(&relay.source).await.ok()?;
    let Relays { own, others } = installation.relays(&relay.source, stream).await.ok()?;
    // `is_active` is `None` if the slot of a checkpoint no longer exists.
    let mut with_slots = others.iter().filter(|other| other.is_active.is_some() && other.publication.is_some());
    let other = with_slots.find(|other| !other.has_other_tables)?;
    let (slot, risk) = (&other.slot, "events can be stored twice, and out of order");
    // Advise keeping the slot that is in use.
    let (kept, slot_to_drop) = if own.is_none() || other.is_active? { (slot, configured) } else { (configured, slot) };
    let mut hint = format!("give all relays and commands of this table the same slot, with --slot {kept}");
    if installation.usable_slots().await.ok()?.contains(slot_to_drop) {
        let slot_to_drop = quote_literal(slot_to_drop);
        hint = format!(
            "{hint}; then drop the other one ({DROP_SLOT_WARNING}): SELECT pg_drop_replication_slot({slot_to_drop});"
        );
    }
    let what = format!("slot {slot:?} is also used to publish this outbox to stream {stream:?}: {risk}");
    Some(Check::warning(NAME, what, hint))
}
