//! Reports the health and status of the dispatcher (which gives events to workers) and the deliverer (which sends
//! webhooks) when these parts are co-located with a relay.

use serde::Serialize;
use tokio::sync::watch;
use waljet_dispatch::{DispatchStatusTracker, DispatcherStatus};
use waljet_fault::hint;
use waljet_ops::PartStatus;

use crate::deliverer::DelivererHandle;
use crate::dispatcher;
use crate::health::{Health, Readiness};

/// Handles to the parts that run alongside the main part.
#[derive(Clone, Default)]
pub struct CompanionHandles {
    pub(crate) dispatcher: Option<DispatchStatusTracker>,
    pub(crate) deliverer: Option<DelivererHandle>,
    /// Why the main part has not been started.
    pub(crate) start_failure: watch::Sender<Option<Health>>,
}

/// The JSON members that the co-located parts add to the status.
#[derive(Debug, Serialize)]
pub(super) struct CompanionsStatus {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) parts: Vec<PartStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dispatch: Option<DispatcherStatus>,
}

impl CompanionHandles {
    pub(super) fn deliverer(&self) -> Option<&DelivererHandle> {
        self.deliverer.as_ref()
    }

    pub(super) fn dispatcher(&self) -> Option<&DispatchStatusTracker> {
        self.dispatcher.as_ref()
    }

    /// Merges these parts' health into the relay's. A part that is starting or standing by does not make it unready.
    pub(super) fn add_to(&self, mut relay: Health, readiness: Readiness) -> Health {
        let dispatcher = self.dispatcher().map(|tracker| match dispatcher::health(tracker) {
            health if readiness != Readiness::Working && dispatcher::can_serve(tracker) => health.excused(),
            health => health,
        });
        for (name, part) in [("dispatcher", dispatcher), ("deliverer", self.deliverer().map(DelivererHandle::health))] {
            let Some(Health { dead, not_ready, code, .. }) = part else { continue };
            relay.dead = relay.dead.or(dead);
            // Only a reason with an error code counts, and the first one wins.
            if let Some(reason) = not_ready
                && code.is_some()
                && relay.not_ready.is_none()
            {
                relay.not_ready = Some(hint!("the {name} beside the relay: {}", reason));
                relay.code = code;
            }
        }
        relay
    }

    pub(super) fn status(&self) -> CompanionsStatus {
        CompanionsStatus { parts: self.parts(), dispatch: self.dispatcher().map(DispatchStatusTracker::status) }
    }

    pub(crate) fn parts(&self) -> Vec<PartStatus> {
        let part = |name: &str, Health { not_ready: reason, code, standby, .. }: Health| PartStatus {
            name: name.to_owned(),
            ready: reason.is_none(),
            standby,
            reason,
            code,
        };
        let dispatcher = self.dispatcher.iter().map(|tracker| part("dispatch", dispatcher::health(tracker)));
        let deliverer = self.deliverer.iter().map(|deliverer| part("deliver", deliverer.health()));
        dispatcher.chain(deliverer).collect()
    }
}
