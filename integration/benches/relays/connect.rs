//! The connections of the contestants that are a part of this program, with or without TLS.

use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use async_nats::{ConnectOptions, ServerAddr};
use pgwire_replication::protocol::framing::write_ssl_request;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::{Client, Config, NoTls};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// The variable that names the authority of both servers. libpq and waljet know it, too. If it is set, a contestant uses TLS to
/// PostgreSQL. For NATS, the URL decides.
pub(crate) const AUTHORITY: &str = "PGSSLROOTCERT";

/// A byte stream in both directions.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

pub(crate) fn uses_tls() -> bool {
    std::env::var_os(AUTHORITY).is_some()
}

/// Returns the host and the port of a database.
pub(crate) fn address(config: &Config) -> Result<(&str, u16)> {
    let Some(Host::Tcp(host)) = config.get_hosts().first() else { bail!("the URL of the database names no host") };
    Ok((host, config.get_ports().first().copied().unwrap_or(5432)))
}

/// Connects to PostgreSQL, which then expects the start-up message.
pub(crate) async fn postgres(config: &Config) -> Result<Box<dyn Duplex>> {
    let (host, port) = address(config)?;
    let mut tcp = TcpStream::connect((host, port)).await?;
    tcp.set_nodelay(true)?;
    if uses_tls() {
        write_ssl_request(&mut tcp).await?;
        ensure!(tcp.read_u8().await? == b'S', "PostgreSQL does not offer TLS");
    }
    secure(host, tcp).await
}

/// Connects the client library to PostgreSQL.
pub(crate) async fn postgres_client(url: &str) -> Result<Client> {
    let mut config: Config = url.parse()?;
    let stream = postgres(&config).await?;
    // If TLS is used, the stream has it already.
    let (client, connection) = config.ssl_mode(SslMode::Disable).connect_raw(stream, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Connects to nats-server, which then expects `CONNECT`.
pub(crate) async fn nats(url: &str) -> Result<Box<dyn Duplex>> {
    let server: ServerAddr = url.parse()?;
    let mut tcp = TcpStream::connect((server.host(), server.port())).await?;
    tcp.set_nodelay(true)?;
    // Its first line is never encrypted.
    while tcp.read_u8().await? != b'\n' {}
    if server.tls_required() { secure(server.host(), tcp).await } else { Ok(Box::new(tcp)) }
}

/// Connects the client library to nats-server.
pub(crate) async fn nats_client(url: &str) -> Result<async_nats::Client> {
    let server: ServerAddr = url.parse()?;
    let mut options = ConnectOptions::new();
    if let Some(authority) = std::env::var_os(AUTHORITY).filter(|_| server.tls_required()) {
        options = options.add_root_certificates(authority.into()).require_tls(true);
    }
    Ok(options.connect(url).await?)
}

async fn secure(host: &str, tcp: TcpStream) -> Result<Box<dyn Duplex>> {
    let Some(authority) = std::env::var_os(AUTHORITY) else { return Ok(Box::new(tcp)) };
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority).context("read the authority")?)?;
    let config = ClientConfig::builder_with_provider(waljet_tls::ring_provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(host.to_owned().try_into()?, tcp).await?))
}
