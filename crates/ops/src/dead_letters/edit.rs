//! `waljet dead-letters edit`: corrects the fields, subject or payload of a dead letter before it is retried.

use std::path::PathBuf;

use bytes::Bytes;
use waljet_fault::{Fault, Hint, hint};
use waljet_job::{Failure, halt};
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{COLUMN_FIELD, Edit};

use super::{DeadLetterBackend, DeadLetters, LetterResult, payload};
use crate::error::DEAD_LETTER;
use crate::history::history_entry;
use crate::{Caller, Operation, OperationOutcome};

/// An upper bound on the size of the headers that the relay adds to a message.
const RELAY_HEADER_BYTES: usize = 1024;
/// The largest message of the built-in NATS server, which has the default limit.
const BUILT_IN_MAX_MESSAGE_BYTES: usize = 1 << 20;

/// The changes of one dead letter.
#[derive(Debug)]
pub struct EditRequest {
    /// The number of the dead letter.
    pub number: u64,
    /// Text fields by name; `None` for NULL.
    pub fields: Vec<(String, Option<String>)>,
    /// A subject that overrides the route. An empty string removes the override.
    pub subject: Option<String>,
    /// The new payload.
    pub payload: NewPayload,
    /// Who makes the edit, for the dead letter's history.
    pub caller: Caller,
}

/// How an edit changes the payload.
#[derive(Debug)]
pub enum NewPayload {
    /// Keep the payload.
    Unchanged,
    /// Set the payload to NULL.
    Null,
    /// The content of a file, which has to be JSON if the payload was. `-` is standard input.
    Checked(PathBuf),
    /// The content of a file, without validation.
    Unchecked(PathBuf),
}

impl DeadLetters<'_> {
    /// Edits a dead letter, and reports whether it can be published now. The previous values are kept.
    pub fn edit(&self, request: EditRequest) -> Operation<'_, LetterResult> {
        Box::pin(async move {
            let EditRequest { number, fields, subject, payload, caller } = request;
            let mut remarks = Vec::new();
            let edit = Edit { fields, subject, payload: self.new_payload(number, &payload, &mut remarks).await? };
            if edit == Edit::default() {
                let hint = "add --set, --null, --payload, --no-payload or --subject";
                return Err(Failure::usage([halt(
                    DEAD_LETTER,
                    "cannot edit the dead letter: no change was specified",
                )
                .hint(hint)]));
            }
            self.check_columns(&edit)?;
            let record = self.store.one(number).await?;
            // The edit is stored here. It also fails if the state has changed since the record was read.
            if record.letter.state != DeadLetterState::Dead
                || !self.store.edit(number, &edit, history_entry(caller, "edit")).await?
            {
                let why = hint!("it {}", self.store.why_not(&record));
                return Err(halt(DEAD_LETTER, format!("dead letter {number} cannot be edited")).hint(why).into());
            }
            let (may_succeed, what) = match self.store {
                DeadLetterBackend::Relay(_) => self.publish_outlook(number).await?,
                DeadLetterBackend::Consumer(..) | DeadLetterBackend::Target(..) => (true, "is changed".to_owned()),
            };
            remarks.extend(may_succeed.then(|| self.store.command(&format!("retry {number}"))));
            Ok(OperationOutcome::of(LetterResult { letter: number, done: true, what: what.into() }).remarks(remarks))
        })
    }

    /// Rejects `column.NAME` if that column is one of the event's own fields, such as its id. Templates then read the
    /// field, so editing the column would have no effect.
    fn check_columns(&self, edit: &Edit) -> Result<(), Failure> {
        let tables = &self.config.relay.outbox.tables;
        let is_field = |column: &&str| !tables.is_empty() && tables.iter().all(|table| table.columns.is_field(column));
        let Some(column) = edit.fields.iter().filter_map(|(name, _)| name.strip_prefix(COLUMN_FIELD)).find(is_field)
        else {
            return Ok(());
        };
        let fault = halt(DEAD_LETTER, format!("column {column:?} is one of the event's own fields"))
            .hint("use --payload FILE for the payload, or --set with the field's name, as in --set id=VALUE");
        Err(Failure::usage([fault]))
    }

    /// Reads and validates the new payload. Returns `None` to keep the payload, and `Some(None)` to set it to NULL.
    async fn new_payload(
        &self,
        number: u64,
        wanted: &NewPayload,
        remarks: &mut Vec<Hint>,
    ) -> Result<Option<Option<Bytes>>, Failure> {
        let usage = |fault| Failure::usage([fault]);
        let file = match wanted {
            NewPayload::Unchanged => return Ok(None),
            NewPayload::Null => return Ok(Some(None)),
            NewPayload::Checked(file) | NewPayload::Unchecked(file) => file,
        };
        let content = payload::read(file).map_err(usage)?;
        // Accept the content as it is, unless it would replace JSON with something that is not JSON.
        if matches!(wanted, NewPayload::Unchecked(_))
            || payload::is_json(&content)
            || !self.store.payload(number).await?.is_some_and(|before| payload::is_meant_as_json(&before))
        {
            return Ok(Some(Some(content)));
        }
        let json = payload::json(file, &content).map_err(usage)?;
        if json != content {
            remarks.push("the file was converted to UTF-8 without a byte-order mark, as JSON requires".into());
        }
        Ok(Some(Some(json)))
    }

    /// Returns whether the relay may now be able to publish a dead letter, with an explanation.
    async fn publish_outlook(&self, number: u64) -> Result<(bool, String), Fault> {
        let refused = |why: String| (false, format!("is changed, and still cannot be published: {why}"));
        let record = self.store.one(number).await?;
        let subject = match self.preview(&record).await? {
            Ok(subject) => subject,
            Err(error) => return Ok(refused(error.to_string())),
        };
        let size = self.store.payload(number).await?.map_or(0, |payload| payload.len());
        let headers = record.letter.event.headers.as_ref().map_or(0, Bytes::len) + RELAY_HEADER_BYTES;
        let sizes = |limit| format!("its payload has {size} bytes, and NATS accepts {limit} including the headers");
        let possible = format!("can be published now, to {subject}");
        let relay = &self.config.relay;
        let largest = if self.config.servers.is_store_elsewhere {
            Some(BUILT_IN_MAX_MESSAGE_BYTES)
        } else {
            waljet_jetstream::largest_message(&relay.nats, &relay.stream.stream).await
        };
        Ok(match largest {
            Some(limit) if size >= limit => refused(sizes(limit)),
            Some(limit) if size + headers > limit => {
                (true, format!("is changed, and may be too large: {}", sizes(limit)))
            }
            Some(_) => (true, possible),
            None => (true, format!("{possible}, unless it is too large: NATS did not respond")),
        })
    }
}
