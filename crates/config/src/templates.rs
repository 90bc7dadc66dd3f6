//! Parses and checks the templates that build a message's body and headers from the columns of an outbox row:
//! `outbox.body`, `headers.text` and `headers.json`.

use waljet_event::headers::{AGGREGATE_ID, AGGREGATE_TYPE, CONTENT_TYPE, EVENT_TYPE, SCHEMA_VERSION, TENANT_ID};
use waljet_fault::Fault;
use waljet_pipeline::{ColumnTemplate, ColumnTemplateError, HeaderTemplate};

use super::resolve::{Effective, ResolvedKey};
use super::secret::HIDDEN;
use super::value::ConfigValue;

type ParseHeader = fn(&str) -> Result<HeaderTemplate, ColumnTemplateError>;

const HEADER_KEYS: [(&str, ParseHeader); 2] =
    [("headers.text", HeaderTemplate::text), ("headers.json", HeaderTemplate::json)];

/// Returns whether a key holds body or header templates.
pub(super) fn is_key(path: &str) -> bool {
    path.starts_with("outbox.") && path.ends_with(".body") || HEADER_KEYS.iter().any(|(key, _)| *key == path)
}

/// Returns the body template of the table in `section`, if it has a valid one.
pub(super) fn body(values: &Effective, section: &str) -> Option<ColumnTemplate> {
    ColumnTemplate::json(&values.text_if(&format!("{section}.body"))?).ok()
}

/// Returns the valid header templates.
pub(super) fn headers(values: &Effective) -> Vec<HeaderTemplate> {
    let templates_of_key =
        |(key, parse): (&str, ParseHeader)| values.list(key).into_iter().flat_map(move |line| parse(&line));
    HEADER_KEYS.into_iter().flat_map(templates_of_key).collect()
}

/// Returns the value of an entry for display. A header template can hold a constant secret, so it is hidden if the
/// header's name matches `dead_letter.redact`.
pub(super) fn without_secrets(values: &Effective, entry: &ResolvedKey) -> Option<ConfigValue> {
    let Some(ConfigValue::List(lines)) = entry.value.as_ref().filter(|_| is_key(&entry.path)) else {
        return entry.value.clone();
    };
    let normalized = |name: &str| name.to_lowercase().replace(['-', '_'], "");
    let secrets = Vec::from_iter(values.redacted_names().iter().map(|name| normalized(name)));
    let shown = |line: &String| match line.split_once(':') {
        Some((name, _)) if secrets.iter().any(|secret| normalized(name).contains(secret)) => {
            format!("{name}: {HIDDEN}")
        }
        _ => line.clone(),
    };
    Some(ConfigValue::List(lines.iter().map(shown).collect()))
}

/// Adds the faults of all body and header templates. `sections` are the paths of the outbox tables.
pub(super) fn check(values: &Effective, sections: &[String], faults: &mut Vec<Fault>) {
    if values.is("outbox.table", "") && values.is_set("outbox.body") {
        let fault = values.conflict_because("outbox.body", "it applies to the rows of outbox.table, which is \"\"");
        faults.push(fault.hint("set body in [[outbox.tables]]; a logical message has no body template"));
    }
    for section in sections {
        let (key, payload) = (format!("{section}.body"), format!("{section}.columns.payload"));
        if let Some(Err(error)) = values.text_if(&key).map(|source| ColumnTemplate::json(&source)) {
            faults.push(values.invalid_value(&key, "expected a JSON template").cause(error));
        }
        if values.is_set(&key) && values.is("cloudevents.mode", "structured") {
            let fault = values.conflict_because(&key, "cloudevents.mode is \"structured\", which also builds the body");
            faults.push(fault.hint("set cloudevents.mode = \"binary\", or put the attributes into the template"));
        }
        if !values.is_set(&key) && values.is(&payload, "") {
            faults.push(
                values.invalid_value(&payload, &format!("expected the name of a column, because {key} is not set")),
            );
        }
    }
    let mut names = Vec::new();
    for (key, parse) in HEADER_KEYS {
        for (number, line) in (1..).zip(values.list(key)) {
            match parse(&line) {
                Ok(HeaderTemplate { name, .. }) => {
                    let source = other_source(values, &name).or(names.contains(&name).then_some("another template"));
                    if let Some(source) = source {
                        faults.push(values.conflict_because(key, &format!("header {name:?} is also set by {source}")));
                    }
                    names.push(name);
                }
                Err(error) => {
                    let fault = values.invalid_value(key, &format!("expected \"Name: template\" in item {number}"));
                    faults.push(fault.cause(error).hint("write the list as an array, with one string per header"));
                }
            }
        }
    }
}

/// Returns the setting that would send a second header with this name.
fn other_source(values: &Effective, name: &str) -> Option<&'static str> {
    // If one of these keys is `true`, its header is always sent from the column.
    let forced = [
        (AGGREGATE_TYPE, "headers.aggregate_type"),
        (EVENT_TYPE, "headers.event_type"),
        (SCHEMA_VERSION, "headers.schema_version"),
        (TENANT_ID, "headers.tenant_id"),
    ];
    match name {
        AGGREGATE_ID => Some("outbox.columns.aggregate_id"),
        CONTENT_TYPE if values.is_set("headers.content_type") => Some("headers.content_type"),
        _ if name.starts_with("ce-") && values.is("cloudevents.mode", "binary") => Some("cloudevents.mode"),
        _ if values.named_columns("headers.columns").iter().any(|(_, sent)| sent == name) => Some("headers.columns"),
        _ => forced.into_iter().find(|(header, key)| *header == name && values.bool(key)).map(|(_, key)| key),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use waljet_fault::Fault;

    use crate::detected::read_back;

    #[test]
    fn an_invalid_template_is_reported_with_its_key_and_its_cause() {
        for (text, key, cause) in [
            ("outbox.body = '{'", "outbox.body", "not valid JSON"),
            ("outbox.tables = [{ table = 'b', body = '\"{id}\"' }]", "outbox.tables.0.body", "found {id}"),
            ("outbox = { table = '', message_prefix = 'm', body = '1' }", "outbox.body", "rows of outbox.table"),
            ("outbox.body = '1'\ncloudevents = { mode = 'structured', source = '/a' }", "outbox.body", "structured"),
            ("outbox.columns.payload = ''", "outbox.columns.payload", "outbox.body is not set"),
            ("headers.text = ['A: 1', 'Nats-Msg-Id: {column.id}']", "headers.text", "is reserved"),
            ("headers.json = ['id: {column.id}']", "headers.json", "placeholders go inside strings"),
            ("headers = { text = ['A: 1'], json = ['A: 1'] }", "headers.json", "another template"),
            ("headers = { text = ['A: 1'], columns = ['a:A'] }", "headers.text", "headers.columns"),
            ("headers = { text = ['Event-Type: a'], event_type = true }", "headers.text", "headers.event_type"),
            ("headers.text = ['Aggregate-Id: 1']", "headers.text", "outbox.columns.aggregate_id"),
            ("route.subject = '{schema}.events'", "route.subject", "unless route.subjects is set"),
            ("route.subject = 'a.{commit_time}'", "route.subject", "found \"commit_time\""),
            ("route.subject = 'a.{table}'\noutbox.message_prefix = 'm'", "outbox.message_prefix", "has no table"),
            ("route.subject = '{aggregate_type}.events'", "route.subject", "unless route.subjects is set"),
        ] {
            let faults: Vec<String> = read_back(text).err().unwrap().iter().map(Fault::summary).collect();
            assert!(matches!(&faults[..], [one] if one.starts_with(key) && one.contains(cause)), "{text}: {faults:?}");
        }
    }

    #[test]
    fn a_json_column_is_read_for_subjects_and_is_required_unless_only_a_rule_uses_it() {
        let text = "outbox.message_prefix = 'm'\nheaders.text = ['A: {json.headers.a}']\n[route]\n\
            subject = 'a.{schema}.{json.meta.a}'\nrules = [{ table = 'message:m', subject = 'a.b' }, \
            { event_type = 'x', subject = 'a.{json.rare.a}' }]";
        let outbox = read_back(text).unwrap().relay.outbox;
        let columns = &outbox.tables[0].columns;
        assert_eq!(columns.in_templates, ["meta"]);
        assert_eq!(columns.optional_in_templates, ["headers", "rare"]);
        // As additional columns, they would be copied for each event, and make a message with headers a dead letter.
        assert!(columns.further.is_empty() && outbox.message_members.is_empty());
    }

    #[test]
    fn a_column_of_a_header_template_is_optional_only_if_there_are_several_sources() {
        let text =
            "headers.text = ['A: {column.region}']\n[outbox]\nbody = '\"{column.note}\"'\ncolumns.payload = ''\n";
        let is_required = |text: &str| {
            let table = read_back(text).unwrap().relay.source.tables.remove(0);
            ["note", "region", "payload"].map(|name| table.columns.iter().any(|column| column == name))
        };
        assert_eq!(is_required(text), [true, true, false]);
        assert_eq!(is_required(&format!("{text}message_prefix = 'm'")), [true, false, false]);
    }
}
