//! The way of an event after the stream: to each consumer and target that wants it.

use serde::Serialize;
use waljet_config::Config;
use waljet_deliver::error::TABLES;
use waljet_deliver::{AttemptLog, Event, Targets};
use waljet_event::filter::covers;
use waljet_event::{Timestamp, headers, matches_pattern};
use waljet_fault::{Fault, shell_operand, shell_option};
use waljet_jetstream::{DurableConsumer, DurableConsumers};
use waljet_postgres::ConnectOptions;
use waljet_postgres::consumers::{EventProgress, OpenRow};

use crate::Redaction;
use crate::consumers::reading::{Reader, connect};
use crate::overview::{Problem, of_durable, of_target};
use crate::webhooks::source;

/// For how many targets the log of attempts is read.
const MOST_LOGS: usize = 20;

/// An event, and where the stream has it.
pub(super) struct StoredMessage {
    pub(super) event: Event,
    pub(super) sequence: u64,
    pub(super) stored_at: Timestamp,
}

/// How far one consumer or target is with an event.
#[derive(Debug, Serialize)]
pub struct Step {
    /// Its name.
    pub name: String,
    /// How far it is.
    pub state: StepState,
    /// The same for a person, with the reason.
    pub what: String,
    /// A command that helps.
    pub hint: Option<String>,
    /// How often the event was tried, if that is known.
    pub attempts: Option<u32>,
}

/// How far a consumer or target is. Scripts rely on the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StepState {
    /// It has had its effect.
    Done,
    /// It was not tried yet.
    Waiting,
    /// It has failed, and is tried again.
    Retry,
    /// It is not tried any more.
    Dead,
    /// Nothing says what became of it.
    Unknown,
}

/// Why a consumer or target does not get to an event.
#[derive(Clone)]
struct Obstacle {
    what: String,
    hint: Option<String>,
}

impl Obstacle {
    fn plain(what: &str) -> Self {
        Self { what: what.to_owned(), hint: None }
    }
}

impl From<Problem> for Obstacle {
    fn from(Problem { what, hint, .. }: Problem) -> Self {
        Self { what, hint }
    }
}

impl Step {
    fn new(name: &str, state: StepState, what: impl Into<String>) -> Self {
        Self { name: name.to_owned(), state, what: what.into(), hint: None, attempts: None }
    }

    /// An event that was not tried.
    fn waiting(name: &str, obstacle: Option<Obstacle>) -> Self {
        let Obstacle { what, hint } = obstacle.unwrap_or_else(|| Obstacle::plain("not reached yet"));
        Self { hint, ..Self::new(name, StepState::Waiting, what) }
    }

    /// `flag` names the owner of the row in a command.
    fn open(name: &str, row: OpenRow, flag: &str, obstacle: Option<Obstacle>, config: &Config) -> Self {
        let error = row.error.map(|error| Redaction::of(config).text(&error).into_owned());
        let command = |verb| Some(format!("waljet dead-letters {verb} {} {}", row.number, shell_option(flag, name)));
        let (state, what, hint) = match (row.behind, error) {
            _ if row.is_discarded => (StepState::Dead, "it was discarded".to_owned(), command("show")),
            (_, error) if row.is_dead => (
                StepState::Dead,
                format!("dead letter {}: {}", row.number, error.unwrap_or_default()),
                command("retry"),
            ),
            (Some(earlier), _) => {
                let hint = Some(format!("waljet trace {}", shell_operand(&earlier)));
                (StepState::Waiting, format!("behind event {earlier} of its aggregate"), hint)
            }
            (None, Some(error)) if row.is_postponed || row.attempts > 0 => {
                let result = match row.attempts {
                    _ if row.is_postponed => "the handler has postponed it".to_owned(),
                    attempts => format!("attempt {attempts} failed"),
                };
                let due =
                    row.due.and_then(headers::commit_time).map_or_else(|| "now".to_owned(), |due| format!("at {due}"));
                (StepState::Retry, format!("{result}: {error}; again {due}"), command("show"))
            }
            (None, reason) => {
                let own = || Obstacle::plain(reason.as_deref().unwrap_or("it waits for its turn"));
                let step = Self::waiting(name, Some(obstacle.unwrap_or_else(own)));
                return Self { attempts: Some(row.attempts), ..step };
            }
        };
        Self { hint, attempts: Some(row.attempts), ..Self::new(name, state, what) }
    }

    /// Adds what may keep a failed event from being tried at its time.
    fn unless(mut self, obstacle: Option<Obstacle>) -> Self {
        if let Some(obstacle) = obstacle.filter(|_| self.state == StepState::Retry) {
            self.what = format!("{}, or later: {}", self.what, obstacle.what);
        }
        self
    }
}

/// Follows an event to the consumers of one database.
pub(super) async fn at_consumers(
    config: &Config,
    database: &ConnectOptions,
    message: &StoredMessage,
) -> Result<Vec<Step>, Fault> {
    // These come first, because their fault names the privileges for a trace, and not only those for watching.
    let (tables, mut steps) = (connect(database).await?, Vec::new());
    let rows = tables.consumers().await?;
    tables.check_declarations_readable().await?;
    let (consumers, fault) = Reader::new(database, &config.relay.nats).read().await;
    if consumers.is_empty() {
        return fault.map_or(Ok(Vec::new()), Err);
    }
    for consumer in consumers {
        let (name, row) = (&consumer.name, rows.iter().find(|row| row.name == consumer.name));
        let reads = |subject: &String| covers(subject, message.event.subject());
        if row.is_some_and(|row| row.stream != config.relay.stream.stream || !row.subjects.iter().any(reads)) {
            continue;
        }
        let progress = match row {
            Some(row) => tables.progress(row, message.sequence).await?,
            None => EventProgress::Ahead,
        };
        if consumer.of_workers.is_some() && !matches!(progress, EventProgress::Open(_)) {
            let types = tables.types_at(name, message.stored_at).await?;
            if !types.iter().any(|pattern| matches_pattern(pattern, &message.event.full_type())) {
                continue;
            }
        }
        let cause = consumer.causes.iter().find(|cause| cause.holds_back(&message.event.full_type()));
        let obstacle = cause.map(|cause| Obstacle { what: cause.what.clone(), hint: cause.hint.clone() });
        steps.push(match progress {
            // Its position may be that of another stream.
            _ if consumer.gap.is_some() => Step { state: StepState::Unknown, ..Step::waiting(name, obstacle) },
            EventProgress::Ahead => Step::waiting(name, obstacle),
            EventProgress::Open(row) => Step::open(name, row, "--consumer", obstacle.clone(), config).unless(obstacle),
            EventProgress::Done => Step::new(name, StepState::Done, "processed"),
        });
    }
    Ok(steps)
}

/// Follows an event to the durable consumers of the stream.
pub(super) fn at_durable_consumers(stream: &DurableConsumers, message: &StoredMessage) -> Vec<Step> {
    let reads =
        |consumer: &&DurableConsumer| consumer.subjects.iter().any(|subject| covers(subject, message.event.subject()));
    let step = |consumer: &DurableConsumer| {
        let waiting = Step::waiting(&consumer.name, of_durable(consumer, stream.last_sequence).map(Obstacle::from));
        match consumer.stuck_on {
            _ if consumer.delivered > stream.last_sequence => Step { state: StepState::Unknown, ..waiting },
            _ if message.sequence <= consumer.position => Step::new(&consumer.name, StepState::Done, "acknowledged"),
            Some(stuck) if stuck.sequence == message.sequence => Step {
                state: StepState::Retry,
                attempts: stuck.deliveries.and_then(|times| times.try_into().ok()),
                ..waiting
            },
            // The server shows only up to where all are acknowledged.
            _ if message.sequence < consumer.delivered => {
                Step::new(&consumer.name, StepState::Unknown, "delivered, while an earlier one is not acknowledged")
            }
            _ => waiting,
        }
    };
    stream.consumers.iter().filter(reads).map(step).collect()
}

/// Follows an event to the targets.
pub(super) async fn at_targets(config: &Config, message: &StoredMessage) -> Result<Vec<Step>, Fault> {
    let targets = Targets::new(&config.relay.source.connect);
    let is_served = match targets.overview().await {
        Err(fault) if fault.code == TABLES => return Ok(Vec::new()),
        overview => overview?.owner.is_some(),
    };
    let wanting =
        targets.progress(&config.deliver.options, &message.event, message.sequence, message.stored_at).await?;
    let (source, mut steps) = (source(config).await?, Vec::new());
    for (index, (row, status, progress)) in wanting.into_iter().enumerate() {
        let (name, obstacle) = (&row.name, of_target(&status).map(Obstacle::from));
        let mut step = match progress {
            EventProgress::Ahead => Step { attempts: Some(0), ..Step::waiting(name, obstacle) },
            EventProgress::Open(open) => Step::open(name, open, "--target", obstacle, config),
            EventProgress::Done => {
                let log = if index < MOST_LOGS { AttemptLog::of(&targets, &source, &row).await.ok() } else { None };
                let last = log.iter().flatten().rfind(|attempt| attempt.is_of(message.event.original_id()));
                match last.filter(|attempt| attempt.reason.is_none()) {
                    Some(last) => Step {
                        attempts: Some(last.attempt),
                        ..Step::new(name, StepState::Done, format!("accepted at {}", last.at))
                    },
                    None if status.expired > 0 => {
                        Step::new(name, StepState::Unknown, "accepted, or among those that expired")
                    }
                    None => Step::new(name, StepState::Done, "accepted"),
                }
            }
        };
        if !is_served && step.state == StepState::Waiting {
            (step.what, step.hint) = ("no deliverer runs".to_owned(), Some("waljet deliver".to_owned()));
        }
        steps.push(step);
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_event_says_why_and_when_it_is_tried_again_without_redacted_values() {
        let config = waljet_config::parsed("[postgres]\nurl = \"postgres://a@b/c\"\n");
        let step = |error: &str| {
            let (error, due) = (Some(error.to_owned()), Some(Timestamp(0)));
            let row = OpenRow {
                number: 7,
                attempts: 2,
                error,
                due,
                behind: None,
                is_dead: false,
                is_discarded: false,
                is_postponed: false,
            };
            Step::open("billing", row, "--consumer", None, &config)
        };
        let failed = step("no such order");
        assert_eq!((failed.state, failed.attempts), (StepState::Retry, Some(2)));
        assert_eq!(failed.what, "attempt 2 failed: no such order; again at 2000-01-01T00:00:00.000000Z");
        assert_eq!(failed.hint.as_deref(), Some("waljet dead-letters show 7 --consumer billing"));
        assert!(!step("wrong password DE7").what.contains("DE7"));
    }
}
