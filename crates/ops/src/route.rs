//! A dry run of routing: shows which subject each of the newest outbox rows would get, and which stream would store it.

use std::collections::HashMap;

use serde::Serialize;
use waljet_job::Job;
use waljet_pipeline::{ReplaySelection, SurveyedEvent, survey};
use waljet_postgres::{ReplayRows, TableSource};
use waljet_relay::RelayOptions;
use waljet_relay::replay::replay_tables;

use crate::OperationOutcome;

/// What would happen to one event.
#[derive(Debug, Default, Serialize)]
pub struct RoutedEvent {
    /// The event id.
    pub id: Option<String>,
    /// `published`, `dropped` or `dead letter`.
    pub outcome: &'static str,
    /// The message, if the event would be published.
    #[serde(flatten)]
    pub message: Option<RoutedMessage>,
    /// The stream whose subjects match the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// Why it would not be stored in the relay's stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// The message of an event.
#[derive(Debug, Serialize)]
pub struct RoutedMessage {
    /// The type of the event.
    pub event_type: Option<String>,
    /// The subject of the message.
    pub subject: String,
}

/// Routes the last `rows` rows of each outbox table, and publishes nothing.
pub fn sample(relay: &RelayOptions, rows: u32) -> Job<'_, OperationOutcome<Vec<RoutedEvent>>> {
    Box::pin(async move {
        let relay = relay.with_existing_columns().await?;
        let rows = ReplayRows {
            connect: relay.source.connect.clone(),
            tables: replay_tables(&relay, true)?,
            since: None,
            until: None,
            ids: Vec::new(),
            aggregates: Vec::new(),
            last: Some(rows),
        };
        let (mut source, _) = TableSource::replay(&rows).await?;
        let everything = ReplaySelection { to: source.end(), ..ReplaySelection::default() };
        let mut events = Vec::new();
        // A survey builds the message of each row as a replay would, but publishes nothing.
        survey(&mut source, relay.message_options(), &everything, |found| events.push(RoutedEvent::of(found)), |_| {})
            .await?;

        // Ask NATS which stream would store each message, once for each distinct subject.
        let client = waljet_jetstream::connect(&relay.nats).await?;
        let mut streams = HashMap::new();
        for event in &mut events {
            let Some(RoutedMessage { subject, .. }) = &event.message else { continue };
            if !streams.contains_key(subject) {
                streams.insert(subject.clone(), waljet_jetstream::stream_of(&client, &relay.nats, subject).await);
            }
            let own = &relay.stream.stream;
            (event.stream, event.why) = match &streams[subject] {
                Ok(stream) => (Some(stream.clone()), (stream != own).then(|| format!("nats.stream is {own:?}"))),
                Err(fault) => (None, Some(fault.summary())),
            };
        }
        let empty = events.is_empty().then_some("the outbox tables are empty");
        let is_wrong = events.iter().any(|event| event.why.is_some());
        Ok(OperationOutcome::of(events).remarks(empty).shows_fault(is_wrong))
    })
}

impl RoutedEvent {
    fn of(found: SurveyedEvent<'_>) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match found {
            SurveyedEvent::Event(message) => {
                let (event_type, subject) = (message.row.columns().event_type.map(text), message.subject.to_string());
                let id = Some(message.id.to_string());
                Self {
                    id,
                    outcome: "published",
                    message: Some(RoutedMessage { event_type, subject }),
                    ..Self::default()
                }
            }
            SurveyedEvent::Dropped(id) => Self { id: Some(id.to_string()), outcome: "dropped", ..Self::default() },
            SurveyedEvent::Refused(event) => {
                let (id, why) = (event.raw.id.as_deref().map(text), Some(event.fault.summary()));
                Self { id, outcome: "dead letter", why, ..Self::default() }
            }
        }
    }
}
