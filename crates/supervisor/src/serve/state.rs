//! The state of the leader, for `waljet status` on other machines. It is stored with a renewal of the lease.

use std::cell::OnceCell;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use waljet_relay::service::Service;

use crate::process::CompanionHandles;

/// After this time, a state is stored even if only its positions and ages have changed, as these always do.
const REFRESH: Duration = Duration::from_secs(10);
/// How soon a relay is noticed that has become ready. A deployment often asks for the status right then.
const LOOK: Duration = Duration::from_millis(50);
/// A change of one of these members is stored with the next renewal, and so is a member that comes or goes.
const NEWS: [&str; 5] = ["ready", "reason", "events", "dead_letter_store", "parts"];

/// Decides which renewals carry the state.
pub(super) struct State<'a> {
    relay: &'a Service<'a>,
    companions: &'a OnceCell<CompanionHandles>,
    stored: Option<(Value, Instant)>,
    was_ready: bool,
}

impl<'a> State<'a> {
    pub(super) fn new(relay: &'a Service<'a>, companions: &'a OnceCell<CompanionHandles>) -> Self {
        Self { relay, companions, stored: None, was_ready: false }
    }

    /// Returns the state, unless the stored one is good enough.
    pub(super) fn if_changed(&mut self) -> Option<Value> {
        let mut state = json!(self.relay.handle().views().snapshot());
        self.was_ready = state["ready"] == true;
        let parts = self.companions.get().map(CompanionHandles::parts).unwrap_or_default();
        state.as_object_mut()?.insert("parts".to_owned(), json!(parts));
        let is_known = |(stored, at): &(Value, Instant)| at.elapsed() < REFRESH && !has_news(stored, &state);
        (!self.stored.as_ref().is_some_and(is_known)).then_some(state)
    }

    pub(super) fn note_stored(&mut self, state: Value) {
        self.stored = Some((state, Instant::now()));
    }

    /// Ends when the relay is ready, unless it was at the last renewal.
    pub(super) async fn has_become_ready(&self) {
        if self.was_ready {
            return std::future::pending().await;
        }
        loop {
            sleep(LOOK).await;
            if self.relay.handle().views().snapshot().pipeline.ready {
                return;
            }
        }
    }
}

fn has_news(stored: &Value, now: &Value) -> bool {
    let [before, after] = [stored, now].map(|state| state.as_object().into_iter().flat_map(|members| members.keys()));
    !before.eq(after) || NEWS.iter().any(|member| stored[member] != now[member])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_that_moves_is_no_reason_to_store_the_state() {
        let stored = json!({ "ready": true, "lag_bytes": 0 });
        assert!(!has_news(&stored, &json!({ "ready": true, "lag_bytes": 56 })));
        assert!(has_news(&stored, &json!({ "ready": false, "lag_bytes": 0 })));
        assert!(has_news(&stored, &json!({ "ready": true, "lag_bytes": 0, "clean_up_waits_for": {} })));
    }
}
