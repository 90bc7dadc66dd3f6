//! Turns a row of the outbox table into an event.
//!
//! A [`RawEvent`] has the row's columns as unchecked bytes, which is also what a dead letter stores. Reading it
//! validates the columns, and gives an [`OutboxEvent`], or an [`EventError`] if the row can never be published. The
//! same pass notes whether all texts are *simple*: they can be sent in headers without encoding.

mod error;
mod mapping;
mod origin;
mod packed;
mod template_values;

use std::fmt;

use bytes::Bytes;
use waljet_event::{OrderingKey, headers};

pub use self::error::EventError;
pub(crate) use self::mapping::{Mapping, Writer};
pub(crate) use self::origin::{Context, EventOrigin, OriginIndex};
pub use self::packed::PackedRow;
pub(crate) use self::template_values::{TemplateInput, TemplateValues};
use crate::message::row_headers::{self, RowHeader};
use crate::{Columns, EventIds, IdDigest, OutboxEvent};

/// The mapped columns of one row, as the server sent them; a `bytea` payload is decoded. `None` means SQL NULL.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RawEvent<T = Bytes> {
    /// The event id: see [`EventIds`](crate::EventIds).
    pub id: Option<T>,
    /// The first half of the ordering key.
    pub aggregate_type: Option<T>,
    /// The second half of the ordering key.
    pub aggregate_id: Option<T>,
    /// What happened.
    pub event_type: Option<T>,
    /// The payload.
    pub payload: Option<T>,
    /// A JSON object.
    pub headers: Option<T>,
    /// The tenant.
    pub tenant_id: Option<T>,
    /// The version of the payload's schema.
    pub schema_version: Option<T>,
    /// Further information that its message needs, as a JSON object: `table` if there are several origins or a
    /// template names the table, and `columns`, an object of additional columns. `None` if there is none.
    pub context: Option<T>,
}

impl<T: AsRef<[u8]>> fmt::Debug for RawEvent<T> {
    /// Rows may contain confidential data, so debug output shows only their size.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawEvent").field("size", &self.size()).finish_non_exhaustive()
    }
}

impl<T> RawEvent<T> {
    /// Converts each column.
    pub fn map<U>(self, mut other: impl FnMut(T) -> U) -> RawEvent<U> {
        RawEvent {
            id: self.id.map(&mut other),
            aggregate_type: self.aggregate_type.map(&mut other),
            aggregate_id: self.aggregate_id.map(&mut other),
            event_type: self.event_type.map(&mut other),
            payload: self.payload.map(&mut other),
            headers: self.headers.map(&mut other),
            tenant_id: self.tenant_id.map(&mut other),
            schema_version: self.schema_version.map(&mut other),
            context: self.context.map(&mut other),
        }
    }
}

impl RawEvent {
    /// Returns the context of an event that has only this table.
    #[must_use]
    pub fn context_of(table: &str) -> Bytes {
        Context { table: Some(table.to_owned()), ..Context::default() }.to_json()
    }
}

impl<'a> RawEvent<&'a [u8]> {
    /// Reads the event, without its additional columns.
    ///
    /// # Errors
    ///
    /// The row can never be published; `names` are the names of its columns.
    pub fn read(&self, names: &Columns) -> Result<OutboxEvent<'a>, EventError> {
        self.read_texts(names, &EventIds::Plain).map(|(event, _)| event)
    }

    /// Reads the event like [`read`](Self::read), and returns whether all of its texts are [simple](headers::is_plain).
    /// This costs nothing more, because the texts are checked anyway.
    pub(crate) fn read_texts(&self, names: &Columns, ids: &EventIds) -> Result<(OutboxEvent<'a>, bool), EventError> {
        let mut simple = true;
        let id = required_text(self.id, &names.id, &mut simple)?;
        let is_id = |value: &str| value == id || ids.event_id(value) == id;
        let event = OutboxEvent {
            id,
            aggregate_type: match self.aggregate_type {
                Some([]) if names.has_whole_type() => "",
                value => required_text(value, &names.aggregate_type, &mut simple)?,
            },
            aggregate_id: required_text(self.aggregate_id, &names.aggregate_id, &mut simple)?,
            event_type: required_text(self.event_type, &names.event_type, &mut simple)?,
            payload: self.payload,
            row_headers: row_headers(self.headers, names.headers.as_deref().unwrap_or("headers"), is_id, &mut simple)?,
            tenant_id: optional_text(self.tenant_id, names.tenant_id.as_deref().unwrap_or("tenant_id"), &mut simple)?,
            schema_version: optional_text(
                self.schema_version,
                names.schema_version.as_deref().unwrap_or("schema_version"),
                &mut simple,
            )?,
            columns: Vec::new(),
        };
        Ok((event, simple))
    }
}

impl<T: AsRef<[u8]>> RawEvent<T> {
    /// Returns the same event, borrowed.
    #[must_use]
    pub(crate) fn as_slices(&self) -> RawEvent<&[u8]> {
        let Self { id, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id, schema_version, context } =
            self;
        let all = RawEvent {
            id: id.as_ref(),
            aggregate_type: aggregate_type.as_ref(),
            aggregate_id: aggregate_id.as_ref(),
            event_type: event_type.as_ref(),
            payload: payload.as_ref(),
            headers: headers.as_ref(),
            tenant_id: tenant_id.as_ref(),
            schema_version: schema_version.as_ref(),
            context: context.as_ref(),
        };
        all.map(AsRef::as_ref)
    }

    /// Returns the ordering key, if the row has one.
    #[must_use]
    pub fn key(&self) -> Option<OrderingKey> {
        let text = |value: &Option<T>| {
            let text = std::str::from_utf8(value.as_ref()?.as_ref()).ok()?;
            (!text.trim().is_empty()).then(|| text.to_owned())
        };
        let has_no_type = self.aggregate_type.as_ref().is_some_and(|value| value.as_ref().is_empty());
        let aggregate_type = if has_no_type { String::new() } else { text(&self.aggregate_type)? };
        Some(OrderingKey::of(&aggregate_type, &text(&self.aggregate_id)?).within(self.key_scope().as_deref()))
    }

    /// Returns the event's table, if the relay has several sources of events.
    #[must_use]
    pub fn table(&self) -> Option<String> {
        Context::parse(self.context.as_ref()?.as_ref())?.table.filter(|table| !table.starts_with("message:"))
    }

    /// Returns the table's part of the ordering key: see [`TableIdentity`](crate::TableIdentity).
    #[must_use]
    pub fn key_scope(&self) -> Option<String> {
        Context::parse(self.context.as_ref()?.as_ref())?.key_scope
    }

    /// Returns the digest of the event id, if the row has one.
    #[must_use]
    pub fn id_digest(&self) -> Option<IdDigest> {
        let id = std::str::from_utf8(self.id.as_ref()?.as_ref()).ok()?;
        (!id.trim().is_empty()).then(|| IdDigest::of(id))
    }

    /// Returns the size of all columns in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let Self { id, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id, schema_version, context } =
            self;
        [id, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id, schema_version, context]
            .into_iter()
            .flatten()
            .map(|column| column.as_ref().len())
            .sum()
    }
}

fn row_headers<'a>(
    json: Option<&'a [u8]>,
    name: &str,
    is_id: impl Fn(&str) -> bool,
    simple: &mut bool,
) -> Result<Vec<RowHeader<'a>>, EventError> {
    let Some(json) = json else { return Ok(Vec::new()) };
    row_headers::read_row_headers(json, is_id, simple).map_err(|error| EventError::Headers(name.to_owned(), error))
}

/// Returns a text that is allowed in a header. Sets `simple` to false if the text is not [simple](headers::is_plain).
fn text<'a>(bytes: &'a [u8], name: &str, simple: &mut bool) -> Result<&'a str, EventError> {
    let text = std::str::from_utf8(bytes).map_err(|_| EventError::NotUtf8(name.to_owned()))?;
    if headers::is_plain(text) {
        return Ok(text);
    }
    *simple = false;
    if row_headers::is_value(text) { Ok(text) } else { Err(EventError::ControlCharacter(name.to_owned())) }
}

#[inline(always)]
fn required_text<'a>(value: Option<&'a [u8]>, name: &str, simple: &mut bool) -> Result<&'a str, EventError> {
    // This runs four times for each event. Nearly every text is plain, and then passes all other checks.
    match value.map(std::str::from_utf8) {
        Some(Ok(text)) if headers::is_plain(text) => Ok(text),
        _ => required_text_slow_path(value, name, simple),
    }
}

#[cold]
fn required_text_slow_path<'a>(value: Option<&'a [u8]>, name: &str, simple: &mut bool) -> Result<&'a str, EventError> {
    let empty = || EventError::Empty(name.to_owned());
    let bytes = value.filter(|bytes| !bytes.iter().all(u8::is_ascii_whitespace)).ok_or_else(empty)?;
    let text = text(bytes, name, simple)?;
    // A text of only no-break spaces looks empty to people.
    if !*simple && text.chars().all(char::is_whitespace) { Err(empty()) } else { Ok(text) }
}

fn optional_text<'a>(value: Option<&'a [u8]>, name: &str, simple: &mut bool) -> Result<Option<&'a str>, EventError> {
    value.map(|bytes| text(bytes, name, simple)).transpose()
}
