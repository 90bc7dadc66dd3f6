//! Opens the async-nats connection that waljet uses for JetStream API requests, and turns connection errors into
//! `Fault`s (errors with a code and a hint for the operator).
//!
//! The module adds three things to async-nats:
//!
//! - It records disconnects and permission violations. NATS reports a violation only as an asynchronous error, so the
//!   denied request would otherwise just time out.
//! - It reads the credentials again at each login, so that they can be rotated without a restart.
//! - It prevents a downgrade to plain text. Besides the *configured* servers, a client may use the *advertised* ones,
//!   which a cluster lists in its `INFO` message. Their addresses have no scheme, so they do not say that TLS is
//!   needed.

use std::error::Error;
use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{
    AuthError, Client, ConnectError, ConnectErrorKind, ConnectOptions, Event, ServerAddr, ServerError, rustls,
};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use waljet_fault::Fault;
use waljet_tls::{FailureExplainer, PreparedTls, SettingNames, TlsSettings, Verify};

use crate::connect::credentials::Credentials;
use crate::connect::encryption::{self, with_tls};
use crate::error;
use crate::options::{NatsOptions, Secret, without_credentials};

/// Connects once.
///
/// # Errors
///
/// The server is unreachable or rejects the connection. Most of these faults are retryable, because credentials and
/// certificates may be corrected while the relay waits. Invalid options are not retryable.
pub fn connect(options: &NatsOptions) -> BoxFuture<'_, Result<Client, Fault>> {
    Box::pin(async move { Ok(ApiConnection::open(options, &[], Reconnect::Unlimited).await?.client) })
}

/// Whether the client reconnects by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reconnect {
    /// Without limit, the default of async-nats.
    Unlimited,
    /// The minimum that async-nats allows: one immediate attempt per server. Messages that are still buffered in the
    /// client are therefore sent either soon or never.
    Once,
}

/// The connection for JetStream API requests.
#[derive(Debug)]
pub(crate) struct ApiConnection {
    /// The client.
    pub(crate) client: Client,
    /// Disconnects and permission violations on this connection.
    pub(crate) events: watch::Receiver<ConnectionEvents>,
    /// What is needed to open another connection like this one.
    pub(crate) origin: Arc<ConnectionOrigin>,
}

/// The arguments with which an [`ApiConnection`] was opened.
#[derive(Debug)]
pub(crate) struct ConnectionOrigin {
    pub(crate) options: NatsOptions,
    /// The servers that the cluster had advertised on an earlier connection.
    pub(crate) advertised: Vec<String>,
}

/// What has happened on a connection since it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConnectionEvents {
    /// Whether the connection was ever lost, even if the client has reconnected since.
    pub(crate) lost: bool,
    /// The last operation that the server rejected.
    pub(crate) violation: Option<Violation>,
    /// How many operations the server rejected.
    pub(crate) violations: u64,
}

/// A permission violation, as reported by the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    /// `publish` or `subscribe`, as in the server's configuration.
    pub(crate) permission: &'static str,
    /// The subject.
    pub(crate) subject: String,
}

impl Violation {
    /// Parses the server's message, `Permissions Violation for Publish to "subject"`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let lower = text.to_ascii_lowercase();
        let (_, operation) = lower.split_once("permissions violation for ")?;
        let permission = if operation.starts_with("publish") { "publish" } else { "subscribe" };
        let subject = text.split('"').nth(1)?.to_owned();
        Some(Self { permission, subject })
    }

    /// Creates the fault. It names `user_needs`, the subject pattern that the user must be allowed, instead of the
    /// rejected subject, which may contain values of a row.
    pub(crate) fn fault(&self, user_needs: &str) -> Fault {
        let permission = self.permission;
        Fault::new(
            error::PERMISSION,
            format!("this user lacks the permission to {permission} on subject {user_needs:?}"),
        )
        .hint(format!("allow it for this user in NATS: permissions: {{ {permission}: {{ allow: [{user_needs:?}] }} }}"))
    }
}

impl ApiConnection {
    /// Connects once, to a configured server or to one that the cluster has `advertised` on an earlier connection.
    pub(crate) fn open<'a>(
        options: &'a NatsOptions,
        advertised: &'a [String],
        reconnect: Reconnect,
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let servers = addresses(options, advertised)?;
            let (sender, events) = watch::channel(ConnectionEvents::default());
            let (mut connect, explainer) = connect_options(options, &servers)?;
            connect = connect.event_callback(move |event| {
                record_event(&sender, &event);
                async {}
            });
            if reconnect == Reconnect::Once {
                connect = connect.max_reconnects(servers.len().max(1));
            }
            // Unless the TLS handshake comes first, the server sends its `INFO` in plain text, so the servers that it
            // advertises could be forged, and async-nats would log in to them without TLS. If TLS is required, keep
            // async-nats from adding them by itself. They are added below instead.
            let distrusts_advertised_servers = encryption::is_required(options, &servers) && !options.tls.first;
            if distrusts_advertised_servers {
                connect = connect.ignore_discovered_servers();
            }
            // The servers are tried in turn, each with its own timeout.
            let limit = options.connect_timeout * (servers.len().max(1) as u32) + Duration::from_millis(500);
            let connected =
                tokio::time::timeout(limit, connect.connect(servers)).await.map_err(|_| timeout_fault(options))?;
            let client = connected.map_err(|error| connect_fault(options, &explainer, error))?;
            let origin = Arc::new(ConnectionOrigin { options: options.clone(), advertised: advertised.to_vec() });
            let connection = Self { client, events, origin };
            let announced = connection.announced();
            // Set the servers for reconnects here, so that the advertised ones require TLS if this connection does.
            if !announced.is_empty() && (distrusts_advertised_servers || connection.client.server_info().tls_required) {
                let added = connection.client.set_server_pool(addresses(options, &announced)?);
                // This fails only if the connection is lost, which the first request reports.
                let _ = tokio::time::timeout(options.connect_timeout, added).await;
            }
            Ok(connection)
        })
    }

    /// Returns the cluster addresses that the server advertises. They require TLS if this server does.
    pub(crate) fn announced(&self) -> Vec<String> {
        let info = self.client.server_info();
        if info.tls_required { info.connect_urls.iter().map(|url| with_tls(url)).collect() } else { info.connect_urls }
    }

    /// Returns whether the connection exists and was never lost.
    pub(crate) fn is_intact(&self) -> bool {
        self.client.connection_state() == State::Connected
            && self.client.statistics().connects.load(Ordering::Relaxed) == 1
            && !self.events.borrow().lost
    }
}

/// Records a disconnect or a permission violation.
fn record_event(sender: &watch::Sender<ConnectionEvents>, event: &Event) {
    match event {
        Event::Disconnected | Event::Closed => sender.send_modify(|events| events.lost = true),
        Event::ServerError(ServerError::Other(text)) => {
            if let Some(violation) = Violation::parse(text) {
                sender.send_modify(|events| {
                    events.violation = Some(violation);
                    events.violations += 1;
                });
            }
        }
        _ => {}
    }
}

/// Returns the servers to try: the configured ones, and those that the cluster has advertised.
pub(crate) fn addresses(options: &NatsOptions, advertised: &[String]) -> Result<Vec<ServerAddr>, Fault> {
    // The options have no address in one case: `waljet serve` runs its own NATS server, and this command was started
    // somewhere else, where it cannot find that server.
    if options.servers.is_empty() && options.servers_file.is_none() {
        let what = "the built-in NATS server of waljet serve cannot be reached from here";
        let hint = "run this command in the working directory of that process, or set NATS_URL to use another server";
        return Err(Fault::new(error::UNREACHABLE, what).hint(hint));
    }
    let file_content = options.servers_file.clone().map(|path| Secret::in_file(path).read()).transpose()?;
    let listed: Vec<&str> = match &file_content {
        Some(text) => text.split([',', ' ', '\n']).map(str::trim).filter(|server| !server.is_empty()).collect(),
        None => options.servers.iter().map(String::as_str).collect(),
    };
    let mut servers: Vec<ServerAddr> = listed.into_iter().map(address).collect::<Result<_, _>>()?;
    // A cluster advertises addresses without a scheme. They must not turn off the encryption that the configured ones
    // ask for.
    let needs_tls = encryption::is_required(options, &servers);
    for server in advertised {
        let parsed = if needs_tls { address(&with_tls(server)) } else { address(server) };
        servers.push(parsed?);
    }
    Ok(servers)
}

/// Parses a server's address.
fn address(server: &str) -> Result<ServerAddr, Fault> {
    server.trim().parse().map_err(|error: std::io::Error| {
        Fault::new(error::OPTIONS, format!("could not parse the server address {:?}", without_credentials(server)))
            .hint("use the form nats://host:4222")
            .cause(error)
    })
}

/// Converts waljet's options into those of async-nats. Also returns the object that explains a failed TLS handshake.
fn connect_options(options: &NatsOptions, servers: &[ServerAddr]) -> Result<(ConnectOptions, FailureExplainer), Fault> {
    // Report unreadable credentials now; they are read again for each connection.
    Credentials::read(options, servers)?.into_auth(b"")?;
    let PreparedTls { config, explainer } = tls_session(options)?;
    let needs_tls = encryption::is_required(options, servers);
    let login_options = options.clone();
    let connect = ConnectOptions::with_auth_callback(move |nonce| {
        // This runs at each login. The addresses are read again, too: they may be in a file, and contain the login.
        let credentials =
            addresses(&login_options, &[]).and_then(|servers| Credentials::read(&login_options, &servers));
        let auth = credentials.and_then(|credentials| credentials.into_auth(&nonce));
        ready(auth.map_err(|fault| AuthError::new(fault.summary())))
    });
    let mut connect = connect
        .name(&options.name)
        .connection_timeout(options.connect_timeout)
        .request_timeout(Some(options.connect_timeout))
        .ping_interval(options.ping_interval)
        .require_tls(needs_tls)
        // Our verifier also accepts the configured names for an advertised address; see `tls_session`.
        .verify_discovered_servers_by_ip()
        .tls_client_config(config);
    if options.tls.first {
        connect = connect.tls_first();
    } else if !needs_tls {
        // Otherwise the TLS configuration alone would make TLS mandatory.
        connect = connect.tls_optional();
    }
    if let Some(prefix) = &options.inbox_prefix {
        connect = connect.custom_inbox_prefix(prefix);
    }
    Ok((connect, explainer))
}

/// The configuration keys for error messages.
const NAMES: SettingNames = SettingNames {
    code: error::TLS,
    authorities: "nats.tls.ca",
    identity: ("nats.tls.cert", "nats.tls.key"),
    any_name: None,
};

/// Builds the TLS configuration from the certificate and key files. The connection that publishes (`raw_connection`)
/// uses it, too.
pub(crate) fn tls_session(options: &NatsOptions) -> Result<PreparedTls, Fault> {
    let tls = &options.tls;
    let identity = match (&tls.cert_file, &tls.key_file) {
        (Some(certificate), Some(key)) => Some((certificate.as_path(), key.as_path())),
        (None, None) => None,
        _ => {
            let fault = Fault::new(error::OPTIONS, "only one of the client certificate and its key is set");
            return Err(fault.hint("set both nats.tls.cert and nats.tls.key"));
        }
    };
    let session = TlsSettings { verify: Verify::Name, authorities: tls.ca_file.as_deref(), identity, names: &NAMES };
    // A cluster advertises its servers by IP address, but their certificates contain host names. So a certificate for
    // one of the configured host names is accepted, too.
    let servers = addresses(options, &[])?;
    let hosts: Vec<&str> =
        servers.iter().map(ServerAddr::host).filter(|host| host.parse::<IpAddr>().is_err()).collect();
    session.prepare_reloading(&hosts)
}

/// Converts an error of a connection attempt.
fn connect_fault(options: &NatsOptions, explainer: &FailureExplainer, error: ConnectError) -> Fault {
    // If the server's `INFO` offers no TLS, async-nats starts no handshake, so there is no rustls error for `explainer`
    // to recognize. Substitute the error that rustls reports when a server responds in plain text.
    let plain_text = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
    let offers_no_tls = error.kind() == ConnectErrorKind::Tls && source_contains(&error, "does not offer it");
    let reason: &(dyn Error + 'static) = if offers_no_tls { &plain_text } else { &error };
    if let Some(fault) = explainer.explain(&options.describe(), reason) {
        return fault.cause(error);
    }
    match error.kind() {
        ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => unauthorized(options, error),
        ConnectErrorKind::Tls => tls(options, error),
        ConnectErrorKind::TimedOut => timeout_fault(options),
        ConnectErrorKind::ServerParse | ConnectErrorKind::Configuration => {
            Fault::new(error::OPTIONS, format!("could not parse the server addresses {}", options.describe()))
                .cause(error)
        }
        // Other rejections, such as too many connections or an expired JWT, differ only in the server's message.
        _ if source_contains(&error, "authentication") => unauthorized(options, error),
        _ => unreachable(options, error),
    }
}

/// Creates the fault for servers that do not respond in time.
pub(crate) fn timeout_fault(options: &NatsOptions) -> Fault {
    let fault = unreachable(options, "the connection attempt timed out");
    if options.tls.first {
        return fault;
    }
    fault.hint("start the server, or correct nats.url; if the server uses handshake_first, set nats.tls.first = true")
}

/// Creates the fault for rejected credentials.
pub(crate) fn unauthorized(options: &NatsOptions, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Fault {
    let what = format!("could not connect to {}: the server rejected the credentials", options.describe());
    Fault::new(error::AUTHENTICATION, what)
        .hint("correct nats.user and nats.password, nats.token, nats.nkey or nats.credentials")
        .cause(cause)
}

/// Creates the fault for servers that cannot be reached.
pub(crate) fn unreachable(options: &NatsOptions, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Fault {
    let origin = if options.servers == NatsOptions::default().servers { ", the default of nats.url" } else { "" };
    Fault::new(error::UNREACHABLE, format!("could not connect to {}{origin}", options.describe()))
        .hint("start the server, or correct nats.url")
        .cause(cause)
}

/// Creates the fault for a failed TLS handshake.
pub(crate) fn tls(options: &NatsOptions, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Fault {
    Fault::new(error::TLS, format!("could not negotiate TLS with {}", options.describe()))
        .hint("compare nats.tls.ca, nats.tls.cert and nats.tls.first with the server's tls block")
        .cause(cause)
}

/// Returns whether any cause of `error` contains `word`, which must be lowercase.
fn source_contains(error: &ConnectError, word: &str) -> bool {
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.any(|cause| cause.to_string().to_lowercase().contains(word))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]
mod tests {
    use waljet_fault::Action;

    use super::*;

    #[test]
    fn a_violation_names_permission_and_subject() {
        let parsed = |text| Violation::parse(text).map(|v| (v.permission, v.subject));
        let publish = r#"Permissions Violation for Publish to "outbox.order.created""#;
        assert_eq!(parsed(publish), Some(("publish", "outbox.order.created".to_owned())));
        let subscribe = r#"Permissions Violation for Subscription to "_INBOX.x.*""#;
        assert_eq!(parsed(subscribe), Some(("subscribe", "_INBOX.x.*".to_owned())));
        assert_eq!(parsed("Slow Consumer"), None);
        assert_eq!(parsed("Permissions Violation for Publish"), None);
    }

    #[test]
    fn only_the_default_address_is_called_a_default() {
        let named = NatsOptions { servers: vec!["nats://h:1".to_owned()], ..NatsOptions::default() };
        let messages = [NatsOptions::default(), named].map(|options| unreachable(&options, "refused").message);
        assert_eq!(messages.map(|message| message.contains("default")), [true, false]);
    }

    #[tokio::test]
    async fn a_closed_port_is_reported_without_user_and_password() {
        let servers = vec!["nats://someone:hush@127.0.0.1:1".to_owned()];
        let fault = connect(&NatsOptions { servers, ..NatsOptions::default() }).await.unwrap_err();
        assert_eq!((fault.code, fault.action), (error::UNREACHABLE, Action::Retry));
        assert!(!fault.summary().contains("hush") && fault.summary().contains("127.0.0.1:1"), "{}", fault.summary());
    }
}
