//! Validates combinations of keys, and values that have their own syntax, such as URLs and templates.
//!
//! This runs after `resolve` has parsed each key on its own into `Effective`. Every function adds its errors (faults)
//! to one list, so that the user sees all of them at once. One mistake must cause only one error, so the checks skip
//! keys that are already reported as invalid (`faulty`) or as `misspelt`.

mod bounds;
mod filter_tree;
mod polling;

use std::collections::HashSet;

use waljet_event::patterns_overlap;
use waljet_event::{InvalidPattern, check_pattern};
use waljet_fault::Fault;
use waljet_job::units::format_duration;
use waljet_pipeline::cloud_event::is_extension;
use waljet_pipeline::{InvalidTemplate, Pattern, Route, Rule, Template, TimeZone, UnsafeToken, row_headers};
use waljet_postgres::TableName;

use super::libpq;
use super::origin::ValueOrigin;
use super::resolve::{Effective, TABLES};
use super::token;
use super::value::{ConfigValue, table_text};
use super::values::column_names;
use crate::secret::{Printable, has_ambiguous_comma, has_split_url, port_of, printable_urls};

/// The NATS authentication methods, which are mutually exclusive.
const AUTH_KEYS: [&str; 4] = ["nats.credentials", "nats.nkey", "nats.token", "nats.user"];

/// Adds all faults in combinations of keys. A key with an invalid value counts as set.
pub(crate) fn check(values: &Effective, faults: &mut Vec<Fault>) {
    let faults_before = faults.len();
    postgres(values, faults);
    let has_invalid_key = values.faulty.iter().chain(&values.misspelt).any(|path| path.starts_with("postgres."));
    // Build the connection options only if `[postgres]` has no error so far, because that would repeat the error.
    if faults.len() == faults_before && !has_invalid_key {
        faults.extend(libpq::connect(values).err());
    }
    outbox(values, faults);
    subjects_and_headers(values, faults);
    rule_type_patterns(values, faults);
    cloud_events(values, faults);
    polling::check(values, faults);
    retention(values, faults);
    nats(values, faults);
    faults.extend(check_order(values, "retry.initial", "retry.max"));
    if values.duration_if("nats.max_age").is_some_and(|age| !age.is_zero()) {
        faults.extend(check_order(values, "nats.duplicate_window", "nats.max_age"));
    }
    faults.extend(["consumers.databases", "dispatch.databases"].into_iter().filter_map(|path| databases(values, path)));
    faults.extend(check_order(values, "deliver.retry_initial", "deliver.retry_max"));
    faults.extend(super::deliver::check(values));
    faults.extend(["admin.token", "deliver.token"].into_iter().filter_map(|path| token(values, path)));
    faults.extend(log_level(values));
}

/// Parses the subject templates and the routing rules.
pub(crate) fn route(effective: &Effective) -> Result<Route, InvalidTemplate> {
    let text = |path: &str| effective.plain(path);
    let refuse = text("route.unsafe_token").as_deref() == Some("refuse");
    let unsafe_token = if refuse { UnsafeToken::Refuse } else { UnsafeToken::Escape };
    let bounds = Some(effective.list(bounds::KEY)).filter(|filters| !filters.is_empty());
    let route = Route::with_bounds(&text("route.subject").unwrap_or_default(), unsafe_token, bounds.map(Into::into))?;
    // The tables that have a subject column or a template of their own, instead of `route.subject`.
    let mut own = Vec::new();
    // The first entry that matches a table counts, and a name has priority over a pattern.
    let mut sections = tables(effective);
    sections.sort_by_key(|(_, table)| table.is_pattern());
    for (index, (prefix, table)) in sections.iter().enumerate() {
        let column = |key: &str| Some(column_names(&effective.text_if(&format!("{prefix}.columns.{key}"))?).current);
        let is_later_pattern = |(_, other): &(String, TableName)| {
            other.is_pattern() && patterns_overlap(&other.to_string(), &table.to_string())
        };
        if let Some(subject) = column("subject") {
            own.push((table.to_string(), Template::of_column(&subject, &column("event_type").unwrap_or_default())));
        } else if let Some(template) = text(&format!("{prefix}.subject")) {
            own.push((table.to_string(), template.parse()?));
        } else if sections[index + 1..].iter().any(is_later_pattern) {
            own.push((table.to_string(), text("route.subject").unwrap_or_default().parse()?));
        }
    }
    let mut rules = Vec::new();
    for number in 0..effective.count(RULES) {
        let path = |name: &str| format!("{RULES}.{number}.{name}");
        let list = |name: &str| effective.list(&path(name));
        let events = Pattern {
            table: list("table"),
            aggregate_type: list("aggregate_type"),
            event_type: list("event_type"),
            tenant_id: list("tenant_id"),
            column: text(&path("column")).map(|column| (column, list("values"))),
        };
        rules.push(Rule { events, subject: text(&path("subject")).map(|template| template.parse()).transpose()? });
    }
    route.with(own, rules)
}

/// The path of the array of routing rules.
const RULES: &str = "route.rules";

/// Returns the outbox tables, each with the path of its configuration section.
pub(crate) fn tables(effective: &Effective) -> Vec<(String, TableName)> {
    let further = (0..effective.count(TABLES)).map(|number| format!("{TABLES}.{number}"));
    let table = |section: String| match effective.value(&format!("{section}.table")) {
        Some(ConfigValue::Table(table)) => Some((section, table.clone())),
        _ => None,
    };
    std::iter::once("outbox".to_owned()).chain(further).filter_map(table).collect()
}

/// Checks that the database is fully specified, either as a URL or in separate keys.
fn postgres(values: &Effective, faults: &mut Vec<Fault>) {
    let is_from_pg_variable =
        |part: &str| values.entry(part).is_some_and(|entry| matches!(entry.origin, ValueOrigin::Libpq(_)));
    let parts: Vec<&str> = libpq::parts().filter(|part| values.is_set(part)).collect();
    // A URL conflicts with the separate keys, except those from `PG*` variables and a user that overrides the URL's.
    let conflicts =
        |part: &&&str| !is_from_pg_variable(part) && (**part != "postgres.user" || !libpq::replaces_user(values));
    match (values.is_set("postgres.url"), parts.iter().find(conflicts)) {
        (true, Some(part)) => faults.push(values.conflict("postgres.url", part)),
        (true, None) => {}
        (false, _) if parts.is_empty() => {
            // If one of the separate keys is only misspelt, as in `hosts`, that is reported instead of a missing URL.
            if !libpq::parts().any(|part| values.misspelt.contains(part)) {
                faults.extend(values.missing("postgres.url", "where the database is"));
            }
        }
        (false, _) => {
            let needed = [("postgres.host", "where the database is"), ("postgres.user", "the role to log in as")];
            faults.extend(needed.iter().filter_map(|(path, what)| values.missing(path, what)));
        }
    }
    for part in ["postgres.host", "postgres.user", "postgres.dbname"] {
        if values.plain(part).is_some_and(|text| text.contains("://") || text.contains("password=")) {
            let what = "expected a name, found a URL or a connection string";
            faults.push(
                values.invalid_value(part, what).hint("put the URL or connection string in postgres.url instead"),
            );
        }
    }
    // A client certificate needs its key, and the reverse. One of the two may come from the URL instead of a key.
    let has_both = libpq::options(values).is_ok_and(|all| all.get("sslcert").and(all.get("sslkey")).is_some());
    if !has_both && values.absent_file("postgres.url").is_none() {
        faults.extend(values.needs("postgres.sslcert", "postgres.sslkey"));
        faults.extend(values.needs("postgres.sslkey", "postgres.sslcert"));
    }
    let [hosts, ports] = ["postgres.host", "postgres.port"].map(|path| values.list(path).len());
    if hosts > 0 && ports > 1 && ports != hosts {
        let what = format!("expected one port or one for each of {hosts} hosts, found {ports}");
        faults.push(values.invalid_value("postgres.port", &what));
    }
    if let Some(ConfigValue::Urls(urls)) = values.value("postgres.url") {
        let url = urls.concat();
        let has_postgres_scheme = ["postgres://", "postgresql://"].iter().any(|scheme| url.starts_with(scheme));
        let host_and_path = url.rsplit('@').next().unwrap_or_default();
        if has_postgres_scheme
            && host_and_path.split_once('#').is_some_and(|(head, _)| head.ends_with(char::is_whitespace))
        {
            let what = "expected a URL, found a comment after it";
            let hint = "remove the comment, or move it to its own line in the environment file";
            faults.push(values.invalid_value("postgres.url", what).hint(hint));
        }
        if !has_postgres_scheme && (url.contains("://") || !url.contains('=')) {
            let found = Printable::new(&url).shown;
            let what = format!("expected postgres://user@host:5432/database or key=value pairs, found {found:?}");
            faults.push(values.invalid_value("postgres.url", &what));
        }
    }
}

/// Checks that there is a source of events, and that the columns needed for headers and subjects exist.
fn outbox(values: &Effective, faults: &mut Vec<Fault>) {
    let (tables, messages) = (tables(values), values.value("outbox.message_prefix"));
    for number in 0..values.count(TABLES) {
        let path = format!("{TABLES}.{number}.table");
        faults.extend(values.missing(&path, "the name of the outbox table"));
    }
    let mut named = HashSet::new();
    for (section, table) in &tables {
        if !named.insert(table) {
            let what = format!("{} is listed twice as an outbox table", table_text(table));
            faults.push(values.conflict_because(&format!("{section}.table"), &what));
        }
    }
    for (section, _) in tables.iter().filter(|(_, table)| table.is_pattern()) {
        if ["nats", "none"].iter().any(|store| values.is("checkpoint.store", store)) {
            let what = "a pattern needs checkpoint.store = \"postgres\", where the relay records its tables";
            faults.push(values.conflict_because(&format!("{section}.table"), what));
        }
        let prefix = format!("{section}.id_prefix");
        if values.plain(&prefix).is_some_and(|prefix| !prefix.is_empty()) {
            let what = "all tables of the pattern would share it, so their numeric ids would collide";
            faults.push(
                values.conflict_because(&prefix, what).hint("remove it: numeric ids then get their table's name"),
            );
        }
    }
    if tables.is_empty() && messages.is_none() && !values.faulty.iter().any(|path| path.ends_with(".table")) {
        let what =
            "there is no source of events; set a table, or set outbox.message_prefix to publish logical messages";
        faults.push(values.conflict_because("outbox.table", what));
    }
    if values.is("outbox.message_prefix", "waljet") {
        let what = "expected another prefix than \"waljet\", which is reserved for the relay's own messages";
        faults.push(values.invalid_value("outbox.message_prefix", what));
    }
    if let Some(origin) = values.text_if("outbox.message_prefix").map(|prefix| format!("message:{prefix}"))
        && route(values).is_ok_and(|route| route.needs_table(&origin))
    {
        let what = "a logical message has no table, but its subject would need {schema} or {table}";
        let hint = format!("add a first [[route.rules]] section with table = {origin:?}, and a subject without them");
        faults.push(values.conflict_because("outbox.message_prefix", what).hint(hint));
    }
    for path in tables.iter().map(|(section, _)| format!("{section}.time_zone")) {
        if values.text_if(&path).is_some_and(|name| TimeZone::named(&name).is_none()) {
            faults.push(values.invalid_value(&path, "expected the name of a time zone, such as UTC or Europe/Berlin"));
        }
    }
    for (section, _) in &tables {
        let path = format!("{section}.columns.renamed");
        if values.list(&path).iter().any(|item| !item.contains('|')) {
            faults.push(
                values
                    .invalid_value(&path, "expected the current and the previous column name, such as \"region|area\""),
            );
        }
    }
    // A table without an aggregate type cannot use a subject template that needs one.
    for (section, _) in &tables {
        if !values.is(&format!("{section}.columns.aggregate_type"), "") {
            continue;
        }
        let Some(path) = &bounds::template_key(values, section) else { continue };
        let template = values.plain(path).and_then(|text| text.parse::<Template>().ok());
        if template.is_some_and(|template| template.needs_aggregate_type()) {
            let missing_column =
                format!("it needs a column that the table does not have: {section}.columns.aggregate_type is \"\"");
            faults.push(
                values
                    .conflict_because(path, &missing_column)
                    .hint("use only {event_type}, which holds the full event type"),
            );
        }
    }
    // With several sources of events, a column that one table lacks is no error.
    if tables.len() != 1 || messages.is_some() {
        return;
    }
    let subject = values.plain("route.subject").unwrap_or_default();
    for name in ["schema_version", "tenant_id"] {
        let (header, column) = (format!("headers.{name}"), format!("{}.columns.{name}", tables[0].0));
        if !values.is(&column, "") {
            continue;
        }
        let missing_column = format!("it needs a column that the table does not have: {column} is \"\"");
        if values.bool(&header) {
            faults.push(values.conflict_because(&header, &missing_column));
        }
        if subject.contains(&format!("{{{name}}}")) {
            faults.push(values.conflict_because("route.subject", &missing_column));
        }
    }
}

/// Checks the type patterns of routing rules. Column values may contain any character, so the only certain mistake is a
/// wildcard in another syntax, such as NATS's `>`.
fn rule_type_patterns(values: &Effective, faults: &mut Vec<Fault>) {
    for number in 0..values.count(RULES) {
        for path in ["aggregate_type", "event_type"].map(|key| format!("{RULES}.{number}.{key}")) {
            for pattern in values.list(&path) {
                if let Err(why @ InvalidPattern::Wildcard) = check_pattern(&pattern) {
                    faults.push(values.invalid_pattern(&path, &pattern, why));
                }
            }
        }
    }
}

/// Checks the subject templates, the routing rules, and the headers that every event gets.
fn subjects_and_headers(values: &Effective, faults: &mut Vec<Fault>) {
    let faults_before = faults.len();
    let is_template = |path: &&String| path.ends_with(".subject") && !path.ends_with(".columns.subject");
    for path in values.entries.iter().map(|entry| &entry.path).filter(is_template) {
        let template = values.plain(path).unwrap_or_default();
        if !template.is_empty()
            && let Err(error) = bounds::check_template(values, &template)
        {
            let what = format!("expected a template such as outbox.{{event_type}}, found {template:?}");
            faults.push(values.invalid_value(path, &what).cause(error));
        }
    }
    let sections: Vec<String> = tables(values).into_iter().map(|(section, _)| section).collect();
    bounds::check(values, &sections, faults);
    if faults.len() == faults_before
        && let Err(error) = route(values)
    {
        let fault =
            values.invalid_value("route.subject", "expected subjects that a single stream can capture").cause(error);
        faults.push(fault.hint("give all templates the same first token, or list their prefixes in route.subjects"));
    }
    super::templates::check(values, &sections, faults);
    for number in 0..values.count(RULES) {
        let (subject, drop) = (format!("{RULES}.{number}.subject"), format!("{RULES}.{number}.drop"));
        let drops = values.bool(&drop);
        if drops && values.is_set(&subject) {
            faults.push(values.conflict(&subject, &drop));
        } else if !drops {
            faults.extend(values.missing(&subject, "the subject for matching events, unless drop = true"));
        }
        let (column, wanted) = (format!("{RULES}.{number}.column"), format!("{RULES}.{number}.values"));
        if values.is_set(&column) {
            faults.extend(values.missing(&wanted, "the values of the column that the rule applies to"));
        } else if values.is_set(&wanted) {
            faults.extend(values.missing(&column, "the column that has these values"));
        }
    }
    let content_type = values.plain("headers.content_type");
    if content_type.is_some_and(|text| !row_headers::is_value(&text)) {
        faults.push(values.invalid_value("headers.content_type", "expected a string without control characters"));
    }
    for (column, name) in values.named_columns("headers.columns") {
        if let Err(error) = row_headers::check_name(&name) {
            let what = format!("column {column:?} cannot be sent as header {name:?}");
            faults.push(values.invalid_value("headers.columns", &what).cause(error));
        }
    }
}

/// Checks that CloudEvents have a source and valid attribute names.
fn cloud_events(values: &Effective, faults: &mut Vec<Fault>) {
    if values.is("cloudevents.mode", "off") {
        return;
    }
    faults.extend(values.missing("cloudevents.source", "where the events come from, such as /shop/orders"));
    let source = values.plain("cloudevents.source").unwrap_or_default();
    if !source.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"<>\\^`{|}".contains(&byte)) {
        faults.push(values.invalid_value("cloudevents.source", &format!("expected a URI reference, found {source:?}")));
    }
    for (column, name) in values.named_columns("cloudevents.extensions") {
        if !is_extension(&name) {
            let what = format!(
                "expected up to 20 lower-case letters and digits, and not the name of a built-in attribute, \
                 found {name:?} for column {column:?}"
            );
            faults.push(values.invalid_value("cloudevents.extensions", &what));
        }
    }
}

/// Checks `[retention]`. Cleanup needs a checkpoint, and a partition covers whole hours because its name has the hour.
fn retention(values: &Effective, faults: &mut Vec<Fault>) {
    if !values.is("retention.mode", "off") && values.is("checkpoint.store", "none") {
        let what = "cleanup needs the stored checkpoint to know which rows it may remove, but checkpoint.store is \
                    \"none\"";
        faults.push(values.conflict_because("retention.mode", what));
    }
    let has_journal = values.bool("checkpoint.journal") && values.is("checkpoint.store", "postgres");
    if values.bool("retention.stream") && !has_journal {
        let what = "it needs the journal (the relay's record of published events), which requires \
                    checkpoint.journal = true and checkpoint.store = \"postgres\"";
        faults.push(values.conflict_because("retention.stream", what));
    }
    if values.bool("retention.detach") && !values.is("retention.mode", "partitions") {
        faults.push(values.conflict_because("retention.detach", "it needs retention.mode = \"partitions\""));
    }
    let is_whole_hours =
        |period: &std::time::Duration| period.as_secs().is_multiple_of(3600) && period.subsec_nanos() == 0;
    if let Some(period) = values.duration_if("retention.partition").filter(|period| !is_whole_hours(period)) {
        let what = format!("expected whole hours, found {}", format_duration(period));
        faults.push(values.invalid_value("retention.partition", &what));
    }
}

/// Checks that there is at most one authentication method, that it is complete, and that NATS URLs and names are valid.
fn nats(values: &Effective, faults: &mut Vec<Fault>) {
    let logins: Vec<&str> = AUTH_KEYS.into_iter().filter(|login| values.is_set(login)).collect();
    faults.extend(logins.windows(2).map(|pair| values.conflict(pair[0], pair[1])));
    for (key, other) in [
        ("nats.password", "nats.user"),
        ("nats.user", "nats.password"),
        ("nats.jwt", "nats.nkey"),
        ("nats.tls.cert", "nats.tls.key"),
        ("nats.tls.key", "nats.tls.cert"),
    ] {
        faults.extend(values.needs(key, other));
    }
    if values.is_set("nats.domain") && values.is_set("nats.api_prefix") {
        faults.push(values.conflict("nats.domain", "nats.api_prefix"));
    }
    let urls = values.urls("nats.url");
    let encoding_hint = "in a user, password or token, write , as %2C, / as %2F, ? as %3F, # as %23 and @ as %40";
    if has_split_url(&urls) {
        faults.push(
            values.invalid_value("nats.url", "a URL contains a comma, but commas separate URLs").hint(encoding_hint),
        );
    } else if has_ambiguous_comma(&urls) {
        let what = "expected nats:// or tls:// after a comma, found another scheme or the rest of a password";
        faults.push(values.invalid_value("nats.url", what).hint(encoding_hint));
    } else {
        for url in urls.iter().filter(|url| !is_nats_url(url)) {
            let found = printable_urls(std::slice::from_ref(url)).concat();
            let what = format!("expected nats://host:4222 or tls://host:4222, found {found:?}");
            let fault = values.invalid_value("nats.url", &what);
            faults.push(if url.contains('@') { fault.hint(encoding_hint) } else { fault });
        }
    }
    let own = values.text_if("nats.stream").map(|stream| ("nats.stream", stream));
    let others = values.list("dispatch.streams").into_iter().map(|stream| ("dispatch.streams", stream));
    for (path, stream) in own.into_iter().chain(others) {
        if stream.contains(|c: char| c.is_whitespace() || c.is_control() || ".*>/\\".contains(c)) {
            let what = format!("expected a name without white space and without . * > / \\, found {stream:?}");
            faults.push(values.invalid_value(path, &what));
        }
    }
    for path in ["nats.inbox_prefix", "nats.api_prefix", "nats.domain"] {
        if let Some(subject) = values.text_if(path).filter(|subject| !is_subject_prefix(subject)) {
            let what = format!("expected tokens separated by dots, without wildcards, found {subject:?}");
            faults.push(values.invalid_value(path, &what));
        }
    }
}

/// Checks that the duration in the `short` key does not exceed the duration in the `long` key.
fn check_order(values: &Effective, short: &str, long: &str) -> Option<Fault> {
    let (shorter, longer) = (values.duration_if(short)?, values.duration_if(long)?);
    let what = format!("{} is longer than {long}, which is {}", format_duration(shorter), format_duration(longer));
    (shorter > longer).then(|| values.conflict_because(short, &what))
}

/// Checks that a token is too long to guess, and is valid in an HTTP header.
fn token(values: &Effective, path: &str) -> Option<Fault> {
    let expected = token::check(&values.exposed(path)?).err()?;
    Some(values.invalid_value(path, &expected).hint(token::CREATE))
}

/// Checks that each consumer database has a valid URL.
fn databases(values: &Effective, path: &'static str) -> Option<Fault> {
    let urls = values.urls(path);
    // Do not show the value: the text after a comma may be the rest of a password.
    if !urls.iter().all(|url| url.starts_with("postgres://") || url.starts_with("postgresql://")) {
        let fault = values.invalid_value(path, "expected URLs that begin with postgres://");
        return Some(fault.hint("in the name of a database, write a comma as %2C"));
    }
    let fault = urls.iter().find_map(|url| libpq::typed(url).err())?;
    Some(values.invalid_value(path, &fault.summary()))
}

/// Checks that `log.level` is a valid log filter.
fn log_level(values: &Effective) -> Option<Fault> {
    let level = &values.text_if("log.level")?;
    let error = tracing_subscriber::EnvFilter::try_new(level).err()?;
    Some(values.invalid_value("log.level", &format!("expected a level or a filter, found {level:?}")).cause(error))
}

/// Returns whether `url` is a NATS address over TCP: `nats://`, `tls://`, or no scheme.
fn is_nats_url(url: &str) -> bool {
    let rest = match url.split_once("://") {
        None => url,
        Some(("nats" | "tls", rest)) => rest,
        Some(_) => return false,
    };
    let (user, host) = rest.rsplit_once('@').unwrap_or(("", rest));
    let port = port_of(host.split(['/', '?', '#']).next().unwrap_or_default());
    let has_valid_port = port.is_empty() || port.parse::<u16>().is_ok();
    // The NATS client would read the text after a `/`, `?` or `#` in the login as a path.
    !user.contains(['/', '?', '#']) && !host.is_empty() && !host.contains(char::is_whitespace) && has_valid_port
}

/// Returns whether a text is a valid prefix of a subject.
pub fn is_subject_prefix(text: &str) -> bool {
    text.split('.').all(|token| !token.is_empty() && !token.contains(|c: char| c.is_whitespace() || "*>".contains(c)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use std::path::Path;

    use super::super::file;
    use super::super::resolve::resolve;
    use super::*;

    fn effective(text: &str) -> (Effective, Vec<Fault>) {
        let given = file::read("w.toml", text).unwrap();
        let mut faults = Vec::new();
        let no_file = |_: &Path| Err(std::io::Error::from(std::io::ErrorKind::NotFound));
        let effective = resolve(&given, &no_file, &mut faults);
        (effective, faults)
    }

    fn faults(text: &str) -> Vec<String> {
        let (effective, mut faults) = effective(text);
        check(&effective, &mut faults);
        faults.into_iter().map(|fault| fault.message).collect()
    }

    #[test]
    fn one_url_is_all_that_must_be_set() {
        assert_eq!(faults("[postgres]\nurl = \"postgres://a@b/c\"\n"), Vec::<String>::new());
        assert_eq!(faults(""), ["postgres.url is not set: it must specify where the database is"]);
    }

    #[test]
    fn keys_that_exclude_or_need_each_other_are_named_all_at_once() {
        let text = "[postgres]\nurl = \"postgres://a@b/c\"\nhost = \"h\"\nsslcert = \"x\"\n[nats]\npassword = \
                    \"p\"\ntoken = \"t\"\njwt = \"j\"\n\
                    credentials = \"c\"\ndomain = \"d\"\napi_prefix = \"e\"\nmax_age = \"1m\"\n[retry]\ninitial = \
                    \"10s\"\n[headers]\ntenant_id = true\n\
                    [outbox]\npreset = \"debezium\"\n[log]\nlevel = \"a=b=c\"\n";
        assert_eq!(
            faults(text),
            [
                "postgres.url (w.toml:2) and postgres.host (w.toml:3) cannot both be set",
                "postgres.sslcert (w.toml:4) needs postgres.sslkey, which is not set",
                "headers.tenant_id (w.toml:16): it needs a column that the table does not have: \
                 outbox.columns.tenant_id is \"\"",
                "nats.credentials (w.toml:9) and nats.token (w.toml:7) cannot both be set",
                "nats.password (w.toml:6) needs nats.user, which is not set",
                "nats.jwt (w.toml:8) needs nats.nkey, which is not set",
                "nats.domain (w.toml:10) and nats.api_prefix (w.toml:11) cannot both be set",
                "retry.initial (w.toml:14): 10s is longer than retry.max, which is 5s",
                "nats.duplicate_window (default): 2m is longer than nats.max_age, which is 1m",
                "log.level (w.toml:20): expected a level or a filter, found \"a=b=c\"",
            ]
        );
    }

    #[test]
    fn urls_of_another_kind_are_refused_without_their_passwords() {
        let text = "[postgres]\nurl = \"mysql://u:hunter2@b/c\"\n[nats]\nurl = [\"nats://h\", \
                    \"ws://u:hunter2@h\"]\nstream = \"a.b\"\ninbox_prefix = \"a..b\"\n";
        let found = faults(text).join("\n");
        assert_eq!(found.lines().count(), 4, "{found}");
        assert!(!found.contains("hunter2"), "{found}");
    }

    #[test]
    fn a_template_that_makes_no_subject_or_needs_a_missing_column_is_refused() {
        let with = |subject: &str| {
            faults(&format!(
                "[postgres]\nurl = \"postgres://a@b/c\"\n[outbox]\npreset = \"debezium\"\n[route]\nsubject = \
                 \"{subject}\"\n"
            ))
        };
        assert_eq!(
            with("events.{tenant_id}"),
            ["route.subject (w.toml:6): it needs a column that the table does not have: \
                 outbox.columns.tenant_id is \"\""]
        );
        assert_eq!(with("{event_type}").len(), 1);
        assert_eq!(with("events.{event_type}"), Vec::<String>::new());
    }

    #[test]
    fn a_subject_column_needs_filters_that_a_stream_can_have() {
        let with =
            |more: &str| faults(&format!("postgres.url = 'postgres://a@b/c'\noutbox.columns.subject = 't'\n{more}"));
        assert!(with("route = { subjects = ['a.>', 'b.*'], rules = [{ subject = 'b.{id}' }] }").is_empty());
        for (more, expected) in [
            ("", "it needs route.subjects"),
            ("route.subjects = ['>']", "expected a filter such as"),
            ("route.subjects = ['a.>', 'a.b']", "do not overlap"),
            ("route.subjects = ['a.>']\nnats.inbox_prefix = 'a.replies'", "includes the replies"),
            ("route = { subjects = ['a.>'], rules = [{ subject = 'b.{id}' }] }", "outside route.subjects"),
            ("route.subjects = ['a.>']\noutbox.tables = [{ table = 'more' }]", "outside route.subjects"),
        ] {
            let found = with(more);
            assert!(matches!(&found[..], [fault] if fault.contains(expected)), "{more}: {found:?}");
        }
    }

    #[test]
    fn rules_tables_and_attributes_are_whole() {
        let with = |more: &str| faults(&format!("[postgres]\nurl = \"postgres://a@b/c\"\n{more}"));
        assert_eq!(
            with(
                "[[route.rules]]\nevent_type = \"a\"\n[[route.rules]]\ndrop = true\nsubject = \
                 \"outbox.x\"\n[[outbox.tables]]\npreset = \"marten\"\n"
            ),
            [
                "outbox.tables.0.table is not set: it must specify the name of the outbox table",
                "route.rules.0.subject is not set: it must specify the subject for matching events, unless drop = true",
                "route.rules.1.subject (w.toml:7) and route.rules.1.drop (w.toml:6) cannot both be set",
            ]
        );
        assert_eq!(
            with(
                "[outbox]\ntable = \"\"\n[[route.rules]]\nsubject = \"other.{id}\"\n[headers]\ncolumns = [\"a b\", \
                 \"x:Nats-X\"]\n"
            ),
            [
                "outbox.table (w.toml:4): there is no source of events; set a table, or set outbox.message_prefix to \
                 publish logical messages",
                "route.subject (default): expected subjects that a single stream can capture",
                "headers.columns (w.toml:8): column \"a b\" cannot be sent as header \"a b\"",
                "headers.columns (w.toml:8): column \"x\" cannot be sent as header \"Nats-X\"",
            ]
        );
        assert_eq!(
            with("[cloudevents]\nmode = \"binary\"\nextensions = \"Region\"\n"),
            [
                "cloudevents.source is not set: it must specify where the events come from, such as /shop/orders",
                "cloudevents.extensions (w.toml:5): expected up to 20 lower-case letters and digits, and not the \
                 name of a built-in attribute, found \"Region\" for column \"Region\"",
            ]
        );
        assert_eq!(
            with("[[route.rules]]\nevent_type = ['Shop.Paid, Shop', 'payment.>']\ndrop = true\n"),
            ["route.rules.0.event_type (w.toml:4): the type \"payment.>\" has a wildcard that waljet does not know"]
        );
        let good = "[outbox]\ntable = \"\"\nmessage_prefix = \"m\"\n[[outbox.tables]]\ntable = \"a.b\"\nsubject = \
                    \"outbox.b.{column.c}\"\n";
        assert_eq!(with(good), Vec::<String>::new());
    }

    #[test]
    fn a_token_that_can_be_guessed_or_sent_by_no_client_is_refused_without_being_shown() {
        let with =
            |token: &str| faults(&format!("[postgres]\nurl = \"postgres://a@b/c\"\n[admin]\ntoken = \"{token}\"\n"));
        for token in ["hunter2", "sixteen letters and blanks", "sechzehn-zeichen-ä"] {
            let expected = "admin.token (w.toml:4): expected at least 16 visible ASCII characters, without spaces";
            assert_eq!(with(token), [expected]);
        }
        assert_eq!(with("0123456789abcdef"), Vec::<String>::new());
    }

    #[test]
    fn one_mistake_is_one_fault() {
        for (text, fault) in [
            ("[postgres]\nurl = 5\n", "postgres.url (w.toml:2): expected a URL, found 5"),
            ("[postgres]\nulr = \"postgres://a@b/c\"\n", "postgres.ulr (w.toml:2): no such key"),
            ("[postgres]\nhosts = \"a\"\nuser = \"b\"\n", "postgres.hosts (w.toml:2): no such key"),
            ("[Postgres]\nurl = \"postgres://a@b/c\"\n", "Postgres (w.toml:1): no such key"),
            // The empty text marks a case with two mistakes, of which only the number is checked.
            ("[nats]\nurl = \"postgres://a@b/c\"\npublication = \"x\"\n[postgres]\nurl = \"postgres://a@b/c\"\n", ""),
        ] {
            let found = faults(text);
            if fault.is_empty() {
                assert_eq!(found.len(), 2, "{found:?}");
            } else {
                assert_eq!(found, [fault]);
            }
        }
    }

    #[test]
    fn a_comment_after_a_url_is_no_part_of_the_database() {
        let found = faults("[postgres]\nurl = \"postgres://a@b/c  # d\"\n");
        assert_eq!(found, ["postgres.url (w.toml:2): expected a URL, found a comment after it"]);
    }

    #[test]
    fn a_url_in_the_place_of_a_name_is_refused_and_not_shown() {
        let found = faults("[postgres]\nhost = \"postgres://a:hunter2@b/c\"\nuser = \"a\"\n");
        assert_eq!(found, ["postgres.host (w.toml:2): expected a name, found a URL or a connection string"]);
    }

    #[test]
    fn a_password_that_breaks_the_url_of_a_broker_is_reported_once_and_not_shown() {
        for url in [
            "nats://u:hunter,2@h",
            "nats://u:12,hunter2@h",
            "nats://u:hunter/2@h:4222",
            "nats://h:hunter2",
            "nats://u:7,hunter://2@h",
            "nats://u:p@a,natss://u:hunter2==",
            "nats://u:p@a,u:hunter2==",
        ] {
            let found = faults(&format!("[postgres]\nurl = \"postgres://a@b/c\"\n[nats]\nurl = \"{url}\"\n"));
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(!found[0].contains("hunter") && !found[0].contains("12"), "{found:?}");
        }
    }

    #[test]
    fn what_cannot_be_read_of_a_connection_string_is_reported_without_its_secrets() {
        for (url, expected) in [
            ("postgres://u:hunter@x?y=1@h/d", "cannot be read"),
            ("postgres://u:hunter@x?y=%zz@h/d", "cannot be read"),
            ("host=h user=u password='hunter'y=1", "cannot be read"),
            ("postgres://u:hunter@h/d?sslmod=require", "\"sslmod\""),
            ("host=h user=u password=hunter sslmode=no", "\"no\""),
        ] {
            let found = faults(&format!("[postgres]\nurl = \"{url}\"\n"));
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(
                found[0].contains(expected) && !found[0].contains("hunter") && !found[0].contains("\"y\""),
                "{found:?}"
            );
        }
    }
}
