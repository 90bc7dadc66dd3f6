//! Connects to a server and logs in.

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
use waljet_tls::{FailureExplainer, Prepared};

use super::Link;
use super::protocol::{self, ServerMessage};
use crate::connect::client;
use crate::connect::client::addresses;
use crate::connect::credentials::Credentials;
use crate::connect::encryption::warn_of_plain_text;
use crate::error;
use crate::options::NatsOptions;

/// Connects once, to a configured server or to one that the cluster has announced earlier.
pub(crate) async fn open(options: &NatsOptions, known: &[String]) -> Result<Link, Fault> {
    let mut servers = addresses(options, known)?;
    let credentials = Credentials::read(options, &servers)?;
    // Like other clients of a cluster, to distribute the connections over its servers.
    fastrand::shuffle(&mut servers);
    let mut last = None;
    for server in &servers {
        let opened = timeout(options.connect_timeout, log_in(options, &credentials, server, None)).await;
        match opened.unwrap_or_else(|_| Err(client::silent(options))) {
            Ok(link) => return Ok(link),
            Err(fault) if fault.code == error::AUTHENTICATION => return Err(fault),
            Err(fault) => last = Some(fault),
        }
    }
    Err(last.unwrap_or_else(|| client::unreachable(options, "no server is configured")))
}

/// Connects to the server with this name, if it can be reached. A cluster does not announce which address has which
/// name, so all are tried.
pub(crate) async fn open_named(options: &NatsOptions, known: &[String], name: &str) -> Option<Link> {
    let servers = addresses(options, known).ok()?;
    let credentials = Credentials::read(options, &servers).ok()?;
    let mut attempts: FuturesUnordered<_> =
        servers.iter().map(|server| log_in(options, &credentials, server, Some(name))).collect();
    loop {
        if let Ok(link) = attempts.next().await? {
            return Some(link);
        }
    }
}

/// Connects to one server and logs in. If a name is wanted, a server with another one does not get the credentials.
async fn log_in(
    options: &NatsOptions,
    credentials: &Credentials,
    server: &ServerAddr,
    wanted: Option<&str>,
) -> Result<Link, Fault> {
    let unreachable = |error: Error| client::unreachable(options, error);
    let tcp = TcpStream::connect((server.host(), server.port())).await.map_err(unreachable)?;
    tcp.set_nodelay(true).map_err(unreachable)?;
    let mut link =
        Link::new(Box::new(tcp), format!("nats://{}:{}", server.host(), server.port()), options.ping_interval);
    let mut explainer = None;
    if options.tls.first {
        (link, explainer) = secure(options, server, link).await?;
    }
    // A server may refuse the client's certificate only after the TLS session has begun.
    let lost = |explainer: &Option<FailureExplainer>, error: Error| {
        let explained = explainer.as_ref().and_then(|explainer| explainer.explain(&options.describe(), &error));
        match explained {
            Some(fault) => fault.cause(error),
            None => client::unreachable(options, error),
        }
    };
    // Ignore servers that accept no payload: all events would become dead letters.
    let info = match server_message(&mut link).await.map_err(|error| lost(&explainer, error))? {
        ServerMessage::Info(info) if info.max_payload > 0 => info,
        _ => return Err(client::unreachable(options, "it is not a NATS server")),
    };
    if wanted.is_some_and(|name| name != info.server_name) {
        return Err(client::unreachable(options, "it is another server"));
    }
    if !options.tls.first && (options.tls.required || info.tls_required || server.tls_required()) {
        (link, explainer) = secure(options, server, link).await?;
    }
    if !link.is_encrypted {
        warn_of_plain_text(options, &addresses(options, &[])?);
    }
    let proof = credentials.clone().answer(info.nonce.as_bytes())?;
    let login = Login::new(options, server, &proof);
    link.take_note(&info);
    link.server_name.clone_from(&info.server_name);
    // A structure of texts always has a JSON form.
    link.output.text(&format!("CONNECT {}\r\n", serde_json::to_string(&login).unwrap_or_default()));
    link.ping();
    loop {
        match server_message(&mut link).await.map_err(|error| lost(&explainer, error))? {
            ServerMessage::Pong => break,
            ServerMessage::Error(text) if text.to_ascii_lowercase().contains("auth") => {
                return Err(client::unauthorized(options, text));
            }
            ServerMessage::Error(text) => return Err(client::unreachable(options, text)),
            ServerMessage::Info(info) => link.take_note(&info),
            _ => {}
        }
    }
    link.unanswered = 0;
    Ok(link)
}

/// Waits for the next message of the server during the login.
async fn server_message(link: &mut Link) -> Result<ServerMessage, Error> {
    loop {
        if let Some(server_message) =
            protocol::next(&mut link.input).map_err(|what| Error::new(ErrorKind::InvalidData, what))?
        {
            return Ok(server_message);
        }
        // A login has only single lines. Anybody may have answered, and could fill the memory with an endless payload.
        if link.input.len() > protocol::MAX_LINE {
            return Err(Error::new(ErrorKind::InvalidData, "it sent a message that is too large for a login"));
        }
        std::future::poll_fn(|cx| link.poll_exchange(cx, false)).await?;
    }
}

/// Starts a TLS session on a connection.
async fn secure(
    options: &NatsOptions,
    server: &ServerAddr,
    link: Link,
) -> Result<(Link, Option<FailureExplainer>), Fault> {
    // Data that came before the session is not protected, and must not be used.
    if !link.input.is_empty() {
        return Err(client::tls(options, "the server sent something before the session began"));
    }
    let Prepared { config, explainer } = client::tls_session(options, Arc::default())?;
    let name = ServerName::try_from(server.host().to_owned()).map_err(|error| client::tls(options, error))?;
    match TlsConnector::from(Arc::new(config)).connect(name, link.stream).await {
        Ok(session) => {
            let link = Link::new(Box::new(session), link.server, options.ping_interval);
            Ok((Link { is_encrypted: true, ..link }, Some(explainer)))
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
    /// 1: the server sends later changes.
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
    fn new(options: &'a NatsOptions, server: &ServerAddr, proof: &'a Auth) -> Self {
        Self {
            verbose: false,
            pedantic: false,
            tls_required: options.tls.required || server.tls_required(),
            name: &options.name,
            lang: "rust",
            version: env!("CARGO_PKG_VERSION"),
            protocol: 1,
            headers: true,
            no_responders: true,
            user: proof.username.as_deref(),
            pass: proof.password.as_deref(),
            auth_token: proof.token.as_deref(),
            jwt: proof.jwt.as_deref(),
            nkey: proof.nkey.as_deref(),
            sig: proof.signature.as_ref().map(|signature| URL_SAFE_NO_PAD.encode(signature)),
        }
    }
}
