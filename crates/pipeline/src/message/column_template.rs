//! Templates that build a message body or a header value from constants and placeholders.
//!
//! A template is parsed once into literal text and placeholders. Rendering concatenates them, so no JSON tree is built
//! for an event, and the bytes of an embedded payload do not change.

mod render;
#[cfg(test)]
mod tests;

use std::mem::take;

pub(crate) use self::render::{ColumnType, ColumnValue};
use crate::message::json;
use crate::message::placeholder::ValueSource;
use crate::message::row_headers::{self, HeaderError};

/// The maximum length of a template, in bytes.
const MAX_LENGTH: usize = 64 * 1024;

/// The maximum nesting of a JSON template. The default limit of some JSON parsers is 64, and the payload adds to it.
const MAX_DEPTH: usize = 32;

/// A JSON document or a text with placeholders such as `{column.id}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnTemplate {
    parts: Vec<TemplatePart>,
    /// The JSON path of each string that contains `{commit_time}`. The path of a text template is empty.
    pub(super) time_paths: Vec<Vec<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum TemplatePart {
    /// JSON syntax and constants, which are copied unchanged.
    Literal(String),
    /// A JSON string that is exactly one placeholder, and becomes a JSON value of any type.
    Value(Placeholder),
    /// Any other JSON string with braces.
    String(Vec<Segment>),
    /// The whole of a text template.
    Text(Vec<Segment>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Literal(String),
    Placeholder(Placeholder),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Placeholder {
    source: ValueSource,
    format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// The column's type decides.
    Typed,
    /// `:text`: a string with PostgreSQL's text for the value.
    Text,
    /// `:json`: the value is a JSON document.
    Json,
}

/// A header whose value comes from a template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderTemplate {
    /// The header's name.
    pub name: String,
    /// The template for its value.
    pub value: ColumnTemplate,
}

/// Why a body or header template is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ColumnTemplateError {
    /// The template exceeds the size limit.
    #[error("the template is longer than {MAX_LENGTH} bytes")]
    TooLong,
    /// The template exceeds the nesting limit.
    #[error("the template has more than {MAX_DEPTH} levels of objects and arrays")]
    TooDeep,
    /// The template is not a JSON document.
    #[error("the template is not valid JSON ({0}); placeholders go inside strings, as in \"{{column.id}}\"")]
    NotJson(String),
    /// A brace has no partner.
    #[error("a brace in a string is not part of a placeholder; write {{{{ or }}}} for a literal brace")]
    Brace,
    /// The text between two braces is not a placeholder.
    #[error(
        "expected {{column.NAME}} or {{json.COLUMN.KEY}}, optionally with :text or :json, or {{schema}}, {{table}} or \
         {{commit_time}}, found {{{0}}}"
    )]
    Placeholder(String),
    /// The name of an object member has a placeholder.
    #[error("member names are constants, but {0} has a placeholder")]
    MemberName(String),
    /// A header template has no name.
    #[error("there is no colon after the header's name")]
    NoName,
    /// The header's name or its constant text is not allowed.
    #[error(transparent)]
    Header(#[from] HeaderError),
}

impl ColumnTemplate {
    /// Parses a JSON template. Line breaks and their indentation are dropped, and other white space is kept.
    ///
    /// # Errors
    ///
    /// The template is not JSON, has an invalid placeholder, or exceeds a limit.
    pub fn json(source: &str) -> Result<Self, ColumnTemplateError> {
        check_length(source)?;
        let not_json = |error: serde_json::Error| ColumnTemplateError::NotJson(error.to_string());
        serde_json::from_str::<serde::de::IgnoredAny>(source).map_err(not_json)?;
        let (mut parts, mut literal, mut depth, mut rest) = (Vec::new(), String::new(), 0, source.trim());
        // Each iteration copies the JSON syntax up to the next string, and then examines that string.
        loop {
            let (syntax, tail) = rest.split_at(rest.find('"').unwrap_or(rest.len()));
            for byte in syntax.bytes() {
                depth += usize::from(matches!(byte, b'{' | b'['));
                depth -= usize::from(matches!(byte, b'}' | b']'));
                if depth > MAX_DEPTH {
                    return Err(ColumnTemplateError::TooDeep);
                }
            }
            if syntax.contains(['\n', '\r']) {
                literal.extend(syntax.split(['\n', '\r']).map(str::trim));
            } else {
                literal.push_str(syntax);
            }
            let mut strings = serde_json::Deserializer::from_str(tail).into_iter::<String>();
            let Some(string) = strings.next().transpose().map_err(not_json)? else { break };
            let quoted;
            (quoted, rest) = tail.split_at(strings.byte_offset());
            let is_member_name = rest.trim_start().starts_with(':');
            if is_member_name && string.contains("{column.") {
                return Err(ColumnTemplateError::MemberName(quoted.to_owned()));
            }
            if is_member_name || !string.contains(['{', '}']) {
                literal.push_str(quoted);
                continue;
            }
            let segments = segments(&string)?;
            parts.push(TemplatePart::Literal(take(&mut literal)));
            parts.push(match segments.as_slice() {
                [Segment::Placeholder(placeholder)] => TemplatePart::Value(placeholder.clone()),
                _ => TemplatePart::String(segments),
            });
        }
        parts.push(TemplatePart::Literal(literal));
        Ok(Self { parts, time_paths: time_paths(source).map_err(not_json)? })
    }

    /// Returns the columns that the placeholders read.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.sources().filter_map(ValueSource::column)
    }

    /// Returns the columns of the `{column.NAME}` placeholders.
    pub fn whole_columns(&self) -> impl Iterator<Item = &str> {
        self.sources().filter(|source| matches!(source, ValueSource::Column(_))).filter_map(ValueSource::column)
    }

    pub(crate) fn sources(&self) -> impl Iterator<Item = &ValueSource> {
        self.parts.iter().flat_map(|part| {
            let (value, segments) = match part {
                TemplatePart::Literal(_) => (None, &[][..]),
                TemplatePart::Value(placeholder) => (Some(placeholder), &[][..]),
                TemplatePart::String(segments) | TemplatePart::Text(segments) => (None, segments.as_slice()),
            };
            let within = segments.iter().filter_map(|segment| match segment {
                Segment::Literal(_) => None,
                Segment::Placeholder(placeholder) => Some(placeholder),
            });
            value.into_iter().chain(within).map(|placeholder| &placeholder.source)
        })
    }
}

impl HeaderTemplate {
    /// Parses `Name: text template`.
    ///
    /// # Errors
    ///
    /// The name is invalid or reserved, or the template is invalid.
    pub fn text(line: &str) -> Result<Self, ColumnTemplateError> {
        let (name, source) = split_header(line)?;
        check_length(source)?;
        if !row_headers::is_value(source) {
            return Err(HeaderError::ControlCharacter(name).into());
        }
        let segments = segments(source)?;
        let time_paths = Vec::from_iter(has_commit_time(&segments).then(Vec::new));
        Ok(Self { name, value: ColumnTemplate { parts: vec![TemplatePart::Text(segments)], time_paths } })
    }

    /// Parses `Name: JSON template`.
    ///
    /// # Errors
    ///
    /// The name is invalid or reserved, or the template is invalid.
    pub fn json(line: &str) -> Result<Self, ColumnTemplateError> {
        let (name, source) = split_header(line)?;
        Ok(Self { name, value: ColumnTemplate::json(source)? })
    }

    pub(super) fn is_text(&self) -> bool {
        matches!(self.value.parts[..], [TemplatePart::Text(_)])
    }
}

fn has_commit_time(segments: &[Segment]) -> bool {
    segments.iter().any(|segment| matches!(segment, Segment::Placeholder(of) if of.source == ValueSource::CommitTime))
}

/// Returns the path of each string with `{commit_time}` in a JSON template whose depth was checked.
fn time_paths(template: &str) -> serde_json::Result<Vec<Vec<String>>> {
    let text = serde_json::from_str::<String>(template).unwrap_or_default();
    let mut paths = Vec::from_iter(segments(&text).is_ok_and(|segments| has_commit_time(&segments)).then(Vec::new));
    for (key, child) in json::children(template)? {
        paths.extend(time_paths(child.get())?.into_iter().map(|rest| [vec![key.clone()], rest].concat()));
    }
    Ok(paths)
}

fn check_length(source: &str) -> Result<(), ColumnTemplateError> {
    if source.len() > MAX_LENGTH { Err(ColumnTemplateError::TooLong) } else { Ok(()) }
}

fn split_header(line: &str) -> Result<(String, &str), ColumnTemplateError> {
    let (name, source) = line.split_once(':').ok_or(ColumnTemplateError::NoName)?;
    row_headers::check_name(name.trim())?;
    Ok((name.trim().to_owned(), source.trim()))
}

/// Splits a text at its placeholders.
fn segments(mut rest: &str) -> Result<Vec<Segment>, ColumnTemplateError> {
    let (mut segments, mut literal) = (Vec::new(), String::new());
    while let Some(brace) = rest.find(['{', '}']) {
        literal.push_str(&rest[..brace]);
        rest = &rest[brace..];
        if rest.starts_with("{{") || rest.starts_with("}}") {
            literal.push_str(&rest[..1]);
            rest = &rest[2..];
            continue;
        }
        let inner;
        (inner, rest) =
            rest.strip_prefix('{').and_then(|open| open.split_once('}')).ok_or(ColumnTemplateError::Brace)?;
        segments.extend((!literal.is_empty()).then(|| Segment::Literal(take(&mut literal))));
        segments.push(Segment::Placeholder(
            placeholder(inner).ok_or_else(|| ColumnTemplateError::Placeholder(inner.to_owned()))?,
        ));
    }
    literal.push_str(rest);
    segments.extend((!literal.is_empty()).then_some(Segment::Literal(literal)));
    Ok(segments)
}

/// Parses the text between two braces. Returns `None` if it is not a valid placeholder.
fn placeholder(inner: &str) -> Option<Placeholder> {
    let (name, format) = match inner.rsplit_once(':') {
        None => (inner, Format::Typed),
        Some((name, "text")) => (name, Format::Text),
        Some((name, "json")) => (name, Format::Json),
        Some(_) => return None,
    };
    let source = ValueSource::named(name)?;
    (format == Format::Typed || source.column().is_some()).then_some(Placeholder { source, format })
}
