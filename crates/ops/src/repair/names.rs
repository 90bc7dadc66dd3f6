//! Detects a `--slot` or `--publication` flag that was forgotten in `waljet repair`. The object would look lost, and
//! the repair would create another. The checkpoints, in which relays record their progress, show the names in use.

use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::halt;
use waljet_pipeline::Checkpoint;
use waljet_pipeline::diagnosis::Verdict;
use waljet_postgres::error::PUBLICATION_MISSING;
use waljet_postgres::publication_of;
use waljet_relay::RelayOptions;

/// Fails if the checkpoints show that this stream's relay never used an object that `damage` reports as missing.
pub(super) async fn check(
    relay: &RelayOptions,
    stored: Option<&Checkpoint>,
    source: &Verdict,
    damage: &[Fault],
) -> Result<(), Fault> {
    let slot = &relay.source.slot;
    if let Verdict::WrongSlot(fault) = source {
        return Err(halt(fault.code, &fault.message).with_advice(fault.advice.clone()));
    }
    if damage.iter().any(|fault| fault.code == PUBLICATION_MISSING)
        && let Some(fingerprint) = stored.and_then(|stored| stored.publication.as_ref())
        && let Some(other) = publication_of(&relay.source, fingerprint).await?
    {
        let what = format!(
            "cannot repair with these settings: the relay of slot {slot:?} reads publication \
             {other:?}, not {:?}",
            relay.source.publication
        );
        let named = command("repair").with_slot(slot, Some(&other));
        return Err(halt(PUBLICATION_MISSING, what).hint(hint!("use the flags of your service: {}", named)));
    }
    Ok(())
}
