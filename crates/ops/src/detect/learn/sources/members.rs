//! Presents the members of JSON columns as further columns, so that `waljet config detect` can learn
//! `{json.COLUMN.KEY}` in the same way as `{column.NAME}`.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde_json::Value;
use waljet_postgres::SampledColumn;

use super::SourceColumn;
use crate::Redaction;
use crate::detect::secrets::is_secret_value;
use crate::detect::values::{instant, json};

/// The most members that are considered, and the most keys that lead to one.
const MAX_MEMBERS: usize = 200;
const MAX_DEPTH: usize = 4;

/// The values of each member by its path, each with the index of its pair.
type Members<'a> = BTreeMap<String, Vec<(usize, &'a Value)>>;

/// Returns the members of the columns' JSON objects, first those that the most pairs have.
pub(super) fn of(columns: &[SourceColumn<'_>], redaction: &Redaction) -> Vec<SourceColumn<'static>> {
    let mut found = Members::new();
    for column in columns.iter().filter(|column| is_key(column.name())) {
        for (pair, document) in column.json.iter().enumerate() {
            document.iter().for_each(|document| collect(column.name(), (pair, document), MAX_DEPTH, &mut found));
        }
    }
    let mut found = Vec::from_iter(found);
    found.sort_by_key(|(_, values)| Reverse(values.len()));
    // A key can be data, such as a user's id, and must then stay out of the configuration.
    let found = found.into_iter().filter(|(path, _)| !path.split('.').any(|key| is_secret_value(redaction, key)));
    let pairs = columns.first().map_or(0, |column| column.json.len());
    found.take(MAX_MEMBERS).map(|(path, values)| source(path, &values, pairs)).collect()
}

/// Returns whether a placeholder can name a column or a key, in a subject as well as in JSON.
fn is_key(key: &str) -> bool {
    !key.is_empty() && key.chars().all(|c| c.is_alphanumeric() || "_-$@".contains(c))
}

fn collect<'a>(path: &str, (pair, value): (usize, &'a Value), depth: usize, found: &mut Members<'a>) {
    let members = value.as_object().filter(|_| depth > 0).into_iter().flatten();
    for (key, member) in members.filter(|(key, member)| is_key(key) && !member.is_null()) {
        let path = format!("{path}.{key}");
        collect(&path, (pair, member), depth - 1, found);
        found.entry(path).or_default().push((pair, member));
    }
}

/// Makes a column with the values of a member, and with the SQL type that they suggest.
fn source(path: String, values: &[(usize, &Value)], pairs: usize) -> SourceColumn<'static> {
    let all = |test: fn(&Value) -> bool| values.iter().all(|(_, value)| test(value));
    let type_name = match () {
        () if all(|value| value.as_str().and_then(instant).is_some()) => "timestamptz",
        () if all(Value::is_string) => "text",
        () if all(Value::is_number) => "numeric",
        () => "jsonb",
    };
    let (mut texts, mut documents) = (vec![None; pairs], vec![None; pairs]);
    for &(pair, value) in values {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        // As in a text column, a string can contain a document.
        documents[pair] = if type_name == "text" { json(&text) } else { Some(value.clone()) };
        texts[pair] = Some(text);
    }
    SourceColumn {
        placeholder: format!("json.{path}"),
        bytes: texts.iter().map(|text| text.clone().map(String::into_bytes)).collect(),
        json: documents,
        column: Cow::Owned(SampledColumn {
            name: path,
            type_name: type_name.to_owned(),
            values: texts,
            ..SampledColumn::default()
        }),
    }
}
