//! Opens the connection for a session: socket, socket options and TLS. SQL and replication use the same code.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use postgres_protocol::message::frontend::ssl_request;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, ToSocketAddrs, UnixStream, lookup_host};
use tokio::time::timeout;
use tracing::field::display;
use waljet_fault::Fault;
use waljet_tls::FailureExplainer;

use crate::connect::channel_binding::server_end_point;
use crate::connect::frames::send;
use crate::connect::keepalives::ReadPattern;
use crate::connect::options::{ConnectOptions, Endpoint, SslMode, SslNegotiation};
use crate::connect::server_error::ServerError;
use crate::connect::silent_hosts::note_attempt;
use crate::connect::steps::Steps;
use crate::connect::tls;
use crate::connect::wire::{Channel, Wire};
use crate::error;
use crate::error::{AUTHENTICATION, TLS, UNREACHABLE};

/// How long TLS and the start-up of a session may take. A busy server needs time to start a process.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The largest TCP segment that the server may send. It is a jumbo frame, so only loopback would have larger ones.
///
/// The replication stream has a small receive buffer. If a segment does not fit into that buffer, the server's kernel
/// sends a part of it only every 200 ms (silly window avoidance). The limit can be set only before the connection
/// opens.
#[cfg(target_os = "linux")]
const LARGEST_SEGMENT: libc::c_int = 9000;

/// The connection of a session.
#[derive(Debug)]
pub(crate) enum ServerSocket {
    /// A TCP connection.
    Tcp(TcpStream),
    /// A unix socket.
    Unix(UnixStream),
    /// TLS on a TCP connection.
    Tls(Box<tls::Encrypted>),
}

/// Opens a session at one address. If `sslmode` allows sessions with and without TLS, tries both in its order.
///
/// # Errors
///
/// If the server rejected each kind of encryption, the fault of the first attempt; otherwise the fault of the attempt
/// that failed for another reason.
pub(crate) async fn open_session<T, F>(
    options: &ConnectOptions,
    endpoint: &Endpoint,
    start: impl Fn(ServerSocket) -> F,
) -> Result<T, Fault>
where
    F: Future<Output = Result<T, Fault>>,
{
    // Close the idle session of an earlier step first, because it counts towards the role's connection limit.
    drop(Steps::take_idle());
    let mut rejected = None;
    for encryption in options.ssl_mode.encryptions() {
        let (used_tls, result) = match dial(options, endpoint, *encryption).await {
            Err(fault) => (true, Err(fault)),
            Ok((stream, None)) => (false, start(stream).await),
            Ok((stream, Some(explainer))) => {
                // With TLS 1.3, the server may reject the client's certificate only now.
                let explained = |fault: Fault| match explainer.explain(&endpoint.host(), &fault) {
                    Some(explained) => explained.cause(fault),
                    None => fault,
                };
                (true, start(stream).await.map_err(explained))
            }
        };
        match result {
            Err(fault) if fault.code == TLS || is_rejected(&fault) => {
                rejected.get_or_insert(fault);
                // The server has no TLS, so the next attempt would be the same.
                if !used_tls && *encryption == Encryption::IfOffered {
                    break;
                }
            }
            result => {
                if let (Ok(_), Some(fault)) = (&result, rejected.filter(|fault| fault.code == TLS && !used_tls)) {
                    let hint = fault.printed_hint().map(display);
                    tracing::warn!(
                        server = %endpoint, error = fault.summary(), hint,
                        "TLS failed; the session is not encrypted, which sslmode allows"
                    );
                }
                return result;
            }
        }
    }
    Err(rejected.unwrap_or_else(|| error::protocol("no encryption was tried")))
}

impl Wire<ServerSocket> {
    /// Opens a session for replication at one address.
    pub(crate) async fn connect(options: &ConnectOptions, endpoint: &Endpoint) -> Result<Self, Fault> {
        open_session(options, endpoint, |stream| async move {
            let channel = Channel {
                certificate_digest: stream.server_end_point(),
                exposes_password: stream.exposes_password(options),
            };
            let mut wire = Wire::start(stream, options, endpoint, channel, HANDSHAKE_TIMEOUT).await?;
            wire.ask_for_keepalives(ReadPattern::Paused);
            Ok(wire)
        })
        .await
    }
}

/// Whether `pg_hba.conf` rejects this client with this kind of encryption. A wrong password has another SQLSTATE.
fn is_rejected(fault: &Fault) -> bool {
    let server = fault.cause.as_ref().and_then(|cause| cause.downcast_ref::<ServerError>());
    fault.code == AUTHENTICATION && server.is_some_and(|server| server.sqlstate == "28000")
}

/// How to start the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encryption {
    Never,
    IfOffered,
    Always,
}

impl SslMode {
    /// The kinds of encryption to try, in this order.
    fn encryptions(self) -> &'static [Encryption] {
        match self {
            Self::Disable => &[Encryption::Never],
            Self::Allow => &[Encryption::Never, Encryption::Always],
            Self::Prefer => &[Encryption::IfOffered, Encryption::Never],
            Self::Require | Self::VerifyCa | Self::VerifyFull => &[Encryption::Always],
        }
    }
}

/// Returns an endpoint for each address of a host name. So each address has its own time limit, and the caller can skip
/// a server of the wrong kind.
///
/// # Errors
///
/// The name has no address.
pub(crate) async fn resolve(options: &ConnectOptions, endpoint: &Endpoint) -> Result<Vec<Endpoint>, Fault> {
    let Endpoint::Tcp { host, address: None, port } = endpoint else { return Ok(vec![endpoint.clone()]) };
    let found = timeout(options.connect_timeout, lookup_host((host.as_str(), *port))).await;
    let failed = |cause: io::Error| unreachable(endpoint).cause(cause);
    let addresses = found.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(failed)?;
    Ok(addresses.map(|address| endpoint.at(Some(address.ip()))).collect())
}

fn unreachable(endpoint: &Endpoint) -> Fault {
    Fault::new(UNREACHABLE, format!("could not connect to {endpoint}"))
        .hint("verify that the server runs; check host, port and firewall")
}

/// Connects to one address: socket, socket options, TLS. The explainer, which describes later TLS failures, is returned
/// only if the connection uses TLS.
async fn dial(
    options: &ConnectOptions,
    endpoint: &Endpoint,
    encryption: Encryption,
) -> Result<(ServerSocket, Option<FailureExplainer>), Fault> {
    let limit = options.connect_timeout;
    let unreachable = || unreachable(endpoint);
    let opened = timeout(limit, open(endpoint)).await;
    // Remember hosts that seem gone, to try them last next time. Besides a timeout, that is "host unreachable", which
    // the kernel reports within one subnet, also only after some seconds.
    let is_gone = matches!(&opened, Ok(Err(error)) if error.kind() == io::ErrorKind::HostUnreachable);
    note_attempt(endpoint, is_gone || opened.is_err());
    let stream = match opened {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(unreachable().cause(error)),
        Err(_) => return Err(unreachable().cause(format!("no response within {} s", limit.as_secs_f32()))),
    };
    // PostgreSQL does not support TLS on Unix sockets.
    let ServerSocket::Tcp(tcp) = stream else { return Ok((stream, None)) };
    set_socket_options(&tcp, options).map_err(|error| unreachable().cause(error))?;
    if encryption == Encryption::Never {
        return Ok((ServerSocket::Tcp(tcp), None));
    }
    timeout(HANDSHAKE_TIMEOUT, start_tls(options, &endpoint.host(), tcp, encryption))
        .await
        .map_err(|_| error::timed_out("start TLS", HANDSHAKE_TIMEOUT))?
}

async fn open(endpoint: &Endpoint) -> io::Result<ServerSocket> {
    match endpoint {
        Endpoint::Unix { directory, port } => {
            UnixStream::connect(directory.join(format!(".s.PGSQL.{port}"))).await.map(ServerSocket::Unix)
        }
        Endpoint::Tcp { address: Some(address), port, .. } => open_tcp((*address, *port)).await.map(ServerSocket::Tcp),
        Endpoint::Tcp { host, port, .. } => open_tcp((host.as_str(), *port)).await.map(ServerSocket::Tcp),
    }
}

/// Connects to the first address of the server that accepts a connection.
pub(crate) async fn open_tcp(server: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    for address in lookup_host(server).await? {
        match open_address(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

async fn open_address(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // The connection also works if a sandbox rejects this option.
    #[cfg(target_os = "linux")]
    let _ = set_option(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_MAXSEG, LARGEST_SEGMENT);
    socket.connect(address).await
}

/// Negotiates TLS and runs the handshake. With `IfOffered`, returns the plain socket if the server has no TLS.
async fn start_tls(
    options: &ConnectOptions,
    host: &str,
    mut tcp: TcpStream,
    encryption: Encryption,
) -> Result<(ServerSocket, Option<FailureExplainer>), Fault> {
    if options.ssl_negotiation == SslNegotiation::Postgres {
        let request = |to: &mut _| {
            ssl_request(to);
            Ok(())
        };
        send(&mut tcp, request).await.map_err(|error| error::lost("request TLS", error))?;
        // Read exactly one byte. The next bytes must belong to the TLS session, otherwise an attacker could insert data
        // before it.
        match tcp.read_u8().await.map_err(|error| error::lost("request TLS", error))? {
            b'S' => {}
            b'N' if encryption == Encryption::IfOffered => return Ok((ServerSocket::Tcp(tcp), None)),
            b'N' => {
                let (setting, weaker) = match options.ssl_root_cert {
                    Some(_) => ("sslmode or sslrootcert", "disable"),
                    None => ("sslmode", "prefer"),
                };
                return Err(Fault::new(TLS, format!("{host} does not offer TLS, but {setting} requires it"))
                    .hint(format!("set ssl = on on the server; if the network is trusted, set sslmode={weaker}")));
            }
            response => {
                return Err(error::protocol(format_args!(
                    "it responded to the request for TLS with byte {response:#04x}"
                )));
            }
        }
    }
    let (stream, explainer) = tls::handshake(options, host, tcp).await?;
    Ok((ServerSocket::Tls(Box::new(stream)), Some(explainer)))
}

#[cfg(unix)]
fn set_socket_options(tcp: &TcpStream, options: &ConnectOptions) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    let fd = tcp.as_raw_fd();
    if let Some(keepalives) = options.keepalives {
        set_option(fd, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1)?;
        #[cfg(target_os = "linux")]
        {
            let seconds = |duration: Duration| i32::try_from(duration.as_secs().max(1)).unwrap_or(i32::MAX);
            let count = i32::try_from(keepalives.count).unwrap_or(i32::MAX);
            set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, seconds(keepalives.idle))?;
            set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, seconds(keepalives.interval))?;
            set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, count)?;
        }
        #[cfg(not(target_os = "linux"))]
        let _ = keepalives;
    }
    #[cfg(target_os = "linux")]
    if !options.tcp_user_timeout.is_zero() {
        let millis = i32::try_from(options.tcp_user_timeout.as_millis()).unwrap_or(i32::MAX);
        set_option(fd, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, millis)?;
    }
    Ok(())
}

#[cfg(unix)]
#[expect(unsafe_code, reason = "the standard library has no function for these options")]
pub(crate) fn set_option(
    fd: std::os::fd::RawFd,
    level: libc::c_int,
    name: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    // SAFETY: the pointer is to a local variable, the length is its size, and the kernel copies the value.
    let result =
        unsafe { libc::setsockopt(fd, level, name, (&raw const value).cast(), size_of_val(&value) as libc::socklen_t) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

impl ServerSocket {
    /// Returns the IP address of the server, or `None` for a Unix socket.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.tcp()?.peer_addr().ok().map(|address| address.ip())
    }

    /// Returns the socket, unless it is a Unix socket.
    pub(crate) fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Tcp(stream) => Some(stream),
            Self::Tls(stream) => Some(stream.get_ref().0.get_ref()),
            Self::Unix(_) => None,
        }
    }

    /// Returns whether a clear-text password would leave this machine unencrypted, without the user having chosen that.
    pub(crate) fn exposes_password(&self, options: &ConnectOptions) -> bool {
        let is_local = self.address().is_some_and(|address| address.to_canonical().is_loopback());
        matches!(self, Self::Tcp(_)) && !is_local && options.ssl_mode != SslMode::Disable
    }

    /// Returns the digest of the server's certificate, which binds a login to this TLS session.
    pub(crate) fn server_end_point(&self) -> Option<Vec<u8>> {
        let Self::Tls(stream) = self else { return None };
        stream.get_ref().1.peer_certificates()?.first().and_then(|certificate| server_end_point(certificate))
    }
}

impl AsyncRead for ServerSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for ServerSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Self::Unix(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
