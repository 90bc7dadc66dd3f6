//! Parses and renders subject templates, such as `outbox.{aggregate_type}.{event_type}`.

use std::borrow::Cow;
use std::fmt::{self, Write as _};

use waljet_event::{InvalidSubject, Subject, SubjectSpace};

use super::token::{UnsafeToken, escape, escape_tokens, is_token};
use crate::message::placeholder::{Lookup, ValueSource};
use crate::{EventError, OutboxEvent, constant};

/// A subject with placeholders for fields of an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template {
    parts: Vec<SubjectPart>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum SubjectPart {
    Literal(String),
    Field(Field),
    /// A field that has the whole subject, with its dots.
    Whole(Field),
    /// The number of the ordering key's partition, of this many.
    Partition(u32),
}

/// The maximum number of partitions in a template.
const MAX_PARTITIONS: u32 = 65_536;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Field {
    Id,
    AggregateType,
    AggregateId,
    EventType,
    TenantId,
    SchemaVersion,
    /// An additional column.
    Column(String),
    /// A header from the row.
    Header(String),
    /// A value that the event itself does not have: a member of a JSON column, or a part of the table's name.
    Other(ValueSource),
}

const FIELDS: [(&str, Field); 6] = [
    ("id", Field::Id),
    ("aggregate_type", Field::AggregateType),
    ("aggregate_id", Field::AggregateId),
    ("event_type", Field::EventType),
    ("tenant_id", Field::TenantId),
    ("schema_version", Field::SchemaVersion),
];

impl Field {
    fn named(name: &str) -> Option<Self> {
        if let Some(column) = name.strip_prefix("column.").filter(|column| !column.is_empty()) {
            return Some(Self::Column(column.to_owned()));
        }
        if let Some(header) = name.strip_prefix("header.").filter(|header| !header.is_empty()) {
            return Some(Self::Header(header.to_owned()));
        }
        // A row does not know its commit time, so `waljet verify` and `waljet route` could not tell such a subject.
        if let Some(source) = ValueSource::named(name).filter(|source| *source != ValueSource::CommitTime) {
            return Some(Self::Other(source));
        }
        FIELDS.iter().find(|(known, _)| *known == name).map(|(_, field)| field.clone())
    }

    fn name(&self) -> Cow<'static, str> {
        match self {
            Self::Column(column) => format!("column.{column}").into(),
            Self::Header(header) => format!("header.{header}").into(),
            Self::Other(source) => source.to_string().into(),
            field => FIELDS.iter().find(|(_, known)| known == field).map_or("", |(name, _)| name).into(),
        }
    }

    fn value<'a, 'v: 'a>(
        &self,
        event: &'a OutboxEvent<'_>,
        lookup: Lookup<'_, 'v>,
    ) -> Result<Option<Cow<'a, str>>, EventError> {
        let value = match self {
            Self::Id => Some(event.id),
            Self::AggregateType => Some(event.aggregate_type),
            Self::AggregateId => Some(event.aggregate_id),
            Self::EventType => Some(event.event_type),
            Self::TenantId => event.tenant_id,
            Self::SchemaVersion => event.schema_version,
            Self::Column(column) => event.column(column),
            Self::Header(header) => event.header(header),
            Self::Other(source) => return Ok(lookup(source)?.map(|value| value.text).filter(|text| !text.is_empty())),
        };
        Ok(value.filter(|value| !value.is_empty()).map(Cow::Borrowed))
    }
}

/// The template cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTemplate {
    /// A brace without its partner.
    #[error("the braces are not balanced")]
    Brace,
    /// A name that is not a field of an event.
    #[error(
        "expected one of id, aggregate_type, aggregate_id, event_type, tenant_id, schema_version, schema, table, \
         column.NAME, json.COLUMN.KEY, header.NAME or partition:NUMBER in braces, found {0:?}"
    )]
    Field(String),
    /// The number of partitions is invalid.
    #[error("expected a number of partitions from 1 to {MAX_PARTITIONS}, such as {{partition:16}}, found {0:?}")]
    Partitions(String),
    /// The first token is made of data, so that rows could choose any subject.
    #[error("the first token must be literal, such as outbox in outbox.{{event_type}}, unless route.subjects is set")]
    Prefix,
    /// The literal parts do not make a subject.
    #[error("{0}")]
    Literal(#[from] InvalidSubject),
    /// Templates that do not lie below one subject.
    #[error("{0:?} and {1:?} have no first token in common, but all events must go to one stream")]
    Apart(String, String),
}

/// Why an event has no subject. Contains no value of the row.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// A field that the template needs is empty or null.
    #[error("the subject needs {0}, which is empty")]
    Empty(Cow<'static, str>),
    /// A field contains characters that are not allowed in a subject, and the configuration says to reject the event.
    #[error(
        "{0} contains a dot, a wildcard, white space, a control character or %, and route.unsafe_token is \"refuse\""
    )]
    Unsafe(Cow<'static, str>),
    /// A subject that a row or an operator chose is not one of the route.
    #[error("the subject must be within {0:?}, like all subjects of the route")]
    Outside(SubjectSpace),
    /// The result is not a valid subject.
    #[error(transparent)]
    Subject(#[from] InvalidSubject),
}

impl std::str::FromStr for Template {
    type Err = InvalidTemplate;

    fn from_str(text: &str) -> Result<Self, InvalidTemplate> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some(open) = rest.find(['{', '}']) {
            let (literal, after) = rest.split_at(open);
            let (name, tail) =
                after.strip_prefix('{').and_then(|body| body.split_once('}')).ok_or(InvalidTemplate::Brace)?;
            if !literal.is_empty() {
                parts.push(SubjectPart::Literal(literal.to_owned()));
            }
            parts.push(match name.strip_prefix("partition:") {
                Some(number) => SubjectPart::Partition(partitions(number)?),
                None => SubjectPart::Field(Field::named(name).ok_or_else(|| InvalidTemplate::Field(name.to_owned()))?),
            });
            rest = tail;
        }
        if !rest.is_empty() {
            parts.push(SubjectPart::Literal(rest.to_owned()));
        }
        let template = Self { parts };
        // Validate the literal parts, with a dummy token for each placeholder.
        let token = |part: &SubjectPart| {
            if let SubjectPart::Literal(literal) = part { literal.clone() } else { "x".to_owned() }
        };
        Subject::new(template.parts.iter().map(token).collect::<String>())?;
        Ok(template)
    }
}

impl Template {
    /// Creates a template that takes the whole subject from `column`. `event_type` is the table's event type column.
    #[must_use]
    pub fn of_column(column: &str, event_type: &str) -> Self {
        let part = match constant(column) {
            Some(subject) => SubjectPart::Literal(subject.to_owned()),
            // Read it from the event's field: as an additional column, the value would be copied for each event.
            None if column == event_type => SubjectPart::Whole(Field::EventType),
            None => SubjectPart::Whole(Field::Column(column.to_owned())),
        };
        Self { parts: vec![part] }
    }

    /// Checks that the first token is literal. Otherwise, only the bounds of a route keep a row from choosing any
    /// subject.
    pub fn check_prefix(&self) -> Result<(), InvalidTemplate> {
        match self.parts.as_slice() {
            [SubjectPart::Literal(first), rest @ ..] if first.contains('.') || rest.is_empty() => Ok(()),
            _ => Err(InvalidTemplate::Prefix),
        }
    }

    /// Returns whether a column has the whole subject.
    pub(crate) fn is_column(&self) -> bool {
        matches!(self.parts.as_slice(), [SubjectPart::Whole(_)])
    }

    /// Returns the additional columns that it is filled from.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            SubjectPart::Field(Field::Column(column)) | SubjectPart::Whole(Field::Column(column)) => {
                Some(column.as_str())
            }
            _ => None,
        })
    }

    /// Returns the columns from whose JSON members it is filled.
    pub fn json_columns(&self) -> impl Iterator<Item = &str> {
        self.sources().filter_map(ValueSource::column)
    }

    /// Returns whether it has `{schema}` or `{table}`.
    pub(super) fn names_table(&self) -> bool {
        self.sources().any(ValueSource::names_table)
    }

    fn sources(&self) -> impl Iterator<Item = &ValueSource> {
        self.parts.iter().filter_map(|part| match part {
            SubjectPart::Field(Field::Other(source)) => Some(source),
            _ => None,
        })
    }

    /// Returns the subjects that can come out, as a filter: the literal prefix and `>`.
    #[must_use]
    pub fn subject_space(&self) -> String {
        match self.parts.as_slice() {
            [SubjectPart::Literal(whole)] => whole.clone(),
            [SubjectPart::Literal(first), ..] => {
                first.rsplit_once('.').map_or(">".to_owned(), |(tokens, _)| format!("{tokens}.>"))
            }
            _ => ">".to_owned(),
        }
    }

    /// Returns a filter with `*` for each token that has a placeholder, such as `outbox.*.*`.
    pub(super) fn filter(&self) -> String {
        let star = |part: &SubjectPart| {
            if let SubjectPart::Literal(literal) = part { literal.clone() } else { "*".to_owned() }
        };
        let text: String = self.parts.iter().map(star).collect();
        text.split('.').map(|token| if token.contains('*') { "*" } else { token }).collect::<Vec<_>>().join(".")
    }

    /// Returns whether the template needs an aggregate type, because its placeholder cannot simply be left out.
    #[must_use]
    pub fn needs_aggregate_type(&self) -> bool {
        let is_needed = |(index, part): (usize, &SubjectPart)| {
            *part == SubjectPart::Field(Field::AggregateType) && !self.is_optional_token(index)
        };
        self.parts.iter().enumerate().any(is_needed)
    }

    /// Returns whether a part is a whole token between two others, so that a subject is still valid without it.
    fn is_optional_token(&self, index: usize) -> bool {
        let (before, after) =
            (index.checked_sub(1).and_then(|before| self.parts.get(before)), self.parts.get(index + 1));
        matches!(
            (before, after),
            (Some(SubjectPart::Literal(a)), Some(SubjectPart::Literal(b))) if a.ends_with('.') && b.starts_with('.')
        )
    }

    /// Appends the subject of an event to `text`.
    pub(super) fn write(
        &self,
        (event, lookup): (&OutboxEvent<'_>, Lookup<'_, '_>),
        unsafe_token: UnsafeToken,
        text: &mut String,
    ) -> Result<(), EventError> {
        let begin = text.len();
        // The literal parts were validated to form a subject with any valid tokens in between.
        for (index, part) in self.parts.iter().enumerate() {
            let field = match part {
                SubjectPart::Literal(literal) => {
                    text.push_str(literal);
                    continue;
                }
                SubjectPart::Partition(of) => {
                    // Writing to a String cannot fail.
                    let _ = write!(text, "{}", partition(event, *of));
                    continue;
                }
                // The route checks the value, since only it knows which subjects are allowed.
                SubjectPart::Whole(field) => {
                    text.push_str(&field.value(event, lookup)?.ok_or_else(|| RouteError::Empty(field.name()))?);
                    continue;
                }
                SubjectPart::Field(field) => field,
            };
            let found = field.value(event, lookup)?;
            let Some(value) = found.as_deref() else {
                if *field != Field::AggregateType || !self.is_optional_token(index) {
                    return Err(RouteError::Empty(field.name()).into());
                }
                // Leave out the token of the missing aggregate type: remove the dot before it, and keep the one after
                // it.
                text.pop();
                continue;
            };
            // Without an aggregate type, the dots of the event type stay as token separators. A type such as `a..b`
            // would give an empty token, so it is treated like any other unsafe value.
            let keeps_dots = || {
                *field == Field::EventType && event.aggregate_type.is_empty() && !value.split('.').any(str::is_empty)
            };
            match (is_token(value), unsafe_token) {
                (true, _) => text.push_str(value),
                (false, UnsafeToken::Escape) if keeps_dots() => escape_tokens(text, value),
                (false, UnsafeToken::Refuse) if keeps_dots() && value.split('.').all(is_token) => text.push_str(value),
                (false, UnsafeToken::Escape) => escape(text, value),
                (false, UnsafeToken::Refuse) => return Err(RouteError::Unsafe(field.name()).into()),
            }
        }
        Subject::check_len(text.len() - begin).map_err(RouteError::from)?;
        Ok(())
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts.iter().try_for_each(|part| match part {
            SubjectPart::Literal(literal) => f.write_str(literal),
            SubjectPart::Field(field) | SubjectPart::Whole(field) => write!(f, "{{{}}}", field.name()),
            SubjectPart::Partition(of) => write!(f, "{{partition:{of}}}"),
        })
    }
}

/// Reads how many partitions there are.
fn partitions(number: &str) -> Result<u32, InvalidTemplate> {
    let of = number.parse().ok().filter(|of| (1..=MAX_PARTITIONS).contains(of));
    of.ok_or_else(|| InvalidTemplate::Partitions(number.to_owned()))
}

/// Returns the partition of an event's ordering key. nats-server computes the same with `partition()` from the tokens
/// `{aggregate_type}` and `{aggregate_id}` of a subject: the 32-bit FNV-1a hash of the two, one after the other, modulo
/// the number of partitions.
fn partition(event: &OutboxEvent<'_>, of: u32) -> u32 {
    let mut hash: u32 = 0x811c_9dc5;
    for value in [event.aggregate_type, event.aggregate_id] {
        let mut add = |token: &str| {
            for byte in token.bytes() {
                hash = (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
            }
        };
        if is_token(value) {
            add(value);
        } else {
            let mut escaped = String::new();
            escape(&mut escaped, value);
            add(&escaped);
        }
    }
    hash % of
}
