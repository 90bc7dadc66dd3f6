//! The rule that chooses the servers: waljet's own settings, then `DATABASE_URL` and `NATS_URL`, then `PG*`.

use waljet_fault::Fault;

use super::address::Address;
use super::database_url::{DATABASE_URL, DatabaseUrl, exported};
use super::libpq;
use super::origin::{Given, ValueOrigin};
use super::resolve::Effective;
use super::running::Command;
use super::secret::port_of;
use super::value::{Raw, Value};

/// The variable with which a project names its NATS servers.
pub const NATS_URL: &str = "NATS_URL";

/// Each of these keys says where the database is.
pub(crate) const SERVER_KEYS: [&str; 3] = ["postgres.url", "postgres.url_file", "postgres.host"];
/// These keys complete a host, and exclude a URL.
pub(crate) const PART_KEYS: [&str; 2] = ["postgres.port", "postgres.dbname"];

/// The server that is used if nothing names one.
const DEFAULT_NATS: &str = "127.0.0.1:4222";

/// The choices of release 0.4.0 that an installation keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// `PGHOST` hides `DATABASE_URL`.
    pub database: bool,
    /// `NATS_URL` is not read.
    pub nats: bool,
}

/// How the servers of a configuration were chosen.
#[derive(Clone, Debug)]
pub struct Servers {
    /// The database.
    pub database: Address,
    /// The setting that names it, for people.
    pub database_origin: String,
    /// Whether `NATS_URL` leads away from the default server.
    pub follows_nats_url: bool,
    /// Which of them are chosen as release 0.4.0 did.
    pub kept: Kept,
    /// The process whose settings are a part of the configuration.
    pub process: Option<Command>,
    /// If that is another process: the databases of all that the command could have meant.
    pub found: Vec<Address>,
    /// Whether the NATS server is the built-in one of a process that runs elsewhere, or not at all.
    pub is_store_elsewhere: bool,
    /// The key with which that process names further databases of consumers, if the command lacks it.
    pub withheld: Option<&'static str>,
    /// Whether the user has set `postgres.slot`.
    pub names_slot: bool,
    /// Whether the user has named any outbox table.
    pub names_table: bool,
}

impl Servers {
    pub(crate) fn of(values: &Effective) -> Self {
        let is_variable = values.entry("nats.url").is_some_and(|url| url.origin == ValueOrigin::Libpq(NATS_URL));
        let settings = &values.settings;
        let of_process = settings.as_ref().and_then(|settings| settings.database_origin.clone());
        Self {
            database: libpq::options(values).map(|options| Address::of(&options)).unwrap_or_default(),
            database_origin: of_process.unwrap_or_else(|| values.database_origin()),
            follows_nats_url: is_variable && values.urls("nats.url").iter().all(|url| nats_server(url) != DEFAULT_NATS),
            kept: Kept::default(),
            process: settings.as_ref().map(|settings| settings.command),
            found: values.found.clone(),
            is_store_elsewhere: false,
            withheld: None,
            names_slot: values.is_given("postgres.slot"),
            names_table: values.is_given("outbox.table") || values.is_given("outbox.tables.0.table"),
        }
    }
}

impl Effective {
    /// Returns the setting that names the database, for people.
    pub fn database_origin(&self) -> String {
        let key = if self.is_set("postgres.url") { "postgres.url" } else { "postgres.host" };
        self.entry(key).map(|entry| entry.origin.to_string()).unwrap_or_default()
    }

    /// Returns what the settings say about the database; `None` if they cannot be read. A `PGUSER` that a shell has for
    /// psql names no database.
    pub fn named_database(&self) -> Option<Address> {
        let options = libpq::options(self).ok()?;
        let is_whole = self.is_set("postgres.url") || self.is_given("postgres.host");
        Some(if is_whole { Address::of(&options) } else { Address::as_written(&options) })
    }
}

/// Returns `DATABASE_URL` as the value of `postgres.url`, unless waljet's own settings say where the database is.
pub(crate) fn database(others: &[Given], kept: Kept) -> Result<Option<Given>, Fault> {
    let is_given = |path: &str| others.iter().any(|given| given.path == path);
    let has_pghost = exported("PGHOST").is_some();
    let is_hidden = has_pghost && (kept.database || PART_KEYS.into_iter().any(is_given));
    let Some(url) = exported(DATABASE_URL).filter(|_| !is_hidden && !SERVER_KEYS.into_iter().any(is_given)) else {
        return Ok(None);
    };
    match DatabaseUrl::of_project(&url, is_given("postgres.user")) {
        Ok(url) => Ok(Some(of_variable("postgres.url", DATABASE_URL, url.text))),
        // The project also has another kind of database.
        Err(_) if has_pghost => Ok(None),
        Err(fault) => Err(fault),
    }
}

/// Returns whether the variables name a database twice. Release 0.4.0 then took the other one.
#[must_use]
pub fn has_pghost_beside_url() -> bool {
    exported("PGHOST").is_some() && exported(DATABASE_URL).is_some()
}

/// Returns `NATS_URL` as the value of `nats.url`, in the layer below all of waljet's own settings.
pub(crate) fn nats(kept: Kept) -> Option<Given> {
    let urls = exported(NATS_URL).filter(|_| !kept.nats)?;
    // `docker run --env-file` keeps quotes.
    Some(of_variable("nats.url", NATS_URL, urls.trim().trim_matches(['"', '\'']).to_owned()))
}

/// Requires TLS if `NATS_URL` does so for a server that another setting has named.
pub(crate) fn keep_tls_of_nats_url(values: &mut Effective) {
    let (named, used) = (exported(NATS_URL).unwrap_or_default(), values.urls("nats.url"));
    let is_secure = |url: &str| url.starts_with("tls://");
    let is_weakened = |url: &str| used.iter().any(|own| !is_secure(own) && nats_server(own) == nats_server(url));
    if named.split(',').map(str::trim).any(|url| is_secure(url) && is_weakened(url))
        && !values.is_given("nats.tls.required")
    {
        values.set_from_variable("nats.tls.required", NATS_URL, Value::Bool(true));
    }
}

/// Returns `host:port` of a URL of NATS, in one spelling.
#[must_use]
pub fn nats_server(url: &str) -> String {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let server = rest.rsplit('@').next().unwrap_or_default().trim_end_matches('/').to_ascii_lowercase();
    let server = if port_of(&server).is_empty() { format!("{server}:4222") } else { server };
    server.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}")).unwrap_or(server)
}

fn of_variable(path: &str, variable: &'static str, value: String) -> Given {
    Given { path: path.to_owned(), raw: Raw::Untyped(value), origin: ValueOrigin::Libpq(variable) }
}
