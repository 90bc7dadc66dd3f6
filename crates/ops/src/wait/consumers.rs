//! The consumer step of `waljet wait`: checks whether each consumer has processed its stream up to a given sequence.
//!
//! A consumer is finished if its position has passed that end (or the stream has nothing for it), no event up to there
//! waits in its database, and it has neither a backfill nor a gap (possibly lost events). Dead letters are reported
//! separately, because waiting does not help them.

use std::collections::HashMap;

use waljet_config::Config;
use waljet_fault::{Fault, shell_option};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_postgres::SqlSession;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::sql::quote_literal;

use super::Ends;
use super::report::{Unfinished, UnfinishedState};
use super::without_workers::UnreadEventSearch;
use crate::consumers::ConsumerState;
use crate::consumers::failed_events::{FailedEventKind, FailedEventLister};
use crate::consumers::reader::ConsumerReader;
use crate::overview::SystemPart;
use crate::streams::Streams;

pub(super) struct ConsumerProgress<'a> {
    config: &'a Config,
    streams: &'a Streams,
    databases: Vec<ConsumerDatabase>,
}

struct ConsumerDatabase {
    reader: ConsumerReader,
    session: Option<SqlSession>,
    /// Whether the role has only the privileges of a watcher, which do not include the rows of events.
    lacks_event_access: bool,
    /// How far the stream has been searched for the events of each consumer without workers, by consumer name.
    searches: HashMap<String, UnreadEventSearch>,
}

impl<'a> ConsumerProgress<'a> {
    pub(super) fn new(config: &'a Config, streams: &'a Streams) -> Self {
        let database = |database| ConsumerDatabase {
            reader: ConsumerReader::new(database, streams.clone()),
            session: None,
            lacks_event_access: false,
            searches: HashMap::new(),
        };
        Self {
            config,
            streams,
            databases: crate::consumers::Consumers::new(config, None).databases.iter().map(database).collect(),
        }
    }

    /// Returns what the consumers have not finished. Adds another service's stream to `ends` when it first sees a
    /// consumer of that stream, so that later polls wait for the same sequence.
    pub(super) async fn unfinished(&mut self, ends: &mut Ends) -> Result<Vec<Unfinished>, Fault> {
        let relay = &self.config.relay;
        let mut unfinished = Vec::new();
        for database in &mut self.databases {
            let (consumers, fault) = Box::pin(database.reader.read()).await;
            if let Some(fault) = fault {
                return Err(fault);
            }
            for consumer in consumers {
                // A consumer has no stream until a dispatcher has served it, unless its workers name one.
                let stream = if consumer.stream.is_empty() { &relay.stream.stream } else { &consumer.stream };
                let end = match ends.get(stream) {
                    Some(end) => *end,
                    None => match self.streams.end(stream).await {
                        Err(fault) if fault.code == STREAM_MISSING => 0,
                        found => found?,
                    },
                };
                ends.insert(stream.clone(), end);
                // The position of a consumer without workers stands still, so search the stream for events that it
                // wants.
                let search = database.searches.entry(consumer.name.clone()).or_default();
                let has_passed = consumer.position >= end
                    || consumer.lag_messages == Some(0)
                    || search.finds_nothing((&database.reader.database, self.streams), &consumer, (stream, end)).await;
                let missing_privilege = search.refusal.take().as_ref().map(crate::problem::explain_read_failure);
                if consumer.gap.is_some()
                    || consumer.has_backfill()
                    || !has_passed
                    || database.has_waiting_rows(&consumer, end).await?
                {
                    let found = waiting(&consumer);
                    unfinished.push(Unfinished { hint: missing_privilege.or(found.hint), ..found });
                }
                if consumer.dead_letters > 0 {
                    let (name, counts) = (&consumer.name, (consumer.dead_letters, consumer.behind_dead_letters));
                    let dead = Unfinished::dead(SystemPart::Consumer, name, counts, &shell_option("--consumer", name));
                    unfinished.push(Unfinished { database: Some(consumer.database.clone()), ..dead });
                }
            }
        }
        Ok(unfinished)
    }

    /// Adds the first failed events with their errors.
    pub(super) async fn list_events(&self, all: &mut [Unfinished]) {
        let mut lister = FailedEventLister::new(self.config);
        for unfinished in all {
            let Some(database) = &unfinished.database else { continue };
            let kind = if unfinished.state == UnfinishedState::Dead {
                FailedEventKind::Dead
            } else {
                FailedEventKind::FailingOrPostponed
            };
            unfinished.failed = lister.list(database, &unfinished.name, kind).await.unwrap_or_default();
        }
    }
}

impl ConsumerDatabase {
    /// Returns whether an event up to `end` waits in the database, and not behind a dead letter. The consumer's
    /// position moves past an event once it has such a row, so the position alone does not show that it is processed.
    async fn has_waiting_rows(&mut self, consumer: &ConsumerState, end: u64) -> Result<bool, Fault> {
        if consumer.waiting > 0 && !self.lacks_event_access {
            // Look for a row that is not dead, is not after `end` (a row without a sequence counts), and has no earlier
            // dead letter with the same key, that is, of the same aggregate.
            let query = format!(
                "SELECT 1 FROM waljet.consumer_event e WHERE {} AND NOT dead AND (sequence <= {end}) IS NOT FALSE
                    AND NOT EXISTS (SELECT FROM waljet.consumer_event
                        WHERE consumer = e.consumer AND key = e.key AND number < e.number AND dead)
                LIMIT 1",
                rows_condition(&consumer.name)
            );
            match self.first_column(&query).await {
                Err(fault) if fault.code == PRIVILEGE => self.lacks_event_access = true,
                // If a row has become a dead letter since the counts were read, report it as still waiting. The next
                // poll then lists the dead letter, which would otherwise be missed.
                rows => return Ok(!rows?.is_empty() || self.dead_letters(consumer).await? != consumer.dead_letters),
            }
        }
        // Without access to the rows, any waiting event counts.
        Ok(consumer.waiting > 0)
    }

    async fn dead_letters(&mut self, consumer: &ConsumerState) -> Result<u64, Fault> {
        let query =
            format!("SELECT count(*) FROM waljet.consumer_event WHERE {} AND dead", rows_condition(&consumer.name));
        Ok(self.first_column(&query).await?.concat().parse().unwrap_or(u64::MAX))
    }

    async fn first_column(&mut self, query: &str) -> Result<Vec<String>, Fault> {
        let session = match &mut self.session {
            Some(session) => session,
            none => none.insert(SqlSession::read_only(&self.reader.database).await?),
        };
        session.first_column("read the waiting events of a consumer", query).await
    }
}

/// Returns the SQL condition for the rows of one consumer.
fn rows_condition(consumer: &str) -> String {
    format!("consumer = (SELECT id FROM waljet.consumer WHERE name = {})", quote_literal(consumer))
}

fn waiting(consumer: &ConsumerState) -> Unfinished {
    // Dead letters have their own entry.
    let causes: Vec<_> = consumer.causes.iter().filter(|cause| cause.cause != "dead letters").collect();
    let reasons: Vec<_> = causes.iter().map(|cause| cause.what.as_str()).collect();
    let what = if reasons.is_empty() { "it has not finished all events yet".to_owned() } else { reasons.join("; ") };
    Unfinished {
        database: Some(consumer.database.clone()),
        hint: causes.iter().find_map(|cause| cause.hint.clone()),
        ..Unfinished::waiting(SystemPart::Consumer, &consumer.name, what)
    }
}
