//! Opens a raw connection: TCP, the optional TLS handshake, and the `CONNECT` login.

use std::io::{Error, ErrorKind};
use std::sync::Arc;

use async_nats::rustls::pki_types::ServerName;
use async_nats::{Auth, ServerAddr};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Serialize;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use waljet_fault::Fault;
use waljet_tls::{FailureExplainer, PreparedTls};

use super::RawConnection;
use super::protocol::{self, ServerMessage};
use crate::connect::client;
use crate::connect::client::addresses;
use crate::connect::credentials::Credentials;
use crate::connect::encryption;
use crate::error;
use crate::options::NatsOptions;

/// Connects once, to a configured server or to one that the cluster has announced earlier.
pub(crate) async fn open(options: &NatsOptions, known: &[String]) -> Result<RawConnection, Fault> {
    let mut servers = addresses(options, known)?;
    let credentials = Credentials::read(options, &servers)?;
    // Like other clients of a cluster, to distribute the connections over its servers.
    fastrand::shuffle(&mut servers);
    let mut last = None;
    for server in &servers {
        let opened = timeout(options.connect_timeout, log_in(options, &credentials, server, None)).await;
        match opened.unwrap_or_else(|_| Err(client::timeout_fault(options))) {
            Ok(connection) => return Ok(connection),
            Err(fault) if fault.code == error::AUTHENTICATION => return Err(fault),
            Err(fault) => last = Some(fault),
        }
    }
    Err(last.unwrap_or_else(|| client::unreachable(options, "no server is configured")))
}

/// Connects to the server with this name, if it can be reached. A cluster does not announce which address has which
/// name, so all are tried.
pub(crate) async fn open_named(options: &NatsOptions, known: &[String], name: &str) -> Option<RawConnection> {
    let servers = addresses(options, known).ok()?;
    let credentials = Credentials::read(options, &servers).ok()?;
    let mut attempts: FuturesUnordered<_> =
        servers.iter().map(|server| log_in(options, &credentials, server, Some(name))).collect();
    loop {
        if let Ok(connection) = attempts.next().await? {
            return Some(connection);
        }
    }
}

/// Connects to one server and logs in. If a server name is `wanted`, no other server receives the credentials.
async fn log_in(
    options: &NatsOptions,
    credentials: &Credentials,
    server: &ServerAddr,
    wanted: Option<&str>,
) -> Result<RawConnection, Fault> {
    let unreachable = |error: Error| client::unreachable(options, error);
    let tcp = TcpStream::connect((server.host(), server.port())).await.map_err(unreachable)?;
    tcp.set_nodelay(true).map_err(unreachable)?;
    let mut connection =
        RawConnection::new(Box::new(tcp), format!("nats://{}:{}", server.host(), server.port()), options.ping_interval);
    let mut explainer = None;
    if options.tls.first {
        (connection, explainer) = start_tls(options, server, connection).await?;
    }
    // Converts a lost connection into a fault. It may be a TLS failure even after the handshake, because a server can
    // reject the client's certificate later.
    let disconnect_fault = |explainer: &Option<FailureExplainer>, error: Error| {
        let explained = explainer.as_ref().and_then(|explainer| explainer.explain(&options.describe(), &error));
        match explained {
            Some(fault) => fault.cause(error),
            None => client::unreachable(options, error),
        }
    };
    // A server that reports no `max_payload` is not used: every event would be too large, and become a dead letter.
    let info = match server_message(&mut connection).await.map_err(|error| disconnect_fault(&explainer, error))? {
        ServerMessage::Info(info) if info.max_payload > 0 => info,
        _ => return Err(client::unreachable(options, "it is not a NATS server")),
    };
    if wanted.is_some_and(|name| name != info.server_name) {
        return Err(client::unreachable(options, "it is another server"));
    }
    let needs_tls = server.tls_required() || encryption::is_required(options, &addresses(options, &[])?);
    if !options.tls.first && (needs_tls || info.tls_required) {
        (connection, explainer) = start_tls(options, server, connection).await?;
    }
    let auth = credentials.clone().into_auth(info.nonce.as_bytes())?;
    let login = Login::new(options, needs_tls, &auth);
    connection.apply_server_info(&info);
    connection.server_name.clone_from(&info.server_name);
    // Serializing strings and booleans cannot fail.
    connection.output.text(&format!("CONNECT {}\r\n", serde_json::to_string(&login).unwrap_or_default()));
    // The server confirms the login by answering this ping, or sends an error instead.
    connection.ping();
    loop {
        match server_message(&mut connection).await.map_err(|error| disconnect_fault(&explainer, error))? {
            ServerMessage::Pong => break,
            ServerMessage::Error(text) if text.to_ascii_lowercase().contains("auth") => {
                return Err(client::unauthorized(options, text));
            }
            ServerMessage::Error(text) => return Err(client::unreachable(options, text)),
            ServerMessage::Info(info) => connection.apply_server_info(&info),
            _ => {}
        }
    }
    connection.pings_outstanding = 0;
    Ok(connection)
}

/// Waits for the next message of the server during the login.
async fn server_message(connection: &mut RawConnection) -> Result<ServerMessage, Error> {
    loop {
        if let Some(server_message) =
            protocol::next(&mut connection.input).map_err(|what| Error::new(ErrorKind::InvalidData, what))?
        {
            return Ok(server_message);
        }
        // A login consists of single lines. The peer is not authenticated yet, and could exhaust memory with an endless
        // payload.
        if connection.input.len() > protocol::MAX_LINE {
            return Err(Error::new(ErrorKind::InvalidData, "the server sent an oversized message during login"));
        }
        std::future::poll_fn(|cx| connection.poll_exchange(cx, false)).await?;
    }
}

/// Starts a TLS session on a connection. Also returns what explains later TLS failures, which is always `Some`.
async fn start_tls(
    options: &NatsOptions,
    server: &ServerAddr,
    connection: RawConnection,
) -> Result<(RawConnection, Option<FailureExplainer>), Fault> {
    // Data that arrived before the handshake is unprotected, and must not be used.
    if !connection.input.is_empty() {
        return Err(client::tls(options, "the server sent unexpected data before the TLS handshake"));
    }
    let PreparedTls { config, explainer } = client::tls_session(options)?;
    let name = ServerName::try_from(server.host().to_owned()).map_err(|error| client::tls(options, error))?;
    match TlsConnector::from(Arc::new(config)).connect(name, connection.stream).await {
        Ok(session) => {
            let connection = RawConnection::new(Box::new(session), connection.server, options.ping_interval);
            Ok((RawConnection { is_encrypted: true, ..connection }, Some(explainer)))
        }
        Err(error) => Err(match explainer.explain(&options.describe(), &error) {
            Some(fault) => fault.cause(error),
            None => client::tls(options, error),
        }),
    }
}

/// The content of `CONNECT`.
#[derive(Serialize)]
struct Login<'a> {
    verbose: bool,
    pedantic: bool,
    tls_required: bool,
    name: &'a str,
    lang: &'static str,
    version: &'static str,
    /// Version 1 makes the server send `INFO` updates when the cluster changes.
    protocol: u8,
    headers: bool,
    no_responders: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pass: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    auth_token: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    jwt: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nkey: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sig: Option<String>,
}

impl<'a> Login<'a> {
    fn new(options: &'a NatsOptions, tls_required: bool, auth: &'a Auth) -> Self {
        Self {
            verbose: false,
            pedantic: false,
            tls_required,
            name: &options.name,
            lang: "rust",
            version: env!("CARGO_PKG_VERSION"),
            protocol: 1,
            headers: true,
            no_responders: true,
            user: auth.username.as_deref(),
            pass: auth.password.as_deref(),
            auth_token: auth.token.as_deref(),
            jwt: auth.jwt.as_deref(),
            nkey: auth.nkey.as_deref(),
            sig: auth.signature.as_ref().map(|signature| URL_SAFE_NO_PAD.encode(signature)),
        }
    }
}
