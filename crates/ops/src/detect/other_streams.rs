//! Handles a present relay that publishes one table to several streams, for `waljet config detect --stream`.
//!
//! Each stream gets a relay of its own, whose rules drop the events of the other streams. A rule lists only values that
//! the sample shows. So an unknown type becomes a dead letter, and is not lost because every relay drops it.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::Value;
use waljet_config::Config;
use waljet_event::filter::{covers, overlap};
use waljet_fault::Fault;
use waljet_jetstream::ExistingStream;
use waljet_pipeline::AssemblerStep;
use waljet_postgres::{SampledColumn, TableSample};

use super::names::{self, column_texts, is_one_of, texts};
use super::pairing::{Pairing, Pairs};
use super::plan::{ConfigPlan, Learned, TablePlan};
use super::secrets::masked;
use super::setting::Setting;

/// A subject that is outside `route.subjects`, for the events that no rule knows.
const UNROUTED: &str = "unrouted.{event_type}";

/// The aggregate type, the value of the column that names the stream, and the event type. A part is `None` if the table
/// has no such column.
type Kind<'a> = [Option<&'a str>; 3];

/// Returns the names of the streams to which the present relay publishes.
pub(super) fn names<'a>(
    guess: &ConfigPlan<'_>,
    pairing: &Pairing<'a>,
    streams: &'a [ExistingStream],
) -> BTreeSet<&'a str> {
    let paired = pairing.tables.iter().flat_map(|pairs| &pairs.messages).map(|(stream, _)| *stream);
    // A subject column also reveals a stream whose messages are gone.
    let subjects: HashSet<_> = guess.tables.iter().filter_map(|table| table.columns.subject).flat_map(texts).collect();
    let by_subject = streams.iter().filter(|stream| subjects.iter().any(|subject| stores(stream, subject)));
    paired.chain(by_subject).map(|stream| stream.name.as_str()).collect()
}

/// Returns, for each table, the pairs of `all` in other streams than `stream`. A row that also has a message in `own`
/// is left out, because the relay must publish it.
pub(super) fn pairs<'a>(guess: &ConfigPlan<'_>, all: &Pairing<'a>, own: &Pairing<'_>, stream: &str) -> Vec<Pairs<'a>> {
    let of_table = |(index, (table, pairs)): (usize, (&TablePlan<'_>, &Pairs<'a>))| {
        let id = table.columns.id.map_or("", |id| id.name.as_str());
        let own_rows = own.tables.get(index).map(|own| &own.rows);
        let own_ids: HashSet<_> = own_rows
            .into_iter()
            .flat_map(|rows| (0..rows.rows()).map(move |row| (rows.table_of(row), value(rows, id, row))))
            .collect();
        let is_other = |row: &usize| {
            pairs.messages[*row].0.name != stream
                && !own_ids.contains(&(pairs.rows.table_of(*row), value(&pairs.rows, id, *row)))
        };
        let rows: Vec<_> = (0..pairs.messages.len()).filter(is_other).collect();
        Pairs { rows: pairs.rows.select(&rows), messages: rows.iter().map(|row| pairs.messages[*row]).collect() }
    };
    guess.tables.iter().zip(&all.tables).enumerate().map(of_table).collect()
}

/// Adds the rules that leave the other streams' events to their relays. `config` is the result of the plan so far.
pub(super) fn add_rules(
    plan: &mut ConfigPlan<'_>,
    config: &Config,
    (own, others): (&[Pairs<'_>], &[Pairs<'_>]),
    streams: &[ExistingStream],
) -> Result<(), Fault> {
    let Some(stream) = plan.stream else { return Ok(()) };
    let names_table = plan.tables.len() > 1 || plan.kept.is_some();
    // If the stream has no pair, the messages in other streams may be copies of its events.
    let has_pairs = own.iter().any(|pairs| !pairs.messages.is_empty());
    for (index, table) in plan.tables.iter_mut().enumerate() {
        let mut rules = Vec::new();
        if let Some(column) = table.columns.subject {
            let paired = others.get(index).into_iter().flat_map(|pairs| column_texts(&pairs.rows, &column.name));
            let subjects = subjects_of_others(texts(column).chain(paired), stream, streams);
            if !subjects.is_empty() {
                let values = Setting::new("values", Vec::from_iter(subjects));
                rules.push(vec![Setting::new("column", column.name.as_str()), values, drop_setting()]);
            }
        } else if let Some((own, others)) = own.get(index).zip(others.get(index)).filter(|_| has_pairs) {
            let is_event = |step: &AssemblerStep| matches!(step, AssemblerStep::Event(_));
            let takes_any_type = others.rows.steps(config.relay.message_options())?.iter().any(is_event);
            rules = rules_by_type(table, own, others, takes_any_type);
        }
        for mut rule in rules {
            if names_table {
                rule.insert(0, Setting::new("table", vec![table.sample.name.to_string()]));
            }
            plan.rules.push(rule);
        }
    }
    Ok(())
}

fn drop_setting() -> Setting {
    Setting::new("drop", true).doubt(
        "Your present relay publishes these events to another stream. Add those that the sample lacks, or they become \
         dead letters here.",
    )
}

fn stores(stream: &ExistingStream, subject: &str) -> bool {
    stream.subjects.iter().any(|filter| covers(filter, subject))
}

/// Returns whether a value can be copied into a rule, where `*` would match other values too.
fn is_literal(value: &str) -> bool {
    !value.is_empty() && !value.contains(['*', '>']) && masked(value) == value
}

/// Returns the subjects that other streams store. A token with a digit is probably an id, and becomes `*` unless the
/// result could match a subject of `own`.
fn subjects_of_others<'a>(
    subjects: impl Iterator<Item = &'a str>,
    own: &ExistingStream,
    streams: &[ExistingStream],
) -> BTreeSet<String> {
    let without_ids = |subject: &str| {
        let token = |(index, token): (usize, &str)| {
            if index > 0 && token.contains(|c: char| c.is_ascii_digit()) { "*".to_owned() } else { token.to_owned() }
        };
        let pattern = subject.split('.').enumerate().map(token).collect::<Vec<_>>().join(".");
        let widest = format!("{}>", pattern.split_once('*')?.0);
        own.subjects.iter().all(|filter| !overlap(filter, &widest)).then_some(pattern)
    };
    let subjects: BTreeSet<_> = subjects.filter(|subject| !subject.contains(['*', '>'])).collect();
    subjects
        .into_iter()
        .filter(|subject| !stores(own, subject) && streams.iter().any(|other| stores(other, subject)))
        .filter_map(|subject| without_ids(subject).or_else(|| is_literal(subject).then(|| subject.to_owned())))
        .collect()
}

/// Returns the rules for a table with a subject template. If the template `takes_any_type` to this stream, it moves
/// into rules for the stream's own types.
fn rules_by_type(
    table: &mut TablePlan<'_>,
    own: &Pairs<'_>,
    others: &Pairs<'_>,
    takes_any_type: bool,
) -> Vec<Vec<Setting>> {
    let (aggregate_type, event_type) =
        (table.columns.aggregate_type.name.clone(), table.columns.event_type.name.clone());
    let by_type = [aggregate_type.as_str(), "", event_type.as_str()];
    let (own_types, other_types) = (kinds(&own.rows, by_type), kinds(&others.rows, by_type));
    let types_decide = !other_types.is_empty() && own_types.is_disjoint(&other_types);
    let column = stream_column(table, own, others, types_decide).unwrap_or_default();
    let columns = [aggregate_type.as_str(), column.as_str(), event_type.as_str()];
    let (own_kinds, other_kinds) = (kinds(&own.rows, columns), kinds(&others.rows, columns));
    let mut rules = conditions(other_kinds.difference(&own_kinds), &column);
    rules.iter_mut().for_each(|rule| rule.push(drop_setting()));
    let has_rules = !rules.is_empty() && !own_kinds.is_empty();
    if let Some(template) = table.subject.as_mut().filter(|_| takes_any_type && has_rules) {
        let doubt = "This subject is outside route.subjects, so an event that no rule matches becomes a dead letter. Add \
                     each new type to the rules of all relays, because only your present relay knew its stream.";
        let template =
            std::mem::replace(template, Learned { text: UNROUTED.to_owned(), doubts: vec![doubt.to_owned()] });
        for mut rule in conditions(own_kinds.iter(), &column) {
            rule.push(template.setting("subject"));
            rules.push(rule);
        }
    }
    rules
}

/// Finds a column such as `destination`, whose few values tell the streams apart. If the types do that already, it must
/// have only one value for each stream.
fn stream_column(table: &TablePlan<'_>, own: &Pairs<'_>, others: &Pairs<'_>, types_decide: bool) -> Option<String> {
    let pairs = own.messages.len() + others.messages.len();
    let streams = 1 + others.messages.iter().map(|(stream, _)| &stream.name).collect::<HashSet<_>>().len();
    let most = if types_decide { streams } else { streams.max(pairs / 2) };
    let columns = &table.columns;
    let is_free = |column: &&SampledColumn| {
        column.type_name == "text"
            && !is_one_of(&column.name, names::STATUS)
            && columns.key.is_none_or(|key| key.name != column.name)
            && [&columns.aggregate_type, &columns.event_type, &columns.payload]
                .iter()
                .all(|used| used.name != column.name)
    };
    let count = |column: &SampledColumn| {
        let [own, others] = [&own.rows, &others.rows].map(|rows| column_texts(rows, &column.name).collect::<Vec<_>>());
        let is_filled = own.len() + others.len() == pairs;
        let [own, others] = [own, others].map(HashSet::<&str>::from_iter);
        let count = own.len() + others.len();
        let separates = is_filled && !own.is_empty() && !others.is_empty() && own.is_disjoint(&others);
        (separates && count <= most && count < pairs).then(|| (count, column.name.clone()))
    };
    table.sample.columns.iter().filter(is_free).filter_map(count).min().map(|(_, name)| name)
}

fn value<'a>(rows: &'a TableSample, column: &str, row: usize) -> Option<&'a str> {
    rows.columns.iter().find(|found| found.name == column)?.values.get(row)?.as_deref()
}

/// Returns the kinds of the rows, apart from those that no rule could describe exactly.
fn kinds<'a>(rows: &'a TableSample, columns: [&str; 3]) -> BTreeSet<Kind<'a>> {
    let exists = columns.map(|name| rows.columns.iter().any(|column| column.name == name));
    let is_exact = |kind: &Kind<'_>| {
        exists.contains(&true)
            && kind.iter().zip(exists).all(|(value, exists)| !exists || value.is_some_and(is_literal))
    };
    (0..rows.rows()).map(|row| columns.map(|column| value(rows, column, row))).filter(is_exact).collect()
}

/// Returns the conditions of rules that together match exactly these kinds.
fn conditions<'a, 'b: 'a>(kinds: impl Iterator<Item = &'a Kind<'b>>, column: &str) -> Vec<Vec<Setting>> {
    let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for [aggregate_type, value, event_type] in kinds {
        groups.entry((*aggregate_type, *value)).or_default().extend(*event_type);
    }
    let rule = |((aggregate_type, value), event_types): ((Option<&str>, Option<&str>), Vec<&str>)| {
        let lists = [("aggregate_type", Vec::from_iter(aggregate_type)), ("event_type", event_types)];
        let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
        let mut rule: Vec<_> = lists.map(|(key, list)| Setting::new(key, list)).collect();
        if let Some(value) = value {
            rule.extend([Setting::new("column", column), Setting::new("values", Value::from(vec![value]))]);
        }
        rule
    };
    groups.into_iter().map(rule).collect()
}
