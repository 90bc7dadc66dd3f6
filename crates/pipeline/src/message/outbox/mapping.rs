//! Maps the columns of an outbox table to the fields of an event. A `Mapping` is built once for each table layout, by
//! column name, and then extracts the fields from each row.
//!
//! A column can be used in three ways, and in several of them at once:
//!
//! - A *field* is a fixed part of an event, such as its id, type or payload. `[outbox.columns]` names its column.
//! - A *further* column is an additional one that a subject or a header uses as plain text. Its value goes into the
//!   event's *context*, a JSON object that a dead letter keeps. If there are several origins, the context also names
//!   the event's origin.
//! - A *template column* is one that a body or header template uses. Its SQL type is recorded along with its value.
//!
//! The *origin* ([`EventOrigin`]) is the outbox table as it is configured, with the column names to look for. The
//! *layout* ([`TableLayout`]) has the columns that the rows really have. The two can differ, because the rows may have
//! been written before the table was altered.

use std::borrow::Cow;
use std::sync::Arc;

use waljet_event::{Timestamp, headers};
use waljet_pgoutput::{ColumnValue, Oid, Tuple, Xid};

use super::packed::{RowAge, shared};
use super::template_values::{TemplateColumn, TemplateValues};
use super::{EventError, EventOrigin, PackedRow, RawEvent};
use crate::message::binary::{self, decode_hex};
use crate::message::column_template::ColumnType;
use crate::message::omitted;
use crate::message::options::constant;
use crate::{Columns, TableLayout, TimeZone};

/// `bytea` in `pg_type`.
const BYTEA: Oid = Oid(17);

/// `character(n)` in `pg_type`.
const BPCHAR: Oid = Oid(1042);

/// An event without a key gets this prefix and its id as its key.
const GENERATED_KEY_PREFIX: &[u8] = b"waljet:event:";

/// A row may be due this long after its commit, because the service's clock may be ahead of the database's.
const DUE_TOLERANCE_MICROS: i64 = 60_000_000;

/// The source of one field of an event.
#[derive(Clone, Debug)]
enum FieldSource {
    /// A column, with its index and type.
    Column(usize, Oid),
    /// A configured value, the same for all rows.
    Constant(String),
}

/// The columns of one table that the fields of an event come from.
#[derive(Clone, Debug)]
pub(crate) struct Mapping {
    names: Arc<Columns>,
    id: FieldSource,
    aggregate_type: FieldSource,
    aggregate_id: FieldSource,
    event_type: FieldSource,
    payload: FieldSource,
    headers: Option<FieldSource>,
    tenant_id: Option<FieldSource>,
    schema_version: Option<FieldSource>,
    /// The additional columns that subjects and headers use, by name.
    further: Vec<(String, FieldSource)>,
    /// The columns that templates use. Those that are fields of the event come last.
    template_columns: Arc<[TemplateColumn]>,
    /// The sources of the template columns that are not fields; `None` for one that the rows lack.
    template_sources: Vec<Option<FieldSource>>,
    /// The column with the transaction that wrote the row.
    xid: Option<usize>,
    created_at: Option<usize>,
    not_before: Option<usize>,
}

/// Which transaction wrote a row that was inserted into a partitioned table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    /// The transaction that inserts it.
    Itself,
    /// Another one, according to the row: it was moved, copied or restored.
    Another,
    /// Unknown: the row does not contain this.
    Unknown,
}

/// Looks up configured column names in the layout that a table had when its rows were written. A column may have been
/// renamed since.
struct ColumnFinder<'a> {
    origin: &'a EventOrigin,
    layout: &'a TableLayout,
}

impl ColumnFinder<'_> {
    /// Returns the configured earlier names of a column. An empty name means that older rows lack the column.
    fn earlier_names(&self, name: &str) -> Vec<&String> {
        self.origin.columns.earlier.iter().filter(|(now, _)| now == name).map(|(_, earlier)| earlier).collect()
    }

    /// Returns the index of a column. Tries the name that the rows have, then the configured earlier names, and then
    /// the name that the column has now.
    fn index(&self, name: &str) -> Option<usize> {
        let columns = &self.layout.columns;
        let by_written_name = |name: &str| columns.iter().position(|column| column.name == name);
        by_written_name(name)
            .or_else(|| self.earlier_names(name).into_iter().find_map(|earlier| by_written_name(earlier)))
            .or_else(|| columns.iter().position(|column| column.now.as_deref() == Some(name)))
    }

    fn column(&self, name: &str) -> Option<FieldSource> {
        self.index(name).map(|index| FieldSource::Column(index, self.layout.columns[index].type_oid))
    }

    fn constant_or_column(&self, name: &str) -> Option<FieldSource> {
        match constant(name) {
            Some(value) => Some(FieldSource::Constant(value.to_owned())),
            None => self.column(name),
        }
    }

    /// Returns whether the rows lack this column of the table, but may have it under a name that is not configured.
    ///
    /// `layout.unclear` lists the table's current columns that the rows lack, where the rows have an unidentified
    /// column of the same type. Treating such a column as NULL could silently drop its values, so callers report an
    /// error. A configured earlier name settles the question.
    fn may_be_renamed(&self, name: &str) -> bool {
        self.layout.unclear.iter().any(|unclear| unclear == name) && self.earlier_names(name).is_empty()
    }

    /// Finds the source of a field that every event needs. `key` is the field's key in `[outbox.columns]`.
    fn required(&self, key: &'static str, name: &str) -> Result<FieldSource, EventError> {
        self.constant_or_column(name).ok_or_else(|| self.missing(Some(key), name))
    }

    /// Finds the source of a field that the table may lack.
    fn optional(&self, key: &'static str, name: Option<&str>) -> Result<Option<FieldSource>, EventError> {
        let Some(name) = name else { return Ok(None) };
        match self.constant_or_column(name) {
            None if self.may_be_renamed(name) => Err(self.missing(Some(key), name)),
            found => Ok(found),
        }
    }

    /// Finds the additional columns that subjects and headers use. Those that the table lacks are skipped.
    fn further(&self) -> Result<Vec<(String, FieldSource)>, EventError> {
        let mut found = Vec::new();
        for name in &self.origin.columns.further {
            match self.column(name) {
                Some(source) => found.push((name.clone(), source)),
                None if self.may_be_renamed(name) => return Err(self.missing(None, name)),
                None => {}
            }
        }
        Ok(found)
    }

    fn missing(&self, key: Option<&'static str>, name: &str) -> EventError {
        let table = self.origin.name.clone();
        EventError::NoColumn { table, column: name.to_owned(), key, found: column_names(self.layout) }
    }
}

impl Mapping {
    /// Finds the mapped columns by their names: those at the time when the rows were written, or the current ones.
    /// Optional columns that the table lacks are skipped.
    ///
    /// # Errors
    ///
    /// [`EventError::NoColumn`] for the first missing column that is required, or that may exist under an unknown name.
    pub(crate) fn new(origin: &EventOrigin, layout: &TableLayout) -> Result<Self, EventError> {
        let names = &origin.columns;
        let finder = ColumnFinder { origin, layout };
        let (mut template_columns, mut template_sources) = (Vec::new(), Vec::new());
        // Find the type and the source of each template column. One that is also a field needs no source, because
        // templates read its value from the event. The fields come last, so that `template_sources[i]` belongs to
        // `template_columns[i]`.
        let (field_names, other_names): (Vec<_>, Vec<_>) =
            names.template_columns().partition(|name| names.is_field(name));
        for name in other_names.into_iter().chain(field_names) {
            let source = finder.column(name);
            let is_field = names.is_field(name);
            // The rows may lack a template column if it is optional (not in `in_templates`), or if the configuration
            // says that it was added after they were written.
            let was_added_later = finder.earlier_names(name).iter().any(|earlier| earlier.is_empty());
            let is_required = names.in_templates.contains(name) && !was_added_later;
            let column_type = match source {
                // Do not decode a `bytea` field again: the payload is decoded already, and other fields stay in hex.
                Some(FieldSource::Column(_, BYTEA)) if is_field => ColumnType::Text,
                Some(FieldSource::Column(_, type_oid)) => ColumnType::of(type_oid),
                // A missing field is not reported here, but below, where the error can name its configuration key.
                _ if !is_field && (is_required || finder.may_be_renamed(name)) => {
                    return Err(finder.missing(None, name));
                }
                // The rows lack the column, so there is no type to look up.
                _ => ColumnType::Text,
            };
            template_columns.push(TemplateColumn { name: name.clone(), column_type, is_field });
            if !is_field {
                template_sources.push(source);
            }
        }
        Ok(Self {
            template_columns: template_columns.into(),
            template_sources,
            id: finder.required("id", &names.id)?,
            aggregate_type: finder.required("aggregate_type", &names.aggregate_type)?,
            aggregate_id: finder.required("aggregate_id", &names.aggregate_id)?,
            event_type: finder.required("event_type", &names.event_type)?,
            payload: finder.required("payload", &names.payload)?,
            headers: finder.optional("headers", names.headers.as_deref())?,
            tenant_id: finder.optional("tenant_id", names.tenant_id.as_deref())?,
            schema_version: finder.optional("schema_version", names.schema_version.as_deref())?,
            further: finder.further()?,
            xid: names.xid.as_deref().and_then(|name| finder.index(name)),
            created_at: names.created_at.as_deref().and_then(|name| finder.index(name)),
            not_before: names.not_before.as_deref().and_then(|name| finder.index(name)),
            names: Arc::clone(names),
        })
    }

    /// Returns what is known of a row that lacks a mapped column. With its id, the relay can skip the event if it was
    /// already published from the table.
    #[cold]
    pub(crate) fn incomplete(origin: &EventOrigin, id_column: Option<usize>, row: &Tuple) -> PackedRow {
        let id = id_column.and_then(|index| row.get(index)?.as_text()).map(|id| origin.ids.of_row(id.into()));
        PackedRow::new(
            row.data(),
            RawEvent { id, context: origin.context.as_deref().map(Cow::Borrowed), ..RawEvent::default() },
        )
    }

    pub(crate) fn has_tenant(&self) -> bool {
        self.tenant_id.is_some()
    }

    /// Returns when and by which transaction a row was written. `None` unless it has a timestamp with a time zone.
    #[cold]
    pub(crate) fn age(&self, row: &Tuple) -> Option<Box<RowAge>> {
        let text = |index: Option<usize>| std::str::from_utf8(row.get(index?)?.as_text()?).ok();
        let time = headers::commit_time(headers::parse_commit_time(text(self.created_at)?)?)?;
        let xid = text(self.xid).filter(|xid| xid.parse::<u64>().is_ok()).map(str::to_owned);
        Some(Box::new(RowAge { time, xid }))
    }

    /// Returns an error if a row must not be published yet, because it is due well after its commit.
    #[inline]
    pub(crate) fn check_due(&self, row: &Tuple, commit_time: Timestamp) -> Option<EventError> {
        let text = String::from_utf8_lossy(row.get(self.not_before?)?.as_text()?);
        // The relay starts without a configured zone only if the column needs none, or the database is in UTC.
        let is_later = match self.names.time_zone.clone().unwrap_or(TimeZone::UTC).instant(&text) {
            Some(due) => due.0 > commit_time.0.saturating_add(DUE_TOLERANCE_MICROS),
            // Only times at either end of the calendar cannot be parsed, such as `infinity` or the last day of 9999.
            None => !text.starts_with('-') && !text.ends_with("BC"),
        };
        self.names.not_before.as_ref().filter(|_| is_later).map(|name| EventError::DueLater(name.clone()))
    }

    /// Returns whether a row has the same id as the `removed` one. PostgreSQL sends only the replica identity of a
    /// deleted row, so the result is `None` if the id is not a part of that.
    pub(crate) fn has_id_of(&self, row: &Tuple, removed: &Tuple) -> Option<bool> {
        let FieldSource::Column(index, _) = self.id else { return None };
        let id = removed.get(index)?.as_bytes()?;
        Some(row.get(index).and_then(ColumnValue::as_bytes) == Some(id))
    }

    /// Returns who wrote a row that the transaction `xid` inserts.
    pub(crate) fn writer(&self, row: &Tuple, xid: Xid) -> Writer {
        let text = self.xid.and_then(|index| row.get(index)?.as_text());
        match text.and_then(|text| std::str::from_utf8(text).ok()?.parse::<u64>().ok()) {
            // Compare only the low 32 bits: the column is an `xid8`, but the replication stream has no epoch.
            Some(own) if own & u64::from(u32::MAX) == u64::from(xid.0) => Writer::Itself,
            Some(_) => Writer::Another,
            None => Writer::Unknown,
        }
    }

    /// Reads the mapped columns of a row, and returns what is wrong with them, if anything.
    pub(crate) fn pack<'a>(&'a self, origin: &EventOrigin, row: &'a Tuple) -> (PackedRow, Option<EventError>) {
        let mut first_error = None;
        let names = &self.names;
        let mut event = RawEvent {
            id: self.field(row, &self.id, &names.id, &mut first_error).map(|id| origin.ids.of_row(id)),
            aggregate_type: self.field(row, &self.aggregate_type, &names.aggregate_type, &mut first_error),
            aggregate_id: self.field(row, &self.aggregate_id, &names.aggregate_id, &mut first_error),
            event_type: self.field(row, &self.event_type, &names.event_type, &mut first_error),
            payload: self.field(row, &self.payload, &names.payload, &mut first_error),
            headers: self.optional(row, self.headers.as_ref(), names.headers.as_deref(), &mut first_error),
            tenant_id: self.optional(row, self.tenant_id.as_ref(), names.tenant_id.as_deref(), &mut first_error),
            schema_version: self.optional(
                row,
                self.schema_version.as_ref(),
                names.schema_version.as_deref(),
                &mut first_error,
            ),
            context: None,
        };
        if names.allows_null_key {
            event.aggregate_id = key_or_generated(event.aggregate_id, event.id.as_deref());
        }
        if let Some(FieldSource::Column(_, BYTEA)) = self.headers {
            event.headers = event.headers.map(text_in_bytea);
        }
        let (mut further, mut invalid) = (Vec::new(), None);
        for (name, source) in &self.further {
            let Some(value) = self.field(row, source, name, &mut first_error) else { continue };
            match std::str::from_utf8(&value) {
                Ok(text) => further.push((name.clone(), text.to_owned())),
                Err(_) => drop(invalid.get_or_insert_with(|| EventError::NotUtf8(name.clone()))),
            }
        }
        first_error = first_error.or(invalid);
        let context = origin.context_with(further);
        event.context = context.as_deref().map(Cow::Borrowed);
        // PostgreSQL sends a `bytea` in text format as hexadecimal digits.
        if let FieldSource::Column(index, BYTEA) = self.payload
            && matches!(row.get(index), Some(ColumnValue::Text(_)))
            && let Some(text) = &event.payload
            && !text.starts_with(omitted::PREFIX.as_bytes())
        {
            match decode_hex(text) {
                Some(bytes) => event.payload = Some(bytes.into()),
                None => drop(first_error.get_or_insert_with(|| EventError::NotHex(names.payload.clone()))),
            }
        }
        let mut packed = PackedRow::new(row.data(), event);
        if !self.template_columns.is_empty() {
            packed.template_values = Some(Box::new(self.template_values(row, &mut first_error)));
        }
        (packed, first_error)
    }

    /// Reads the template columns that are not fields of the event.
    fn template_values(&self, row: &Tuple, first_error: &mut Option<EventError>) -> TemplateValues {
        let read = |(source, column): (&Option<FieldSource>, &TemplateColumn)| {
            self.field(row, source.as_ref()?, &column.name, first_error).map(|value| shared(row.data(), value))
        };
        let values = self.template_sources.iter().zip(&*self.template_columns).map(read).collect();
        TemplateValues { columns: Arc::clone(&self.template_columns), values }
    }

    /// Returns the value of a field. `first_error` keeps the first error of the row. It is inlined, because a call
    /// would cost more than the common cases.
    #[inline(always)]
    fn field<'a>(
        &self,
        row: &'a Tuple,
        source: &'a FieldSource,
        name: &str,
        first_error: &mut Option<EventError>,
    ) -> Option<Cow<'a, [u8]>> {
        match source {
            FieldSource::Constant(value) => Some(Cow::Borrowed(value.as_bytes())),
            FieldSource::Column(index, type_oid) => match row.get(*index) {
                Some(ColumnValue::Text(bytes)) if *type_oid != BPCHAR && omitted::size(bytes).is_none() => {
                    Some(Cow::Borrowed(bytes))
                }
                Some(ColumnValue::Null) => None,
                found => self.converted(found, *type_oid, name, first_error),
            },
        }
    }

    /// Returns the value of an optional field, whose column the table may lack.
    #[inline(always)]
    fn optional<'a>(
        &self,
        row: &'a Tuple,
        source: Option<&'a FieldSource>,
        name: Option<&str>,
        first_error: &mut Option<EventError>,
    ) -> Option<Cow<'a, [u8]>> {
        match source? {
            FieldSource::Constant(value) => Some(Cow::Borrowed(value.as_bytes())),
            column @ FieldSource::Column(..) => self.field(row, column, name?, first_error),
        }
    }

    /// The slow path of `field`: converts a binary value, trims a `character(n)`, or records why there is no value.
    #[cold]
    fn converted<'a>(
        &self,
        found: Option<ColumnValue<'a>>,
        type_oid: Oid,
        name: &str,
        first_error: &mut Option<EventError>,
    ) -> Option<Cow<'a, [u8]>> {
        let value = value(found, type_oid, name).unwrap_or_else(|error| {
            first_error.get_or_insert(error);
            None
        });
        // An omitted payload is reported later, because a rule may drop its event.
        if let Some(size) = value.as_deref().and_then(omitted::size).filter(|_| name != self.names.payload) {
            first_error.get_or_insert_with(|| EventError::TooLarge(name.to_owned(), size));
        }
        if type_oid == BPCHAR && name != self.names.payload { value.map(unpadded) } else { value }
    }
}

/// Returns the row's ordering key, or a unique one if it has none. Some languages store an empty text for a missing
/// key.
fn key_or_generated<'a>(key: Option<Cow<'a, [u8]>>, id: Option<&[u8]>) -> Option<Cow<'a, [u8]>> {
    match key.filter(|key| !key.trim_ascii().is_empty()) {
        // A service may copy a generated key from an event that it received. The new event must not share that key.
        Some(key) if key.starts_with(b"waljet:") => Some([b"waljet:key:", &*key].concat().into()),
        Some(key) => Some(key),
        None => Some([GENERATED_KEY_PREFIX, id?].concat().into()),
    }
}

/// Decodes a `bytea` value if it contains valid text. Other bytes keep their hexadecimal form, which a dead letter can
/// store and show.
fn text_in_bytea(value: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    let is_text = |bytes: &Vec<u8>| !bytes.contains(&0) && std::str::from_utf8(bytes).is_ok();
    decode_hex(&value).filter(is_text).map_or(value, Cow::Owned)
}

fn column_names(layout: &TableLayout) -> String {
    let names: Vec<_> = layout.columns.iter().map(|column| column.name.as_str()).collect();
    names.join(", ")
}

/// Returns the text of a column, or the bytes of a `bytea` that came in binary form; `None` for NULL.
#[inline]
fn value<'a>(found: Option<ColumnValue<'a>>, type_oid: Oid, name: &str) -> Result<Option<Cow<'a, [u8]>>, EventError> {
    match found {
        Some(ColumnValue::Text(bytes)) => Ok(Some(bytes.into())),
        Some(ColumnValue::Null) => Ok(None),
        Some(ColumnValue::UnchangedToast) => Err(EventError::UnchangedToast(name.to_owned())),
        None => Err(EventError::Missing(name.to_owned())),
        Some(ColumnValue::Binary(bytes)) if type_oid == BYTEA => Ok(Some(bytes.into())),
        Some(ColumnValue::Binary(bytes)) => match binary::text(type_oid, bytes) {
            Some(text) => Ok(Some(text)),
            None => Err(EventError::Binary(name.to_owned())),
        },
    }
}

/// Removes the trailing blanks of a `character(n)` value. They have no meaning, and a cast to `text` removes them, too.
fn unpadded(text: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    let len = text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
    match text {
        Cow::Borrowed(text) => Cow::Borrowed(&text[..len]),
        Cow::Owned(mut text) => {
            text.truncate(len);
            Cow::Owned(text)
        }
    }
}

#[cfg(test)]
mod tests;
