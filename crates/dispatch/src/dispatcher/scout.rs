//! The second reader of the stream, which runs ahead of the flow. The rules in `lookahead` say when and why.

use std::sync::Arc;

use tokio::sync::mpsc;
use waljet_engine::database::CommitTime;
use waljet_engine::rules::gap::Gap;
use waljet_engine::rules::{Arrived, Position};
use waljet_stream::{Broker, Event, EventKey, Message};

use super::rules::Sighting;

/// Messages between the reader and the rules.
const READ_AHEAD: usize = 1000;

pub(super) struct Scout {
    broker: Broker,
    /// When the stream was created.
    created: i64,
    /// Set while it reads. A message that no handler would get is `None`.
    sightings: Option<mpsc::Receiver<Result<Option<Sighting>, Gap>>>,
}

impl Scout {
    pub(super) fn new(broker: Broker, created: i64) -> Self {
        Self { broker, created, sightings: None }
    }

    /// Begins to read after a sequence, unless it reads already. Without a sequence, it stops.
    ///
    /// `known` is a message of the stream, by which the reader tells that the stream is still the same.
    pub(super) fn run_after(&mut self, sequence: Option<u64>, known: Position) {
        let Some(after) = sequence else { return self.sightings = None };
        if self.sightings.is_none() {
            let (sender, sightings) = mpsc::channel(READ_AHEAD);
            let stream = self.broker.stream.clone();
            let convert = move |message| sighting(message, &stream);
            // It ends when nobody takes its messages any more. The flow's own reader looks for gaps.
            tokio::spawn(self.broker.for_reader(&[]).read(self.created, known, after, sender, convert));
            self.sightings = Some(sightings);
        }
    }

    /// Waits for what it has seen. Cancel safe.
    pub(super) async fn next(&mut self) -> impl Iterator<Item = Sighting> + use<> {
        let mut seen = Vec::new();
        if let Some(sightings) = &mut self.sightings {
            sightings.recv_many(&mut seen, READ_AHEAD).await;
        }
        if seen.is_empty() {
            std::future::pending::<()>().await;
        }
        seen.into_iter().flatten().flatten()
    }
}

fn sighting(message: Message, stream: &str) -> Option<Sighting> {
    let position = message.position;
    let event = Event::new(message, stream);
    (!Arrived::is_ignored(&event, &[])).then(|| Sighting {
        sequence: position.sequence,
        key: EventKey::of(&event).full,
        kind: event.full_type().into(),
        tenant: event.tenant_id().map(Arc::from),
        committed: CommitTime::of(&event, position.stored_at).at,
    })
}
