//! A stream message that `waljet trace` has found: the event's own message, or a copy that `waljet replay` published.

use waljet_stream::{Event, Message, StreamPosition};

/// A message without its payload.
#[derive(Clone, Debug)]
pub(super) struct FoundMessage {
    pub(super) position: StreamPosition,
    pub(super) event: Event,
}

impl FoundMessage {
    pub(super) fn new(message: Message, stream: &str) -> Self {
        // Detach the event: even an empty payload slice would keep the connection's whole read buffer alive.
        Self { position: message.position, event: Event::new(message, stream).detached() }
    }

    pub(super) fn is_copy(&self) -> bool {
        self.event.replay().is_some()
    }
}
