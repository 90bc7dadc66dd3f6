//! The first failed events of a consumer, with their errors, for `waljet status` and `waljet wait`.

use std::fmt;

use serde::{Deserialize, Serialize};
use waljet_config::Config;
use waljet_event::headers;
use waljet_postgres::sql::quote_literal;
use waljet_postgres::{ConnectOptions, SqlSession};

use super::Consumers;
use super::reader::database_name;
use crate::Redaction;

/// The maximum number of failed events that are listed for one consumer.
const MAX_LISTED: usize = 5;

/// A sample of a consumer's failed events. Scripts rely on the field names.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct FailedEvents {
    /// The first failed events, if the role may read them.
    pub events: Vec<ListedEvent>,
    /// How many more there are.
    pub more_events: u64,
}

/// An event that has failed.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ListedEvent {
    /// The event id.
    pub id: String,
    /// The event type. `None` if an older release stored the event.
    #[serde(rename = "type")]
    pub event_type: Option<String>,
    /// The error of the last attempt.
    pub error: String,
}

impl FailedEvents {
    /// Returns a line for each event, and one for those that are not listed.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        let more = (self.more_events > 0).then(|| format!("and {} more", self.more_events));
        self.events.iter().map(ToString::to_string).chain(more)
    }
}

impl fmt::Display for ListedEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}  id={}  {}", self.event_type.as_deref().unwrap_or("-"), self.id, self.error)
    }
}

/// Which events are listed.
#[derive(Clone, Copy)]
pub(crate) enum FailedEventKind {
    Dead,
    Failing,
    FailingOrPostponed,
}

/// Reads the events of any number of consumers, with one connection to each database.
pub(crate) struct FailedEventLister {
    /// Each database with its session, which is opened on first use. A database is removed after an error.
    databases: Vec<(ConnectOptions, Option<SqlSession>)>,
    redaction: Redaction,
}

impl FailedEventLister {
    pub(crate) fn new(config: &Config) -> Self {
        let databases = Consumers::new(config, None).databases.into_iter().map(|database| (database, None)).collect();
        Self { databases, redaction: Redaction::of(config) }
    }

    /// Lists the failed events of one consumer. The list is optional, and a watcher role may not read it. So any error
    /// returns `None`, and the database is not queried again.
    pub(crate) async fn list(&mut self, database: &str, consumer: &str, kind: FailedEventKind) -> Option<FailedEvents> {
        let index = self.databases.iter().position(|(known, _)| database_name(known) == database)?;
        // Take the database out of the list. It is put back only after a successful query.
        let (options, session) = self.databases.swap_remove(index);
        let session = match session {
            Some(session) => session,
            None => SqlSession::read_only(&options).await.ok()?,
        };
        let rows = session.first_column("read the failed events of a consumer", &query(consumer, kind)).await.ok()?;
        self.databases.push((options, Some(session)));
        let FailedEvents { events, more_events } = serde_json::from_str(&rows.concat()).ok()?;
        Some(FailedEvents { events: events.into_iter().map(|event| self.redacted(event)).collect(), more_events })
    }

    fn redacted(&self, ListedEvent { id, event_type, error }: ListedEvent) -> ListedEvent {
        let hides_type = ["aggregate_type", "event_type"].into_iter().any(|column| self.redaction.hides(column));
        ListedEvent {
            id: self.redaction.column("id", headers::decoded(&id)),
            event_type: event_type.filter(|_| !hides_type),
            error: self.redaction.text(&error).into_owned(),
        }
    }
}

/// Returns a query for one [`FailedEvents`] as JSON. `failed` finds the numbers of all such events; only the first few
/// rows are then read in full, and the rest are counted.
fn query(consumer: &str, kind: FailedEventKind) -> String {
    let is_of_kind = match kind {
        FailedEventKind::Dead => "dead",
        FailedEventKind::Failing => "NOT dead AND attempts > 0 AND NOT is_postponed",
        FailedEventKind::FailingOrPostponed => "NOT dead AND (attempts > 0 OR is_postponed)",
    };
    format!(
        "WITH failed AS MATERIALIZED (
            SELECT number FROM waljet.consumer_event
            WHERE consumer = (SELECT id FROM waljet.consumer WHERE name = {}) AND {is_of_kind})
        SELECT json_build_object(
            'events', ARRAY(
                SELECT json_build_object(
                    'id', event_id, 'type', convert_from(event_type, 'UTF8'), 'error', coalesce(reason, ''))
                FROM waljet.consumer_event
                WHERE number = ANY (ARRAY(TABLE failed ORDER BY number LIMIT {MAX_LISTED})) ORDER BY number),
            'more_events', greatest((SELECT count(*) FROM failed) - {MAX_LISTED}, 0))",
        quote_literal(consumer)
    )
}
