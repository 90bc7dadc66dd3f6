//! Infers the JSON template of a body or a header, for `waljet config detect`.
//!
//! The input is the JSON that the user's present relay has sent in some pairs (a message with the row it came from).
//! `DocumentLearner::learn` first looks for a column that has the whole value in all pairs. Otherwise it descends into
//! objects, arrays and strings. A value that is neither from the row nor constant is left out, and counted in `gaps`.

use serde_json::Value;
use serde_json::value::RawValue;

use super::sources::{COMMIT_TIME, NUMBERS, Observed, SourceColumn, SourceColumns, TemplateFindings, is_related};
use super::text::Text;
use crate::detect::names::has_type;
use crate::detect::secrets::{is_secret_name, is_secret_value};
use crate::detect::values::{is_same, json, members, normalized};

/// Larger objects and arrays are data, not an envelope.
const MAX_MEMBERS: usize = 200;

/// The position of a value in the document.
#[derive(Clone, Copy)]
pub(super) struct JsonField<'a> {
    /// The name of its member or header.
    pub(super) name: &'a str,
    pub(super) path: &'a str,
    /// Whether the value is nested in a member whose name suggests a secret.
    pub(super) is_secret: bool,
}

/// A column that has the observed value in some of the pairs.
struct ColumnFit<'a> {
    source: &'a SourceColumn<'a>,
    /// The placeholder that produces the value from the column.
    template: String,
    /// The number of pairs in which it does.
    pairs: usize,
}

/// A member of the observed objects.
struct ObjectMember<'a> {
    name: &'a str,
    /// Its JSON text in the pairs that have it. Never empty.
    observed: Vec<(usize, &'a str)>,
}

/// Infers one JSON template.
pub(super) struct DocumentLearner<'a> {
    pub(super) sources: &'a SourceColumns<'a>,
    pub(super) findings: TemplateFindings,
}

/// Returns the JSON string that embeds a column's JSON.
pub(super) fn embedded(source: &SourceColumn<'_>) -> String {
    placeholder(source, if has_type(&source.column, "text bytea") { ":json" } else { "" })
}

/// Returns a column's placeholder as a JSON string. `form` is empty, `:json` or `:text`.
fn placeholder(source: &SourceColumn<'_>, form: &str) -> String {
    Value::from(format!("{{{}{form}}}", source.placeholder)).to_string()
}

/// Returns whether a column's plain placeholder gives another JSON type than a string.
fn is_typed(source: &SourceColumn<'_>) -> bool {
    has_type(&source.column, NUMBERS) || has_type(&source.column, "bool json jsonb")
}

/// Returns the placeholder that renders a column as a JSON string.
fn as_string(source: &SourceColumn<'_>) -> String {
    placeholder(source, if is_typed(source) || source.column.type_name == "bytea" { ":text" } else { "" })
}

/// Returns the placeholder that produces `value` in one pair, if this column contains the value.
fn placeholder_for(source: &SourceColumn<'_>, pair: usize, value: &Value) -> Option<String> {
    match value {
        Value::String(text) if source.has_text(pair, text) => Some(as_string(source)),
        _ if source.has_json(pair, value) => {
            (is_typed(source) || has_type(&source.column, "text bytea")).then(|| embedded(source))
        }
        // The string contains the column's JSON with other spacing. Accept it; the comparison reports the difference.
        Value::String(text) => json(text)
            .filter(|inner| inner.is_object() && source.has_json(pair, inner))
            .map(|_| placeholder(source, ":text")),
        _ => None,
    }
}

/// Returns those of the `ranked` columns that have the value in some pairs.
fn fitting_columns<'a>(ranked: Vec<&'a SourceColumn<'a>>, name: &str, values: &[(usize, Value)]) -> Vec<ColumnFit<'a>> {
    // A constant null or boolean matches many columns by chance, so it also needs a column with a related name.
    let is_trivial = values.iter().all(|(_, value)| (value.is_null() || value.is_boolean()) && *value == values[0].1);
    let fit = |source: &'a SourceColumn<'a>| {
        let found: Vec<_> = values.iter().filter_map(|(pair, value)| placeholder_for(source, *pair, value)).collect();
        let nulls = values.iter().filter(|(pair, value)| value.is_null() && source.bytes[*pair].is_none()).count();
        let template = found.first().cloned().or_else(|| (nulls == values.len()).then(|| placeholder(source, "")))?;
        let pairs = nulls + found.iter().filter(|other| **other == template).count();
        Some(ColumnFit { source, template, pairs })
    };
    ranked.into_iter().filter(|source| !is_trivial || is_related(source.name(), name)).filter_map(fit).collect()
}

impl DocumentLearner<'_> {
    /// Returns the template for these JSON texts; `None` if they are not from the row.
    pub(super) fn learn(&mut self, location: JsonField<'_>, observed: &Observed<'_>) -> Option<String> {
        let values: Vec<_> = observed.iter().filter_map(|(pair, text)| Some((*pair, json(text)?))).collect();
        let columns = fitting_columns(self.sources.ranked(location.name), location.name, &values);
        let is_exact = |fit: &&ColumnFit<'_>| fit.pairs == values.len();
        // `Text` decides about the members for a string, which several columns may explain together.
        let has_no_string = values.iter().all(|(_, value)| !value.is_string());
        let members = if has_no_string && !columns.iter().any(|fit| is_exact(&fit)) {
            fitting_columns(self.sources.members_for(location.name, observed), location.name, &values)
        } else {
            Vec::new()
        };
        let mut exact = columns.iter().chain(&members).filter(is_exact);
        if let Some(best) = exact.next() {
            self.findings.ambiguous.extend(exact.map(|fit| (location.path.to_owned(), fit.source.name().to_owned())));
            self.findings.add_column(best.source, (location.name, location.path), observed);
            return Some(best.template.clone());
        }
        let composed = match values.iter().map(|(_, value)| value).find(|value| !value.is_null()) {
            Some(Value::Object(_)) => self.object(location, observed, &values),
            Some(Value::Array(_)) => self.array(location, observed),
            Some(Value::String(_)) => self.string(location, &values),
            _ => self.constant(location, observed),
        };
        // As a last resort, take the column that fits in the most pairs, if those are at least half of them.
        let template = composed.or_else(|| {
            let best = columns.into_iter().rev().max_by_key(|fit| fit.pairs)?;
            self.findings.columns.push(best.source.name().to_owned());
            (best.pairs > 1 && best.pairs * 2 >= values.len()).then_some(best.template)
        });
        self.findings.gaps += usize::from(template.is_none());
        template
    }

    /// Learns each member of an object separately, and joins their templates.
    fn object(
        &mut self,
        location: JsonField<'_>,
        observed: &Observed<'_>,
        values: &[(usize, Value)],
    ) -> Option<String> {
        let objects: Vec<_> = observed.iter().filter_map(|(pair, text)| Some((*pair, members(text)?))).collect();
        let mut all: Vec<ObjectMember<'_>> = Vec::new();
        for (pair, object) in &objects {
            for (name, value) in object {
                match all.iter().position(|known| known.name == name.as_str()) {
                    Some(index) => all[index].observed.push((*pair, *value)),
                    None if all.len() < MAX_MEMBERS => all.push(ObjectMember { name, observed: vec![(*pair, *value)] }),
                    None => {}
                }
            }
        }
        let redaction = self.sources.redaction;
        let before = self.findings.clone();
        // A column whose members the relay seems to have merged into this object.
        let merged = self.sources.all.iter().find(|source| is_merged_into(source, values));
        let is_secret_attribute = self.is_secret_attribute(&all);
        let space = spacing(observed, "\":");
        let mut written = Vec::new();
        for member in &all {
            let (name, values) = (member.name, &member.observed);
            let is_secret = location.is_secret || is_secret_attribute || is_secret_name(redaction, name);
            let path = format!("{}.{name}", location.path);
            let mut earlier_findings = self.findings.clone();
            let template = self.learn(JsonField { name, path: &path, is_secret }, values);
            // Distrust an apparent constant if only some messages have the member, or if it comes from the payload.
            let (first_pair, _) = values[0];
            let is_in_payload = merged
                .is_some_and(|source| source.json[first_pair].as_ref().is_some_and(|json| json.get(name).is_some()));
            let is_constant = self.findings.columns.len() == earlier_findings.columns.len();
            let is_doubtful = is_constant && (is_in_payload || values.len() < objects.len());
            match template.filter(|_| !is_doubtful && !is_secret_value(redaction, name)) {
                Some(template) => written.push(format!("{}:{space}{template}", Value::from(name))),
                // Leave the member out, and undo the findings about it.
                None => {
                    earlier_findings.gaps += 1;
                    self.findings = earlier_findings;
                }
            }
        }
        let used = &self.findings.columns[before.columns.len()..];
        let is_used_by_member = |source: &&SourceColumn<'_>| used.iter().any(|name| name == source.name());
        let is_taken_apart = |source: &SourceColumn<'_>| {
            used.iter().any(|name| name.strip_prefix(source.name()).is_some_and(|keys| keys.starts_with('.')))
        };
        // A list of the payload's members would silently drop those that the sample lacks, so it is no solution.
        let is_incomplete = |source: &&SourceColumn<'_>| {
            if is_taken_apart(source) {
                source.name() == self.sources.payload
            } else {
                self.findings.gaps > before.gaps
            }
        };
        // The relay has added or removed members of the payload. The unchanged payload is the closest approximation.
        if let Some(source) = merged.filter(|source| is_incomplete(source) && !is_used_by_member(source)) {
            self.findings = TemplateFindings { gaps: before.gaps + 1, ..before };
            self.findings.columns.push(source.name().to_owned());
            return Some(embedded(source));
        }
        (!written.is_empty() || all.is_empty()).then(|| format!("{{{}}}", written.join(&format!(",{space}"))))
    }

    /// Detects an object such as `{"name": "password", "value": "x"}`. The secret's name is itself a value there, so
    /// all members of the object count as secret.
    fn is_secret_attribute(&self, object: &[ObjectMember<'_>]) -> bool {
        let has_value_member = object.iter().any(|member| normalized(member.name).ends_with("value"));
        object.iter().any(|member| {
            let may_hold_name = has_value_member || ["name", "key"].contains(&normalized(member.name).as_str());
            let (_, first_value) = member.observed[0];
            may_hold_name && self.names_secret(first_value)
        })
    }

    /// Learns each item separately, if the arrays of all pairs have the same length.
    fn array(&mut self, location: JsonField<'_>, observed: &Observed<'_>) -> Option<String> {
        let parse = |(_, text): &(usize, &'_ str)| serde_json::from_str::<Vec<Box<RawValue>>>(text).ok();
        let arrays: Vec<_> = observed.iter().map(parse).collect::<Option<_>>()?;
        let length = arrays.first()?.len();
        if length > MAX_MEMBERS || arrays.iter().any(|items| items.len() != length) {
            return None;
        }
        let item = |index: usize| {
            let items: Vec<_> =
                observed.iter().zip(&arrays).map(|((pair, _), items)| (*pair, items[index].get())).collect();
            // In an array such as `["password", "x"]`, an item is secret if an earlier one names a secret.
            let is_secret = location.is_secret || arrays[0][..index].iter().any(|name| self.names_secret(name.get()));
            self.learn(JsonField { path: &format!("{}[{index}]", location.path), is_secret, ..location }, &items)
        };
        let separator = format!(",{}", spacing(observed, ","));
        Some(format!("[{}]", (0..length).map(item).collect::<Option<Vec<_>>>()?.join(&separator)))
    }

    /// Returns whether a JSON text is a string with the name of a secret.
    fn names_secret(&self, text: &str) -> bool {
        matches!(json(text), Some(Value::String(name)) if is_secret_name(self.sources.redaction, &name))
    }

    fn string(&mut self, location: JsonField<'_>, values: &[(usize, Value)]) -> Option<String> {
        let texts: Vec<_> = values.iter().filter_map(|(pair, value)| Some((*pair, value.as_str()?))).collect();
        let JsonField { name, path, is_secret } = location;
        let Some(text) = Text::learn(self.sources, (name, path), is_secret, &texts, &mut self.findings) else {
            return (!is_secret && texts.len() == values.len() && self.sources.is_publish_time(&texts)).then(|| {
                self.findings.commit_times.push(path.to_owned());
                Value::from(COMMIT_TIME).to_string()
            });
        };
        Some(text.whole().map_or_else(|| Value::from(text.template()).to_string(), as_string))
    }

    /// Returns a number, a boolean or null, if it is the same in all pairs.
    fn constant(&mut self, location: JsonField<'_>, observed: &Observed<'_>) -> Option<String> {
        let (_, first) = observed.first()?;
        let is_harmless = !first.contains(|c: char| c.is_ascii_digit())
            || !location.is_secret && self.sources.may_copy(first, observed);
        (is_harmless && observed.iter().all(|(_, other)| other == first)).then(|| {
            self.findings.constants.push(location.path.to_owned());
            (*first).to_owned()
        })
    }
}

/// Returns the space, if any, that the old relay writes after a separator. A template keeps its whitespace, so this
/// preserves the bytes of the messages.
fn spacing(observed: &Observed<'_>, separator: &str) -> &'static str {
    let first = observed.iter().find_map(|(_, text)| text.split_once(separator));
    if first.is_some_and(|(_, rest)| rest.starts_with(' ')) { " " } else { "" }
}

/// Returns whether most objects have at least half of the members of a column's JSON object.
fn is_merged_into(source: &SourceColumn<'_>, values: &[(usize, Value)]) -> bool {
    let has_members = |(pair, value): &&(usize, Value)| {
        let Some(Value::Object(own)) = &source.json[*pair] else { return false };
        let filled = || own.iter().filter(|(_, own)| !own.is_null());
        let shared = filled().filter(|(name, own)| value.get(name).is_some_and(|sent| is_same(own, sent))).count();
        shared > 0 && shared * 2 >= filled().count()
    };
    values.iter().filter(has_members).count() * 2 >= values.len()
}
