//! Where one event is, from the table to each effect.

mod effects;

use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use tokio::time::timeout;
use waljet_config::Config;
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;
use waljet_jetstream::StoredEvent;
use waljet_job::now;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::error::DEAD_LETTERS_MISSING;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{EventRow, RowOptions, ServerError, event_row};
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_relay::{RelayOptions, checkpoint};

use self::effects::StoredMessage;
pub use self::effects::{Step, StepState};
use crate::consumers::Consumers;
use crate::consumers::reading::database_name;
use crate::dead_letters::is_open;
use crate::overview::durable_consumers;
use crate::problem::why_unread;
use crate::running_relay;
use crate::timers::{self, Timer};
use crate::webhooks::source;
use crate::{Operation, Outcome, earlier};

/// How long a database of consumers may take. The page waits a little longer for the whole trace.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(6);

/// The way of one event.
#[derive(Debug, Serialize)]
pub struct Trace {
    /// The id, as it was given.
    pub id: String,
    /// How far it has come.
    pub state: State,
    /// What that means.
    pub meaning: &'static str,
    /// The timer with its id.
    pub timer: Option<Timer>,
    /// Its row.
    pub table: InTable,
    /// Its message.
    pub stream: InStream,
    /// What the relay says, if the event waits for it.
    pub relay: Option<RelayAnswer>,
    /// The dead letter with its id.
    pub dead_letter: Option<Letter>,
    /// The consumers that want it.
    pub consumers: Vec<Step>,
    /// The targets that want it.
    pub targets: Vec<Step>,
    /// Why some consumers or targets could not be read, and are not listed.
    pub unread: Vec<String>,
}

/// Where an event is. Scripts rely on the names of these states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// In the stream.
    Stored,
    /// A dead letter: it cannot be published, or waits for an earlier event that cannot.
    DeadLettered,
    /// A timer that has not fired.
    Scheduled,
    /// Committed, and not published yet.
    Pending,
    /// Committed, and not in the stream, although it may have been there earlier.
    Missing,
    /// Neither in the table nor in the stream.
    Unknown,
}

impl State {
    fn meaning(self) -> &'static str {
        match self {
            Self::Stored => "the stream holds it",
            Self::DeadLettered => "a dead letter: it cannot be published, or waits for an earlier event that cannot",
            Self::Scheduled => "a timer that has not fired",
            Self::Pending => "committed, and not in the stream yet",
            Self::Missing => {
                "committed, and not in the stream: it was removed there, or skipped at a gap, or is being published now"
            }
            Self::Unknown => {
                "neither in the table nor in the stream: its transaction is open or was rolled back, its timer was \
                 cancelled or replaced, or row and message are deleted"
            }
        }
    }
}

/// What the outbox table has of an event.
#[derive(Debug, Serialize)]
pub struct InTable {
    /// The table, or all tables if none has the row.
    pub name: String,
    /// Whether there is a row; `None` if the table cannot be read.
    pub committed: Option<bool>,
    /// The time in the row.
    pub written_at: Option<Timestamp>,
    /// Why the table cannot be read.
    pub fault: Option<String>,
    /// How to fix that.
    pub hint: Option<String>,
}

/// What the stream has of an event. Without a message, only its name is known.
#[derive(Debug, Default, Serialize)]
#[allow(missing_docs, reason = "the members of a stored event")]
pub struct InStream {
    pub name: String,
    pub sequence: Option<u64>,
    pub subject: Option<String>,
    pub stored_at: Option<String>,
    pub position: Option<String>,
    pub commit_time: Option<Timestamp>,
}

/// Whether a relay runs, and what it waits for.
#[derive(Debug, Serialize)]
pub struct RelayAnswer {
    answers: bool,
    /// Why events do not flow.
    pub reason: Option<String>,
    /// `None` if no relay answers.
    #[serde(flatten)]
    pub readiness: Option<Readiness>,
}

/// What a running relay says.
#[derive(Debug, Serialize)]
pub struct Readiness {
    /// Whether events flow.
    pub ready: bool,
    /// What to do if they do not.
    pub hint: Option<String>,
}

/// A dead letter of the relay.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "as in a list of dead letters")]
pub struct Letter {
    pub letter: u64,
    pub state: DeadLetterState,
    pub reason: String,
    pub error: String,
}

/// Finds an event by its id. If its row is deleted, `since` limits the search in the stream.
pub fn trace<'a>(config: &'a Config, id: &'a str, since: Option<Timestamp>) -> Operation<'a, Trace> {
    Box::pin(async move {
        let relay = &config.relay.fitted().await?;
        // The timer is read before the row, so that one which fires meanwhile is found in one of the two places.
        let (timer, timers_unread) = match Box::pin(timers::find(config, id)).await {
            Ok(timer) => (timer, None),
            Err(fault) => (None, Some(format!("warning: the timers could not be read: {}", why_unread(&fault)))),
        };
        // Without the privilege to read the table, the stream can still be searched.
        let (found, unread) = match Box::pin(find_row(relay, id)).await {
            Ok(found) => (found, None),
            Err(fault) if fault.code == PRIVILEGE => (None, Some(fault)),
            Err(fault) => return Err(fault.into()),
        };
        // The event's exact id may differ from what the user typed.
        let event_id = found.as_ref().map_or(id, |found| &found.event_id);
        let row = found.as_ref().map(|found| &found.row);
        let written_at = row.and_then(|row| row.created_at);
        let begin = written_at.filter(|at| *at <= now()).map(earlier);
        let is_scheduled = timer.is_some() && row.is_none();
        let mut stored = if is_scheduled { None } else { find_message(relay, event_id, since.or(begin)).await? };
        if stored.is_none() && begin.is_some() && since.is_none() {
            // The application may have set the row's time to any value, so search the whole stream.
            stored = find_message(relay, event_id, None).await?;
        }
        // If the stream has the event, an open dead letter is a different event with the same id.
        let (letter, letters_unread) = match find_letter(relay, event_id).await {
            Ok(letter) => (letter.filter(|letter| stored.is_none() || is_open(letter.state)), None),
            Err(fault) => (None, Some(format!("warning: the dead letters could not be read: {}", why_unread(&fault)))),
        };
        let state = match row {
            _ if is_scheduled => State::Scheduled,
            _ if stored.is_some() => State::Stored,
            // A dead letter that was published later does not count: its message was removed from the stream.
            _ if letter.as_ref().is_some_and(|letter| letter.state != DeadLetterState::Stored) => State::DeadLettered,
            Some(row) if row.stored == Some(false) => State::Pending,
            Some(_) => State::Missing,
            None => State::Unknown,
        };
        let table = InTable {
            committed: unread.is_none().then_some(row.is_some()),
            name: found.map_or_else(|| relay.table_names(), |found| found.table),
            written_at,
            fault: unread.as_ref().map(Fault::summary),
            hint: unread.and_then(|fault| fault.hint),
        };
        let stream = InStream { name: relay.stream.stream.clone(), ..stored.map(InStream::of).unwrap_or_default() };
        let relay = if state == State::Pending { Some(ask_relay(config).await) } else { None };
        let (id, meaning, dead_letter) = (id.to_owned(), state.meaning(), letter);
        let (consumers, targets, unread) = Default::default();
        let mut trace =
            Trace { id, state, meaning, timer, table, stream, relay, dead_letter, consumers, targets, unread };
        trace.unread = Box::pin(trace.follow(config)).await;
        let warn = |why| format!("warning: not every consumer and target could be read: {why}");
        let unread: Vec<_> = trace.unread.iter().map(warn).chain(timers_unread).chain(letters_unread).collect();
        let is_refused = trace.timer.as_ref().is_some_and(|timer| timer.refusal.is_some());
        let is_fine = matches!(state, State::Stored | State::Pending | State::Scheduled) && !is_refused;
        Ok(Outcome::of(trace).remarks(unread).shows_fault(!is_fine))
    })
}

impl Trace {
    /// Adds the consumers and the targets. Returns why some could not be read.
    async fn follow(&mut self, config: &Config) -> Vec<String> {
        let stored_at = self.stream.stored_at.as_deref().and_then(headers::parse_commit_time);
        let Some((sequence, stored_at)) = self.stream.sequence.zip(stored_at) else { return Vec::new() };
        let message = match async { source(config).await?.event(sequence, stored_at).await }.await {
            Ok(Some(event)) => StoredMessage { event, sequence, stored_at },
            other => return other.err().iter().map(why_unread).collect(),
        };
        let mut unread = Vec::new();
        let databases = Consumers::new(config, None).databases;
        let ask = |database| timeout(DATABASE_TIMEOUT, effects::at_consumers(config, database, &message));
        for (database, answer) in databases.iter().map(database_name).zip(join_all(databases.iter().map(ask)).await) {
            match answer {
                Ok(Ok(steps)) => self.consumers.extend(steps),
                Ok(Err(fault)) => unread.push(format!("{database}: {}", why_unread(&fault))),
                Err(_) => unread.push(format!("{database}: no answer within {} s", DATABASE_TIMEOUT.as_secs())),
            }
        }
        match durable_consumers(config).await {
            Ok(stream) => self.consumers.extend(effects::at_durable_consumers(&stream, &message)),
            Err(why) => unread.push(why),
        }
        match effects::at_targets(config, &message).await {
            Ok(steps) => self.targets = steps,
            Err(fault) => unread.push(why_unread(&fault)),
        }
        unread
    }
}

impl InStream {
    fn of(StoredEvent { sequence, subject, time, position, commit_time }: StoredEvent) -> Self {
        let (sequence, subject, stored_at) = (Some(sequence), Some(subject), Some(time));
        let position = position.map(|position| position.to_string());
        Self { name: String::new(), sequence, subject, stored_at, position, commit_time }
    }
}

/// A row, and the id of its event.
struct OutboxRow {
    table: String,
    event_id: String,
    row: EventRow,
}

/// Finds the row of an event by the event id or the row's id, and whether it is stored according to the checkpoint.
async fn find_row(relay: &RelayOptions, id: &str) -> Result<Option<OutboxRow>, Fault> {
    let stored = checkpoint::load(relay).await.ok().flatten();
    let visible = stored.and_then(|stored| stored.visible);
    for (table, name) in relay.tables() {
        let options = RowOptions {
            connect: relay.source.connect.clone(),
            table: name.clone(),
            id: table.columns.id.clone(),
            created_at: table.columns.created_at.clone(),
            stored: table.columns.xid.clone().zip(visible.clone()),
        };
        let ids = relay.outbox.event_ids(table);
        match event_row(&options, ids.row_id(id).unwrap_or(id)).await {
            Ok(Some(row)) => {
                let event_id = ids.event_id(&row.id).into_owned();
                return Ok(Some(OutboxRow { table: name.to_string(), event_id, row }));
            }
            Ok(None) => {}
            // The ids of another table may be of another type.
            Err(fault) if relay.outbox.tables.len() > 1 && ServerError::is_behind(&fault, "22") => {}
            Err(fault) => return Err(fault),
        }
    }
    Ok(None)
}

/// Finds the last dead letter with this event id, and prefers an open one. A missing store counts as empty.
async fn find_letter(relay: &RelayOptions, id: &str) -> Result<Option<Letter>, Fault> {
    let mut found: Option<Letter> = None;
    let each = |DeadLetterRecord { number, letter, .. }| {
        let is_it = letter.event.id.as_deref() == Some(id.as_bytes());
        if is_it && (is_open(letter.state) || !found.as_ref().is_some_and(|found| is_open(found.state))) {
            found = Some(Letter { letter: number, state: letter.state, reason: letter.reason, error: letter.error });
        }
    };
    match RelayDeadLetters::new(relay).list(&Scope::All, each).await {
        Err(fault) if fault.code != DEAD_LETTERS_MISSING => Err(fault),
        _ => Ok(found),
    }
}

async fn find_message(relay: &RelayOptions, id: &str, since: Option<Timestamp>) -> Result<Option<StoredEvent>, Fault> {
    let client = waljet_jetstream::connect(&relay.nats).await?;
    let place = (relay.stream.stream.as_str(), relay.stream.subject_space.as_str());
    waljet_jetstream::find(&client, &relay.nats, place, id, since).await
}

async fn ask_relay(config: &Config) -> RelayAnswer {
    match running_relay::status(config).await {
        Ok((relay, _)) => {
            let readiness = Some(Readiness { ready: relay.ready, hint: relay.details.hint });
            RelayAnswer { answers: true, reason: relay.details.reason, readiness }
        }
        Err(why) => RelayAnswer { answers: false, reason: Some(why), readiness: None },
    }
}
