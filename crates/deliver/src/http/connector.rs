//! Opens the connections for webhook requests: DNS, TCP, an optional `CONNECT` tunnel through a proxy, and TLS.
//!
//! Customers choose the URLs, so a host must not lead into a private network. Its addresses are checked between
//! resolving and connecting, and the socket connects to exactly those addresses. This prevents DNS rebinding, in which
//! a name resolves to another address after its check. Each failure is returned as an `HttpResponse` with its reason.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::uri::Scheme;
use http::{HeaderValue, Uri};
use ipnet::IpNet;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::address::is_allowed;
use super::connection::{HttpConnection, Metered};
use super::dns::{NameCache, Resolver, Unresolved};
use super::pool::UrlOrigin;
use super::response::HttpResponse;
use super::sessions::Sessions;
use super::wire::Head;
use crate::options::NetworkAccess;
use crate::rules::FailureReason;

/// The time for connecting and TLS: a host that is down must not occupy a request slot until the request's deadline.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after which the next address is tried in parallel (Happy Eyeballs, RFC 8305).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);
/// How long to wait for a name that the proxy will resolve anyway. Often only the proxy has a resolver.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of request bytes that TLS buffers while the server is not reading.
const MAX_UNSENT_BYTES: usize = 16 << 10;

/// The address of a proxy, and the value of `Proxy-Authorization`.
pub(super) type Proxy = (Uri, Option<HeaderValue>);

/// The settings of TLS, and the sessions that were made with them.
#[derive(Clone, Debug)]
pub(super) struct Tls {
    pub(super) config: Arc<ClientConfig>,
    pub(super) sessions: Sessions,
}

#[derive(Debug)]
pub(super) struct Connector {
    names: NameCache,
    /// The DNS timeout. The rest of the deadline belongs to the endpoint, so that a slow resolver never looks like a
    /// slow endpoint.
    lookup_timeout: Duration,
    /// The networks that are allowed in addition to public addresses.
    allowed: Vec<IpNet>,
    proxy: Option<Proxy>,
    /// Whether the proxy alone decides which addresses are allowed.
    trusts_proxy: bool,
    tls: Tls,
}

impl Connector {
    pub(super) fn new(access: &NetworkAccess, proxy: Option<Proxy>, resolver: Resolver, tls: Tls) -> Self {
        Self {
            names: NameCache::new(resolver),
            lookup_timeout: access.timeout / 2,
            allowed: access.allow_networks.clone(),
            proxy,
            trusts_proxy: access.trusts_proxy,
            tls,
        }
    }

    /// Resolves and checks the host, connects directly or through the proxy, and does the TLS handshake for HTTPS.
    pub(super) async fn connect(&self, (scheme, authority): &UrlOrigin) -> Result<HttpConnection, HttpResponse> {
        let is_plain = *scheme == Scheme::HTTP;
        let host = authority.host();
        let port = authority.port_u16().unwrap_or(if is_plain { 80 } else { 443 });
        // The next hop, to which the socket connects: the proxy if there is one, or else the host itself.
        let (next_host, next_port) = match &self.proxy {
            Some((proxy, _)) => (proxy.host().unwrap_or_default(), proxy.port_u16().unwrap_or(80)),
            None => (host, port),
        };
        let addresses = if self.proxy.is_some() {
            self.check_proxied_host(host).await?;
            let found = self.addresses(next_host, self.lookup_timeout).await;
            found.map_err(|_| {
                HttpResponse::explained(FailureReason::Proxy, "the name of the proxy could not be resolved")
            })?
        } else {
            self.allowed_addresses(host).await?
        };
        let connecting = async {
            let socket = first_connection(&addresses, next_port).await;
            let socket = match &self.proxy {
                Some((_, login)) => tunnel(socket, &format!("{host}:{port}"), login.as_ref()).await?,
                None => socket.map_err(|error| HttpResponse::of_error(&error, FailureReason::Unreachable))?,
            };
            if is_plain { Ok(HttpConnection::new(socket, 0)) } else { self.handshake(host, socket).await }
        };
        let timeout_reason = if self.proxy.is_some() { FailureReason::Proxy } else { FailureReason::ConnectTimeout };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(|_| Err(timeout_reason.into()));
        connected.inspect_err(|_| self.names.invalidate(next_host))
    }

    /// Resolves `host` within `limit`, unless it is an IP address already.
    async fn addresses(&self, host: &str, limit: Duration) -> Result<Vec<IpAddr>, Unresolved> {
        match without_brackets(host).parse() {
            Ok(address) => Ok(vec![address]),
            Err(_) => Ok(self.names.addresses(host, limit).await?.to_vec()),
        }
    }

    /// Resolves `host`, and returns those of its addresses that are allowed. Fails if there are none.
    async fn allowed_addresses(&self, host: &str) -> Result<Vec<IpAddr>, HttpResponse> {
        let mut addresses = self.addresses(host, self.lookup_timeout).await.map_err(|why| match why {
            Unresolved::Unknown => FailureReason::Dns.into(),
            Unresolved::Slow => {
                HttpResponse::explained(FailureReason::Dns, "the sender's resolver did not respond in time")
            }
        })?;
        addresses.retain(|address| is_allowed(*address, &self.allowed));
        if addresses.is_empty() {
            self.names.invalidate(host);
            return Err(FailureReason::AddressNotAllowed.into());
        }
        Ok(addresses)
    }

    /// Rejects a host that has any forbidden address, because the proxy may choose that one. The proxy resolves the
    /// name again and may get other addresses, so it must check them too.
    async fn check_proxied_host(&self, host: &str) -> Result<(), FailureReason> {
        if self.trusts_proxy {
            return Ok(());
        }
        let addresses = self.addresses(host, self.lookup_timeout.min(PROXIED_LOOKUP_TIMEOUT)).await.unwrap_or_default();
        let are_allowed = addresses.iter().all(|address| is_allowed(*address, &self.allowed));
        if are_allowed { Ok(()) } else { Err(FailureReason::AddressNotAllowed) }
    }

    async fn handshake(&self, host: &str, socket: Metered) -> Result<HttpConnection, HttpResponse> {
        let name = ServerName::try_from(without_brackets(host).to_owned());
        let name = name.map_err(|_| {
            HttpResponse::explained(FailureReason::Tls, "this host name is not valid in a TLS certificate")
        })?;
        let limit = |session: &mut rustls::ClientConnection| session.set_buffer_limit(Some(MAX_UNSENT_BYTES));
        // Each connection gets its own session store, which estimates a session's size from the bytes read.
        let mut config = ClientConfig::clone(&self.tls.config);
        config.resumption = Resumption::store(self.tls.sessions.of_connection(socket.read.clone()));
        let socket = TlsConnector::from(Arc::new(config)).connect_with(name, socket, limit).await;
        let socket = socket.map_err(|error| HttpResponse::of_error(&error, FailureReason::Tls))?;
        let certificates = socket.get_ref().1.peer_certificates().unwrap_or_default();
        let bytes = certificates.iter().map(|certificate| size_of_val(certificate) + certificate.len()).sum();
        Ok(HttpConnection::new(socket, bytes))
    }
}

fn without_brackets(host: &str) -> &str {
    host.trim_matches(['[', ']'])
}

/// Connects to the first address that responds. An address that drops packets does not block the next.
async fn first_connection(addresses: &[IpAddr], port: u16) -> io::Result<Metered> {
    let mut untried = interleave_families(addresses).into_iter();
    let mut under_way = FuturesUnordered::new();
    loop {
        // Each pass starts one more address: after `NEXT_ADDRESS_DELAY`, or as soon as an earlier one has failed.
        under_way.extend(untried.next().map(|address| TcpStream::connect((address, port))));
        let connected = tokio::select! {
            connected = under_way.next() => connected.ok_or(io::ErrorKind::AddrNotAvailable)?,
            () = sleep(NEXT_ADDRESS_DELAY), if untried.len() > 0 => continue,
        };
        match connected {
            Ok(socket) => return socket.set_nodelay(true).map(|()| Metered::new(socket)),
            Err(error) if under_way.is_empty() && untried.len() == 0 => return Err(error),
            Err(_) => {}
        }
    }
}

/// Alternates IPv6 and IPv4, since often a whole family does not work.
fn interleave_families(addresses: &[IpAddr]) -> Vec<IpAddr> {
    let mut round_robin: Vec<_> = addresses.iter().enumerate().collect();
    // Sort by the number of earlier addresses of the same family: the first of each family, then the second, and so on.
    let rank_in_family =
        |index, of: &IpAddr| addresses[..index].iter().filter(|one| one.is_ipv4() == of.is_ipv4()).count();
    round_robin.sort_by_key(|(index, address)| rank_in_family(*index, address));
    round_robin.into_iter().map(|(_, address)| *address).collect()
}

/// Asks the proxy at the other end of `socket` for a `CONNECT` tunnel to `to` (host and port).
async fn tunnel(socket: io::Result<Metered>, to: &str, login: Option<&HeaderValue>) -> Result<Metered, HttpResponse> {
    let login = login.and_then(|login| login.to_str().ok()).map(|login| format!("Proxy-Authorization: {login}\r\n"));
    let request = format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n{}\r\n", login.unwrap_or_default());
    let asked = async {
        let mut socket = BufReader::new(socket?);
        socket.write_all(request.as_bytes()).await?;
        io::Result::Ok((Head::read(&mut socket).await?.status, socket.into_inner()))
    };
    match asked.await {
        Ok((200..300, socket)) => Ok(socket),
        Ok((status, _)) => {
            Err(HttpResponse::explained(FailureReason::Proxy, format!("the proxy responded with status {status}")))
        }
        Err(error) => {
            Err(HttpResponse::explained(FailureReason::Proxy, format!("the proxy did not respond: {}", error.kind())))
        }
    }
}
