//! Collects the handlers of one worker (its *team*), so that they are declared together and share its concurrency. A
//! worker is a process that gets its events from the dispatcher. A service creates additional handlers with
//! `Consumer::another_handler`.
//!
//! Each handler is a [`Consumer`](crate::Consumer) with a future of its own, so its closure keeps its type, and needs
//! no box. When an additional handler begins, it sends its queue to the first one, which runs the worker for all.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;
use waljet_engine::protocol::{HandlerSpec, MAX_COUNT};
use waljet_engine::rules::Retries;
use waljet_fault::Fault;

use crate::error::SETTINGS;
use crate::library::delivery::Delivery;

/// How long the first handler waits for the others to begin.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A handler that has begun: what it asks for, and where its tasks go.
pub(crate) struct Member {
    pub(crate) handler: HandlerSpec,
    pub(crate) deliveries: mpsc::Sender<Delivery>,
    /// Whether its types also get the events from before their declaration.
    pub(crate) starts_at_first: bool,
}

impl Member {
    /// Fills in `backoff` and `on_dead` from the worker's settings, unless the handler has its own. The protocol has
    /// these two fields only per handler.
    pub(crate) fn inherit(&mut self, worker: Retries) {
        self.handler.backoff_ms = self.handler.backoff_ms.or(worker.backoff.map(|time| time.as_millis() as u64));
        self.handler.on_dead.get_or_insert(worker.on_dead);
    }
}

/// Connects a handler to the other handlers of its worker until it begins.
pub(crate) struct Team {
    joining: mpsc::Sender<Member>,
    /// Receives the additional handlers. Only the first handler has it.
    joined: Option<mpsc::Receiver<Member>>,
}

impl Team {
    pub(crate) fn new() -> Self {
        let (joining, joined) = mpsc::channel(MAX_COUNT);
        Self { joining, joined: Some(joined) }
    }

    /// Returns the link for an additional handler.
    pub(crate) fn invite(&self) -> Self {
        Self { joining: self.joining.clone(), joined: None }
    }

    pub(crate) fn is_first(&self) -> bool {
        self.joined.is_some()
    }

    /// Returns whether the worker has more than one handler.
    pub(crate) fn has_others(&self) -> bool {
        // Either another handler holds a sender, or this one is not the first, or another one has already joined.
        self.joining.strong_count() > 1 || self.joined.as_ref().is_none_or(|joined| !joined.is_empty())
    }

    /// Adds a handler. For an additional handler, it returns `None`. For the first one, it waits for the others, and
    /// returns all in the order in which they are matched: those without a `*` first.
    ///
    /// They have to be declared together: only the types of a consumer's first declaration get older events.
    pub(crate) async fn join(self, member: Member) -> Result<Option<Vec<Member>>, Fault> {
        let Self { joining, joined } = self;
        let Some(mut joined) = joined else {
            // If the first handler has ended, this closes the member's queue, and so ends the member, too.
            drop(joining.send(member).await);
            return Ok(None);
        };
        // The channel closes, and ends the loop below, once every additional handler has joined or was dropped.
        drop(joining);
        let mut members = vec![member];
        let missing = |_| {
            Fault::new(SETTINGS, "a handler from `another_handler` has not begun, expected all to run at the same time")
                .hint("await them together, as with `tokio::try_join!`")
        };
        while let Some(member) = timeout(JOIN_TIMEOUT, joined.recv()).await.map_err(missing)? {
            members.push(member);
        }
        members.sort_by_key(|member| member.handler.types.iter().any(|pattern| pattern.contains('*')));
        Ok(Some(members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(pattern: &str) -> Member {
        let handler = HandlerSpec { types: vec![pattern.to_owned()], ..HandlerSpec::default() };
        Member { handler, deliveries: mpsc::channel(1).0, starts_at_first: false }
    }

    #[tokio::test]
    async fn the_first_handler_gets_all_that_begin_and_exact_types_match_first() {
        let first = Team::new();
        let second = first.invite();
        let third = first.invite();
        let dropped = first.invite();
        let others = async {
            assert!(second.join(member("user.*")).await.unwrap().is_none());
            assert!(third.join(member("order.paid")).await.unwrap().is_none());
            drop(dropped);
        };
        let (members, ()) = tokio::join!(first.join(member("order.*")), others);
        let types: Vec<_> = members.unwrap().unwrap().into_iter().flat_map(|member| member.handler.types).collect();
        assert_eq!(types, ["order.paid", "order.*", "user.*"]);
    }
}
