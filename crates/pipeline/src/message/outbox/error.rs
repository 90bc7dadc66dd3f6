//! Why a row cannot become an event.

use waljet_fault::hint::command;
use waljet_fault::{Code, Hint, hint};

use crate::message::row_headers::HeaderError;
use crate::{RouteError, error};

/// Why a row cannot become an event that can be published. Contains no value of the row.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EventError {
    /// The row has fewer columns than its relation.
    #[error("the row has no value for column {0:?}")]
    Missing(String),
    /// A column that every event needs is NULL or empty.
    #[error("column {0:?} is null or empty")]
    Empty(String),
    /// PostgreSQL did not send the value.
    #[error("column {0:?} contains an unchanged TOAST value, which PostgreSQL never sends for an insert")]
    UnchangedToast(String),
    /// The event had left with the row's earlier values.
    #[error(
        "its transaction updated the row after the relay had passed the event on, so subscribers may get values that \
         were never committed"
    )]
    UpdatedLate,
    /// The source has not loaded a value.
    #[error("column {0:?} has {1} bytes, more than a message can have; the dead letter has a placeholder instead")]
    TooLarge(String, u64),
    /// The value came in binary form, and this type is not supported.
    #[error("column {0:?} came in binary form, which is not supported for its type")]
    Binary(String),
    /// The bytes are not text.
    #[error("column {0:?} is not valid UTF-8")]
    NotUtf8(String),
    /// The value cannot be a header.
    #[error("column {0:?} has a control character")]
    ControlCharacter(String),
    /// A `bytea` value that is not in the `hex` output form.
    #[error("column {0:?} is a bytea value that is not in the form \\x and hexadecimal digits")]
    NotHex(String),
    /// The payload must be JSON, because of `outbox.payload_format` or of its content type in a structured CloudEvent.
    /// Or a template embeds the column as JSON.
    #[error("column {0:?} is not JSON, and {1}")]
    NotJson(String, &'static str),
    /// A logical message that is not an event.
    #[error("the message {0}")]
    Message(&'static str),
    /// The headers column.
    #[error("column {0:?}: {1}")]
    Headers(String, #[source] HeaderError),
    /// The relation lacks a mapped column.
    #[error("table {table} has no column {column:?}; it has {found}")]
    NoColumn {
        /// The table.
        table: String,
        /// The missing column.
        column: String,
        /// The key of `[outbox.columns]` that names it; `None` for a column of a template, a rule or a header.
        key: Option<&'static str>,
        /// The existing columns.
        found: String,
    },
    /// The further information of a dead letter is invalid after an edit.
    #[error("the dead letter's context is invalid: expected {{\"table\": …, \"columns\": {{…}}}}")]
    Context,
    /// A dead letter lacks the value or the type of a column, usually because it is older than the template.
    #[error("a template uses column {0:?}, but the dead letter lacks its value or its type")]
    NotInDeadLetter(String),
    /// A dead letter is older than a template that names its table, and may be from any of the tables.
    #[error("a template uses {{schema}} or {{table}}, but the dead letter does not identify its table")]
    UnknownTable,
    /// The row asks for a delay, which the relay cannot give it.
    #[error("column {0:?} makes it due more than a minute after its commit, and waljet does not delay rows")]
    DueLater(String),
    /// The subject.
    #[error(transparent)]
    Route(#[from] RouteError),
}

impl EventError {
    /// Returns the code of this error's fault.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Missing(_)
            | Self::UnchangedToast(_)
            | Self::Binary(_)
            | Self::NotUtf8(_)
            | Self::NotHex(_)
            | Self::NotInDeadLetter(_)
            | Self::UnknownTable
            | Self::Context => error::ROW_UNREADABLE,
            Self::TooLarge(..) => error::MESSAGE_TOO_LARGE,
            Self::UpdatedLate => error::ROW_UPDATED_LATE,
            Self::Message(_) => error::MESSAGE_UNREADABLE,
            Self::Empty(_) => error::COLUMN_EMPTY,
            Self::ControlCharacter(_) => error::CONTROL_CHARACTER,
            Self::NotJson(..) => error::PAYLOAD_INVALID,
            Self::Headers(_, HeaderError::Reserved(_)) => error::HEADER_RESERVED,
            Self::Headers(..) => error::HEADER_INVALID,
            Self::NoColumn { .. } => error::OUTBOX_COLUMNS,
            Self::DueLater(_) => error::DUE_LATER,
            Self::Route(_) => error::SUBJECT_INVALID,
        }
    }

    /// Returns how to fix it.
    #[must_use]
    pub fn hint(&self) -> Hint {
        match self {
            Self::NoColumn { column, key: None, .. } => format!(
                "if the column was renamed after these rows were written, set renamed = [\"{column}|EARLIER_NAME\"] in \
                 [outbox.columns]; if it was added, set renamed = [\"{column}|\"]; if it was dropped, remove it from the \
                 configuration"
            )
            .into(),
            Self::NoColumn { column, key: Some(key), .. } => format!(
                "set {key} in [outbox.columns] to the column's name, or rename the column back; if it was renamed \
                 after these rows were written, add the earlier name: {key} = \"{column}|EARLIER_NAME\""
            )
            .into(),
            Self::NotInDeadLetter(column) => hint!(
                "set both with {}, where TYPE is text, number, boolean, json, timestamp, bytea or null",
                command(format!("dead-letters edit NUMBER --set column.{column}=VALUE --set column.{column}::type=TYPE"))
            ),
            Self::UnknownTable => hint!(
                "name a configured table with {}, where JSON is {}; repeat the columns that the dead letter has",
                command("dead-letters edit NUMBER --set context=JSON --reason TEXT"),
                r#"{"table": "SCHEMA.TABLE", "columns": {"NAME": "VALUE"}}"#
            ),
            Self::TooLarge(..) => hint!(
                "only the outbox row has the whole value; discard this dead letter, or retry it with a smaller payload: {}",
                command("dead-letters edit NUMBER --payload FILE --reason TEXT")
            ),
            Self::UpdatedLate => hint!(
                "if the update has changed the event, publish the committed row with {}; then discard this dead letter, \
                 and let the service insert the final values, or use smaller transactions",
                command("replay --id ID --yes")
            ),
            Self::Message(_) => "write messages with waljet.emit, which waljet init installs, and discard this dead \
                letter".into(),
            Self::DueLater(_) => error::KEEP_POLLER.into(),
            Self::Route(RouteError::Outside(_)) => hint!(
                "if the subject is correct, add it to route.subjects and to the stream, restart the relay, and retry \
                 this event; otherwise correct it with: {}",
                command("dead-letters edit")
            ),
            _ => hint!(
                "fix the service that writes the row, and correct this event with: {}",
                command("dead-letters edit")
            ),
        }
    }
}
