//! Renders a message body or a header value from a parsed template, such as `{"total": "{column.total}"}`, and the
//! values of one row.
//!
//! The values arrive in PostgreSQL's text format. In a JSON template, a placeholder that fills a whole string becomes a
//! JSON value of the column's type, unless its `:text` or `:json` suffix says otherwise.

use std::borrow::Cow;

use bytes::Bytes;
use waljet_pgoutput::Oid;

use super::{ColumnTemplate, Format, HeaderTemplate, Placeholder, Segment, TemplatePart};
use crate::message::placeholder::Lookup;
use crate::message::{json, row_headers};
use crate::{EventError, TimeZone};

/// The classes of PostgreSQL types that templates tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ColumnType {
    Text,
    Number,
    Boolean,
    /// `json` or `jsonb`, whose values are known to be valid JSON.
    Json,
    Timestamp,
    /// `bytea`, whose values are kept in hexadecimal form, and decoded for rendering.
    Bytea,
}

impl ColumnType {
    /// Classifies a type by its `pg_type.oid`.
    pub(crate) fn of(type_oid: Oid) -> Self {
        match type_oid.0 {
            16 => Self::Boolean,
            17 => Self::Bytea,
            // int8, int2, int4, float4, float8, numeric
            20 | 21 | 23 | 700 | 701 | 1700 => Self::Number,
            // json, jsonb
            114 | 3802 => Self::Json,
            // timestamp, timestamptz
            1114 | 1184 => Self::Timestamp,
            _ => Self::Text,
        }
    }

    /// Returns the name under which dead letters store the type.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Number => "number",
            Self::Boolean => "boolean",
            Self::Json => "json",
            Self::Timestamp => "timestamp",
            Self::Bytea => "bytea",
        }
    }

    /// The inverse of [`name`](Self::name).
    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::Text, Self::Number, Self::Boolean, Self::Json, Self::Timestamp, Self::Bytea]
            .into_iter()
            .find(|known| known.name() == name)
    }
}

/// A value that is not NULL, in PostgreSQL's text format. A `bytea` value is decoded.
#[derive(Debug)]
pub(crate) struct ColumnValue<'a> {
    pub(crate) text: Cow<'a, str>,
    /// `None` in a dead letter that was stored before a template used the column.
    pub(crate) column_type: Option<ColumnType>,
    /// The configured zone of a `timestamp`.
    pub(crate) zone: Option<&'a TimeZone>,
}

impl<'a> ColumnValue<'a> {
    pub(crate) fn of(column_type: ColumnType, text: impl Into<Cow<'a, str>>) -> Self {
        Self { text: text.into(), column_type: Some(column_type), zone: None }
    }
}

impl ColumnTemplate {
    /// Renders a message body. `capacity` is an estimate of its size.
    pub(crate) fn body(&self, lookup: Lookup<'_, '_>, capacity: usize) -> Result<Bytes, EventError> {
        let mut body = Vec::with_capacity(capacity);
        self.render(lookup, &mut body)?;
        // Shrink the buffer: the limit of unacknowledged bytes counts only a body's length, not its capacity.
        Ok(body.into_boxed_slice().into())
    }

    fn render(&self, lookup: Lookup<'_, '_>, out: &mut Vec<u8>) -> Result<(), EventError> {
        for part in &self.parts {
            match part {
                TemplatePart::Literal(literal) => out.extend_from_slice(literal.as_bytes()),
                TemplatePart::Value(placeholder) => match lookup(&placeholder.source)? {
                    Some(value) => placeholder.write_value(value, out)?,
                    None => out.extend_from_slice(b"null"),
                },
                TemplatePart::String(segments) => match concatenate(segments, lookup)? {
                    Some(text) => write_string(&text, out),
                    None => out.extend_from_slice(b"null"),
                },
                TemplatePart::Text(segments) => {
                    out.extend(concatenate(segments, lookup)?.unwrap_or_default().into_bytes());
                }
            }
        }
        Ok(())
    }
}

impl HeaderTemplate {
    /// Renders the header's value. Returns `None` if one of its columns is NULL.
    pub(crate) fn render(&self, lookup: Lookup<'_, '_>) -> Result<Option<String>, EventError> {
        let is_text = self.is_text();
        // A NULL in any column omits the header, so report a control character only after all columns are checked.
        let mut column_with_control_character = None;
        for source in self.value.sources() {
            let Some(value) = lookup(source)? else { return Ok(None) };
            if is_text && !row_headers::is_value(&value.text) {
                column_with_control_character.get_or_insert(source);
            }
        }
        if let Some(source) = column_with_control_character {
            return Err(EventError::ControlCharacter(source.shown()));
        }
        let mut out = Vec::with_capacity(64);
        self.value.render(lookup, &mut out)?;
        // Only strings were written.
        let text = String::from_utf8(out).unwrap_or_default();
        Ok(Some(if is_text { text } else { single_ascii_line(text) }))
    }
}

impl Placeholder {
    /// Writes a value as JSON: unquoted if its format or type makes it a JSON value itself, and otherwise as a string.
    fn write_value(&self, value: ColumnValue<'_>, out: &mut Vec<u8>) -> Result<(), EventError> {
        let (column_type, text) = (value.column_type, self.text(value)?);
        let is_json = match (self.format, column_type) {
            (Format::Json, _) | (Format::Typed, Some(ColumnType::Json)) => true,
            (Format::Text, _) | (Format::Typed, Some(ColumnType::Text | ColumnType::Timestamp | ColumnType::Bytea)) => {
                false
            }
            (Format::Typed, Some(ColumnType::Boolean)) => matches!(&*text, "true" | "false"),
            // JSON has no NaN or Infinity, so they become strings, as in `to_jsonb`.
            (Format::Typed, Some(ColumnType::Number)) => {
                text.ends_with(|last: char| last.is_ascii_digit()) && json::is_valid(text.as_bytes())
            }
            (Format::Typed, None) => return Err(EventError::NotInDeadLetter(self.source.shown())),
        };
        if is_json {
            out.extend_from_slice(text.as_bytes());
        } else {
            write_string(&text, out);
        }
        Ok(())
    }

    /// Returns the unescaped text that replaces the placeholder.
    fn text<'a>(&self, ColumnValue { text, column_type, zone }: ColumnValue<'a>) -> Result<Cow<'a, str>, EventError> {
        let text = match (self.format, column_type, &*text) {
            (Format::Text, ..) | (_, Some(ColumnType::Json), _) => return Ok(text),
            (_, Some(ColumnType::Boolean), "t") => "true".into(),
            (_, Some(ColumnType::Boolean), "f") => "false".into(),
            (_, Some(ColumnType::Timestamp), _) => rfc3339(&text, zone).map_or(text, Cow::Owned),
            _ => text,
        };
        if self.format == Format::Json && !json::is_valid(text.as_bytes()) {
            return Err(EventError::NotJson(self.source.shown(), "a template embeds it with :json"));
        }
        Ok(text)
    }
}

/// Joins constants and columns. As with `||` in SQL, the result is NULL if a column is.
fn concatenate(segments: &[Segment], lookup: Lookup<'_, '_>) -> Result<Option<String>, EventError> {
    let mut text = String::with_capacity(64);
    for segment in segments {
        match segment {
            Segment::Literal(literal) => text.push_str(literal),
            Segment::Placeholder(placeholder) => match lookup(&placeholder.source)? {
                Some(value) => text.push_str(&placeholder.text(value)?),
                None => return Ok(None),
            },
        }
    }
    Ok(Some(text))
}

fn write_string(text: &str, out: &mut Vec<u8>) {
    // Writing a string to a Vec cannot fail.
    let _ = serde_json::to_writer(out, text);
}

/// Converts a timestamp such as `2026-11-18 11:06:40.12+00`. Every session sets `DateStyle` to ISO and `TimeZone` to
/// GMT, and a timestamp without a time zone is in `zone`, or else in UTC.
///
/// Returns `None` for what RFC 3339 cannot express: infinity, and years before 1 or after 9999.
fn rfc3339(timestamp: &str, zone: Option<&TimeZone>) -> Option<String> {
    if let Some(zone) = zone.filter(|zone| **zone != TimeZone::UTC) {
        let padded = waljet_event::headers::commit_time(zone.instant(timestamp)?)?;
        // As PostgreSQL does, leave out the zeros at the end of the fraction.
        return Some([padded.strip_suffix('Z')?.trim_end_matches('0').trim_end_matches('.'), "Z"].concat());
    }
    let (date, time) = timestamp.strip_suffix("+00").unwrap_or(timestamp).split_once(' ')?;
    let is_time = time.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b':' | b'.'));
    (date.len() == "2026-11-18".len() && is_time).then(|| [date, "T", time, "Z"].concat())
}

/// Rewrites JSON in printable ASCII. Otherwise the header would be sent as an RFC 2047 word, which is not JSON.
fn single_ascii_line(json: String) -> String {
    if waljet_event::headers::is_plain(&json) {
        return json;
    }
    // In valid JSON, line breaks and tabs occur only between tokens, so a blank can replace them. `=?` looks like the
    // start of an encoded word, and would get the header encoded.
    let line = json.trim_ascii().replace(['\n', '\r', '\t'], " ").replace("=?", "=\\u003f").replace('\x7f', "\\u007f");
    waljet_event::ascii_json(&line).into_owned()
}
