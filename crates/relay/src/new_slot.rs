//! Compares a newly created slot with a checkpoint (the relay's record of how far it has published) that is stored in
//! JetStream, to detect that the database was restored to an earlier state. That is saved in the checkpoint as a gap:
//! events may be missing, so the next relay stops or repairs.

use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, hint};
use waljet_pipeline::error::DROP_SLOT_WARNING;
use waljet_pipeline::restore::catch_up::after_new_slot;
use waljet_pipeline::{Checkpoint, Checkpoints, Confirmed, Replace};
use waljet_postgres::{SharedControlConnection, identify, slot};

use crate::checkpoint::RelayCheckpointStore;
use crate::{Call, RelayOptions};

/// The checkpoint as read before the slot is created. One read later could come from a relay that already uses the new
/// slot.
#[derive(Debug)]
pub struct BeforeNewSlot(Result<Option<Checkpoint>, Fault>);

impl BeforeNewSlot {
    /// Reads the checkpoint, if it is in JetStream and the slot does not exist.
    pub fn read(config: &RelayOptions) -> Call<'_, Self> {
        Box::pin(async move {
            let read = async {
                let store @ RelayCheckpointStore::Nats(_) =
                    RelayCheckpointStore::new(config, SharedControlConnection::default())
                else {
                    return Ok(None);
                };
                if slot::show(&config.source.connect, &config.source.slot).await?.is_some() {
                    return Ok(None);
                }
                store.load().await.or_else(|fault| if fault.action == Action::Halt { Ok(None) } else { Err(fault) })
            };
            Self(read.await)
        })
    }

    /// Stores a gap if the new slot reveals one. Returns a warning if that fails, for example without access to NATS.
    pub fn compare(self, config: &RelayOptions) -> Call<'_, Option<Hint>> {
        Box::pin(async move {
            let fault = self.store_gap(config).await.err()?;
            Some(hint!(
                "the checkpoint in NATS could not be compared with the new slot ({}); if the database was restored, \
                 replace the slot ({DROP_SLOT_WARNING}): run {}, then {}",
                fault.summary(),
                command("slot drop --yes"),
                CatchUp
            ))
        })
    }

    async fn store_gap(self, config: &RelayOptions) -> Result<(), Fault> {
        let Some(stored) = self.0? else { return Ok(()) };
        let slot = slot::show(&config.source.connect, &config.source.slot).await?;
        let history = identify(&config.source.connect).await?;
        let slot = slot.and_then(|slot| slot.confirmed_flush).map(|lsn| Confirmed { history, lsn });
        let Some(gap) = slot.and_then(|slot| after_new_slot(stored, slot)) else { return Ok(()) };
        RelayCheckpointStore::new(config, SharedControlConnection::default()).save(&gap, Replace::Anything).await
    }
}
