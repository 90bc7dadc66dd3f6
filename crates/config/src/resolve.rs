//! Picks and parses the effective value of each key. The precedence is: flag, environment, file, preset, default.
//!
//! The input is the list of *given* values, as each source wrote them. A *preset* is a known layout of the outbox
//! table, which supplies column names. Errors (faults) are collected, so that the user sees all of them at once.
//!
//! A key that holds a secret has a *file twin*, such as `nats.password_file` for `nats.password`, which names a file
//! that contains the value. The keys of an array of tables have an index in their path, as in `route.rules.0.subject`.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::Path;

use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::halt;
use waljet_pipeline::Columns;

use super::address::Address;
use super::key::{Key, ValueKind, variable};
use super::keys::KEYS;
use super::list::NOTATIONS;
use super::lookup::{nearest, nearest_section};
use super::opentelemetry::Ignored;
use super::origin::{GivenValue, ValueOrigin};
use super::running::Settings;
use super::value::{ConfigValue, RawValue, rejected_header};
use crate::error::{CONFIG_CONFLICT, CONFIG_UNKNOWN_KEY, CONFIG_VALUE, SECRET_FILE};

/// The maximum length of an array of tables. An entry is built for every index up to the highest, so one variable with
/// a huge index would otherwise use up the memory.
const MAX_TABLES: usize = 10_000;

/// The maximum length of `[[outbox.tables]]`, for which the cost in PostgreSQL has been measured.
const MAX_OUTBOX_TABLES: usize = 1_000;

/// The maximum number of unknown keys reported individually. Finding a suggestion takes a millisecond for each.
const MAX_UNKNOWN_KEYS: usize = 100;

/// The given values of each path.
type GivenByPath<'a> = HashMap<&'a str, Vec<&'a GivenValue>>;

/// Reads the file of a secret.
pub(crate) type ReadFile<'a> = &'a dyn Fn(&Path) -> io::Result<String>;

/// The effective value of every key.
#[derive(Debug, Default)]
pub struct Effective {
    /// One entry per key, in the order of the table of keys.
    pub entries: Vec<ResolvedKey>,
    /// The index of each path in `entries`.
    index_by_path: HashMap<String, usize>,
    /// Paths whose value is invalid.
    pub faulty: BTreeSet<String>,
    /// Keys that are not set, but were probably meant by an unknown key.
    pub(super) misspelt: BTreeSet<String>,
    /// The result of reading the configuration file.
    pub(super) file: ConfigFileState,
    /// OpenTelemetry variables that waljet cannot use.
    pub(super) ignored: Vec<Ignored>,
    /// Whether `nats.url` points to the built-in server of `waljet serve`.
    pub(super) has_own_nats: bool,
    /// The settings that `waljet dev` or `waljet serve` has added.
    pub(super) settings: Option<Settings>,
    /// The databases of the running `waljet dev` and `waljet serve` processes that match this command.
    pub(super) found: Vec<Address>,
}

/// The result of reading the configuration file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum ConfigFileState {
    /// The file was read.
    #[default]
    Read,
    /// No file was named, and the default file does not exist.
    Absent {
        /// The path of the default file.
        expected: String,
    },
    /// The file cannot be read, so its settings are unknown.
    Unread,
}

/// One key with its effective value.
#[derive(Debug)]
pub struct ResolvedKey {
    /// The path of the key, including the index if the key is in an array of tables.
    pub path: String,
    /// The value; `None` if the key is unset.
    pub value: Option<ConfigValue>,
    /// Where the value comes from.
    pub origin: ValueOrigin,
    /// The file that a secret was read from. If the key has no value, the file does not exist.
    pub secret_file: Option<String>,
}

/// What to do if the file of a secret does not exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AbsentSecrets {
    /// Report an error.
    #[default]
    Fail,
    /// Treat the key as set to an unknown value. The resulting configuration must not be used to connect to a server.
    Allow,
}

impl Effective {
    /// Returns the entry of a key.
    pub fn entry(&self, path: &str) -> Option<&ResolvedKey> {
        self.entries.get(*self.index_by_path.get(path)?)
    }

    /// Returns the value of a key.
    pub fn value(&self, path: &str) -> Option<&ConfigValue> {
        self.entry(path).and_then(|entry| entry.value.as_ref())
    }

    /// Returns the value of a key as plain text, even if it is a secret. `None` if it was read from a secret file.
    pub(super) fn plain(&self, path: &str) -> Option<String> {
        let entry = self.entry(path)?;
        match entry.value.as_ref().filter(|_| entry.secret_file.is_none())? {
            ConfigValue::Text(text) => Some(text.clone()),
            ConfigValue::Secret(secret) => Some(secret.expose().to_owned()),
            ConfigValue::List(items) => Some(items.join(",")),
            _ => None,
        }
    }

    /// Sets a key from a variable that is not waljet's own, such as `PGHOST` or `DATABASE_URL`.
    pub(super) fn set_from_variable(&mut self, path: &str, variable: &'static str, value: ConfigValue) {
        if let Some(entry) = self.index_by_path.get(path).and_then(|index| self.entries.get_mut(*index)) {
            (entry.value, entry.origin) = (Some(value), ValueOrigin::Libpq(variable));
        }
    }

    /// Returns how many tables an array has.
    pub fn count(&self, list: &str) -> usize {
        let number = |entry: &ResolvedKey| number_in(&entry.path, list);
        self.entries.iter().filter_map(number).max().map_or(0, |last| last + 1)
    }

    /// Returns whether the user has chosen a value for a key in waljet's own configuration, even an invalid one.
    pub fn is_given(&self, path: &str) -> bool {
        // Origins above `Dev` are environment variables and flags.
        let is_chosen =
            |entry: &ResolvedKey| matches!(entry.origin, ValueOrigin::File { .. }) || entry.origin > ValueOrigin::Dev;
        self.faulty.contains(path) || self.entry(path).is_some_and(is_chosen)
    }

    /// Returns whether a key has a value from any source, including its default, or was given an invalid or
    /// unknown one.
    pub fn is_set(&self, path: &str) -> bool {
        self.faulty.contains(path) || self.value(path).is_some() || self.absent_file(path).is_some()
    }

    /// Returns the file that should contain the value of a key, if that file does not exist.
    pub(super) fn absent_file(&self, path: &str) -> Option<&str> {
        self.entry(path).filter(|entry| entry.value.is_none())?.secret_file.as_deref()
    }
}

/// Chooses and reads the value of every key, and adds all faults to `faults`.
pub(crate) fn resolve(given: &[GivenValue], read: ReadFile<'_>, faults: &mut Vec<Fault>) -> Effective {
    resolve_with(given, read, AbsentSecrets::Fail, faults)
}

/// Like [`resolve`], with a choice of what happens if the file of a secret does not exist.
pub(crate) fn resolve_with(
    given: &[GivenValue],
    read: ReadFile<'_>,
    absent: AbsentSecrets,
    faults: &mut Vec<Fault>,
) -> Effective {
    let mut by_path = GivenByPath::new();
    for one in given {
        by_path.entry(&one.path).or_default().push(one);
    }
    let unknown: Vec<&GivenValue> = given.iter().filter(|given| !is_known(&given.path)).collect();
    let (named, unreported) = unknown.split_at(unknown.len().min(MAX_UNKNOWN_KEYS));
    faults.extend(named.iter().copied().map(unknown_key));
    if !unreported.is_empty() {
        let fault = halt(CONFIG_UNKNOWN_KEY, format!("{} more keys do not exist", unreported.len()));
        faults.push(fault.hint(hint!("correct the keys above, then run: {}", command("config validate"))));
    }
    let misspelt = named.iter().filter_map(|unknown| intended_key(unknown, &by_path)).collect();
    let mut effective = Effective { misspelt, ..Effective::default() };
    for (key, path) in paths(given, faults) {
        let entry = match choose(key, &path, &by_path, read, absent) {
            Ok(entry) => entry,
            Err(fault) => {
                faults.push(fault);
                effective.faulty.insert(path.clone());
                None
            }
        };
        effective.index_by_path.insert(path.clone(), effective.entries.len());
        effective.entries.push(entry.unwrap_or_else(|| default(key, path)));
    }
    apply_preset(&mut effective, "outbox");
    for number in 0..effective.count(TABLES) {
        apply_preset(&mut effective, &format!("{TABLES}.{number}"));
    }
    effective
}

/// The path of the array of additional outbox tables.
pub(crate) const TABLES: &str = "outbox.tables";

/// Returns the index that `path` has in the array of tables `list`, or `None` if it is not in that array.
fn number_in(path: &str, list: &str) -> Option<usize> {
    path.strip_prefix(list)?.strip_prefix('.')?.split('.').next()?.parse().ok()
}

/// Returns every key with its path. Keys in an array of tables are returned once for each table.
fn paths(given: &[GivenValue], faults: &mut Vec<Fault>) -> Vec<(&'static Key, String)> {
    let mut all = Vec::new();
    // Each chunk has either ordinary keys, or the keys of one array of tables. The highest index that was given
    // determines the length of that array.
    for keys in KEYS.chunk_by(|a, b| a.list() == b.list()) {
        let Some(list) = keys[0].list() else {
            all.extend(keys.iter().map(|key| (key, key.path.to_owned())));
            continue;
        };
        let numbered = given.iter().filter_map(|given| Some((number_in(&given.path, list)?, given)));
        let Some((last, GivenValue { path, origin, .. })) = numbered.max_by_key(|(number, _)| *number) else {
            continue;
        };
        let limit = if list == TABLES { MAX_OUTBOX_TABLES } else { MAX_TABLES };
        if last >= limit {
            let what = format!("{path} ({origin}): expected at most {limit} of [[{list}]], numbered from 0");
            faults.push(halt(CONFIG_VALUE, what));
            continue;
        }
        for number in 0..=last {
            all.extend(keys.iter().map(|key| (key, key.path.replace('*', &number.to_string()))));
        }
    }
    all
}

/// Returns whether a path is a key, or the `_file` variant of a key.
fn is_known(path: &str) -> bool {
    Key::find(path).is_some() || key_of_file_variant(path).is_some()
}

/// Returns the key whose value is read from the file that `path` names.
pub(super) fn key_of_file_variant(path: &str) -> Option<&'static Key> {
    path.strip_suffix("_file").and_then(Key::find).filter(|key| key.has_file_twin())
}

/// Returns the key that an unknown key was probably meant to be, unless that key is set, too.
fn intended_key(unknown: &GivenValue, given: &GivenByPath<'_>) -> Option<String> {
    let near = nearest(&unknown.path)?;
    // If the suggestion is a file twin, the intended key is the one without `_file`.
    let key = near.strip_suffix("_file").filter(|_| Key::find(&near).is_none()).unwrap_or(&near).to_owned();
    let is_set = given.contains_key(key.as_str()) || given.contains_key(format!("{key}_file").as_str());
    (!is_set).then_some(key)
}

/// Returns the error for an unknown key, with a suggestion.
fn unknown_key(given: &GivenValue) -> Fault {
    let named = |path: &str| match given.origin {
        ValueOrigin::Environment(_) => variable(path),
        _ => path.to_owned(),
    };
    let shown = match &given.origin {
        ValueOrigin::Environment(name) => format!("environment variable {name}"),
        origin => format!("{} ({origin})", given.path),
    };
    // An unknown table or array is probably a misspelt section, so suggest a section before a key.
    let section = nearest_section(&given.path).filter(|_| matches!(given.raw, RawValue::Other(_) | RawValue::List(_)));
    let hint = section.map(str::to_owned).or_else(|| nearest(&given.path)).map_or_else(
        || "`waljet config reference` lists all keys".to_owned(),
        |near| format!("did you mean {}?", named(&near)),
    );
    halt(CONFIG_UNKNOWN_KEY, format!("{shown}: no such key")).hint(hint)
}

/// Returns the entry for a key from the source with the highest precedence that sets it, or `None` if none does.
fn choose(
    key: &Key,
    path: &str,
    given: &GivenByPath<'_>,
    read: ReadFile<'_>,
    absent: AbsentSecrets,
) -> Result<Option<ResolvedKey>, Fault> {
    let mut candidates = given.get(path).cloned().unwrap_or_default();
    if key.has_file_twin() {
        candidates.extend(given.get(format!("{path}_file").as_str()).into_iter().flatten().copied());
    }
    candidates.sort_by(|a, b| b.origin.cmp(&a.origin));
    let Some(winner) = candidates.first() else { return Ok(None) };
    if let Some(other) = candidates.get(1).filter(|other| other.origin.same_layer(&winner.origin)) {
        let message = format!("{} ({}) and {} ({}) are both set", winner.path, winner.origin, other.path, other.origin);
        return Err(halt(CONFIG_CONFLICT, message).hint("remove one of them"));
    }
    let origin = winner.origin.clone();
    let path = path.to_owned();
    if winner.path == path {
        let value = parse(key, &path, &winner.raw, &origin)?;
        return Ok(Some(ResolvedKey { path, value: Some(value), origin, secret_file: None }));
    }
    // The winner is the `_file` variant of the key, so read the value from that file.
    let Some(ConfigValue::Text(file)) = ConfigValue::parse(ValueKind::Path, &winner.raw) else {
        let found = winner.raw.shown(ValueKind::Path);
        return Err(halt(
            CONFIG_VALUE,
            format!("{} ({origin}): expected the path of a file, found {found}", winner.path),
        ));
    };
    let value = match read(Path::new(&file)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && absent == AbsentSecrets::Allow => None,
        contents => {
            let secret = secret_in(&winner.path, &origin, &file, contents)?;
            Some(parse(key, &path, &RawValue::Untyped(secret), &origin)?)
        }
    };
    Ok(Some(ResolvedKey { path, value, origin, secret_file: Some(file) }))
}

/// Parses a value of the key's kind. The error says what was expected, what was found, and where it was set.
fn parse(key: &Key, path: &str, raw: &RawValue, origin: &ValueOrigin) -> Result<ConfigValue, Fault> {
    if let Some(value) = ConfigValue::parse(key.kind, raw).or_else(|| super::event_values::parse(path, raw)) {
        return Ok(value);
    }
    if key.kind.is_secret() && raw.is_blank() {
        let what = format!("{path} ({origin}) is empty");
        return Err(halt(CONFIG_VALUE, what).hint("set a value, or remove the key if you do not need it"));
    }
    if key.kind.is_list() && raw.is_unsupported_list() {
        // Do not echo the value: in an unknown notation, a password cannot be identified and hidden.
        let what = format!("{path} ({origin}): expected {}, found a list in another notation", key.kind.expects());
        return Err(halt(CONFIG_VALUE, what).hint(NOTATIONS));
    }
    let found = raw.shown(key.kind);
    let fault = halt(CONFIG_VALUE, format!("{path} ({origin}): expected {}, found {found}", key.kind.expects()));
    let is_valid_as = |other: RawValue| ConfigValue::parse(key.kind, &other).is_some();
    if let Some(refusal) = rejected_header(raw).filter(|_| matches!(key.kind, ValueKind::HeaderTable)) {
        return Err(halt(CONFIG_VALUE, format!("{path} ({origin}): {refusal}")));
    }
    // If adding or removing quotes would make the value valid, say so.
    Err(match raw {
        RawValue::Text(text) if is_valid_as(RawValue::Untyped(text.clone())) => fault.hint("write it without quotes"),
        RawValue::Integer(_) | RawValue::Decimal(_) | RawValue::Bool(_)
            if is_valid_as(RawValue::Text(raw.shown(key.kind))) =>
        {
            fault.hint("write it in quotes")
        }
        _ => fault,
    })
}

/// Returns the secret in the contents of a file, without the trailing newline that editors and `echo` add.
fn secret_in(path: &str, origin: &ValueOrigin, file: &str, contents: io::Result<String>) -> Result<String, Fault> {
    let what = |what: &str| halt(SECRET_FILE, format!("{path} ({origin}): file {file:?} {what}"));
    let text = contents.map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::InvalidData => "save it as plain text in UTF-8",
            _ => "check the path, and that the user of this process may read the file",
        };
        what("cannot be read").cause(error).hint(hint)
    })?;
    let secret = text.trim_end_matches(['\r', '\n']);
    if secret.trim().is_empty() { Err(what("is empty")) } else { Ok(secret.to_owned()) }
}

/// Returns the entry for a key that no source sets.
fn default(key: &Key, path: String) -> ResolvedKey {
    let value = key.default.and_then(|text| ConfigValue::parse(key.kind, &RawValue::Untyped(text.to_owned())));
    ResolvedKey { path, value, origin: ValueOrigin::Default, secret_file: None }
}

/// Fills in the column names that the preset of a table stands for.
fn apply_preset(effective: &mut Effective, table: &str) {
    let Some(ConfigValue::Text(preset)) = effective.value(&format!("{table}.preset")).cloned() else { return };
    let mut columns = Columns::preset(&preset);
    let has_type = effective.is_set(&format!("{table}.columns.event_type"))
        || effective.entry(&format!("{table}.preset")).is_some_and(|entry| entry.origin != ValueOrigin::Default);
    // If the user has set a subject column, but neither an event type column nor a preset, the subject also serves as
    // the event's full type.
    if let Some(subject) = effective.text_if(&format!("{table}.columns.subject")).filter(|_| !has_type) {
        (columns.aggregate_type, columns.event_type) = (String::new(), subject);
    }
    for (name, column) in preset_columns(columns) {
        let path = format!("{table}.columns.{name}");
        let entry = effective.index_by_path.get(&path).and_then(|index| effective.entries.get_mut(*index));
        if let Some(entry) = entry.filter(|entry| entry.value.is_none() && !effective.faulty.contains(&path)) {
            (entry.value, entry.origin) = (Some(ConfigValue::Text(column)), ValueOrigin::Preset(preset.clone()));
        }
    }
}

/// Returns the column names by key. An empty string means that the preset has no such column.
fn preset_columns(columns: Columns) -> [(&'static str, String); 11] {
    [
        ("id", columns.id),
        ("aggregate_type", columns.aggregate_type),
        ("aggregate_id", columns.aggregate_id),
        ("event_type", columns.event_type),
        ("payload", columns.payload),
        ("headers", columns.headers.unwrap_or_default()),
        ("tenant_id", columns.tenant_id.unwrap_or_default()),
        ("schema_version", columns.schema_version.unwrap_or_default()),
        ("sequence", columns.sequence.unwrap_or_default()),
        ("xid", columns.xid.unwrap_or_default()),
        ("created_at", columns.created_at.unwrap_or_default()),
    ]
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    fn no_file(_: &Path) -> io::Result<String> {
        Err(io::Error::from(io::ErrorKind::NotFound))
    }

    fn in_file(path: &str, raw: RawValue) -> GivenValue {
        GivenValue { path: path.to_owned(), raw, origin: ValueOrigin::File { path: "w.toml".into(), line: 3 } }
    }

    fn in_env(path: &str, value: &str) -> GivenValue {
        GivenValue {
            path: path.to_owned(),
            raw: RawValue::Untyped(value.into()),
            origin: ValueOrigin::Environment(variable(path)),
        }
    }

    fn resolved(given: &[GivenValue]) -> (Effective, Vec<String>) {
        let mut faults = Vec::new();
        let effective = resolve(given, &no_file, &mut faults);
        (effective, faults.iter().map(|fault| format!("{} [{}]", fault.message, fault.code)).collect())
    }

    #[test]
    fn every_default_is_a_value_of_its_key() {
        let (effective, faults) = resolved(&[]);
        assert_eq!(faults, Vec::<String>::new());
        for entry in &effective.entries {
            let has_default = Key::find(&entry.path).unwrap().default.is_some();
            assert_eq!(has_default, entry.value.is_some() && entry.origin == ValueOrigin::Default, "{}", entry.path);
        }
    }

    #[test]
    fn a_flag_overrides_the_environment_which_overrides_the_file() {
        let file = in_file("log.format", RawValue::Text("text".into()));
        let env = in_env("log.format", "json");
        let flag = GivenValue {
            path: "log.format".into(),
            raw: RawValue::Untyped("auto".into()),
            origin: ValueOrigin::Flag("--log-format"),
        };
        let shown = |given: &[GivenValue]| {
            let (effective, _) = resolved(given);
            let entry = effective.entry("log.format").unwrap();
            format!("{} {}", entry.value.as_ref().unwrap(), entry.origin)
        };
        assert_eq!(shown(&[]), "\"auto\" default");
        assert_eq!(shown(std::slice::from_ref(&file)), "\"text\" w.toml:3");
        assert_eq!(shown(&[file.clone(), env.clone()]), "\"json\" environment WALJET_LOG__FORMAT");
        assert_eq!(shown(&[flag, file, env]), "\"auto\" flag --log-format");
    }

    #[test]
    fn all_faults_are_found_at_once() {
        let (effective, faults) = resolved(&[
            in_file("postgres.slot", RawValue::Text("Bad-Slot".into())),
            in_file("postgres.slto", RawValue::Text("x".into())),
            in_env("window.max_events", "0"),
            in_file("dead_letter.order", RawValue::Text("skip".into())),
        ]);
        assert_eq!(
            faults,
            [
                "postgres.slto (w.toml:3): no such key [config-unknown-key]",
                "postgres.slot (w.toml:3): expected 1 to 63 lower-case letters, digits and underscores, found \
                 \"Bad-Slot\" [config-value]",
                "window.max_events (environment WALJET_WINDOW__MAX_EVENTS): expected a whole number from 1 to 4096, \
                 found \"0\" [config-value]",
                "dead_letter.order (w.toml:3): expected \"park\" or \"pass\" or \"halt\", found \"skip\" \
                 [config-value]",
            ]
        );
        assert!(effective.is_set("postgres.slot"));
    }

    #[test]
    fn an_empty_secret_and_a_value_of_another_type_are_called_that() {
        let reported = |given: GivenValue| {
            let mut faults = Vec::new();
            resolve(&[given], &no_file, &mut faults);
            faults.into_iter().map(|fault| (fault.message, fault.hint.unwrap_or_default())).collect::<Vec<_>>()
        };
        let empty = reported(in_env("postgres.password", ""));
        assert_eq!(empty[0].0, "postgres.password (environment WALJET_POSTGRES__PASSWORD) is empty");
        assert_eq!(reported(in_file("nats.tls.first", RawValue::Text("true".into())))[0].1, "write it without quotes");
        assert_eq!(reported(in_file("postgres.dbname", RawValue::Integer(5)))[0].1, "write it in quotes");
        assert_eq!(reported(in_file("nats.tls.first", RawValue::Text("yes".into())))[0].1, "");
    }

    #[test]
    fn an_unknown_variable_is_answered_with_a_variable() {
        let fault = unknown_key(&in_env("postgres_url", "x"));
        assert_eq!(fault.message, "environment variable WALJET_POSTGRES_URL: no such key");
        assert_eq!(fault.hint.as_deref(), Some("did you mean WALJET_POSTGRES__URL?"));
    }

    #[test]
    fn a_secret_is_read_from_the_file_that_its_twin_names_without_the_line_break() {
        let read =
            |path: &Path| Ok(if path == Path::new("/run/pw") { "hunter2\r\n".to_owned() } else { "\n".to_owned() });
        let mut faults = Vec::new();
        let given =
            [in_file("nats.password_file", RawValue::Text("/run/pw".into())), in_env("nats.token_file", "/run/empty")];
        let effective = resolve(&given, &read, &mut faults);
        let Some(ConfigValue::Secret(secret)) = effective.value("nats.password") else { unreachable!("a secret") };
        assert_eq!(secret.expose(), "hunter2");
        assert_eq!(faults.len(), 1);
        assert_eq!(
            faults[0].message,
            "nats.token_file (environment WALJET_NATS__TOKEN_FILE): file \"/run/empty\" is empty"
        );
    }

    #[test]
    fn a_secret_and_its_file_in_one_layer_are_refused_and_in_two_the_higher_wins() {
        let key = in_file("nats.password", RawValue::Text("a".into()));
        let (_, faults) = resolved(&[key.clone(), in_file("nats.password_file", RawValue::Text("/x".into()))]);
        assert_eq!(
            faults,
            ["nats.password (w.toml:3) and nats.password_file (w.toml:3) are both set [config-conflict]"]
        );
        let (effective, faults) =
            resolved(&[in_env("nats.password", "b"), in_file("nats.password_file", RawValue::Text("/x".into()))]);
        assert_eq!(faults, Vec::<String>::new());
        assert_eq!(effective.value("nats.password"), Some(&ConfigValue::Secret(crate::secret::Secret::new("b"))));
        assert!(matches!(resolved(&[key]).0.value("nats.password"), Some(ConfigValue::Secret(_))));
    }

    #[test]
    fn a_preset_names_the_columns_that_are_not_set() {
        let (effective, _) = resolved(&[
            in_file("outbox.preset", RawValue::Text("debezium".into())),
            in_file("outbox.columns.payload", RawValue::Text("body".into())),
        ]);
        let shown =
            |path: &str| format!("{} {}", effective.value(path).unwrap(), effective.entry(path).unwrap().origin);
        assert_eq!(shown("outbox.columns.event_type"), "\"type\" preset debezium");
        assert_eq!(shown("outbox.columns.payload"), "\"body\" w.toml:3");
        assert_eq!(shown("outbox.columns.headers"), "\"\" preset debezium");
    }
}
