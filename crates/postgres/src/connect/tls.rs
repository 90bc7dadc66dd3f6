//! TLS: from `sslmode` and certificate files to a verified session.

use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use waljet_fault::Fault;
use waljet_tls::{FailureExplainer, SettingNames, TlsSettings, Verify, Weakness};

use crate::connect::options::{ConnectOptions, SslMode, SslNegotiation};
use crate::error::{TLS, lost};

/// The names of the settings, for messages.
const NAMES: SettingNames = SettingNames {
    code: TLS,
    authorities: "sslrootcert",
    identity: ("sslcert", "sslkey"),
    any_name: Some("sslmode=verify-ca"),
};

/// How much is read from the socket at once. Without a buffer, rustls makes a system call for each 4 KiB.
const READ_BLOCK: usize = 64 * 1024;

/// A connection with TLS.
pub(crate) type Encrypted = TlsStream<BufReader<TcpStream>>;

/// Starts TLS on a connection. The server has agreed to it before.
pub(crate) async fn handshake(
    options: &ConnectOptions,
    host: &str,
    stream: TcpStream,
) -> Result<(Encrypted, FailureExplainer), Fault> {
    let session = TlsSettings {
        verify: match (options.ssl_mode, &options.ssl_root_cert) {
            (SslMode::VerifyFull, _) => Verify::Name,
            // As in libpq, `require` with a root certificate verifies against it.
            (SslMode::VerifyCa, _) | (SslMode::Require, Some(_)) => Verify::Authority,
            _ => Verify::Nothing,
        },
        authorities: options.ssl_root_cert.as_deref(),
        identity: options.ssl_identity.as_ref().map(|(certificate, key)| (certificate.as_path(), key.as_path())),
        names: &NAMES,
    };
    let mut prepared = session.prepare()?;
    // PostgreSQL requires this name if the connection starts with TLS.
    prepared.config.alpn_protocols = vec![b"postgresql".to_vec()];
    let name = ServerName::try_from(host.to_owned())
        .map_err(|error| Fault::new(TLS, format!("{host:?} is not a valid name for a certificate")).cause(error))?;
    let stream = BufReader::with_capacity(READ_BLOCK, stream);
    let connected = TlsConnector::from(Arc::new(prepared.config)).connect(name, stream).await;
    match connected {
        Ok(stream) => {
            warn_of_weaknesses(options, host, &stream);
            Ok((stream, prepared.explainer))
        }
        Err(error) => Err(failed(options, host, &prepared.explainer, error)),
    }
}

fn warn(message: String, hint: &'static str) {
    let weakness = Weakness { end: "postgres", message, hint };
    if weakness.record() {
        tracing::warn!(hint = weakness.hint, "{}", weakness.message);
    }
}

/// Warns about a session that libpq would have rejected, or verified more strictly.
fn warn_of_weaknesses(options: &ConnectOptions, host: &str, stream: &Encrypted) {
    if options.ssl_mode == SslMode::VerifyCa && options.ssl_root_cert.is_none() {
        warn(
            format!("sslmode=verify-ca without sslrootcert accepts anybody's public certificate for {host}"),
            "set sslmode=verify-full, or name your own authority in sslrootcert",
        );
    }
    // rustls rejects a protocol that was not offered, but accepts a server that chooses none.
    if options.ssl_negotiation == SslNegotiation::Direct && stream.get_ref().1.alpn_protocol().is_none() {
        warn(
            format!("{host} has not confirmed with ALPN that it is PostgreSQL, as sslnegotiation=direct expects"),
            "make the proxy that terminates TLS select the protocol \"postgresql\", or set sslnegotiation=postgres",
        );
    }
}

fn failed(options: &ConnectOptions, host: &str, explainer: &FailureExplainer, error: io::Error) -> Fault {
    if let Some(fault) = explainer.explain(host, &error) {
        return fault.cause(error);
    }
    if options.ssl_negotiation == SslNegotiation::Direct {
        let what = format!("{host} does not start with TLS, but sslnegotiation=direct requires it");
        return Fault::new(TLS, what)
            .hint("this needs PostgreSQL 17 or later with ssl = on; otherwise set sslnegotiation=postgres")
            .cause(error);
    }
    // The connection was lost during the handshake. This is not a fault of certificates.
    lost("start TLS", error)
}
