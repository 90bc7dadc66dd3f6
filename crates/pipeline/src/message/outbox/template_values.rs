//! Provides the values of placeholders, such as `{column.total}` in the template of a message's body.
//!
//! An event that cannot be published is stored as a *dead letter*, and may be retried after its row is gone. So a dead
//! letter keeps these values, and their types, in its *context*: a JSON object that is stored with the event.
//!
//! A column that is also a *field* of the event, such as the id or the payload, is read from that field, so that an
//! operator's edit of the dead letter reaches the rendered message. The other values are slices of the row, and are
//! copied into the context only when the event becomes a dead letter:
//!
//! ```text
//! {"columns": {"payload::type": "json", "total": "9.50", "total::type": "number", "note::type": "null"}}
//! ```
//!
//! This is the stored format of additional columns, so releases without templates read it too, and ignore these
//! entries.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use waljet_event::{Timestamp, headers};

use super::{Context, EventError, EventOrigin, OutboxEvent, RawEvent};
use crate::Columns;
use crate::message::binary::decode_hex;
use crate::message::column_template::{ColumnType, ColumnValue};
use crate::message::placeholder::ValueSource;
use crate::message::{json, omitted};

/// Follows a column's name in the entry that has its type.
const TYPE_SUFFIX: &str = "::type";

/// The stored type of a NULL value.
const NULL: &str = "null";

/// A column that a template uses.
#[derive(Debug)]
pub(crate) struct TemplateColumn {
    pub(crate) name: String,
    pub(crate) column_type: ColumnType,
    /// Whether it is a field of the event.
    pub(crate) is_field: bool,
}

/// The template columns of one row.
#[derive(Clone, Debug)]
pub(crate) struct TemplateValues {
    /// The fields of the event come last.
    pub(crate) columns: Arc<[TemplateColumn]>,
    /// The values of the columns that are not fields.
    pub(crate) values: Box<[Option<Bytes>]>,
}

impl TemplateValues {
    /// Creates the values for a sample event, which has no table: all columns are text or NULL, except a JSON payload.
    pub(crate) fn of_sample(names: &Columns, event: &RawEvent) -> Self {
        let is_json = |name: &str| name == names.payload && event.payload.as_deref().is_some_and(json::is_valid);
        let column = |name: &String| TemplateColumn {
            name: name.clone(),
            column_type: if is_json(name) { ColumnType::Json } else { ColumnType::Text },
            is_field: names.is_field(name),
        };
        Self { columns: names.template_columns().map(column).collect(), values: Box::default() }
    }

    /// Returns an event's context with these values added.
    pub(super) fn add_to(&self, context: Option<&[u8]>) -> Bytes {
        let mut context = context.and_then(Context::parse).unwrap_or_default();
        for (index, TemplateColumn { name, column_type, is_field }) in self.columns.iter().enumerate() {
            let value = self.values.get(index).and_then(Option::as_deref);
            let stored_type = if value.is_none() && !is_field { NULL } else { column_type.name() };
            // A value that is not UTF-8 cannot be stored, and stays missing until an operator sets it.
            if let Some(Ok(text)) = value.map(std::str::from_utf8) {
                context.set(name, Some(text));
            }
            context.set(&format!("{name}{TYPE_SUFFIX}"), Some(stored_type));
        }
        context.to_json()
    }
}

impl RawEvent {
    /// Returns the columns that a dead letter keeps for templates, rules and headers. `None` stands for NULL.
    #[must_use]
    pub fn further_columns(&self) -> BTreeMap<String, Option<String>> {
        let context = self.context.as_deref().and_then(Context::parse).unwrap_or_default();
        let (types, values): (Vec<_>, Vec<_>) =
            context.columns.into_iter().partition(|(name, _)| name.ends_with(TYPE_SUFFIX));
        let nulls = types.iter().filter(|(_, stored_type)| stored_type == NULL);
        let nulls = nulls.filter_map(|(name, _)| Some((name.strip_suffix(TYPE_SUFFIX)?.to_owned(), None)));
        // Values override the NULLs, because an edit that sets a value leaves the stored type `null` in place.
        let mut columns: BTreeMap<String, Option<String>> = nulls.collect();
        columns.extend(values.into_iter().map(|(name, value)| (name, Some(value))));
        columns
    }

    /// Sets a column in the context of a dead letter, and returns its previous value.
    pub(crate) fn set_column(&mut self, column: &str, value: Option<&str>) -> Option<String> {
        let mut context = self.context.as_deref().and_then(Context::parse).unwrap_or_default();
        let before = context.set(column, value);
        if value.is_none() {
            context.set(&format!("{column}{TYPE_SUFFIX}"), Some(NULL));
        }
        self.context = Some(context.to_json());
        before
    }
}

impl Columns {
    /// Returns whether templates read a column from a field of the event, such as its id or its payload.
    #[must_use]
    pub fn is_field(&self, column: &str) -> bool {
        field(self, &RawEvent::default(), column).is_some()
    }
}

/// Returns the field of the event that holds a column's value unchanged. The outer `None` means that there is no such
/// field, and the inner one that the value is NULL.
fn field<'e, 'a>(names: &Columns, event: &'e RawEvent<&'a [u8]>, column: &str) -> Option<&'e Option<&'a [u8]>> {
    Some(match column {
        _ if column == names.payload => &event.payload,
        _ if column == names.id => &event.id,
        _ if column == names.event_type => &event.event_type,
        _ if column == names.aggregate_type => &event.aggregate_type,
        // With `null_key = "own"`, the field may hold a generated key.
        _ if column == names.aggregate_id && !names.allows_null_key => &event.aggregate_id,
        _ if Some(column) == names.tenant_id.as_deref() => &event.tenant_id,
        _ if Some(column) == names.schema_version.as_deref() => &event.schema_version,
        _ => return None,
    })
}

/// Finds the values for the templates of one event.
pub(crate) struct TemplateInput<'a> {
    pub(crate) origin: &'a EventOrigin,
    pub(crate) fields: RawEvent<&'a [u8]>,
    /// `None` for a dead letter or a logical message, whose values are in `event`.
    pub(crate) row: Option<&'a TemplateValues>,
    pub(crate) event: &'a OutboxEvent<'a>,
    pub(crate) commit_time: Timestamp,
}

impl<'a> TemplateInput<'a> {
    /// Returns the value of a placeholder, or `None` for NULL.
    pub(crate) fn get(&self, source: &ValueSource) -> Result<Option<ColumnValue<'a>>, EventError> {
        let text = match source {
            ValueSource::Column(column) => return self.column(column),
            ValueSource::Member(column, keys) => return self.member(column, keys),
            ValueSource::Schema => self.origin.table_of(self.fields.context)?.map(|(schema, _)| schema),
            ValueSource::Table => self.origin.table_of(self.fields.context)?.map(|(_, name)| name),
            ValueSource::CommitTime => headers::commit_time(self.commit_time).map(Cow::Owned),
        };
        Ok(text.map(|text| ColumnValue::of(ColumnType::Text, text)))
    }

    /// Returns a value in a column's JSON document. One that is missing, or is JSON's `null`, is NULL.
    fn member(&self, column: &str, keys: &[String]) -> Result<Option<ColumnValue<'a>>, EventError> {
        let document = if self.origin.is_message && Some(column) == self.origin.columns.headers.as_deref() {
            self.fields.headers.map(String::from_utf8_lossy)
        } else {
            self.column(column)?.map(|value| value.text)
        };
        // Some libraries write an empty text if there is no document.
        let Some(document) = document.filter(|text| !text.is_empty()) else { return Ok(None) };
        if let Some(size) = omitted::size(document.as_bytes()) {
            return Err(EventError::TooLarge(column.to_owned(), size));
        }
        let not_json = |_| EventError::NotJson(column.to_owned(), "a template reads one of its members");
        Ok(match json::find(&document, keys).map_err(not_json)? {
            None | Some("null") => None,
            Some(quoted) if quoted.starts_with('"') => {
                Some(ColumnValue::of(ColumnType::Text, serde_json::from_str::<String>(quoted).map_err(not_json)?))
            }
            Some(json) => Some(ColumnValue::of(ColumnType::Json, json.to_owned())),
        })
    }

    /// Returns the value of a column, or `None` for NULL.
    fn column(&self, column: &str) -> Result<Option<ColumnValue<'a>>, EventError> {
        let names = &self.origin.columns;
        let field = field(names, &self.fields, column);
        let (column_type, value) = match self.row {
            Some(row) => match row.columns.iter().position(|known| known.name == column) {
                Some(index) => (Some(row.columns[index].column_type), row.values.get(index).and_then(Option::as_deref)),
                None => (None, None),
            },
            None => self.stored(column, field.is_some())?,
        };
        let Some(bytes) = field.map_or(value, |field| *field) else { return Ok(None) };
        // An operator may have replaced the hexadecimal form of a `bytea` value by plain text.
        let decoded = if column_type == Some(ColumnType::Bytea) { decode_hex(bytes) } else { None };
        let text = match decoded {
            Some(decoded) => String::from_utf8(decoded).ok().map(Cow::Owned),
            None => std::str::from_utf8(bytes).ok().map(|text| {
                // The id field holds the event id, which may have a prefix. A template gets the row's own id.
                let row_id = (column == names.id).then(|| self.origin.ids.row_id(text)).flatten();
                Cow::Borrowed(row_id.unwrap_or(text))
            }),
        };
        let text = text.ok_or_else(|| EventError::NotUtf8(column.to_owned()))?;
        // PostgreSQL has validated the JSON of a row, but nobody has validated an edit.
        if self.row.is_none() && column_type == Some(ColumnType::Json) && !json::is_valid(bytes) {
            return Err(EventError::NotJson(column.to_owned(), "its type is json or jsonb"));
        }
        Ok(Some(ColumnValue { text, column_type, zone: names.time_zone.as_ref() }))
    }

    /// Reads the type and the value of a column from the event's context.
    #[cold]
    fn stored(&self, column: &str, is_field: bool) -> Result<(Option<ColumnType>, Option<&'a [u8]>), EventError> {
        let value = self.event.column(column).map(str::as_bytes);
        if self.origin.is_message {
            return Ok((Some(ColumnType::Text), value));
        }
        let stored_type = self.event.column(&format!("{column}{TYPE_SUFFIX}"));
        if value.is_none() && !is_field && stored_type != Some(NULL) {
            return Err(EventError::NotInDeadLetter(column.to_owned()));
        }
        Ok((stored_type.and_then(ColumnType::named), value))
    }
}
