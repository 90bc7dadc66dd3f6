//! Infers templates for the subject, body, headers and id of the user's present relay, for `waljet config detect`.
//!
//! The input is pairs: messages of that relay, each with the row that it came from. For each table, a `Learner` finds
//! the columns and the fixed text that reproduce them, and writes the result into the plan (the future configuration).
//! What cannot be inferred is approximated, or gets a "doubt": a comment that asks the user to check the setting.

mod document;
mod sources;
mod text;

use serde_json::Value;
use waljet_event::headers::{AGGREGATE_ID, CONTENT_TYPE, MSG_ID};
use waljet_jetstream::RecentMessage;
use waljet_pipeline::row_headers::{check_name, parse_row_headers};
use waljet_postgres::SampledColumn;

use self::document::{DocumentLearner, JsonField, embedded};
use self::sources::{COMMIT_TIME, Observed, SourceColumn, SourceColumns, TemplateFindings};
use self::text::{TemplatePart, Text};
use super::columns::{ColumnChoice, is_distinct};
use super::names::{self, has_type, is_one_of, texts};
use super::pairing::Pairs;
use super::plan::{ConfigPlan, Header, HeaderKind, Learned, TablePlan};
use super::secrets::{is_secret_name, is_secret_value, masked};
use super::{subjects, values};
use crate::Redaction;

/// The maximum number of headers for which templates are inferred.
const MAX_HEADERS: usize = 100;
/// The limit of `outbox.id_prefix`.
const MAX_PREFIX_LENGTH: usize = 63;

/// Adjusts `plan` so that it reproduces the messages in `pairs`, which has one entry per table. Returns warnings.
pub(super) fn apply(plan: &mut ConfigPlan<'_>, pairs: &[Pairs<'_>], redaction: &Redaction) -> Vec<String> {
    let (mut headers, mut warnings) = (Vec::<Header>::new(), Vec::new());
    // The filters and single subjects that the events can have. `route.subjects` must cover all of them.
    let (mut template_filters, mut subjects) = (Vec::new(), Vec::new());
    // Whether an earlier table may have numbers without a prefix as its ids. Those of a kept section are not known.
    let mut has_plain_numbers = plan.first_section() > 0;
    for (index, (table, pairs)) in (plan.first_section()..).zip(plan.tables.iter_mut().zip(pairs)) {
        if !pairs.messages.is_empty() {
            let sources = SourceColumns::new(pairs, table.sample, &table.columns, redaction);
            let messages: Vec<_> = pairs.messages.iter().map(|(_, message)| *message).collect();
            let mut learner =
                Learner { table: &mut *table, sources: &sources, messages: &messages, findings: Vec::new() };
            // If the stream transforms subjects, the stored ones are not what the relay publishes. A template learned
            // from them would be transformed a second time, so learn none.
            if plan.stream.is_none_or(|stream| !stream.transforms_subjects) {
                match learner.learn_subject() {
                    SubjectRange::Below(filter) => template_filters.push(filter),
                    SubjectRange::Values(values) => subjects.extend(values),
                }
            }
            learner.learn_id(index == 0, has_plain_numbers);
            learner.learn_body();
            // Header templates apply to all tables, so the first table that has a header decides.
            let mut new_headers = learner.learn_headers();
            new_headers.retain(|new| headers.iter().all(|known| known.name != new.name));
            headers.extend(new_headers);
            warnings.extend(learner.warnings());
            table.is_learned = true;
        }
        let is_plain = table.id_prefix.as_ref().map_or(index == 0, |prefix| prefix.text.is_empty());
        has_plain_numbers |= is_plain && table.columns.id.is_some_and(|id| id.type_name.starts_with("int"));
        subjects.extend(table.columns.subject.into_iter().flat_map(texts).map(str::to_owned));
    }
    plan.headers = headers;
    let uses_default = plan.uses_default_subject();
    plan.filters =
        plan.stream.and_then(|stream| subjects::filters_within(stream, &template_filters, &subjects, uses_default));
    warnings
}

/// The subjects that a table's events can have.
enum SubjectRange {
    /// The filter of a template that begins with a fixed token.
    Below(String),
    /// The subjects that are known.
    Values(Vec<String>),
}

/// Learns from the pairs of one table.
struct Learner<'a, 'plan> {
    table: &'a mut TablePlan<'plan>,
    /// The columns that a template may use, with their values in each pair.
    sources: &'a SourceColumns<'a>,
    messages: &'a [&'a RecentMessage],
    /// What remains uncertain about each template that was kept.
    findings: Vec<TemplateFindings>,
}

impl<'a, 'plan> Learner<'a, 'plan> {
    /// Returns a column with the values of the whole sample.
    fn sampled(&self, source: &SourceColumn<'_>) -> Option<&'plan SampledColumn> {
        self.table.sample.columns.iter().find(|column| source.is_column() && column.name == source.name())
    }

    /// Extracts one value from each message that has it, together with the index of its pair.
    fn observe(&self, value: impl Fn(&'a RecentMessage) -> Option<&'a str>) -> Vec<(usize, &'a str)> {
        self.messages.iter().enumerate().filter_map(|(pair, message)| Some((pair, value(message)?))).collect()
    }

    /// Accepts a template: records its findings, and returns it with their doubts.
    fn keep(&mut self, text: String, findings: TemplateFindings) -> Learned {
        let doubts = findings.doubts();
        self.findings.push(findings);
        Learned { text, doubts }
    }

    /// Learns the subject column or the subject template. Returns the subjects that it can produce.
    fn learn_subject(&mut self) -> SubjectRange {
        let (observed, mut findings) = (self.observe(|message| Some(&message.subject)), TemplateFindings::default());
        let mut seen_subjects: Vec<_> = observed.iter().map(|(_, subject)| (*subject).to_owned()).collect();
        let has_dots = |source: &&SourceColumn<'_>| {
            self.sampled(source).into_iter().chain([&*source.column]).flat_map(texts).any(|value| value.contains('.'))
        };
        let text = Text::learn(self.sources, ("subject", "the subject"), false, &observed, &mut findings);
        let dotted: Vec<_> = text.iter().flat_map(Text::columns).filter(has_dots).collect();
        // The dots in a member of a JSON column are always escaped.
        let Some(text) = text.filter(|_| dotted.iter().all(|source| source.is_column())) else {
            return self.approximate_subject(seen_subjects, &observed);
        };
        // `whole` is the column that equals the whole subject, if there is one. Then no template is needed.
        self.table.columns.subject = text.whole().and_then(|source| self.sampled(source));
        if self.table.columns.subject.is_some() {
            self.findings.push(findings);
            return SubjectRange::Values(seen_subjects);
        }
        // Dots in a column's value are escaped in subjects, except in the event type of a table without an aggregate
        // type. So if a column in the template has dots, make it the event type, and drop the aggregate type.
        if let Some(dotted) = dotted.first() {
            self.table.columns.event_type = ColumnChoice::new(dotted.name());
            let aggregate_type_choice = &mut self.table.columns.aggregate_type;
            if !aggregate_type_choice.name.is_empty() {
                *aggregate_type_choice =
                    ColumnChoice::without_aggregate_type("The subjects need the dots", &aggregate_type_choice.name);
            }
        }
        let event_type = &self.table.columns.event_type.name;
        let template = text.write(|source| {
            let is_event_type = source.is_column() && source.name() == event_type;
            format!("{{{}}}", if is_event_type { "event_type" } else { &source.placeholder })
        });
        // Only the fixed tokens before the first placeholder give a filter. Without any, list the subjects instead.
        let range = match template.split_once('{').map(|(fixed, _)| fixed.rsplit_once('.')) {
            // The template has no placeholder, so it is its own filter.
            None => SubjectRange::Below(template.clone()),
            Some(Some((tokens, _))) => SubjectRange::Below(format!("{tokens}.>")),
            Some(None) => {
                let value = |source: &SourceColumn<'_>, row: usize| self.sampled(source)?.values.get(row)?.clone();
                seen_subjects.extend(
                    (0..self.table.sample.rows())
                        .map(|row| text.write(|source| value(source, row).unwrap_or_default())),
                );
                SubjectRange::Values(seen_subjects)
            }
        };
        self.table.subject = Some(self.keep(template, findings));
        range
    }

    /// Approximates subjects that the relay computes. Keeps their common prefix, so that they still match the stream.
    fn approximate_subject(&mut self, seen_subjects: Vec<String>, observed: &Observed<'_>) -> SubjectRange {
        // Take the longest prefix of whole tokens that all subjects share, and that contains no date and no secret.
        let is_common = |prefix: &&str| seen_subjects.iter().all(|subject| subject.starts_with(prefix));
        let end = self.sources.publish_date_at(&seen_subjects[0]).unwrap_or(seen_subjects[0].len());
        let prefixes = seen_subjects[0][..end].match_indices('.').map(|(at, _)| &seen_subjects[0][..=at]);
        let prefix = prefixes.filter(is_common).rfind(|prefix| self.sources.may_copy(prefix, observed));
        let range = prefix.map(|prefix| SubjectRange::Below(format!("{prefix}>")));
        self.table.columns.subject = None;
        self.table.subject = Some(Learned {
            text: format!("{}{{event_type}}", prefix.unwrap_or_default()),
            doubts: vec![
                "Your present relay computes its subjects, and no template reproduces them. Add a \
                 [[route.rules]] entry for each type, or let a trigger write the subject into a column."
                    .to_owned(),
            ],
        });
        range.unwrap_or(SubjectRange::Values(seen_subjects))
    }

    /// Learns the id column and its prefix, if the `Nats-Msg-Id` of the messages has that form.
    fn learn_id(&mut self, is_first_table: bool, follows_plain_numbers: bool) {
        let (observed, mut findings) = (self.observe(|message| message.header(MSG_ID)), TemplateFindings::default());
        let Some(text) = Text::learn(self.sources, ("id", "the id"), false, &observed, &mut findings) else { return };
        let (prefix, source) = match text.0.as_slice() {
            [TemplatePart::Column(source)] => ("", source),
            [TemplatePart::Literal(prefix), TemplatePart::Column(source)] => (prefix.as_str(), source),
            _ => return,
        };
        let is_valid = prefix.len() <= MAX_PREFIX_LENGTH && prefix.bytes().all(|byte| byte.is_ascii_graphic());
        // If rows shared an id or had none, NATS would drop their events.
        let Some(column) = self.sampled(source).filter(|column| is_valid && is_distinct(column)) else { return };
        self.table.columns.id = Some(column);
        // The tables of a pattern may have the same ids, which only the prefix of each table keeps apart.
        if self.table.sample.name.is_pattern() && column.type_name != "uuid" {
            return;
        }
        // Two tables that both count from 1 would take each other's events for duplicates.
        if follows_plain_numbers && prefix.is_empty() && column.is_serial {
            let doubt = "Your present relay sends these ids without a prefix, but another table may have the same \
                         numbers, and NATS would reject the second event as a duplicate. The prefix changes the ids that \
                         consumers see. If the other tables cannot have these numbers, set id_prefix = \"\".";
            let name = self.table.sample.name.to_string();
            let text = name.chars().filter(char::is_ascii_graphic).take(MAX_PREFIX_LENGTH - 1).chain([':']).collect();
            self.table.id_prefix = Some(Learned { text, doubts: vec![doubt.to_owned()] });
            return;
        }
        // Additional tables get a default prefix for numeric ids, so for them an empty prefix must be written out.
        let learned = self.keep(prefix.to_owned(), findings);
        self.table.id_prefix = (!prefix.is_empty() || !is_first_table).then_some(learned);
    }

    /// Finds the column that is the whole body. Failing that, learns a template if at least half the bodies are JSON.
    fn learn_body(&mut self) {
        let is_body = |source: &&SourceColumn<'_>| {
            let mut bodies = self.messages.iter().enumerate();
            bodies.all(|(pair, message)| source.bytes[pair].as_deref().unwrap_or_default() == message.body)
        };
        let mut payload = self.sources.ranked(&self.table.columns.payload.name).into_iter().find(is_body);
        let observed =
            self.observe(|message| str::from_utf8(&message.body).ok().filter(|body| values::json(body).is_some()));
        if payload.is_none() && observed.len() * 2 >= self.messages.len() {
            let mut learner = DocumentLearner { sources: self.sources, findings: TemplateFindings::default() };
            let name = self.table.columns.payload.name.clone();
            let template = learner.learn(JsonField { name: &name, path: "$", is_secret: false }, &observed);
            // A template that only embeds one column means that this column is the body, apart from its formatting.
            payload = self.sources.all.iter().find(|source| template == Some(embedded(source)));
            let findings = learner.findings;
            // If parts of the body are unknown and no column is used, the template would be only constants, and would
            // hide that the real content was not found. Keep no template then.
            let is_useful = payload.is_none() && (findings.gaps == 0 || !findings.columns.is_empty());
            self.table.body = template.filter(|_| is_useful).map(|template| self.keep(template, findings));
        }
        if let Some(source) = payload {
            self.table.columns.payload = ColumnChoice::new(source.name());
        }
    }

    /// Chooses the column whose members the present relay has sent as headers, and returns it.
    fn headers_column(&mut self) -> Option<&'a SourceColumn<'a>> {
        // For each JSON member of this column in each row: whether the row's message has a header of that name.
        let outcomes = |source: &SourceColumn<'_>| {
            let mut outcomes = Vec::new();
            for (json, message) in source.bytes.iter().zip(self.messages) {
                let members = parse_row_headers(json.as_deref().unwrap_or_default()).unwrap_or_default();
                let is_sent = |name: &str| message.headers.iter().any(|(sent, _)| sent.eq_ignore_ascii_case(name));
                outcomes.extend(members.iter().map(|(name, _)| is_sent(name)));
            }
            outcomes
        };
        let (guess, payload) = (self.table.columns.headers.name.clone(), &self.table.columns.payload.name);
        let is_sent = |source: &&SourceColumn<'_>| {
            // Apart from the guessed column, accept one only if all its sampled values are valid headers. Otherwise
            // some rows would become dead letters.
            let is_valid = |json: &str| parse_row_headers(&values::content(json)).is_ok();
            let is_allowed =
                source.name() == guess || self.sampled(source).is_some_and(|column| texts(column).all(is_valid));
            let outcomes = outcomes(source);
            let is_mostly_sent = outcomes.iter().filter(|is_sent| **is_sent).count() * 2 > outcomes.len();
            source.name() != payload && is_mostly_sent && is_allowed
        };
        let sent = self.sources.ranked(&guess).into_iter().find(is_sent);
        let guessed = self.sources.all.iter().find(|source| source.name() == guess);
        if let Some(source) = sent {
            self.table.columns.headers = ColumnChoice::new(source.name());
        } else if guessed.is_some_and(|source| !outcomes(source).is_empty() || self.is_used(source.name())) {
            let doubt =
                format!("Column {guess:?} is not sent, because your present relay does not send it as headers.");
            self.table.columns.headers = ColumnChoice::new("").doubt(doubt);
        }
        sent
    }

    /// Chooses the headers column, and learns a template for each other header.
    fn learn_headers(&mut self) -> Vec<Header> {
        let column = self.headers_column();
        let mut names: Vec<&str> = Vec::new();
        for (name, _) in self.messages.iter().flat_map(|message| &message.headers) {
            let is_allowed = || check_name(name).is_ok() && !is_secret_value(self.sources.redaction, name);
            if names.len() < MAX_HEADERS && !names.contains(&name.as_str()) && is_allowed() {
                names.push(name);
            }
        }
        names.into_iter().filter_map(|name| self.learn_header(name, column)).collect()
    }

    /// Learns the template of one header. Returns `None` if it needs none, or if none is reliable.
    fn learn_header(&mut self, name: &str, headers_column: Option<&SourceColumn<'_>>) -> Option<Header> {
        let mut observed = self.observe(|message| message.header(name));
        let is_always_sent = observed.len() == self.messages.len();
        let count = observed.len();
        // Ignore the pairs whose row has this header in its headers column, because those need no template.
        observed.retain(|(pair, _)| {
            headers_column.and_then(|source| source.json[*pair].as_ref()?.get(name)).is_none_or(Value::is_null)
        });
        let (location, is_secret) = (format!("header {name}"), is_secret_name(self.sources.redaction, name));
        let mut findings = TemplateFindings::default();
        let is_json = !observed.is_empty() && observed.iter().all(|(_, value)| values::document(value).is_some());
        let (kind, template) = if is_json {
            let mut learner = DocumentLearner { sources: self.sources, findings };
            let template = learner.learn(JsonField { name, path: &location, is_secret }, &observed)?;
            // Give up on the header if any of its JSON values could not be derived.
            findings = Some(learner.findings).filter(|findings| findings.gaps == 0)?;
            (HeaderKind::JsonTemplate, template)
        } else if let Some(text) = Text::learn(self.sources, (name, &location), is_secret, &observed, &mut findings) {
            match text.whole().filter(|source| source.is_column()) {
                // waljet always sends the ordering key in this header.
                Some(source) if name == AGGREGATE_ID => {
                    self.table.columns.key = self.sampled(source);
                    return None;
                }
                Some(source)
                    if has_type(&source.column, "text uuid int2 int4 int8") && !source.name().contains(':') =>
                {
                    (HeaderKind::Column, source.name().to_owned())
                }
                None if name == CONTENT_TYPE && findings.columns.is_empty() => {
                    (HeaderKind::ContentType, observed[0].1.to_owned())
                }
                _ => (HeaderKind::TextTemplate, text.template()),
            }
        } else if !is_secret && self.sources.is_publish_time(&observed) {
            findings.commit_times.push(location);
            (HeaderKind::TextTemplate, COMMIT_TIME.to_owned())
        } else {
            return None;
        };
        // A template would also replace the value in rows that have this header in their own headers column.
        let overrides_rows = observed.len() < count && kind != HeaderKind::ContentType;
        // A constant would be sent with every message, so it is wrong for a header that only some messages have.
        let is_occasional_constant = !is_always_sent && findings.columns.is_empty();
        let is_reliable = name != AGGREGATE_ID && !overrides_rows && !is_occasional_constant;
        is_reliable.then(|| Header { name: name.to_owned(), kind, value: self.keep(template, findings) })
    }

    /// Returns whether an accepted template uses this column.
    fn is_used(&self, column: &str) -> bool {
        self.findings.iter().flat_map(|findings| &findings.columns).any(|used| used == column)
    }

    /// Returns warnings about what the pairs cannot prove, even if the comparison finds no difference.
    fn warnings(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (location, column) in self.findings.iter().flat_map(|findings| &findings.resembling) {
            lines.push(format!(
                "warning: the fixed text of {} resembles column {column:?}, which has one value in all pairs; if your \
                 present relay derives the text from that column, rows with other values would differ",
                masked(location)
            ));
        }
        let times = self.findings.iter().flat_map(|findings| &findings.commit_times);
        let times: Vec<_> = times.map(|location| masked(location)).collect();
        if !times.is_empty() {
            lines.push(format!(
                "note: your present relay writes its time of publication into {}; waljet sends the commit time there, \
                 in UTC with microseconds, and the comparison ignores that difference",
                times.join(", ")
            ));
        }
        let is_unknown = |source: &&SourceColumn<'_>| {
            let is_headers = is_one_of(source.name(), names::HEADERS);
            source.bytes.iter().all(Option::is_none) && !self.is_used(source.name()) && !is_headers
        };
        let unknown: Vec<_> = self.sources.all.iter().filter(is_unknown).map(SourceColumn::name).collect();
        if !unknown.is_empty() {
            lines.push(format!(
                "note: no pair shows whether your present relay sends {unknown:?}, which are NULL in all of them"
            ));
        }
        lines
    }
}
