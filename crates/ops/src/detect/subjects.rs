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
const DEFAULT_SUBJECTS: &str = "outbox.>";

/// Where the events go.
pub(super) struct Subjects<'a> {
    /// The column with the subject, for each table.
    pub(super) columns: Vec<Option<&'a SampledColumn>>,
    /// The stream, if it exists.
    pub(super) stream: Option<&'a ExistingStream>,
    /// `route.subjects`, if a table has such a column.
    pub(super) filters: Option<Setting>,
}

/// Compares the values of the tables with the subjects of the streams.
pub(super) fn decide<'a>(tables: &'a [TableSample], streams: &'a [ExistingStream]) -> Subjects<'a> {
    let mut columns: Vec<_> = tables.iter().map(|table| column(table, streams)).collect();
    let values: Vec<&str> = columns.iter().flatten().flat_map(|column| texts(column)).collect();
    let stored = |stream: &ExistingStream| values.iter().filter(|value| filter_in(stream, value).is_some()).count();
    let has_default = |stream: &ExistingStream| stream.subjects.iter().any(|filter| overlap(filter, DEFAULT_SUBJECTS));
    let has_empty_column = columns.iter().flatten().any(|column| column.values.is_empty());
    // Choose the stream that stores most of the sampled subjects. Without any, assume the only stream there is.
    let stream = match streams {
        [only] if has_empty_column && values.is_empty() && only.subjects != [DEFAULT_SUBJECTS] => Some(only),
        _ => streams.iter().filter(|stream| stored(stream) > 0).max_by_key(|stream| stored(stream)),
    };
    let filter = |value: &&str| stream.map_or_else(|| filter_for_new_stream(value), |stream| filter_in(stream, value));
    let mut filters: BTreeSet<String> = values.iter().filter_map(filter).collect();
    let stream_filters = || stream.into_iter().flat_map(|stream| &stream.subjects);
    if has_empty_column {
        filters.extend(stream_filters().filter(|filter| check_subject_filter(filter).is_ok()).cloned());
    }
    if filters.is_empty() {
        columns.fill(None);
        return Subjects { columns, stream: streams.iter().find(|stream| has_default(stream)), filters: None };
    }
    let has_template = columns.iter().any(Option::is_none);
    if has_template {
        filters.retain(|filter| !covers(DEFAULT_SUBJECTS, filter));
        filters.insert(DEFAULT_SUBJECTS.to_owned());
    }
    let unused: Vec<_> = stream_filters().filter(|filter| !filters.contains(*filter)).collect();
    let setting = Setting::new("route.subjects", Vec::from_iter(filters))
        .doubt_if(has_template, "One of these has to include route.subject, and the stream has to store all of them.")
        .doubt_if(has_empty_column, "A table has no row that shows its subjects. Remove those of other publishers.")
        .doubt_if(stream.is_none(), "These are the subjects of the sample. A row with another subject becomes a \
            dead letter.")
        .doubt_if(
            stream.is_some() && values.iter().any(|value| filter(value).is_none()),
            "The stream does not store the subjects of all rows. Such rows become dead letters: a relay has one stream.",
        )
        .doubt_if(
            !unused.is_empty(),
            format!("The stream also has {unused:?}. Add those that rows can have, or such rows become dead letters."),
        );
    Subjects { columns, stream, filters: Some(setting) }
}

/// Returns `route.subjects` for subjects that are known to go to `stream`. `spaces` has a filter for each template that
/// begins with fixed tokens. `values` lists the subjects of the other tables one by one.
pub(super) fn filters_within(
    stream: &ExistingStream,
    spaces: &[String],
    values: &[String],
    uses_default: bool,
) -> Option<Setting> {
    let mut all: BTreeSet<String> = values.iter().filter_map(|value| filter_in(stream, value)).collect();
    for space in spaces {
        all.extend(stream.subjects.iter().filter_map(|filter| intersection(filter, space)));
    }
    all.extend(uses_default.then(|| DEFAULT_SUBJECTS.to_owned()));
    let is_covered = |filter: &String| all.iter().any(|other| other != filter && covers(other, filter));
    let filters: Vec<_> = all.iter().filter(|filter| !is_covered(filter)).cloned().collect();
    let unused: Vec<_> = stream.subjects.iter().filter(|of| !filters.iter().any(|used| covers(used, of))).collect();
    (!filters.is_empty()).then(|| {
        Setting::new("route.subjects", filters).doubt_if(
            !values.is_empty() && !unused.is_empty(),
            format!("The stream also has {unused:?}. Add those that rows can have, or such rows become dead letters."),
        )
    })
}

/// Returns the filter for the subjects that match both `filter` and `space`, whose first token is fixed.
fn intersection(filter: &str, space: &str) -> Option<String> {
    let (mut ours, mut theirs, mut tokens) = (space.split('.'), filter.split('.'), Vec::new());
    while let (Some(our), Some(their)) = (ours.next(), theirs.next()) {
        match (our, their) {
            (">", token) => tokens.extend([token].into_iter().chain(theirs.by_ref())),
            (token, ">") => tokens.extend([token].into_iter().chain(ours.by_ref())),
            ("*", token) | (token, _) => tokens.push(token),
        }
    }
    Some(tokens.join(".")).filter(|both| overlap(filter, space) && check_subject_filter(both).is_ok())
}

/// Chooses the subject column: one whose values a stream stores, or else one whose name and values look like subjects.
fn column<'a>(table: &'a TableSample, streams: &[ExistingStream]) -> Option<&'a SampledColumn> {
    let essentials = Essentials::of(table);
    let fits = |column: &&SampledColumn| column.type_name == "text" && !essentials.has(column);
    let is_stored = |value: &&str| streams.iter().any(|stream| filter_in(stream, value).is_some());
    let evidence = |column: &'a SampledColumn| {
        let (has_name, stored) = (is_one_of(&column.name, names::SUBJECT), texts(column).filter(is_stored).count());
        // A column named like a subject needs one stored value. Any other needs them in most of its rows.
        (stored > if has_name { 0 } else { table.rows() / 2 }).then_some((Reverse((stored, has_name)), column))
    };
    let best = table.columns.iter().filter(fits).filter_map(evidence).min_by_key(|(rank, _)| *rank);
    let has_subjects =
        |column: &&SampledColumn| is_filled(column) && texts(column).all(|text| filter_for_new_stream(text).is_some());
    best.map(|(_, column)| column).or_else(|| named(&table.columns, names::SUBJECT).filter(fits).find(has_subjects))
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
