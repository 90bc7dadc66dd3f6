//! Publishes the status of the leading `waljet serve` to the database, for `waljet status` on other machines. The
//! status is piggybacked on lease renewals.

use std::cell::OnceCell;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use waljet_relay::service::RelayService;

use crate::process::CompanionHandles;

/// The status is stored at least this often, to refresh its positions and ages. They change all the time, so they alone
/// cause no earlier write.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How often to check whether the relay has become ready. A deployment often asks for the status right then.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The status is stored with the next renewal if one of these members changes, or if any member appears or disappears.
const SIGNIFICANT_MEMBERS: [&str; 5] = ["ready", "reason", "events", "dead_letter_store", "parts"];

/// Decides which renewals carry the state.
pub(super) struct StatusPublisher<'a> {
    relay: &'a RelayService<'a>,
    /// The dispatcher and the webhook sender, once they run.
    companions: &'a OnceCell<CompanionHandles>,
    /// The status that was last stored, and when.
    stored: Option<(Value, Instant)>,
    was_ready: bool,
}

impl<'a> StatusPublisher<'a> {
    pub(super) fn new(relay: &'a RelayService<'a>, companions: &'a OnceCell<CompanionHandles>) -> Self {
        Self { relay, companions, stored: None, was_ready: false }
    }

    /// Returns the current status, unless the stored one is still good enough.
    pub(super) fn if_changed(&mut self) -> Option<Value> {
        let mut state = json!(self.relay.handle().views().snapshot());
        self.was_ready = state["ready"] == true;
        let parts = self.companions.get().map(CompanionHandles::parts).unwrap_or_default();
        state.as_object_mut()?.insert("parts".to_owned(), json!(parts));
        let is_fresh = |(stored, at): &(Value, Instant)| {
            at.elapsed() < REFRESH_INTERVAL && !has_significant_change(stored, &state)
        };
        (!self.stored.as_ref().is_some_and(is_fresh)).then_some(state)
    }

    pub(super) fn note_stored(&mut self, state: Value) {
        self.stored = Some((state, Instant::now()));
    }

    /// Completes when the relay becomes ready. Never completes if it was already ready at the last renewal.
    pub(super) async fn has_become_ready(&self) {
        if self.was_ready {
            return std::future::pending().await;
        }
        loop {
            sleep(READY_POLL_INTERVAL).await;
            if self.relay.handle().views().snapshot().pipeline.ready {
                return;
            }
        }
    }
}

fn has_significant_change(stored: &Value, now: &Value) -> bool {
    let [before, after] = [stored, now].map(|state| state.as_object().into_iter().flat_map(|members| members.keys()));
    !before.eq(after) || SIGNIFICANT_MEMBERS.iter().any(|member| stored[member] != now[member])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_that_moves_is_no_reason_to_store_the_state() {
        let stored = json!({ "ready": true, "lag_bytes": 0 });
        assert!(!has_significant_change(&stored, &json!({ "ready": true, "lag_bytes": 56 })));
        assert!(has_significant_change(&stored, &json!({ "ready": false, "lag_bytes": 0 })));
        assert!(has_significant_change(&stored, &json!({ "ready": true, "lag_bytes": 0, "clean_up_waits_for": {} })));
    }
}
