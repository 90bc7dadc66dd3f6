//! Builds `ConnectOptions` from libpq's connection options: validates them, and applies waljet's defaults.

use std::any::Any;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, TargetSessionAttrs};
use waljet_fault::Fault;

use crate::connect::conninfo::Conninfo;
use crate::connect::fence::Fence;
use crate::error::invalid;

/// The connect timeout for one address. libpq has none by default, but a relay needs one.
pub(crate) const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long sent bytes may stay unacknowledged before the kernel closes the connection.
pub(crate) const DEFAULT_TCP_USER_TIMEOUT: Duration = Duration::from_secs(30);
/// When the kernel checks an idle connection. With the defaults of the kernel, this takes two hours.
pub(crate) const DEFAULT_KEEPALIVES: Keepalives =
    Keepalives { idle: Duration::from_secs(30), interval: Duration::from_secs(10), count: 3 };
/// The name of the sessions in `pg_stat_activity`.
pub(crate) const DEFAULT_APPLICATION_NAME: &str = "waljet";

/// The address of a database, and the login. `Debug` and `Display` never show the password.
#[derive(Clone)]
pub struct ConnectOptions {
    pub(super) hosts: Vec<Endpoint>,
    user: String,
    pub(crate) password: Option<String>,
    dbname: Option<String>,
    application_name: String,
    session_options: Option<String>,
    /// How strictly the server is verified.
    pub ssl_mode: SslMode,
    /// The certificate authorities that are trusted; `None` for those of the operating system.
    pub ssl_root_cert: Option<PathBuf>,
    /// The files with the client's certificate chain and private key. Both are PEM and not encrypted.
    pub ssl_identity: Option<(PathBuf, PathBuf)>,
    /// How TLS starts.
    pub ssl_negotiation: SslNegotiation,
    /// Whether the login is bound to the TLS session.
    pub(crate) channel_binding: ChannelBinding,
    /// The kind of server to connect to.
    pub(crate) target: TargetSessionAttrs,
    /// A file with the password. It is read again for each connection, so that the password can change.
    pub password_file: Option<PathBuf>,
    /// A file with a connection string. Its user and password are read again for each connection.
    pub conninfo_file: Option<PathBuf>,
    /// A file with the URLs of several databases, and the [location](Conninfo::location) that identifies this one in
    /// it. Its user and password are read again for each connection.
    pub list_file: Option<(PathBuf, Conninfo)>,
    /// libpq's password file; `None` for `~/.pgpass`.
    pub passfile: Option<PathBuf>,
    /// The connect timeout for one address.
    pub connect_timeout: Duration,
    /// How long sent bytes may stay unacknowledged; zero for the default of the kernel.
    pub(crate) tcp_user_timeout: Duration,
    /// When the kernel checks an idle connection; `None` for never.
    pub(crate) keepalives: Option<Keepalives>,
    /// Whether a pooler may give each transaction another session. Then nothing is left in a session, and only SQL is
    /// used.
    pub(crate) pooled: bool,
    /// Whether the address is known to lead to the server itself. Then the sessions of a polling relay keep their
    /// settings and prepared statements, too.
    pub is_known_direct: bool,
    /// Whether this is the database that a command uses without `--database`, so that a hint need not name it.
    pub is_default_database: bool,
    /// Whether each session must first check that the relay's tables need no upgrade, because the command could not
    /// check that when it began.
    pub checks_schema: bool,
    /// Whether the sessions are those of a command that only reads. It needs no more than `SELECT`.
    pub(crate) only_reads: bool,
    /// Rejects new SQL sessions once the database has been restarted or replaced.
    pub fence: Option<Fence>,
    /// The connection that all clones of these options use for short requests; `None` if each component has its own.
    /// Only the module `lazy_connection` knows its type, since connections depend on these options and not the reverse.
    pub(super) common: Option<Arc<dyn Any + Send + Sync>>,
    /// A token that all clones of these options share. The same pointer proves the same hosts, credentials and
    /// encryption, so that a session can be reused.
    origin: Arc<()>,
    /// Whether any idle session that an earlier step of the command has left may be reused, whatever its
    /// `application_name`, and even if it is direct.
    pub(crate) takes_any_session: bool,
}

/// When the kernel checks an idle connection with probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Keepalives {
    /// The idle time before the first probe.
    pub idle: Duration,
    /// The time between two probes.
    pub interval: Duration,
    /// The connection is closed after this many unanswered probes.
    pub count: u32,
}

/// How strictly the server is verified: `sslmode` of libpq. A later mode is stricter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    /// No TLS.
    Disable,
    /// TLS only if the server rejects a session without it. The server is not verified.
    Allow,
    /// TLS if the server supports it. The server is not verified.
    Prefer,
    /// Always TLS. The server is verified only if a root certificate is configured.
    Require,
    /// Always TLS. A trusted authority must have signed the certificate.
    VerifyCa,
    /// Always TLS. A trusted authority must have signed the certificate, and it must contain the host's name.
    VerifyFull,
}

/// How TLS starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SslNegotiation {
    /// The client first asks whether the server supports TLS.
    Postgres,
    /// The connection starts with TLS. This saves a round trip and needs PostgreSQL 17.
    Direct,
}

/// One address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// A host in the network.
    Tcp {
        /// The host's name, which the certificate must contain.
        host: String,
        /// The address of the host; `None` if the name must be resolved first.
        address: Option<IpAddr>,
        /// The port.
        port: u16,
    },
    /// A Unix socket.
    Unix {
        /// The directory of the socket file.
        directory: PathBuf,
        /// The port in the name of the socket file.
        port: u16,
    },
}

/// Options of libpq that waljet uses.
const USED: &[&str] = &[
    "host",
    "hostaddr",
    "port",
    "user",
    "password",
    "passfile",
    "dbname",
    "application_name",
    "fallback_application_name",
    "options",
    "sslmode",
    "sslrootcert",
    "sslcert",
    "sslkey",
    "sslnegotiation",
    "channel_binding",
    "target_session_attrs",
    "connect_timeout",
    "tcp_user_timeout",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_count",
];

/// Options of libpq that waljet ignores, and the values that it accepts. An empty list accepts all values.
const IGNORED: &[(&str, &[&str])] = &[
    ("client_encoding", &[]),
    ("replication", &[]),
    ("gssencmode", &["disable", "prefer"]),
    ("krbsrvname", &[]),
    ("gsslib", &[]),
    ("gssdelegation", &["0"]),
    ("sslcompression", &["0"]),
    ("sslcertmode", &["allow"]),
    ("sslsni", &["1"]),
    ("ssl_min_protocol_version", &["TLSv1", "TLSv1.1", "TLSv1.2"]),
    ("ssl_max_protocol_version", &["TLSv1.3"]),
    ("min_protocol_version", &["3.0"]),
    ("max_protocol_version", &[]),
    // waljet looks for the primary among all hosts.
    ("load_balance_hosts", &[]),
];

impl ConnectOptions {
    /// Parses a URL (`postgres://user@host:5432/db?sslmode=verify-full`) or the key-value form
    /// (`host=db1,db2 user=waljet dbname=shop`).
    pub fn parse(text: &str) -> Result<Self, Fault> {
        Self::new(&Conninfo::parse(text)?)
    }

    /// Makes connection options from those of libpq.
    ///
    /// # Errors
    ///
    /// An option is unknown or has an invalid value, two options contradict each other, or the host or the user is
    /// missing.
    pub fn new(conninfo: &Conninfo) -> Result<Self, Fault> {
        let missing = |what: &str| {
            invalid(format!("the connection options name no {what}")).hint("add one: postgres://user@host:5432/db")
        };
        let hosts = hosts(conninfo)?;
        let several = hosts.len() > 1;
        let mut options = Self {
            hosts,
            user: conninfo.get("user").ok_or_else(|| missing("user"))?.to_owned(),
            password: None,
            dbname: None,
            application_name: DEFAULT_APPLICATION_NAME.to_owned(),
            session_options: None,
            ssl_mode: SslMode::Prefer,
            ssl_root_cert: None,
            ssl_identity: None,
            ssl_negotiation: SslNegotiation::Postgres,
            channel_binding: ChannelBinding::Prefer,
            pooled: false,
            is_default_database: false,
            checks_schema: false,
            only_reads: false,
            is_known_direct: false,
            fence: None,
            common: None,
            origin: Arc::default(),
            takes_any_session: false,
            // The purpose of a list of hosts is to find the primary. A standby has no slot and accepts no writes.
            target: if several { TargetSessionAttrs::ReadWrite } else { TargetSessionAttrs::Any },
            password_file: None,
            conninfo_file: None,
            list_file: None,
            passfile: None,
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
            tcp_user_timeout: DEFAULT_TCP_USER_TIMEOUT,
            keepalives: Some(DEFAULT_KEEPALIVES),
        };
        if options.hosts.is_empty() {
            return Err(missing("host"));
        }
        for (name, value) in conninfo.iter() {
            options.set(name, value)?;
        }
        options.ssl_identity = match (conninfo.get("sslcert"), conninfo.get("sslkey")) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            _ => return Err(invalid("sslcert and sslkey must be set together")),
        };
        options.require_verification(conninfo)?;
        Ok(options)
    }

    /// Returns whether waljet uses or ignores an option with this name. All other options are rejected.
    #[must_use]
    pub fn knows(name: &str) -> bool {
        USED.contains(&name) || IGNORED.iter().any(|(ignored, _)| *ignored == name)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), Fault> {
        let text = || value.to_owned();
        match name {
            _ if !USED.contains(&name) => return accept_ignored(name, value),
            "password" => self.password = Some(text()),
            "dbname" => self.dbname = Some(text()),
            "application_name" => self.application_name = text(),
            "fallback_application_name" if self.application_name != DEFAULT_APPLICATION_NAME => {}
            "fallback_application_name" => self.application_name = text(),
            "options" => self.session_options = Some(text()),
            "sslmode" => self.ssl_mode = value.parse()?,
            "sslrootcert" => self.ssl_root_cert = (value != SYSTEM).then(|| value.into()),
            "passfile" => self.passfile = Some(value.into()),
            "sslnegotiation" => {
                let values = [("postgres", SslNegotiation::Postgres), ("direct", SslNegotiation::Direct)];
                self.ssl_negotiation = one_of(name, value, &values)?;
            }
            "channel_binding" => {
                let (disable, require) = (ChannelBinding::Disable, ChannelBinding::Require);
                let values = [("disable", disable), ("prefer", ChannelBinding::Prefer), ("require", require)];
                self.channel_binding = one_of(name, value, &values)?;
            }
            "target_session_attrs" => {
                let (primary, standby) = (TargetSessionAttrs::ReadWrite, TargetSessionAttrs::ReadOnly);
                let values = [
                    ("any", TargetSessionAttrs::Any),
                    ("primary", primary),
                    ("standby", standby),
                    ("read-write", primary),
                    ("read-only", standby),
                ];
                self.target = one_of(name, value, &values)?;
            }
            "connect_timeout" => {
                self.connect_timeout = seconds(name, value)?.unwrap_or(DEFAULT_CONNECT_TIMEOUT);
            }
            "tcp_user_timeout" => {
                let millis = value.parse().map_err(|_| invalid_value(name, "milliseconds", value))?;
                self.tcp_user_timeout = Duration::from_millis(millis);
            }
            "keepalives" => self.keepalives = self.keepalives.filter(|_| value != "0"),
            "keepalives_idle" | "keepalives_interval" | "keepalives_count" => {
                let Some(keepalives) = &mut self.keepalives else { return Ok(()) };
                // This also parses the count, which is a whole number like the two durations.
                let Some(given) = seconds(name, value)? else { return Ok(()) };
                match name {
                    "keepalives_idle" => keepalives.idle = given,
                    "keepalives_interval" => keepalives.interval = given,
                    _ => keepalives.count = u32::try_from(given.as_secs()).unwrap_or(u32::MAX),
                }
            }
            // `new` handles the addresses, the user and the client's certificate.
            _ => {}
        }
        Ok(())
    }

    /// Enforces the authority that the options name, and rejects combinations that are less secure than they look.
    fn require_verification(&mut self, conninfo: &Conninfo) -> Result<(), Fault> {
        match (conninfo.get("sslrootcert"), conninfo.get("sslmode")) {
            (Some(SYSTEM), None) => self.ssl_mode = SslMode::VerifyFull,
            (Some(SYSTEM), Some(mode)) if self.ssl_mode != SslMode::VerifyFull => {
                let what = format!("sslrootcert=system: expected sslmode=verify-full, found {mode:?}");
                return Err(invalid(what).hint(
                    "anybody can get a certificate of a public authority for another name, \
                    so the name must be verified",
                ));
            }
            // With `prefer`, which is libpq's default, or with `allow`, an impostor would only have to offer no TLS.
            (Some(_), None | Some("prefer" | "allow")) => self.ssl_mode = SslMode::VerifyCa,
            (None, _) if self.ssl_mode >= SslMode::Require => {
                let of_libpq = std::env::home_dir().map(|home| home.join(".postgresql/root.crt"));
                self.ssl_root_cert = of_libpq.filter(|file| file.exists());
            }
            _ => {}
        }
        let weak = matches!(self.ssl_mode, SslMode::Disable | SslMode::Allow | SslMode::Prefer);
        if self.ssl_negotiation == SslNegotiation::Direct && weak {
            return Err(invalid("sslnegotiation=direct: expected sslmode=require, verify-ca or verify-full")
                .hint("the other modes allow sessions without TLS, so the client would have to ask the server first"));
        }
        Ok(())
    }

    /// Returns the role.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Returns the options for a direct session. A pooler rejects such a login.
    #[must_use]
    pub fn direct(&self) -> Self {
        Self { pooled: false, ..self.clone() }
    }

    /// Returns the options for sessions with another name in `pg_stat_activity`.
    #[must_use]
    pub fn named(&self, application_name: &str) -> Self {
        Self { application_name: application_name.to_owned(), common: None, ..self.clone() }
    }

    /// Returns the options for another database of the same server.
    #[cfg(test)]
    pub(crate) fn with_dbname(&self, dbname: &str) -> Self {
        Self { dbname: Some(dbname.to_owned()), common: None, ..self.clone() }
    }

    /// Returns the database. The default is the name of the role.
    #[must_use]
    pub fn dbname(&self) -> &str {
        self.dbname.as_deref().unwrap_or(&self.user)
    }

    /// Returns the name of the sessions in `pg_stat_activity`.
    #[must_use]
    pub fn application_name(&self) -> &str {
        &self.application_name
    }

    /// Returns `user@host:port/dbname` for messages.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("{}@{}/{}", self.user(), self.addresses(), self.dbname())
    }

    /// Returns `host:port` of all servers, with commas between them.
    #[must_use]
    pub fn addresses(&self) -> String {
        let hosts: Vec<String> = self.hosts.iter().map(ToString::to_string).collect();
        hosts.join(",")
    }

    /// Returns whether a session that has logged in with `earlier` can stand in for a login with these options.
    /// `has_settings` says whether waljet's settings are in effect in that session.
    pub(super) fn accepts(&self, earlier: &Self, has_settings: bool) -> bool {
        let session_kind = |of: &Self| (of.application_name.clone(), of.pooled, of.is_known_direct);
        Arc::ptr_eq(&self.origin, &earlier.origin)
            && (self.dbname(), self.fence.is_some()) == (earlier.dbname(), earlier.fence.is_some())
            && (session_kind(self) == session_kind(earlier) || self.takes_any_session && has_settings)
    }

    /// Returns the options for a session that gets waljet's settings in each transaction, as it does behind a pooler.
    /// Settings that are sent at login would hide the server's defaults.
    pub(crate) fn without_login_settings(&self) -> Self {
        Self { pooled: true, is_known_direct: false, takes_any_session: false, ..self.clone() }
    }

    /// Settings of the session in the form of the server's command line: `-c name=value`.
    pub(crate) fn session_options(&self) -> Option<&str> {
        self.session_options.as_deref()
    }

    /// The addresses, in the order of the attempts.
    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        &self.hosts
    }

    /// The configuration of the SQL client, without role and password.
    pub(crate) fn config(&self) -> Config {
        let mut config = Config::new();
        config.dbname(self.dbname()).application_name(&self.application_name).channel_binding(self.channel_binding);
        config
    }
}

/// The value of `sslrootcert` for the authorities of the operating system.
const SYSTEM: &str = "system";

/// Combines hosts, addresses and ports.
fn hosts(conninfo: &Conninfo) -> Result<Vec<Endpoint>, Fault> {
    let list = |name| conninfo.get(name).map(|list| list.split(',').collect::<Vec<_>>()).unwrap_or_default();
    let (hosts, addresses, ports) = (list("host"), list("hostaddr"), list("port"));
    let all = hosts.len().max(addresses.len());
    if !hosts.is_empty() && !addresses.is_empty() && hosts.len() != addresses.len() {
        let what = format!(
            "expected the same number of hostaddr and host values, found {} and {}",
            addresses.len(),
            hosts.len()
        );
        return Err(invalid(what));
    }
    if ports.len() > 1 && ports.len() != all {
        let what = format!("expected one port, or one port for each host; found {} ports and {all} hosts", ports.len());
        return Err(invalid(what));
    }
    let endpoint = |index: usize| {
        let text = ports.get(index).or_else(|| ports.first()).copied().unwrap_or_default();
        let port = if text.is_empty() { Some(5432) } else { text.parse::<u16>().ok() };
        let port = port.filter(|port| *port != 0).ok_or_else(|| invalid("port: expected a number from 1 to 65535"))?;
        let address = match addresses.get(index).filter(|address| !address.is_empty()) {
            Some(text) => Some(text.parse::<IpAddr>().map_err(|_| invalid_value("hostaddr", "an IP address", text))?),
            None => None,
        };
        let host = hosts.get(index).copied().unwrap_or_default();
        Ok(match address {
            None if host.starts_with('/') => Endpoint::Unix { directory: host.into(), port },
            None if host.is_empty() => return Err(invalid("one of several hosts has no name")),
            None => Endpoint::Tcp { host: host.to_owned(), address: None, port },
            Some(address) if host.is_empty() => {
                Endpoint::Tcp { host: address.to_string(), address: Some(address), port }
            }
            address => Endpoint::Tcp { host: host.to_owned(), address, port },
        })
    };
    (0..all).map(endpoint).collect()
}

fn one_of<T: Copy>(name: &str, value: &str, values: &[(&str, T)]) -> Result<T, Fault> {
    let expected = || values.iter().map(|(value, _)| *value).collect::<Vec<_>>().join(", ");
    let found = values.iter().find(|(known, _)| *known == value).map(|(_, meaning)| *meaning);
    found.ok_or_else(|| invalid_value(name, &format!("one of {}", expected()), value))
}

/// Reads a whole number of seconds; `None` for 0 and less, which select the default.
fn seconds(name: &str, value: &str) -> Result<Option<Duration>, Fault> {
    let number: i64 = value.trim().parse().map_err(|_| invalid_value(name, "a whole number", value))?;
    Ok(u64::try_from(number).ok().filter(|number| *number > 0).map(Duration::from_secs))
}

/// Accepts an option that waljet can ignore, and rejects all others.
fn accept_ignored(name: &str, value: &str) -> Result<(), Fault> {
    match IGNORED.iter().find(|(known, _)| *known == name) {
        Some((_, values)) if values.is_empty() || values.contains(&value) => Ok(()),
        Some((_, values)) => Err(invalid_value(name, &values.join(" or "), value)),
        None if name.starts_with("service") => Err(invalid(format!("{name}: service files are not read"))
            .hint("copy the options of the service to postgres.url, or to the file of postgres.url_file")),
        None => Err(invalid(format!("the connection option {name:?} is not known"))
            .hint("docs/reference/connections.md lists the supported options of libpq")),
    }
}

impl Endpoint {
    /// The name of the host, for messages and certificates.
    pub(crate) fn host(&self) -> String {
        match self {
            Self::Tcp { host, .. } => host.clone(),
            Self::Unix { directory, .. } => directory.display().to_string(),
        }
    }

    pub(crate) fn port(&self) -> u16 {
        let (Self::Tcp { port, .. } | Self::Unix { port, .. }) = self;
        *port
    }

    /// Returns this endpoint with a fixed address, because the name may resolve to another address the next time.
    pub(crate) fn at(&self, found: Option<IpAddr>) -> Self {
        match self {
            Self::Tcp { host, port, .. } => Self::Tcp { host: host.clone(), address: found, port: *port },
            Self::Unix { .. } => self.clone(),
        }
    }
}

impl fmt::Debug for ConnectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectOptions").field("to", &self.describe()).field("ssl_mode", &self.ssl_mode).finish()
    }
}

impl fmt::Display for ConnectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port, .. } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp { host, port, .. } => write!(f, "{host}:{port}"),
            Self::Unix { directory, port } => write!(f, "{}/.s.PGSQL.{port}", directory.display()),
        }
    }
}

impl std::str::FromStr for SslMode {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let modes = [Self::Disable, Self::Allow, Self::Prefer, Self::Require, Self::VerifyCa, Self::VerifyFull];
        one_of("sslmode", text, &modes.map(|mode| (ssl_mode_name(mode), mode)))
    }
}

/// Returns the value of `sslmode` for a mode.
pub(crate) fn ssl_mode_name(mode: SslMode) -> &'static str {
    match mode {
        SslMode::Disable => "disable",
        SslMode::Allow => "allow",
        SslMode::Prefer => "prefer",
        SslMode::Require => "require",
        SslMode::VerifyCa => "verify-ca",
        SslMode::VerifyFull => "verify-full",
    }
}

/// Returns the fault for an option with an invalid value.
fn invalid_value(name: &str, expected: &str, found: &str) -> Fault {
    invalid(format!("{name}: expected {expected}, found {found:?}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed parse fails the test")]
mod tests {
    use super::*;

    fn endpoints(text: &str) -> Vec<String> {
        ConnectOptions::parse(text).unwrap().endpoints().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_url_gives_all_its_parts_and_never_shows_the_password() {
        let url = "postgres://us%40er:p%3As%25@db:5433/shop?sslmode=verify-full&sslrootcert=%2Fetc%2Fca.pem&connect_timeout=2&keepalives_count=7";
        let options = ConnectOptions::parse(url).unwrap();
        assert_eq!(options.describe(), "us@er@db:5433/shop");
        assert_eq!(options.password.as_deref(), Some("p:s%"));
        assert_eq!(options.ssl_mode, SslMode::VerifyFull);
        assert_eq!(options.ssl_root_cert, Some("/etc/ca.pem".into()));
        assert_eq!(options.connect_timeout, Duration::from_secs(2));
        assert_eq!(options.keepalives, Some(Keepalives { count: 7, ..DEFAULT_KEEPALIVES }));
        assert_eq!(options.application_name(), "waljet");
        assert!(!format!("{options:?} {options}").contains("p:s%"));
    }

    #[test]
    fn several_hosts_ipv6_and_sockets_are_tried_in_order() {
        assert_eq!(endpoints("postgres://u@a:1,b:2/d"), ["a:1", "b:2"]);
        assert_eq!(endpoints("postgres://u@[::1]:5,b/d"), ["[::1]:5", "b:5432"]);
        assert_eq!(endpoints("host=a,b port=7 user=u"), ["a:7", "b:7"]);
        assert_eq!(endpoints("postgres:///d?host=/run/pg&user=u"), ["/run/pg/.s.PGSQL.5432"]);
        assert_eq!(endpoints("postgres://u@%2Frun%2Fpg:6/d"), ["/run/pg/.s.PGSQL.6"]);
        assert_eq!(endpoints("host=db hostaddr=10.0.0.1 user=u"), ["db:5432"]);
        assert_eq!(endpoints("hostaddr=10.0.0.1,::1 user=u"), ["10.0.0.1:5432", "[::1]:5432"]);
    }

    #[test]
    fn several_hosts_look_for_the_primary_by_default() {
        let target = |text: &str| ConnectOptions::parse(text).unwrap().target;
        assert_eq!(target("host=a,b user=u"), TargetSessionAttrs::ReadWrite);
        assert_eq!(target("host=a user=u"), TargetSessionAttrs::Any);
        assert_eq!(target("host=a,b user=u target_session_attrs=any"), TargetSessionAttrs::Any);
    }

    #[test]
    fn the_authorities_of_the_world_are_trusted_for_names_only() {
        let mode =
            |text: &str| ConnectOptions::parse(text).map(|options| options.ssl_mode).map_err(|fault| fault.message);
        assert_eq!(mode("host=a user=u sslrootcert=system"), Ok(SslMode::VerifyFull));
        assert_eq!(
            mode("host=a user=u sslrootcert=system sslmode=verify-ca"),
            Err("sslrootcert=system: expected sslmode=verify-full, found \"verify-ca\"".to_owned())
        );
        assert!(mode("host=a user=u sslnegotiation=direct").is_err());
        assert_eq!(mode("host=a user=u sslnegotiation=direct sslmode=require"), Ok(SslMode::Require));
    }

    #[test]
    fn an_authority_is_enforced_unless_sslmode_says_otherwise() {
        let mode = |text: &str| ConnectOptions::parse(&format!("host=a user=u {text}")).unwrap().ssl_mode;
        assert_eq!(mode("sslrootcert=ca.pem"), SslMode::VerifyCa);
        assert_eq!(mode("sslrootcert=ca.pem sslmode=prefer"), SslMode::VerifyCa);
        assert_eq!(mode("sslrootcert=ca.pem sslmode=disable"), SslMode::Disable);
        assert_eq!(mode(""), SslMode::Prefer);
    }

    #[test]
    fn options_of_libpq_are_taken_ignored_or_refused() {
        let why = |text: &str| ConnectOptions::parse(&format!("host=h user=u {text}")).err().map(|fault| fault.message);
        assert_eq!(why("gssencmode=prefer sslsni=1 client_encoding=auto load_balance_hosts=random"), None);
        assert_eq!(why("gssencmode=require").unwrap(), "gssencmode: expected disable or prefer, found \"require\"");
        assert_eq!(why("service=shop").unwrap(), "service: service files are not read");
        assert_eq!(why("require_auth=scram-sha-256").unwrap(), "the connection option \"require_auth\" is not known");
        assert_eq!(why("connect_timeout=0 keepalives=0 keepalives_idle=5"), None);
    }

    #[test]
    fn faults_name_the_part_and_never_the_password() {
        let why = |text: &str| ConnectOptions::parse(text).unwrap_err().message;
        assert_eq!(
            why("postgres://u:secret@h/d?sslmode=on"),
            "sslmode: expected one of disable, allow, prefer, require, verify-ca, verify-full, found \"on\""
        );
        assert_eq!(why("dbname=d user=u"), "the connection options name no host");
        assert_eq!(why("host=h"), "the connection options name no user");
        assert!(!why("postgres://u:secret@h:x/d").contains("secret"));
        assert_eq!(why("host=h user=u sslcert=a"), "sslcert and sslkey must be set together");
    }
}
