//! The lookahead scan: a second stream reader that runs ahead of the main one, to find events that suffer from
//! head-of-line blocking. Such an event could start now, but is unread because memory is full of earlier events that
//! cannot. The scan passes on only each event's sequence, key, type, tenant and time. The rules in
//! `prefetch::lookahead` decide when it runs, and use its results to decide whether to move the earlier events into the
//! database.

use std::sync::Arc;

use tokio::sync::mpsc;
use waljet_engine::database::CommitTime;
use waljet_engine::rules::gap::Gap;
use waljet_engine::rules::{Arrived, Position};
use waljet_stream::{Broker, Event, EventKey, Message};

use super::rules::LookaheadEntry;

/// The capacity of the channel between the reader and the rules.
const READ_AHEAD: usize = 1000;

/// Runs the scan as a background task, and receives the events that it finds.
pub(super) struct LookaheadScan {
    broker: Broker,
    /// When the stream was created.
    created: i64,
    /// Set while the scan runs. A message that no handler would get arrives as `None`.
    entries: Option<mpsc::Receiver<Result<Option<LookaheadEntry>, Gap>>>,
}

impl LookaheadScan {
    pub(super) fn new(broker: Broker, created: i64) -> Self {
        Self { broker, created, entries: None }
    }

    /// Starts scanning after a sequence, unless a scan is running. With `None`, stops the scan.
    ///
    /// `known` is the position of a message by which the reader verifies that the stream has not been replaced.
    pub(super) fn run_after(&mut self, sequence: Option<u64>, known: Position) {
        let Some(after) = sequence else {
            self.entries = None;
            return;
        };
        if self.entries.is_none() {
            let (sender, entries) = mpsc::channel(READ_AHEAD);
            let stream = self.broker.stream.clone();
            let convert = move |message| lookahead_entry(message, &stream);
            // The task ends when the receiver is dropped. Detecting gaps is left to the main reader.
            tokio::spawn(self.broker.for_reader(&[]).read(self.created, known, after, sender, convert));
            self.entries = Some(entries);
        }
    }

    /// Waits for the next events that the scan has found. Cancel safe.
    pub(super) async fn next(&mut self) -> impl Iterator<Item = LookaheadEntry> + use<> {
        let mut received = Vec::new();
        if let Some(entries) = &mut self.entries {
            entries.recv_many(&mut received, READ_AHEAD).await;
        }
        // No scan is running, or it has ended. Wait forever, so that the caller's `select!` does not spin.
        if received.is_empty() {
            std::future::pending::<()>().await;
        }
        // Drop the errors, and the messages that no handler would get.
        received.into_iter().flatten().flatten()
    }
}

fn lookahead_entry(message: Message, stream: &str) -> Option<LookaheadEntry> {
    let position = message.position;
    let event = Event::new(message, stream);
    (!Arrived::is_ignored(&event, &[])).then(|| LookaheadEntry {
        sequence: position.sequence,
        key: EventKey::of(&event).full,
        kind: event.full_type().into(),
        tenant: event.tenant_id().map(Arc::from),
        committed: CommitTime::of(&event, position.stored_at).at,
    })
}
