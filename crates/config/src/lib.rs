//! Configuration: reads the file, the environment and the flags, validates them, and builds each component's options.
//!
//! `keys` is the single table of keys. `file` and `environment` supply raw values, `resolve` picks and parses one
//! value for each key, `check` validates combinations of keys, and `build` produces the [`Config`]. This crate makes no
//! network connections; it reads only the configuration and files that hold secrets.
//!
//! The components are the relay (PostgreSQL to NATS), the dispatcher (NATS to workers) and the deliverer (NATS to
//! webhooks). `waljet dev` and `waljet serve` run them in one process. They save their settings in a file (`running`),
//! and `waljet serve` also in its database (`stored`), so that other commands can use the same servers.

mod address;
mod build;
mod check;
pub mod database_url;
mod deliver;
pub mod detected;
mod discovery;
mod dispatch;
mod environment;
pub mod error;
mod event_values;
mod faults;
mod file;
mod key;
pub mod keys;
mod layers;
mod libpq;
mod list;
mod lookup;
mod opentelemetry;
mod origin;
mod otlp;
mod reference;
mod resolve;
mod running;
mod sanitize;
pub mod secret;
mod servers;
mod show;
mod stored;
mod templates;
mod token;
mod value;
mod values;

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use waljet_fault::{Fault, Invocation};
use waljet_job::halt;
use waljet_postgres::ConnectOptions;
use waljet_relay::RelayOptions;

pub use self::check::is_subject_prefix;
pub(crate) use self::dispatch::Dispatch;
pub use address::Address;
pub use deliver::Deliver;
pub use libpq::typed as typed_database;
use origin::{GivenValue, ValueOrigin};
pub use reference::reference;
use resolve::ConfigFileState;
pub use resolve::{AbsentSecrets, Effective};
pub use running::{ProcessCommand, Settings};
pub(crate) use servers::ServerSelection;
pub use servers::{NATS_URL, nats_server};
pub use show::{show, show_json};
pub use stored::StoredSettings;
pub use token::Token;
use value::RawValue;
pub use values::Listen;

use crate::error::CONFIG_FILE;

/// The configuration file that is read if `--config` is not specified.
pub const DEFAULT_FILE: &str = "waljet.toml";

/// The configuration inputs that a command supplies, in addition to the file and the environment.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// The global flags that commands in hints must repeat.
    pub invocation: Invocation,
    /// The file that `--config` names.
    pub file: Option<PathBuf>,
    /// Keys that flags set: path, flag, value.
    pub flags: Vec<(&'static str, &'static str, String)>,
    /// Settings that the command itself adds. If `None`, those of a process running in the same directory are used.
    pub settings: Option<Settings>,
    /// The settings that `waljet serve` has stored in the database, if this command cannot reach its built-in NATS
    /// server.
    pub stored: Option<StoredSettings>,
    /// What to do if the file of a secret does not exist.
    pub absent_secrets: AbsentSecrets,
}

/// The complete, validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// All sections that the relay reads.
    pub relay: RelayOptions,
    /// How the servers were chosen.
    pub servers: ServerSelection,
    /// `dead_letter.redact`: the names whose values are never shown.
    pub redact: Vec<String>,
    /// Whether all values are hidden, because the database may have a different redaction list. No key sets this.
    pub redacts_all: bool,
    /// `consumers.databases`.
    pub consumer_databases: Vec<ConnectOptions>,
    /// `[dispatch]`.
    pub dispatch: Dispatch,
    /// `[deliver]` and `[[targets]]`.
    pub deliver: Deliver,
    /// `admin.listen`; `None` if it is off.
    pub admin_listen: Option<String>,
    /// `admin.token`; without it, the admin endpoint allows no actions.
    pub admin_token: Option<Token>,
    /// Whether the admin endpoint allows actions without a token. No key sets this, only `waljet dev`.
    pub admin_is_open: bool,
    /// Whether a standby relay counts as ready. No key sets this, only `waljet serve`.
    pub standby_is_ready: bool,
    /// Warnings about settings that are valid but look like mistakes. A process logs them at startup.
    pub warnings: Vec<String>,
    /// `serve.name`.
    pub serve_name: Option<String>,
    /// The subset of this configuration that `waljet serve` stores in its database.
    pub stored_settings: StoredSettings,
    /// `[log]`.
    pub log: LogConfig,
}

impl Config {
    /// Returns whether actions are enabled on the admin endpoint, with or without a token.
    pub fn allows_actions(&self) -> bool {
        self.admin_is_open || self.admin_token.is_some()
    }

    /// Prepares all databases for a command that [only reads](ConnectOptions::use_for_reading).
    pub fn use_for_reading(&mut self) {
        let outbox = &mut self.relay.source.connect;
        let dispatcher = &mut self.dispatch.options;
        outbox.use_for_reading();
        self.consumer_databases.iter_mut().chain(&mut dispatcher.databases).for_each(ConnectOptions::use_for_reading);
        // The dispatcher has its own copies of the options for the outbox database, so derive them again.
        if !self.dispatch.names_databases {
            dispatcher.databases = vec![outbox.direct()];
        }
        dispatcher.journal = dispatcher.journal.as_ref().map(|_| outbox.clone());
        dispatcher.archive = waljet_relay::journal::archive(&self.relay);
    }
}

/// How the log is written.
#[derive(Clone, Debug)]
pub struct LogConfig {
    /// `auto`, `text` or `json`.
    pub format: String,
    /// A level or a filter.
    pub level: String,
}

/// Reads and validates the configuration from the file, the environment and the flags.
///
/// # Errors
///
/// All faults that were found.
pub fn load(inputs: &Inputs) -> Result<Config, Vec<Fault>> {
    let (effective, mut faults) = read(inputs);
    if effective.file == ConfigFileState::Unread {
        // Keys that seem to be missing may be in the unreadable file.
        return Err(faults);
    }
    check::check(&effective, &mut faults);
    if !faults.is_empty() {
        return Err(faults);
    }
    let mut config = build::build(&effective);
    config.relay.invocation.clone_from(&inputs.invocation);
    config.servers.is_store_elsewhere = inputs.stored.is_some();
    config.servers.withheld = inputs.stored.as_ref().and_then(|stored| stored.missing_in(&effective));
    Ok(config)
}

/// Reads the file, the environment, the flags, and the settings of a matching `waljet dev` or `waljet serve`. Returns
/// one value for each key, and all faults that concern a single key.
pub fn read(inputs: &Inputs) -> (Effective, Vec<Fault>) {
    let mut faults = Vec::new();
    let running = if inputs.settings.is_none() { Settings::running() } else { Vec::new() };
    let path = discovery::file(&running, inputs.file.as_deref());
    let (mut given, file) = read_file(path).unwrap_or_else(|fault| {
        faults.push(fault);
        (Vec::new(), ConfigFileState::Unread)
    });
    let variables: Vec<(OsString, OsString)> = std::env::vars_os().collect();
    let (from_environment, unreadable) = environment::read(&variables);
    given.extend(from_environment);
    let (from_opentelemetry, ignored) = opentelemetry::read(&variables);
    given.extend(from_opentelemetry);
    faults.extend(unreadable);
    let flag = |(path, flag, value): &(&str, &'static str, String)| GivenValue {
        path: (*path).to_owned(),
        raw: RawValue::Untyped(value.clone()),
        origin: ValueOrigin::Flag(flag),
    };
    given.extend(inputs.flags.iter().map(flag));
    // Use the command's own settings, or else those of a running process with the same file and database.
    let found = discovery::candidates(&running, path, &given);
    let settings = inputs.settings.as_ref().or(found.first().copied());
    if let Some(settings) = settings {
        settings.add_to(&mut given);
    }
    if let Some(stored) = &inputs.stored {
        stored.add_to(&mut given, &file);
    }
    let mut effective = layers::combine(given, inputs.absent_secrets, &mut faults);
    effective.file = file;
    effective.ignored = ignored;
    // The built-in NATS server is used if the settings of a `waljet serve` came from the database, or if they came
    // from a running one and the user has not chosen another server.
    effective.has_own_nats = inputs.stored.is_some()
        || settings.is_some_and(|settings| settings.has_own_nats) && !effective.is_given("nats.url");
    effective.settings = settings.cloned();
    effective.found = found.iter().map(|process| process.database.clone().unwrap_or_default()).collect();
    (effective, faults)
}

/// Reads the file. The default file may be missing, because the environment can set everything.
fn read_file(named: Option<&Path>) -> Result<(Vec<GivenValue>, ConfigFileState), Fault> {
    let path = named.unwrap_or(Path::new(DEFAULT_FILE));
    match layers::read_cached(path) {
        Ok(text) => Ok((file::read(&path.display().to_string(), &text)?, ConfigFileState::Read)),
        Err(error) if named.is_none() && error.kind() == io::ErrorKind::NotFound => {
            let expected = std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string();
            Ok((Vec::new(), ConfigFileState::Absent { expected }))
        }
        Err(error) => {
            let hint = match (error.kind(), named) {
                (io::ErrorKind::InvalidData, _) => "save it as plain text in UTF-8",
                (_, Some(_)) => "check the path that --config names",
                (_, None) => {
                    "give the user of this process permission to read it, or specify another file with --config"
                }
            };
            Err(halt(CONFIG_FILE, format!("configuration file {path:?} cannot be read")).cause(error).hint(hint))
        }
    }
}

/// Parses a configuration from TOML text, for tests.
///
/// # Panics
///
/// The configuration is invalid.
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
pub fn parsed(text: &str) -> Config {
    let given = file::read("w.toml", text).unwrap();
    let mut faults = Vec::new();
    let effective = resolve::resolve(&given, &|_| Ok("from a file\n".to_owned()), &mut faults);
    check::check(&effective, &mut faults);
    assert!(faults.is_empty(), "{faults:?}");
    build::build(&effective)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use std::time::Duration;

    use waljet_jetstream::{Auth, NatsOptions, PublisherOptions, Secret, StreamOptions};
    use waljet_pipeline::{CloudEventMode, Columns, FromColumn, HeaderOptions, RetryOptions, WindowOptions};

    use super::*;

    #[test]
    fn a_database_is_all_that_a_configuration_needs() {
        let config = parsed("[postgres]\nurl = \"postgres://a@b/c\"\n");
        assert_eq!(config.relay.source.slot, "waljet");
        let [table] = config.relay.outbox.tables.as_slice() else { panic!("one table") };
        assert_eq!((table.to_string().as_str(), &*table.columns), ("public.outbox", &Columns::waljet()));
        let columns = &config.relay.source.tables[0];
        assert_eq!((columns.columns.len(), columns.assumed.len()), (5, 3));
        assert_eq!(config.relay.nats, NatsOptions::default());
        assert_eq!(config.relay.stream, StreamOptions::default());
        assert_eq!(config.relay.lane, PublisherOptions::default());
        assert_eq!(config.relay.window, WindowOptions::default());
        assert_eq!(config.relay.retry, RetryOptions::default());
        let sent = FromColumn::Unclaimed;
        let headers = HeaderOptions {
            aggregate_type: sent,
            event_type: sent,
            schema_version: sent,
            tenant_id: sent,
            ..HeaderOptions::default()
        };
        assert_eq!(config.relay.headers, headers);
        assert_eq!(config.relay.drain_timeout, waljet_pipeline::DEFAULT_DRAIN_TIMEOUT);
        assert_eq!(config.relay.route.subject_space(), "outbox.>".into());
        assert_eq!(config.admin_listen.as_deref(), Some("127.0.0.1:9464"));
        assert_eq!(config.relay.retention.keep, Duration::from_secs(7 * 24 * 3600));
    }

    #[test]
    fn names_to_redact_add_to_the_built_in_ones() {
        let names =
            |list: &str| parsed(&format!("postgres.url = 'postgres://a@b/c'\ndead_letter.redact = {list}")).redact;
        let built_in = names("['token']");
        assert!(built_in.contains(&"password".to_owned()), "{built_in:?}");
        assert_eq!(names("['token', 'iban']"), [built_in, vec!["iban".to_owned()]].concat());
    }

    #[test]
    fn what_is_written_is_what_is_meant() {
        let text = "[postgres]\nurl = \"postgres://a@b/c\"\npassword_file = \"/run/pw\"\n[outbox]\npreset = \
                    \"debezium\"\n\
                    [nats]\nurl = [\"nats://a:1\", \"nats://b:2\"]\ntoken_file = \"/run/token\"\nmax_age = \
                    \"7d\"\n[nats.tls]\nfirst = true\n\
                    [admin]\nlisten = \"off\"\n";
        let config = parsed(text);
        assert_eq!(config.relay.source.connect.describe(), "a@b:5432/c");
        assert_eq!(config.relay.source.connect.password_file.as_deref(), Some(Path::new("/run/pw")));
        assert_eq!(*config.relay.outbox.tables[0].columns, Columns::debezium());
        assert_eq!(config.relay.nats.servers, ["nats://a:1", "nats://b:2"]);
        assert_eq!(config.relay.nats.auth, Auth::Token(Secret::in_file("/run/token")));
        assert!(config.relay.nats.tls.first && !config.relay.nats.tls.required);
        assert_eq!(config.relay.stream.max_age, Some(Duration::from_secs(7 * 86_400)));
        assert_eq!(config.admin_listen, None);
        assert!(!format!("{:?}", parsed(text)).contains("from a file"));
    }

    #[test]
    fn each_table_has_the_columns_that_its_subjects_and_all_headers_are_made_of() {
        let text = "[postgres]\nurl = \"postgres://a@b/c\"\n[outbox]\nmessage_prefix = \"m\"\n\
                    [[outbox.tables]]\ntable = \"a.b\"\npreset = \"marten\"\nsubject = \
                    \"outbox.b.{column.region}\"\ncolumns.aggregate_type = \"=order\"\n\
                    [[route.rules]]\ntable = \"public.*\"\nevent_type = \"x\"\nsubject = \"outbox.x.{column.colour}\"\n\
                    [headers]\ncolumns = [\"trace\", \"size:X-Size\"]\n\
                    [cloudevents]\nmode = \"structured\"\nsource = \"/s\"\nextensions = [\"Zone:zone\"]\n";
        let config = parsed(text);
        let further: Vec<_> = config.relay.outbox.tables.iter().map(|table| table.columns.further.join(" ")).collect();
        assert_eq!(further, ["Zone colour size trace", "Zone region size trace"]);
        assert_eq!(config.relay.outbox.message_members, ["Zone", "size", "trace"]);
        let wanted = &config.relay.source.tables[1];
        assert_eq!(*wanted.columns, ["id", "stream_id", "type", "data", "region"]);
        assert_eq!(*wanted.assumed, ["tenant_id"]);
        assert_eq!(config.relay.headers.columns[1], ("size".to_owned(), "X-Size".to_owned()));
        assert_eq!(
            config.relay.headers.cloud_events.as_ref().map(|options| options.mode),
            Some(CloudEventMode::Structured)
        );
        assert_eq!(config.relay.stream.subject_space, "outbox.>".into());
    }

    #[test]
    fn only_the_default_file_may_be_missing() {
        let (given, file) = read_file(None).unwrap();
        assert!(given.is_empty());
        assert!(matches!(file, ConfigFileState::Absent { expected } if expected.ends_with("/waljet.toml")));
        let fault = read_file(Some(Path::new("/nowhere/w.toml"))).err().unwrap();
        assert_eq!(fault.code, CONFIG_FILE);
        assert_eq!(fault.message, "configuration file \"/nowhere/w.toml\" cannot be read");
    }
}
