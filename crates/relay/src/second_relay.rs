//! Rejects a relay whose table another relay already publishes to the same stream. Their events would be stored out of
//! order, and twice after the duplicate window.
//!
//! A relay may still get another `postgres.slot`, or change to polling, once the earlier one has stopped. From then on,
//! the earlier one is rejected.

use std::collections::HashSet;

use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_pipeline::error::DROP_SLOT_WARNING;
use waljet_postgres::SharedControlConnection;
use waljet_postgres::installation::RelayState;

use crate::error::SECOND_RELAY;
use crate::{Call, RelayOptions, takeover};

/// Returns the fault if this would be the second relay. Other checks report checkpoints that cannot be read.
pub fn find<'a>(config: &'a RelayOptions, shared: &'a SharedControlConnection) -> Call<'a, Option<Fault>> {
    Box::pin(async move {
        if config.has_own_broker {
            return None;
        }
        let (slot, stream) = (&config.source.slot, &config.stream.stream);
        let mut relays = RelayState::all(&config.source.connect, shared).await.ok()?;
        relays.retain(|relay| relay.stream.as_ref() == Some(stream));
        let own = relays.iter().find(|relay| relay.slot == *slot);
        let tables: HashSet<_> = config.source.tables.iter().map(|table| &table.name).collect();
        for other in relays.iter().filter(|other| other.slot != *slot && has_priority(other, own, config.polls())) {
            let Some(table) = other.covered().find(|table| tables.contains(table)) else { continue };
            // A stream of the same name may be on another server.
            let is_same_stream = match takeover::stream_state(config).await {
                Ok(state) => other.stream_created == Some(state.created),
                Err(fault) if fault.code == STREAM_MISSING => false,
                Err(_) => own.is_none_or(|own| own.stream_created == other.stream_created),
            };
            if !is_same_stream {
                continue;
            }
            let name = &other.slot;
            let what = format!(
                "relay {name:?} already publishes table {table} to stream {stream:?}, and relay {slot:?} would store \
                 its events again"
            );
            let mut advice =
                hint!("give all processes and commands for this table and stream the same slot: --slot {name}");
            if other.has_slot {
                let drop = command("slot drop --yes").with_slot(name, None);
                advice = hint!(
                    "{}; to replace that relay, stop it and drop its slot ({DROP_SLOT_WARNING}): {}",
                    advice,
                    drop
                );
            }
            return Some(Fault::new(SECOND_RELAY, what).hint(advice));
        }
        None
    })
}

/// Returns whether `other` is the relay of the stream. `own` is this relay, if it has published to the stream.
fn has_priority(other: &RelayState, own: Option<&RelayState>, polls: bool) -> bool {
    match own {
        _ if other.is_running => true,
        Some(own) => (other.has_slot || other.polls) && other.age_seconds < own.age_seconds,
        // The change to polling drops the slot last. A polling relay that has stopped leaves nothing to drop.
        None => other.has_slot && !polls,
    }
}
