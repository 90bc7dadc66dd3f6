//! Guesses, for `waljet config detect`, which column is the whole subject, and which stream stores the events.
//!
//! It compares the sampled column values with the streams' subject filters, and derives `route.subjects`: the filters
//! within which the relay may publish. A "doubt" becomes a comment in the generated configuration.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use waljet_event::Subject;
use waljet_event::filter::{covers, overlap};
use waljet_jetstream::ExistingStream;
use waljet_pipeline::check_subject_filter;
use waljet_postgres::{SampledColumn, TableSample};

use super::columns::Essentials;
use super::names::{self, is_filled, is_one_of, named, texts};
use super::setting::Setting;

/// The subjects of tables without a column for them.
pub(super) const DEFAULT_SUBJECTS: &str = "outbox.>";

/// Where the events go.
pub(super) struct Subjects<'a> {
    /// The column with the subject, for each table.
    pub(super) columns: Vec<Option<&'a SampledColumn>>,
    /// The stream, if it exists.
    pub(super) stream: Option<&'a ExistingStream>,
    /// `route.subjects`, if a table has such a column.
    pub(super) filters: Option<Setting>,
}

/// Compares the values of the tables with the subjects of the streams. The user may have `chosen` one of them.
pub(super) fn decide<'a>(
    tables: &'a [TableSample],
    streams: &'a [ExistingStream],
    chosen: Option<&'a ExistingStream>,
) -> Subjects<'a> {
    let mut columns: Vec<_> = tables.iter().map(|table| subject_column(table, streams)).collect();
    // The literal subjects that the sampled rows of all tables have in their subject columns, such as `orders.created`.
    let row_subjects: Vec<&str> = columns.iter().flatten().flat_map(|column| texts(column)).collect();
    let has_empty_table = columns.iter().flatten().any(|column| column.values.is_empty());
    let stream = match streams {
        _ if chosen.is_some() => chosen,
        // No row shows a subject, so assume the only stream there is.
        [only] if has_empty_table && row_subjects.is_empty() && only.subjects != [DEFAULT_SUBJECTS] => Some(only),
        _ => stream_with_most(&row_subjects, streams),
    };
    // The filters that the chosen stream is configured with, such as `orders.>`. They may include those of other
    // publishers.
    let stream_filters = stream.map(|stream| stream.subjects.as_slice()).unwrap_or_default();

    // Build `route_filters`, the value of `route.subjects`. Each row subject contributes the stream's filter that
    // matches it or, without a stream, a filter derived from the subject. An empty table may use any subject of the
    // stream, so it contributes all the stream's filters that are valid for the relay.
    let filter_for = |subject: &&str| match stream {
        Some(stream) => filter_in(stream, subject),
        None => filter_for_new_stream(subject),
    };
    let mut route_filters: BTreeSet<String> = row_subjects.iter().filter_map(filter_for).collect();
    if has_empty_table {
        route_filters.extend(stream_filters.iter().filter(|filter| check_subject_filter(filter).is_ok()).cloned());
    }
    if route_filters.is_empty() {
        // The columns have no usable subjects, so all tables get the default ones.
        columns.fill(None);
        let stream =
            streams.iter().find(|stream| stream.subjects.iter().any(|filter| overlap(filter, DEFAULT_SUBJECTS)));
        return Subjects { columns, stream: chosen.or(stream), filters: None };
    }
    // A table without a subject column gets its subjects from the `route.subject` template.
    let has_template = columns.iter().any(Option::is_none);
    if has_template {
        route_filters.retain(|filter| !covers(DEFAULT_SUBJECTS, filter));
        route_filters.insert(DEFAULT_SUBJECTS.to_owned());
    }
    let unused: Vec<_> = stream_filters.iter().filter(|filter| !route_filters.contains(*filter)).collect();
    let setting = Setting::new("route.subjects", Vec::from_iter(route_filters))
        .doubt_if(has_template, "One of these has to include route.subject, and the stream has to store all of them.")
        .doubt_if(has_empty_table, "A table has no row that shows its subjects. Remove those of other publishers.")
        .doubt_if(stream.is_none(), "These are the subjects of the sample. A row with another subject becomes a \
            dead letter.")
        .doubt_if(
            chosen.is_none() && stream.is_some() && row_subjects.iter().any(|subject| filter_for(subject).is_none()),
            "The stream does not store the subjects of all rows. Such rows become dead letters: a relay has one stream.",
        )
        .doubt_if(
            !unused.is_empty(),
            format!("The stream also has {unused:?}. Add those that rows can have, or such rows become dead letters."),
        );
    Subjects { columns, stream, filters: Some(setting) }
}

/// Returns the stream that stores the most of these subjects, or `None` if no stream stores any.
fn stream_with_most<'a>(subjects: &[&str], streams: &'a [ExistingStream]) -> Option<&'a ExistingStream> {
    let count_stored =
        |stream: &ExistingStream| subjects.iter().filter(|subject| filter_in(stream, subject).is_some()).count();
    streams.iter().filter(|stream| count_stored(stream) > 0).max_by_key(|stream| count_stored(stream))
}

/// Computes `route.subjects` again, after subject templates have been learned from the messages in `stream`. The result
/// replaces that of [`decide`], which knows only the subject columns. It has the parts of the stream's filters that the
/// tables use, and the default subjects if `uses_default` is set. Returns `None` if that leaves no filter.
///
/// `template_filters` has a filter for each subject template that begins with fixed tokens. `subjects` lists the
/// subjects of the other tables one by one.
pub(super) fn filters_within(
    stream: &ExistingStream,
    template_filters: &[String],
    subjects: &[String],
    uses_default: bool,
) -> Option<Setting> {
    let mut all: BTreeSet<String> = subjects.iter().filter_map(|subject| filter_in(stream, subject)).collect();
    for template_filter in template_filters {
        all.extend(stream.subjects.iter().filter_map(|filter| intersection(filter, template_filter)));
    }
    if uses_default {
        all.insert(DEFAULT_SUBJECTS.to_owned());
    }
    // Drop the filters that a wider one includes.
    let is_covered = |filter: &String| all.iter().any(|other| other != filter && covers(other, filter));
    let filters: Vec<_> = all.iter().filter(|filter| !is_covered(filter)).cloned().collect();
    let unused: Vec<_> = stream.subjects.iter().filter(|of| !filters.iter().any(|used| covers(used, of))).collect();
    (!filters.is_empty()).then(|| {
        Setting::new("route.subjects", filters).doubt_if(
            !subjects.is_empty() && !unused.is_empty(),
            format!("The stream also has {unused:?}. Add those that rows can have, or such rows become dead letters."),
        )
    })
}

/// Returns the filter for the subjects that match both filters. The first token of `template_filter` is fixed.
fn intersection(stream_filter: &str, template_filter: &str) -> Option<String> {
    let mut ours = template_filter.split('.');
    let mut theirs = stream_filter.split('.');
    let mut tokens = Vec::new();
    // At each position, take the more specific token. After a `>`, take all the remaining tokens of the other filter.
    while let (Some(our), Some(their)) = (ours.next(), theirs.next()) {
        match (our, their) {
            (">", token) => tokens.extend([token].into_iter().chain(theirs.by_ref())),
            (token, ">") => tokens.extend([token].into_iter().chain(ours.by_ref())),
            ("*", token) | (token, _) => tokens.push(token),
        }
    }
    let both = tokens.join(".");
    (overlap(stream_filter, template_filter) && check_subject_filter(&both).is_ok()).then_some(both)
}

/// Chooses the subject column: one whose values a stream stores, or else one whose name and values look like subjects.
fn subject_column<'a>(table: &'a TableSample, streams: &[ExistingStream]) -> Option<&'a SampledColumn> {
    let essentials = Essentials::of(table);
    // The id and the payload cannot be the subject.
    let is_eligible = |column: &&SampledColumn| column.type_name == "text" && !essentials.has(column);
    let mut stored_columns = Vec::new();
    for column in table.columns.iter().filter(is_eligible) {
        let has_subject_name = is_one_of(&column.name, names::SUBJECT);
        let stored_values =
            texts(column).filter(|value| streams.iter().any(|stream| filter_in(stream, value).is_some())).count();
        // A column named like a subject needs one stored value. Any other needs them in most of its rows.
        let needed = if has_subject_name { 1 } else { table.rows() / 2 + 1 };
        if stored_values >= needed {
            stored_columns.push((Reverse((stored_values, has_subject_name)), column));
        }
    }
    if let Some((_, best)) = stored_columns.into_iter().min_by_key(|(rank, _)| *rank) {
        return Some(best);
    }
    named(&table.columns, names::SUBJECT)
        .filter(is_eligible)
        .find(|column| is_filled(column) && texts(column).all(|text| filter_for_new_stream(text).is_some()))
}

/// Returns the stream's filter that matches a subject. A leading `*` is replaced with the subject's first token,
/// because the relay's filters must begin with a fixed token.
fn filter_in(stream: &ExistingStream, subject: &str) -> Option<String> {
    let found = stream.subjects.iter().find(|filter| covers(filter, subject))?;
    Subject::new(subject).ok()?;
    let filter = match found.strip_prefix('*') {
        Some(rest) => format!("{}{rest}", subject.split('.').next()?),
        None => found.clone(),
    };
    check_subject_filter(&filter).is_ok().then_some(filter)
}

/// Derives a filter for a new stream from a subject. Returns `None` for another broker's address, like `queue:orders`.
fn filter_for_new_stream(subject: &str) -> Option<String> {
    let is_word = |token: &str| !token.is_empty() && token.chars().all(|c| c.is_alphanumeric() || "-_".contains(c));
    let filter = subject.split_once('.').map_or_else(|| subject.to_owned(), |(first, _)| format!("{first}.>"));
    (subject.split('.').all(is_word) && check_subject_filter(&filter).is_ok()).then_some(filter)
}
