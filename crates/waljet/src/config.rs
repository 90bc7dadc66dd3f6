//! Configuration: reads the file, the environment and the flags, and builds checked options from them.
//!
//! `keys` is the one table of keys. [`mod@file`] and [`environment`] give values, [`resolve`] chooses and parses one value for each key,
//! [`check`] checks combinations of keys, and [`Config`] is the result. Nothing here connects to anything; the only files read are the
//! configuration and those that hold secrets.

mod build;
mod check;
mod deliver;
mod environment;
mod file;
mod key;
pub(crate) mod keys;
mod libpq;
mod lookup;
mod opentelemetry;
mod origin;
mod otlp;
mod reference;
mod resolve;
mod show;
mod typed;
pub(crate) mod units;
mod value;
mod values;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::http::{HeaderMap, Uri};
pub(crate) use deliver::Deliver;
pub(crate) use libpq::typed as typed_database;
use origin::{Given, ValueOrigin};
pub(crate) use reference::reference;
pub(crate) use resolve::Effective;
use resolve::File;
pub(crate) use show::{show, show_json};
use value::Raw;
use waljet_fault::Fault;
use waljet_jetstream::{LaneOptions, NatsOptions, StreamOptions};
use waljet_pipeline::poll::PollOptions;
use waljet_pipeline::{
    Columns, DeadLetterOptions, HeaderOptions, LabelOptions, MessageOptions, OutboxOptions, OutboxTable, ReplayWindow,
    RetryOptions, Route, WindowOptions,
};
use waljet_postgres::{ConnectOptions, SourceOptions, TableName, read_text};

use crate::error::{CONFIG_FILE, halt};
use crate::secret::Secret;

/// The file that is read where no other is named.
pub(crate) const DEFAULT_FILE: &str = "waljet.toml";

/// What the command line says about the configuration.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inputs {
    /// The file that `--config` names.
    pub(crate) file: Option<PathBuf>,
    /// Keys that flags set: path, flag, value.
    pub(crate) flags: Vec<(&'static str, &'static str, String)>,
}

/// The whole configuration, checked.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    /// `[postgres]`, and the table and columns of `[outbox]`.
    pub(crate) source: SourceOptions,
    /// `[poll]`.
    pub(crate) poll: PollOptions,
    /// `[outbox]`.
    pub(crate) outbox: OutboxOptions,
    /// The optional columns of each outbox table that only its preset names.
    pub(crate) assumed: Vec<Vec<String>>,
    /// `[route]`.
    pub(crate) route: Route,
    /// `[headers]`.
    pub(crate) headers: HeaderOptions,
    /// `[nats]`: the servers.
    pub(crate) nats: NatsOptions,
    /// `[nats]`: the stream.
    pub(crate) stream: StreamOptions,
    /// `[publisher]`, and how many events of the window can be in flight.
    pub(crate) lane: LaneOptions,
    /// `[window]`.
    pub(crate) window: WindowOptions,
    /// `[checkpoint]`.
    pub(crate) checkpoint: CheckpointOptions,
    /// Whether missing events are published from the table after a slot was lost.
    pub(crate) catches_up: bool,
    /// `[replay]`.
    pub(crate) replay_window: ReplayWindow,
    /// `[retention]`.
    pub(crate) retention: Retention,
    /// `[retry]`.
    pub(crate) retry: RetryOptions,
    /// `[dead_letter]`: how dead letters are handled.
    pub(crate) dead_letters: DeadLetterOptions,
    /// `[dead_letter]`: where they are kept.
    pub(crate) dead_letter_store: DeadLetterStore,
    /// `[dead_letter]`: the names whose values are never shown.
    pub(crate) redact: Vec<String>,
    /// `consumers.databases`.
    pub(crate) consumer_databases: Vec<ConnectOptions>,
    /// `[deliver]` and `[[targets]]`.
    pub(crate) deliver: Deliver,
    /// `[metrics]`.
    pub(crate) labels: LabelOptions,
    /// `admin.listen`; `None` if it is off.
    pub(crate) admin_listen: Option<String>,
    /// `admin.token`; without it, the admin endpoint allows no actions.
    pub(crate) admin_token: Option<Secret>,
    /// `[tracing]`; `None` if it is off.
    pub(crate) tracing: Option<TracingOptions>,
    /// Tracing variables that are ignored, each with the reason.
    pub(crate) ignored: Vec<String>,
    /// `[log]`.
    pub(crate) log: Log,
    /// `shutdown.drain_timeout`.
    pub(crate) drain_timeout: Duration,
}

impl Config {
    /// Returns whether the tables are polled.
    pub(crate) fn polls(&self) -> bool {
        self.source.polled.is_some()
    }

    /// Returns how events become messages.
    pub(crate) fn making(&self) -> MessageOptions {
        MessageOptions { outbox: self.outbox.clone(), route: self.route.clone(), headers: self.headers.clone() }
    }

    /// Returns the configuration for SQL queries: without optional columns that the preset names but the table does not have.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub(crate) async fn fitted(&self) -> Result<Self, Fault> {
        let mut config = self.clone();
        for (table, (source, assumed)) in
            config.outbox.tables.iter_mut().zip(self.source.tables.iter().zip(&self.assumed))
        {
            let Columns { sequence, xid, created_at, .. } = &mut table.columns;
            let assumed = |column: &Option<String>| column.as_ref().is_some_and(|name| assumed.contains(name));
            if ![&*sequence, &*xid, &*created_at].into_iter().any(assumed) {
                continue;
            }
            let found = waljet_postgres::columns(&self.source.connect, &source.name).await?;
            for column in [sequence, xid, created_at] {
                if assumed(column) && column.as_ref().is_some_and(|name| !found.contains(name)) {
                    *column = None;
                }
            }
        }
        Ok(config)
    }

    /// Returns the outbox tables, each with its name.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (&OutboxTable, &TableName)> {
        self.outbox.tables.iter().zip(self.source.tables.iter().map(|table| &table.name))
    }

    /// Returns the names of the outbox tables, for people.
    pub(crate) fn table_names(&self) -> String {
        self.tables().map(|(_, name)| name.to_string()).collect::<Vec<_>>().join(", ")
    }
}

/// How outbox tables are cleaned up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// The method; `None` if clean-up is off.
    pub(crate) mode: Option<RetentionMode>,
    /// How long rows are kept.
    pub(crate) keep: Duration,
    /// The pause between two clean-ups.
    pub(crate) interval: Duration,
    /// The time range of one partition.
    pub(crate) partition: Duration,
    /// Whether old partitions are detached instead of dropped.
    pub(crate) detach: bool,
}

/// How rows are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetentionMode {
    /// In small batches.
    Delete,
    /// With their partition.
    Partitions,
}

/// How the relay's position is stored for the next start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckpointOptions {
    /// Where.
    pub(crate) store: CheckpointStore,
    /// The shortest time between two writes.
    pub(crate) interval: Duration,
}

/// Where the checkpoint is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckpointStore {
    /// In a table of the source database.
    Postgres,
    /// In a JetStream bucket.
    Nats,
    /// Nowhere.
    None,
}

/// Where dead letters are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeadLetterStore {
    /// In tables of the source database.
    Postgres,
    /// In a JetStream bucket.
    Nats,
}

/// Where traces are sent, and which events are traced.
#[derive(Clone, Debug)]
pub(crate) struct TracingOptions {
    /// Where they are sent to.
    pub(crate) endpoint: Uri,
    /// Sent with them; the values are marked as sensitive.
    pub(crate) headers: HeaderMap,
    /// The resource attributes that describe the relay.
    pub(crate) resource: BTreeMap<String, String>,
    /// The share of events without a context that are traced.
    pub(crate) sample_ratio: f64,
    /// How long a request may take.
    pub(crate) timeout: Duration,
    /// The authorities that the collector's certificate may come from, instead of the system's.
    pub(crate) ca_file: Option<PathBuf>,
    /// The stream, which spans are named after.
    pub(crate) stream: String,
}

/// How the log is written.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    /// `auto`, `text` or `json`.
    pub(crate) format: String,
    /// A level or a filter.
    pub(crate) level: String,
}

/// Reads file and environment and checks all of it.
///
/// # Errors
///
/// All faults that were found.
pub(crate) fn load(inputs: &Inputs) -> Result<Config, Vec<Fault>> {
    let (effective, mut faults) = read(inputs);
    if effective.file == File::Unread {
        // Keys that seem to be missing may be in the unreadable file.
        return Err(faults);
    }
    check::check(&effective, &mut faults);
    if faults.is_empty() { Ok(build::build(&effective)) } else { Err(faults) }
}

/// Reads the file and the environment. Returns one value for each key, and all faults that concern a single key.
pub(crate) fn read(inputs: &Inputs) -> (Effective, Vec<Fault>) {
    let mut faults = Vec::new();
    let (mut given, file) = read_file(inputs.file.as_deref()).unwrap_or_else(|fault| {
        faults.push(fault);
        (Vec::new(), File::Unread)
    });
    let variables: Vec<(OsString, OsString)> = std::env::vars_os().collect();
    let (from_environment, unreadable) = environment::read(&variables);
    given.extend(from_environment);
    let (common, ignored) = opentelemetry::read(&variables);
    given.extend(common);
    faults.extend(unreadable);
    let flag = |(path, flag, value): &(&str, &'static str, String)| Given {
        path: (*path).to_owned(),
        raw: Raw::Untyped(value.clone()),
        origin: ValueOrigin::Flag(flag),
    };
    given.extend(inputs.flags.iter().map(flag));
    typed::tidy(&mut given, std::env::home_dir().as_deref());
    let mut effective = resolve::resolve(&given, &read_text, &mut faults);
    (effective.file, effective.ignored) = (file, ignored);
    libpq::outrank(&mut effective);
    libpq::fill(&mut effective, &variables, &mut faults);
    (effective, faults)
}

/// Reads the file. The default file may be missing, because the environment can set everything.
fn read_file(named: Option<&Path>) -> Result<(Vec<Given>, File), Fault> {
    let path = named.unwrap_or(Path::new(DEFAULT_FILE));
    match read_text(path) {
        Ok(text) => Ok((file::read(&path.display().to_string(), &text)?, File::Read)),
        Err(error) if named.is_none() && error.kind() == io::ErrorKind::NotFound => {
            let expected = std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string();
            Ok((Vec::new(), File::Absent { expected }))
        }
        Err(error) => {
            let hint = match (error.kind(), named) {
                (io::ErrorKind::InvalidData, _) => "save it as plain text in UTF-8",
                (_, Some(_)) => "check the path that --config names",
                (_, None) => "let the user of this process read it, or name another one with --config",
            };
            Err(halt(CONFIG_FILE, format!("configuration file {path:?} cannot be read")).cause(error).hint(hint))
        }
    }
}

/// Reads a configuration that has no fault.
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
pub(crate) fn parsed(text: &str) -> Config {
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
    use waljet_jetstream::{Auth, Secret};
    use waljet_pipeline::{CloudEventMode, Columns, FromColumn};

    use super::*;

    #[test]
    fn a_database_is_all_that_a_configuration_needs() {
        let config = parsed("[postgres]\nurl = \"postgres://a@b/c\"\n");
        assert_eq!(config.source.slot, "waljet");
        let [table] = config.outbox.tables.as_slice() else { panic!("one table") };
        assert_eq!((table.to_string().as_str(), &table.columns), ("public.outbox", &Columns::waljet()));
        let columns = &config.source.tables[0];
        assert_eq!((columns.columns.len(), columns.assumed.len()), (5, 3));
        assert_eq!(config.nats, NatsOptions::default());
        assert_eq!(config.stream, StreamOptions::default());
        assert_eq!(config.lane, LaneOptions::default());
        assert_eq!(config.window, WindowOptions::default());
        assert_eq!(config.retry, RetryOptions::default());
        let sent = FromColumn::Unclaimed;
        let headers =
            HeaderOptions { aggregate_type: sent, event_type: sent, tenant_id: sent, ..HeaderOptions::default() };
        assert_eq!(config.headers, headers);
        assert_eq!(config.drain_timeout, waljet_pipeline::DEFAULT_DRAIN_TIMEOUT);
        assert_eq!(config.route.subject_space(), "outbox.>");
        assert_eq!(config.admin_listen.as_deref(), Some("127.0.0.1:9464"));
    }

    #[test]
    fn what_is_written_is_what_is_meant() {
        let text = "[postgres]\nurl = \"postgres://a@b/c\"\npassword_file = \"/run/pw\"\n[outbox]\npreset = \"debezium\"\n\
                    [nats]\nurl = [\"nats://a:1\", \"nats://b:2\"]\ntoken_file = \"/run/token\"\nmax_age = \"7d\"\n[nats.tls]\nfirst = true\n\
                    [admin]\nlisten = \"off\"\n";
        let config = parsed(text);
        assert_eq!(config.source.connect.describe(), "a@b:5432/c");
        assert_eq!(config.source.connect.password_file.as_deref(), Some(Path::new("/run/pw")));
        assert_eq!(config.outbox.tables[0].columns, Columns::debezium());
        assert_eq!(config.nats.servers, ["nats://a:1", "nats://b:2"]);
        assert_eq!(config.nats.auth, Auth::Token(Secret::in_file("/run/token")));
        assert!(config.nats.tls.first && !config.nats.tls.required);
        assert_eq!(config.stream.max_age, Some(Duration::from_secs(7 * 86_400)));
        assert_eq!(config.admin_listen, None);
        assert!(!format!("{:?}", parsed(text)).contains("from a file"));
    }

    #[test]
    fn each_table_has_the_columns_that_its_subjects_and_all_headers_are_made_of() {
        let text = "[postgres]\nurl = \"postgres://a@b/c\"\n[outbox]\nmessage_prefix = \"m\"\n\
                    [[outbox.tables]]\ntable = \"a.b\"\npreset = \"marten\"\nsubject = \"outbox.b.{column.region}\"\ncolumns.aggregate_type = \"=order\"\n\
                    [[route.rules]]\ntable = \"public.*\"\nevent_type = \"x\"\nsubject = \"outbox.x.{column.colour}\"\n\
                    [headers]\ncolumns = [\"trace\", \"size:X-Size\"]\n\
                    [cloudevents]\nmode = \"structured\"\nsource = \"/s\"\nextensions = [\"Zone:zone\"]\n";
        let config = parsed(text);
        let further: Vec<_> = config.outbox.tables.iter().map(|table| table.columns.further.join(" ")).collect();
        assert_eq!(further, ["Zone colour size trace", "Zone region size trace"]);
        assert_eq!(config.outbox.message_members, ["Zone", "size", "trace"]);
        let wanted = &config.source.tables[1];
        assert_eq!(wanted.columns, ["id", "stream_id", "type", "data", "region"]);
        assert_eq!(wanted.assumed, ["tenant_id"]);
        assert_eq!(config.headers.columns[1], ("size".to_owned(), "X-Size".to_owned()));
        assert_eq!(config.headers.cloud_events.map(|options| options.mode), Some(CloudEventMode::Structured));
        assert_eq!(config.stream.subject_space, "outbox.>");
    }

    #[test]
    fn only_the_default_file_may_be_missing() {
        let (given, file) = read_file(None).unwrap();
        assert!(given.is_empty());
        assert!(matches!(file, File::Absent { expected } if expected.ends_with("/waljet.toml")));
        let fault = read_file(Some(Path::new("/nowhere/w.toml"))).err().unwrap();
        assert_eq!(fault.code, CONFIG_FILE);
        assert_eq!(fault.message, "configuration file \"/nowhere/w.toml\" cannot be read");
    }
}
