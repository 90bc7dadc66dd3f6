//! Previews, for `waljet config detect`, the messages that the relay would publish for the sampled rows with the
//! detected configuration. A poller is the user's present relay, if it queries the table.

use serde::Serialize;
use waljet_config::Config;
use waljet_event::headers::AGGREGATE_ID;
use waljet_fault::Fault;
use waljet_pipeline::AssemblerStep;
use waljet_postgres::TableSample;

use super::mark::{self, SentMark};
use crate::Redaction;

/// How many rows of a table are shown.
const MAX_SHOWN_ROWS: usize = 3;

/// What was found in one table.
#[derive(Debug, Serialize)]
pub struct Preview {
    /// The name of the table.
    pub table: String,
    /// The number of rows in the sample.
    pub rows: usize,
    /// The messages for the last sampled rows.
    pub messages: Vec<PreviewMessage>,
    /// How many rows of the sample would become dead letters.
    pub dead_letters: usize,
    /// The reason for one of these dead letters.
    pub reason: Option<String>,
    /// How a poller marks the rows that it has sent.
    pub mark: Option<SentMark>,
    /// The column with the due time, before which a poller does not send a row.
    pub due_at: Option<String>,
}

/// A message without its payload and the values of its headers, which may be secrets.
#[derive(Debug, Serialize)]
pub struct PreviewMessage {
    /// The subject.
    pub subject: String,
    /// The event id.
    pub id: String,
    /// The aggregate id.
    pub key: String,
    /// The header names.
    pub headers: Vec<String>,
}

impl Preview {
    pub(super) fn of(table: &TableSample, detected: &Config, redaction: &Redaction) -> Result<Self, Fault> {
        let (mut messages, mut dead_letters, mut reason) = (Vec::new(), 0, None);
        // The sink adds this header: to each message in chain mode, and to the first one of each batch in fast mode.
        let sink_header = (!detected.relay.lane.shared).then_some("Nats-Expected-Last-Sequence");
        for step in table.steps(detected.relay.message_options())?.into_iter().rev() {
            match step {
                AssemblerStep::Event(message) if messages.len() < MAX_SHOWN_ROWS => messages.push(PreviewMessage {
                    subject: message.subject.to_string(),
                    id: message.id.to_string(),
                    key: redaction.header(AGGREGATE_ID, message.headers.get(AGGREGATE_ID).unwrap_or_default()),
                    headers: message
                        .headers
                        .iter()
                        .map(|(name, _)| name)
                        .chain(sink_header)
                        .map(str::to_owned)
                        .collect(),
                }),
                AssemblerStep::Refused(event) => {
                    dead_letters += 1;
                    // The error names the event by its WAL position, which a sampled row lacks. Use its id instead.
                    let id = event.raw.id.as_deref().map(String::from_utf8_lossy);
                    let row =
                        id.map_or_else(|| "a row without an id".to_owned(), |id| format!("the row with id {id:?}"));
                    reason.get_or_insert_with(|| {
                        event.fault.summary().replace(&format!("the event at {}", event.position), &row)
                    });
                }
                _ => {}
            }
        }
        messages.reverse();
        let (mark, due_at) = (mark::find(&table.columns), mark::due_at(&table.columns));
        Ok(Self { table: table.name.to_string(), rows: table.rows(), messages, dead_letters, reason, mark, due_at })
    }

    /// Formats the preview as lines of text.
    pub(super) fn lines(&self) -> Vec<String> {
        let Self { table, rows, dead_letters, .. } = self;
        let mut lines = vec![match rows {
            0 => format!("the sample of {table} has no rows, so the detection used only names, types and constraints"),
            _ => format!("rows of {table} would become messages like these:"),
        }];
        for PreviewMessage { subject, id, key, headers } in &self.messages {
            lines.extend([format!("  {subject}  id {id}  key {key}"), format!("    headers: {}", headers.join(", "))]);
        }
        if let Some(reason) = &self.reason {
            lines.push(format!("warning: {dead_letters} of {rows} sampled rows would become dead letters: {reason}"));
        }
        if let Some(column) = &self.due_at {
            lines.push(format!(
                "note: waljet does not wait for {column:?}: a row that is due more than a minute after its commit \
                 becomes a dead letter"
            ));
        }
        if let Some(SentMark { column, .. }) = &self.mark {
            lines.push(format!(
                "note: waljet does not set {column:?}: a cleanup that relies on that column stops working, and a \
                 restarted poller would send the rows again"
            ));
        }
        if let Some(SentMark { status: Some(status), .. }) = &self.mark {
            lines.push(format!(
                "note: the same holds for {status:?}; if your poller selects rows by that column, use it in the \
                 --where condition of a backfill, too"
            ));
        }
        lines
    }
}
