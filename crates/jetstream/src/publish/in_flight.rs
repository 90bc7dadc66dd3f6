//! The unacknowledged messages of a generation (one publishing session), indexed by token. A token is a message's
//! number within its generation.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::time::Instant;
use waljet_pipeline::OutboundMessage;

/// A message that was received for sending.
#[derive(Debug)]
pub(crate) struct PendingMessage {
    pub(crate) message: Arc<OutboundMessage>,
    /// When it was sent, or received if it waits for its batch.
    pub(crate) sent_at: Instant,
}

/// The messages in flight, and those that wait for their batch. Their tokens are consecutive, starting with 0.
#[derive(Debug, Default)]
pub(crate) struct InFlightMessages {
    /// Oldest first. In lanes mode, acknowledged messages between others are `None`.
    messages: VecDeque<Option<PendingMessage>>,
    /// The token of the front message.
    first: u64,
    /// How many entries of `messages` are not `None`.
    count: usize,
}

impl InFlightMessages {
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self { messages: VecDeque::with_capacity(capacity), ..Self::default() }
    }

    /// Adds a message, with the next token.
    pub(crate) fn push(&mut self, message: Arc<OutboundMessage>) {
        self.messages.push_back(Some(PendingMessage { message, sent_at: Instant::now() }));
        self.count += 1;
    }

    /// The token of the next message.
    pub(crate) fn next_token(&self) -> u64 {
        self.first + self.messages.len() as u64
    }

    /// The token of the oldest unacknowledged message, which is also the number of messages removed from the front.
    pub(crate) fn first_token(&self) -> u64 {
        self.first
    }

    /// How many messages are unacknowledged.
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn get(&self, token: u64) -> Option<&PendingMessage> {
        self.messages.get(self.index(token)?)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, token: u64) -> Option<&mut PendingMessage> {
        let index = self.index(token)?;
        self.messages.get_mut(index)?.as_mut()
    }

    /// Returns the unacknowledged messages, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &PendingMessage> {
        self.messages.iter().flatten()
    }

    /// Removes all messages up to this one. Returns how many there were.
    pub(crate) fn acknowledge_through(&mut self, token: u64) -> u64 {
        let before = self.count;
        while self.first <= token
            && let Some(message) = self.messages.pop_front()
        {
            self.first += 1;
            self.count -= usize::from(message.is_some());
        }
        (before - self.count) as u64
    }

    /// Removes one message, even if earlier ones are unacknowledged. Returns whether it was in flight.
    pub(crate) fn acknowledge(&mut self, token: u64) -> bool {
        let found = self.index(token).and_then(|index| self.messages.get_mut(index)).and_then(Option::take).is_some();
        self.count -= usize::from(found);
        while self.messages.front().is_some_and(Option::is_none) {
            self.messages.pop_front();
            self.first += 1;
        }
        found
    }

    fn index(&self, token: u64) -> Option<usize> {
        usize::try_from(token.checked_sub(self.first)?).ok()
    }
}
