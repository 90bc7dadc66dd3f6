//! Shows what the relay would make of the sampled rows, and how to go on.

use serde::Serialize;
use waljet_config::Config;
use waljet_event::headers::AGGREGATE_ID;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, Remedy, hint, shell_option, shell_word};
use waljet_pipeline::Step;
use waljet_postgres::TableSample;

use super::mark::{self, Mark};
use crate::Redaction;

/// How many rows of a table are shown.
const SHOWN: usize = 3;

/// What was found in one table.
#[derive(Debug, Serialize)]
pub struct Preview {
    /// Its name.
    pub table: String,
    /// The number of rows in the sample.
    pub rows: usize,
    /// The messages of the last ones.
    pub messages: Vec<Message>,
    /// How many rows of the sample would become dead letters.
    pub dead_letters: usize,
    /// The reason for one of them.
    pub reason: Option<String>,
    /// How a poller marks the rows that it has sent.
    pub mark: Option<Mark>,
    /// The column with the time for which a poller waits.
    pub due_at: Option<String>,
}

/// A message without its payload and the values of its headers, which may be secrets.
#[derive(Debug, Serialize)]
pub struct Message {
    /// Its subject.
    pub subject: String,
    /// Its event id.
    pub id: String,
    /// The id of its aggregate.
    pub key: String,
    /// The names of its headers.
    pub headers: Vec<String>,
}

impl Preview {
    pub(super) fn of(table: &TableSample, detected: &Config, redaction: &Redaction) -> Result<Self, Fault> {
        let (mut messages, mut dead_letters, mut reason) = (Vec::new(), 0, None);
        // The sink adds this header: to each message in chain mode, and to the first one of each batch in fast mode.
        let of_sink = (!detected.relay.lane.shared).then_some("Nats-Expected-Last-Sequence");
        for step in table.steps(detected.relay.message_options())?.into_iter().rev() {
            match step {
                Step::Event(message) if messages.len() < SHOWN => messages.push(Message {
                    subject: message.subject.to_string(),
                    id: message.id.to_string(),
                    key: redaction.header(AGGREGATE_ID, message.headers.get(AGGREGATE_ID).unwrap_or_default()),
                    headers: message.headers.iter().map(|(name, _)| name).chain(of_sink).map(str::to_owned).collect(),
                }),
                Step::Refused(event) => {
                    dead_letters += 1;
                    reason.get_or_insert_with(|| event.fault.summary());
                }
                _ => {}
            }
        }
        messages.reverse();
        let (mark, due_at) = (mark::find(&table.columns), mark::due_at(&table.columns));
        Ok(Self { table: table.name.to_string(), rows: table.rows(), messages, dead_letters, reason, mark, due_at })
    }

    /// Returns its lines for a person.
    pub(super) fn lines(&self) -> Vec<String> {
        let Self { table, rows, dead_letters, .. } = self;
        let mut lines = vec![match rows {
            0 => format!("the sample of {table} has no rows, so only names, types and constraints have decided"),
            _ => format!("rows of {table} would become messages like these:"),
        }];
        for Message { subject, id, key, headers } in &self.messages {
            lines.extend([format!("  {subject}  id {id}  key {key}"), format!("    headers: {}", headers.join(", "))]);
        }
        if let Some(reason) = &self.reason {
            lines.push(format!("warning: {dead_letters} of {rows} sampled rows would become dead letters: {reason}"));
        }
        if let Some(column) = &self.due_at {
            lines.push(format!("note: waljet does not wait for {column:?}: it publishes each row at its commit"));
        }
        if let Some(Mark { column, .. }) = &self.mark {
            lines.push(format!(
                "note: waljet does not set {column:?}: a cleanup by that mark ends, and a returning poller would send \
                 the rows again"
            ));
        }
        if let Some(Mark { status: Some(status), .. }) = &self.mark {
            lines.push(format!("note: the same holds for {status:?}; if your poller selects by it, use it in --where"));
        }
        lines
    }
}

/// Returns the steps of the move. `stream` is the one that exists, and `has_slot` says the same of the named slot.
pub(super) fn next_steps(tables: &[Preview], stream: Option<&str>, has_slot: bool) -> Vec<Hint> {
    let backfill = |condition: &str| command(format!("init --backfill {}", shell_option("--where", condition)));
    let conditions: Vec<_> = tables.iter().map(|table| table.mark.as_ref()?.unsent.as_deref()).collect();
    let mut steps = Vec::new();
    if let Some(stream) = stream {
        steps.push("# see whether your present relay loses events, or sends other bodies (changed)".into());
        steps.push(command(format!("verify --since 24h --until 1m --against stream:{}", shell_word(stream))));
    }
    steps.push("# stop your present relay".into());
    let (advice, init) = match conditions.as_slice() {
        _ if has_slot => (hint!("the slot has the events that it has not sent"), command("init")),
        [Some(first), others @ ..] if others.iter().all(|other| *other == Some(*first)) => {
            (hint!("publish what it has not sent; compare the condition with its query"), backfill(first))
        }
        _ if tables.iter().all(|table| table.mark.is_none()) => (
            hint!("this publishes no present row; if that relay deletes what it has sent, type {}", backfill("true")),
            command("init"),
        ),
        _ => {
            (hint!("replace CONDITION by SQL for the rows that it has not sent, in each table"), backfill("CONDITION"))
        }
    };
    steps.extend([hint!("# {}", advice), init, Remedy::StartRelay.into()]);
    steps
}
