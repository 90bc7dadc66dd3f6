//! Turns the columns of an outbox row into the message that is published: reads the event, routes it to a subject,
//! renders the body, and writes the headers.
//!
//! This runs for every event, so it avoids allocations. The subject and the header lines are written into one reused
//! string, and then copied into an arena that many messages share. A text is *simple* if it can be sent in a header
//! without encoding. Nearly all texts are, so one flag for the whole event lets it skip the encoder.

use bytes::{Bytes, BytesMut};
use bytestring::ByteString;
use waljet_event::headers::{self, is_plain};
use waljet_event::{OrderingKey, Position, Subject, Timestamp};

use crate::message::cloud_event::Attributes;
use crate::message::header_lines::{Stamp, Values, line};
use crate::message::outbox::{Context, EventOrigin, OriginIndex, TemplateInput, TemplateValues};
use crate::message::placeholder::ValueSource;
use crate::message::row_headers::RowHeader;
use crate::message::{cloud_event, json, omitted, row_headers};
use crate::{
    CloudEventMode, ColumnTemplate, DeadLetter, EventError, FromColumn, HeaderOptions, Headers, OutboundMessage,
    OutboxEvent, OutboxOptions, PackedRow, RawEvent, Route,
};

/// The size of an arena buffer. The texts of many messages share one buffer, and each message keeps a slice of it.
const ARENA_BYTES: usize = 32 * 1024;

/// Most body templates add fewer bytes than this to the payload.
const ENVELOPE_SIZE: usize = 256;

/// The configuration of messages.
#[derive(Clone, Debug)]
pub struct MessageOptions {
    /// The tables, and the prefix of messages.
    pub outbox: OutboxOptions,
    /// The subjects.
    pub route: Route,
    /// The headers.
    pub headers: HeaderOptions,
}

/// Creates messages from rows of the source, and from dead letters that are retried.
#[derive(Clone, Debug)]
pub(crate) struct Composer {
    /// The origins of events: the outbox tables, and the logical messages.
    pub(crate) origins: Vec<EventOrigin>,
    pub(crate) index: OriginIndex,
    route: Route,
    headers: HeaderOptions,
    /// Whether all texts that the configuration puts into headers are [simple](is_plain).
    simple: bool,
    /// Writes the headers for position and commit time.
    stamp: Stamp,
    /// Subject and headers of the current event.
    text: String,
    /// The arena into which `text` is copied.
    buffer: BytesMut,
}

/// How the subject of an event is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubjectBy<'a> {
    /// By the route, which may drop the event.
    Route,
    /// By the route, even if a rule drops the event.
    RouteAlways,
    /// This subject.
    Given(&'a str),
}

/// The result for an event.
#[derive(Debug)]
pub(crate) enum ComposeOutcome {
    /// A message.
    Message(MessageParts),
    /// No message: a rule drops the event with this id.
    Dropped(String),
}

/// The parts of a message that are not in its row.
#[derive(Debug)]
pub(crate) struct MessageParts {
    id: ByteString,
    key: OrderingKey,
    subject: Subject,
    headers: Headers,
    payload: Bytes,
}

impl MessageParts {
    /// Creates the message.
    pub(crate) fn into_message(
        self,
        row: PackedRow,
        position: Position,
        commit_time: Timestamp,
        received: usize,
    ) -> OutboundMessage {
        let Self { id, key, subject, headers, payload } = self;
        OutboundMessage { position, commit_time, id, key, subject, headers, payload, row, received }
    }
}

impl Composer {
    pub(crate) fn new(outbox: &OutboxOptions, route: Route, headers: HeaderOptions) -> Self {
        let (text, buffer) = (String::new(), BytesMut::new());
        let simple = headers.content_type.as_deref().is_none_or(is_plain)
            && headers.cloud_events.as_ref().is_none_or(|options| is_plain(&options.source));
        let mut origins = EventOrigin::all(outbox);
        let bodies = origins.iter().filter_map(|origin| origin.body.as_ref());
        let templates = bodies.chain(headers.templates.iter().map(|header| &header.value));
        // A dead letter has to remember its table, because there may be other tables by the time of its retry.
        if templates.flat_map(ColumnTemplate::sources).any(ValueSource::names_table) || route.names_table() {
            origins.iter_mut().for_each(EventOrigin::name_in_context);
        }
        let index = OriginIndex::new(&origins, outbox);
        Self { origins, index, route, headers, simple, stamp: Stamp::default(), text, buffer }
    }

    /// Returns a composer with the same settings, for other tables.
    pub(crate) fn for_tables(&self, outbox: &OutboxOptions) -> Self {
        Self::new(outbox, self.route.clone(), self.headers.clone())
    }

    /// Creates the message of a dead letter that an operator retries, even if a rule drops its event; `subject`
    /// replaces the route's.
    ///
    /// # Errors
    ///
    /// The event can never be published as it is.
    pub(crate) fn compose_dead_letter(
        &mut self,
        event: &RawEvent,
        position: Position,
        time: Timestamp,
        subject: Option<&str>,
    ) -> Result<OutboundMessage, EventError> {
        self.message_of_row(PackedRow::from(event), position, time, subject)
    }

    fn message_of_row(
        &mut self,
        row: PackedRow,
        position: Position,
        time: Timestamp,
        subject: Option<&str>,
    ) -> Result<OutboundMessage, EventError> {
        let size = row.columns().size();
        match self.compose(&row, position, time, subject.map_or(SubjectBy::RouteAlways, SubjectBy::Given))? {
            ComposeOutcome::Message(composed) => Ok(composed.into_message(row, position, time, size)),
            // This cannot happen, because neither `RouteAlways` nor `Given` drops an event.
            ComposeOutcome::Dropped(_) => Err(EventError::Context),
        }
    }

    /// Creates the message of an event, according to the configuration.
    ///
    /// # Errors
    ///
    /// The event can never be published as it is.
    pub(crate) fn compose(
        &mut self,
        row: &PackedRow,
        position: Position,
        time: Timestamp,
        subject_by: SubjectBy<'_>,
    ) -> Result<ComposeOutcome, EventError> {
        let Self { origins, index, route, headers: options, simple, stamp, text, buffer } = self;
        let mut body = None;
        let (origin, mut event, texts_are_simple) = read_event(origins, index, row)?;
        let mut simple = *simple && texts_are_simple;
        let input = || {
            let (fields, values) = (row.columns(), row.template_values.as_deref());
            TemplateInput { origin, fields, row: values, event: &event, commit_time: time }
        };
        let lookup = |source: &ValueSource| input().get(source);
        text.clear();
        match subject_by {
            SubjectBy::Given(subject) => text.push_str(route.admit(subject)?.as_str()),
            _ if route.write((&event, &lookup), &origin.name, subject_by == SubjectBy::RouteAlways, text)? => {}
            _ => return Ok(ComposeOutcome::Dropped(event.id.to_owned())),
        }
        // `text` now holds the subject. The header lines follow it.
        let subject_len = text.len();
        let column = &origin.columns.payload;
        if let Some(size) = event.payload.and_then(omitted::size) {
            return Err(EventError::TooLarge(column.clone(), size));
        }
        if origin.json_only && event.payload.is_some_and(|payload| !json::is_valid(payload)) {
            return Err(EventError::NotJson(column.clone(), "outbox.payload_format is \"json\""));
        }
        // The headers that come from additional columns, templates and CloudEvent attributes.
        let mut derived = column_headers(options, &event, &mut simple)?;
        if origin.body.is_some() || !options.templates.is_empty() {
            body = render_templates(options, &input(), &mut derived, &mut simple)?;
            // From here on, a rendered body counts as the payload, and is never NULL.
            event.payload = body.as_deref().or(event.payload);
        }
        let mut payload = body.as_ref().or(row.payload()).cloned().unwrap_or_default();
        // The row's own content type takes priority over the configured one.
        let mut content_type =
            options.content_type.as_deref().filter(|_| event.header(headers::CONTENT_TYPE).is_none());
        if let Some(cloud_events) = &options.cloud_events {
            let attributes = Attributes::new(cloud_events, &event, time, options.content_type.as_deref());
            match cloud_events.mode {
                CloudEventMode::Binary => {
                    derived.extend(attributes.headers().map(|(name, value)| (name.into(), value.into())));
                }
                CloudEventMode::Structured => {
                    payload = attributes.body(event.payload, column)?;
                    content_type = Some(cloud_event::STRUCTURED);
                }
            }
        }
        let standard_headers = standard_header_values(options, &event, &derived, content_type);
        let standard_headers = || standard_headers.iter().filter_map(|(name, value)| Some((*name, (*value)?)));
        // A column takes priority over a header of the same name in the row's `headers`.
        let is_overridden = |name: &str| {
            let is = |other: &str| other.eq_ignore_ascii_case(name);
            // Ignore an aggregate type in the row's headers, or readers would derive several keys for one aggregate.
            let would_split_aggregate = event.aggregate_type.is_empty() && is(headers::AGGREGATE_TYPE);
            would_split_aggregate
                || standard_headers().any(|(standard, _)| is(standard))
                || derived.iter().any(|(derived, _)| is(derived))
        };
        let mut values = Values::default();
        let mut write = |text: &mut String, name, value| {
            if simple { line(text, name, value) } else { values.line(text, name, value) }
        };
        write(text, headers::MSG_ID, event.id);
        let mut lines = 1 + stamp.write(&position, time, text);
        // Rows cannot set headers with these names, so they need no check for conflicts.
        if origin.has_tenant {
            match event.tenant_id {
                Some(tenant) => write(text, headers::OWN_TENANT_ID, tenant),
                // Most tables have the column and never fill it, so write the empty value directly, without encoding.
                None => line(text, headers::OWN_TENANT_ID, ""),
            }
            lines += 1;
        }
        if let Some(age) = &row.age {
            for (name, value) in
                [(headers::ROW_TIME, &age.time)].into_iter().chain(age.xid.iter().map(|xid| (headers::ROW_XID, xid)))
            {
                write(text, name, value);
                lines += 1;
            }
        }
        for (name, value) in standard_headers() {
            write(text, name, value);
            lines += 1;
        }
        for (name, value) in event.row_headers.iter().filter(|(name, _)| !is_overridden(name)).chain(&derived) {
            if simple {
                line(text, name, value);
            } else if options.verbatim && row_headers::is_value(value) {
                values.line_as(text, name, value, value);
            } else {
                values.line(text, name, value);
            }
            lines += 1;
        }
        let key = OrderingKey::of(event.aggregate_type, event.aggregate_id).within(origin.key_scope.as_deref());
        // The id is the value of the first header line.
        let id_start = headers::MSG_ID.len() + ": ".len();
        let id_range = id_start..id_start + event.id.len();
        let (subject, header_text) = append_to_buffer(buffer, text).split_at(subject_len);
        // Reuse the id's text in the header line, unless it may be encoded there.
        let id = if simple { header_text.slice(id_range) } else { event.id.into() };
        let headers =
            Headers::written(header_text, lines, values).ok_or_else(|| EventError::ControlCharacter(column.clone()))?;
        Ok(ComposeOutcome::Message(MessageParts { id, key, subject: Subject::from_checked(subject), headers, payload }))
    }
}

/// Reads an event from a row. Returns its origin, the event, and whether all of its texts are [simple](is_plain).
fn read_event<'a>(
    origins: &'a mut Vec<EventOrigin>,
    index: &mut OriginIndex,
    row: &'a PackedRow,
) -> Result<(&'a EventOrigin, OutboxEvent<'a>, bool), EventError> {
    let raw = row.columns();
    // The usual case: the context is exactly that of an origin, so it has no additional columns to parse.
    let exact = match raw.context {
        Some(context) => index.with_context(context),
        None => origins.first().filter(|only| only.context.is_none()).map(|_| 0),
    };
    if let Some(place) = exact {
        let origin = &origins[place];
        let (event, simple) = raw.read_texts(&origin.columns, &origin.ids)?;
        return Ok((origin, event, simple));
    }
    let context = match raw.context {
        Some(json) => Context::parse(json).ok_or(EventError::Context)?,
        None => Context::default(),
    };
    // The table of a dead letter may no longer be configured.
    let place = context.table.as_ref().and_then(|name| index.named(name, origins));
    let origin = origins.get(place.unwrap_or(0)).ok_or(EventError::Context)?;
    let (event, simple) = raw.read_texts(&origin.columns, &origin.ids)?;
    Ok((origin, OutboxEvent { columns: context.columns, ..event }, simple))
}

/// Returns the headers that come from the event's own columns, each with its value, or with `None` if it is not sent.
/// `derived` has the headers from additional columns, templates and CloudEvent attributes.
#[inline]
fn standard_header_values<'a>(
    options: &HeaderOptions,
    event: &OutboxEvent<'a>,
    derived: &[RowHeader<'_>],
    content_type: Option<&'a str>,
) -> [(&'static str, Option<&'a str>); 7] {
    let is_claimed = |name: &str| {
        event.header(name).is_some() || derived.iter().any(|(derived, _)| derived.eq_ignore_ascii_case(name))
    };
    let optional = |name: &'static str, value: Option<&'a str>, setting: FromColumn| match setting {
        FromColumn::Never => (name, None),
        FromColumn::Unclaimed => (name, value.filter(|_| !is_claimed(name))),
        FromColumn::Always => (name, value),
    };
    [
        (headers::AGGREGATE_ID, Some(event.aggregate_id)),
        // If the table has no aggregate type, the event type is the whole type, and is sent in a header of its own.
        if event.aggregate_type.is_empty() {
            (headers::WHOLE_TYPE, Some(event.event_type))
        } else {
            optional(headers::AGGREGATE_TYPE, Some(event.aggregate_type), options.aggregate_type)
        },
        optional(headers::EVENT_TYPE, Some(event.event_type), options.event_type),
        optional(headers::SCHEMA_VERSION, event.schema_version, options.schema_version),
        optional(headers::TENANT_ID, event.tenant_id, options.tenant_id),
        (headers::CONTENT_TYPE, content_type),
        (headers::PAYLOAD, event.payload.is_none().then_some("null")),
    ]
}

/// Creates headers from additional columns; sets `simple` to false if one is not [simple](is_plain).
fn column_headers<'a>(
    options: &'a HeaderOptions,
    event: &OutboxEvent<'_>,
    simple: &mut bool,
) -> Result<Vec<RowHeader<'a>>, EventError> {
    let mut all = Vec::new();
    for (column, name) in &options.columns {
        let Some(value) = event.column(column) else { continue };
        if !is_plain(value) {
            *simple = false;
            if !row_headers::is_value(value) {
                return Err(EventError::ControlCharacter(column.clone()));
            }
        }
        all.push((name.as_str().into(), value.to_owned().into()));
    }
    Ok(all)
}

/// Adds the headers from templates, and returns the body if it has a template. Sets `simple` to false if a header is
/// not [simple](is_plain).
#[inline(never)]
fn render_templates<'a>(
    options: &'a HeaderOptions,
    input: &TemplateInput<'_>,
    headers: &mut Vec<RowHeader<'a>>,
    simple: &mut bool,
) -> Result<Option<Bytes>, EventError> {
    let lookup = |source: &ValueSource| input.get(source);
    for template in &options.templates {
        let Some(value) = template.render(&lookup)? else { continue };
        *simple &= is_plain(&value);
        headers.push((template.name.as_str().into(), value.into()));
    }
    let capacity = input.event.payload.map_or(0, <[u8]>::len) + ENVELOPE_SIZE;
    input.origin.body.as_ref().map(|template| template.body(&lookup, capacity)).transpose()
}

/// Adds a text to the buffer, and returns it as a slice.
fn append_to_buffer(buffer: &mut BytesMut, text: &str) -> ByteString {
    if buffer.capacity() < text.len() {
        buffer.reserve(text.len().max(ARENA_BYTES));
    }
    buffer.extend_from_slice(text.as_bytes());
    // The bytes were a text before, so they are valid UTF-8.
    ByteString::from_utf8(buffer.split().freeze()).unwrap_or_default()
}

/// Returns the subject that a dead letter would be published to.
///
/// # Errors
///
/// The event would be rejected. Limits of NATS are not checked.
pub fn preview(options: &MessageOptions, dead_letter: &DeadLetter) -> Result<Subject, EventError> {
    let MessageOptions { outbox, route, headers } = options.clone();
    let DeadLetter { event, position, commit_time, subject, .. } = dead_letter;
    let mut composer = Composer::new(&outbox, route, headers);
    composer.compose_dead_letter(event, *position, *commit_time, subject.as_deref()).map(|message| message.subject)
}

/// Builds the messages that sample rows would be published as. If a row lacks the subject column, its type is used as
/// the subject.
///
/// # Errors
///
/// One of the rows can never be published.
pub fn samples<'a>(
    options: &MessageOptions,
    rows: impl IntoIterator<Item = (&'a RawEvent, Position, Timestamp)>,
) -> Result<Vec<OutboundMessage>, EventError> {
    let MessageOptions { outbox, route, headers } = options.clone();
    let mut composer = Composer::new(&outbox, route, headers);
    let needs_column =
        composer.origins.first().is_some_and(|origin| composer.route.template_of(&origin.name).is_column());
    let message = |(event, position, time): (&RawEvent, _, _)| {
        let subject = event.event_type.as_deref().filter(|_| needs_column && event.context.is_none());
        let context = event.context.clone().or_else(|| composer.origins.first()?.context.clone());
        let mut row = PackedRow::from(&RawEvent { context, ..event.clone() });
        let values = |origin: &EventOrigin| Box::new(TemplateValues::of_sample(&origin.columns, event));
        row.template_values = composer.origins.first().map(values);
        composer.message_of_row(row, position, time, subject.map(String::from_utf8_lossy).as_deref())
    };
    rows.into_iter().map(message).collect()
}
