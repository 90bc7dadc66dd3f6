//! What a placeholder in a subject, a header or a body stands for.
//!
//! A column's name may contain any character, so everything after `column.` is that name. The other placeholders
//! therefore have words of their own, and never collide with a column.

use std::fmt;

use crate::EventError;
use crate::message::column_template::ColumnValue;

/// Returns the value of a placeholder for one event, or `None` for NULL.
pub(crate) type Lookup<'f, 'a> = &'f dyn Fn(&ValueSource) -> Result<Option<ColumnValue<'a>>, EventError>;

/// Where the value of a placeholder comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ValueSource {
    /// `{column.NAME}`.
    Column(String),
    /// `{json.COLUMN.KEY}`: a column with a JSON document, and the keys that lead to a value in it.
    Member(String, Vec<String>),
    /// `{schema}`: the schema of the event's outbox table.
    Schema,
    /// `{table}`: the name of that table, without its schema.
    Table,
    /// `{commit_time}`: the value of the `Waljet-Commit-Time` header.
    CommitTime,
}

impl ValueSource {
    /// Parses the name of a placeholder. Returns `None` if it is not valid.
    pub(crate) fn named(name: &str) -> Option<Self> {
        // In the configuration, a leading `=` marks a constant in place of a column.
        let is_name = |name: &str| !name.is_empty() && !name.starts_with('=') && !name.contains(['{', '\0']);
        match name.split_once('.') {
            Some(("column", column)) => is_name(column).then(|| Self::Column(column.to_owned())),
            Some(("json", member)) => {
                let (column, keys) = member.split_once('.')?;
                (member.split('.').all(is_name) && !member.contains(':'))
                    .then(|| Self::Member(column.to_owned(), keys.split('.').map(str::to_owned).collect()))
            }
            _ => [Self::Schema, Self::Table, Self::CommitTime].into_iter().find(|known| known.to_string() == name),
        }
    }

    /// Returns the column that is read.
    pub(crate) fn column(&self) -> Option<&str> {
        if let Self::Column(column) | Self::Member(column, _) = self { Some(column) } else { None }
    }

    /// Returns whether the value names the event's table.
    pub(crate) fn names_table(&self) -> bool {
        matches!(self, Self::Schema | Self::Table)
    }

    /// Returns the name by which an error about a column refers to the value.
    pub(crate) fn shown(&self) -> String {
        match self {
            Self::Column(column) => column.clone(),
            Self::Member(column, keys) => format!("{column}.{}", keys.join(".")),
            _ => format!("{{{self}}}"),
        }
    }
}

impl fmt::Display for ValueSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Column(column) => write!(f, "column.{column}"),
            Self::Member(..) => write!(f, "json.{}", self.shown()),
            Self::Schema => f.write_str("schema"),
            Self::Table => f.write_str("table"),
            Self::CommitTime => f.write_str("commit_time"),
        }
    }
}
