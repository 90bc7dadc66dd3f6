//! Chooses the PostgreSQL and NATS servers. The precedence is: waljet's own settings, then `DATABASE_URL` and
//! `NATS_URL`, then libpq's `PG*` variables.
//!
//! `ServerSelection` records how the choice was made, for the log and for later checks.

use waljet_fault::Fault;

use super::address::Address;
use super::database_url::{DATABASE_URL, DatabaseUrl, exported};
use super::libpq;
use super::origin::{GivenValue, ValueOrigin};
use super::resolve::Effective;
use super::running::ProcessCommand;
use super::secret::port_of;
use super::value::{ConfigValue, RawValue};

/// The name of the environment variable that holds the application's NATS servers.
pub const NATS_URL: &str = "NATS_URL";

/// The keys that each specify the database server.
pub(crate) const SERVER_KEYS: [&str; 3] = ["postgres.url", "postgres.url_file", "postgres.host"];
/// The keys that supplement `postgres.host`, and cannot be combined with a URL.
pub(crate) const PART_KEYS: [&str; 2] = ["postgres.port", "postgres.dbname"];

/// How the servers of a configuration were chosen.
#[derive(Clone, Debug)]
pub struct ServerSelection {
    /// The database.
    pub database: Address,
    /// A human-readable description of the setting that selected the database.
    pub database_origin: String,
    /// The process whose settings are a part of the configuration.
    pub process: Option<ProcessCommand>,
    /// If the settings come from another process: the databases of all running processes that match this command.
    pub found: Vec<Address>,
    /// Whether the NATS server is the built-in server of a `waljet serve` that runs elsewhere or is stopped.
    pub is_store_elsewhere: bool,
    /// `dispatch.databases` or `consumers.databases`, if that `waljet serve` has set the key and this command has not.
    /// The value is withheld from the stored settings, because it contains passwords.
    pub withheld: Option<&'static str>,
    /// Whether the user has set `postgres.slot`.
    pub names_slot: bool,
    /// Whether the user has named any outbox table.
    pub names_table: bool,
}

impl ServerSelection {
    pub(crate) fn of(values: &Effective) -> Self {
        let settings = &values.settings;
        let origin_in_process = settings.as_ref().and_then(|settings| settings.database_origin.clone());
        Self {
            database: libpq::options(values).map(|options| Address::of(&options)).unwrap_or_default(),
            database_origin: origin_in_process.unwrap_or_else(|| values.database_origin()),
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
    /// Returns a human-readable description of the setting that selects the database.
    pub fn database_origin(&self) -> String {
        let key = if self.is_set("postgres.url") { "postgres.url" } else { "postgres.host" };
        self.entry(key).map(|entry| entry.origin.to_string()).unwrap_or_default()
    }

    /// Returns the database that the settings specify, or `None` if they cannot be parsed. A `PGUSER` that is exported
    /// for psql does not count as specifying a database.
    pub fn named_database(&self) -> Option<Address> {
        let options = libpq::options(self).ok()?;
        // Only if the user has chosen the server does the database name default to the role name.
        let has_chosen_server = self.is_set("postgres.url") || self.is_given("postgres.host");
        Some(if has_chosen_server { Address::of(&options) } else { Address::as_written(&options) })
    }
}

/// Returns `DATABASE_URL` as the value of `postgres.url`, unless waljet's own settings say where the database is.
pub(crate) fn database(others: &[GivenValue]) -> Result<Option<GivenValue>, Fault> {
    let is_given = |path: &str| others.iter().any(|given| given.path == path);
    let has_pghost = exported("PGHOST").is_some();
    // `postgres.port` and `postgres.dbname` cannot be combined with a URL, so they belong to the host in `PGHOST`.
    let prefers_pghost = has_pghost && PART_KEYS.into_iter().any(is_given);
    if prefers_pghost || SERVER_KEYS.into_iter().any(is_given) {
        return Ok(None);
    }
    let Some(url) = exported(DATABASE_URL) else { return Ok(None) };
    match DatabaseUrl::of_project(&url, is_given("postgres.user")) {
        Ok(url) => Ok(Some(of_variable("postgres.url", DATABASE_URL, url.text))),
        // `DATABASE_URL` is for another kind of database that the application also uses.
        Err(_) if has_pghost => Ok(None),
        Err(fault) => Err(fault),
    }
}

/// Returns `NATS_URL` as the value of `nats.url`, in the layer below all of waljet's own settings.
pub(crate) fn nats() -> Option<GivenValue> {
    let urls = exported(NATS_URL)?;
    // `docker run --env-file` keeps quotes.
    Some(of_variable("nats.url", NATS_URL, urls.trim().trim_matches(['"', '\'']).to_owned()))
}

/// Requires TLS if `NATS_URL` uses `tls://` for a server that another setting specifies without TLS.
pub(crate) fn keep_tls_of_nats_url(values: &mut Effective) {
    let application_urls = exported(NATS_URL).unwrap_or_default();
    let configured_urls = values.urls("nats.url");
    let is_secure = |url: &str| url.starts_with("tls://");
    let is_used_without_tls =
        |url: &str| configured_urls.iter().any(|own| !is_secure(own) && nats_server(own) == nats_server(url));
    if application_urls.split(',').map(str::trim).any(|url| is_secure(url) && is_used_without_tls(url))
        && !values.is_given("nats.tls.required")
    {
        values.set_from_variable("nats.tls.required", NATS_URL, ConfigValue::Bool(true));
    }
}

/// Returns the normalized `host:port` of a NATS URL.
#[must_use]
pub fn nats_server(url: &str) -> String {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let server = rest.rsplit('@').next().unwrap_or_default().trim_end_matches('/').to_ascii_lowercase();
    let server = if port_of(&server).is_empty() { format!("{server}:4222") } else { server };
    server.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}")).unwrap_or(server)
}

fn of_variable(path: &str, variable: &'static str, value: String) -> GivenValue {
    GivenValue { path: path.to_owned(), raw: RawValue::Untyped(value), origin: ValueOrigin::Libpq(variable) }
}
