//! Opens connections. Addresses are checked here, between resolving and connecting, so a name cannot change after its check.

use std::error::Error;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io, vec};

use futures_util::future::BoxFuture;
use http::{HeaderValue, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tower_service::Service;

use super::address::is_allowed;
use crate::rules::Reason;

/// The time for resolving, connecting and TLS: a host that is down must not keep a permit until the request's deadline.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The system's resolver cannot be cancelled, and each lookup keeps a thread.
static LOOKUPS: Semaphore = Semaphore::const_new(256);

type BoxError = Box<dyn Error + Send + Sync>;
type Socket = TokioIo<TcpStream>;

/// A failure whose reason is known where it happens.
#[derive(Debug)]
pub(super) struct NotConnected(pub(super) Reason);

impl fmt::Display for NotConnected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.meaning())
    }
}

impl Error for NotConnected {}

/// Finds the addresses of a name. It may block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resolver(pub(super) fn(&str) -> io::Result<Vec<IpAddr>>);

impl Resolver {
    pub(crate) const SYSTEM: Self = Self(|name| Ok((name, 0).to_socket_addrs()?.map(|found| found.ip()).collect()));
}

/// Returns the allowed addresses of a name.
#[derive(Clone, Debug)]
struct Filter {
    resolver: Resolver,
    allowed: Arc<[IpNet]>,
}

impl Service<Name> for Filter {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = NotConnected;
    type Future = BoxFuture<'static, Result<Self::Response, NotConnected>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), NotConnected>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let Self { resolver: Resolver(resolve), allowed } = self.clone();
        Box::pin(async move {
            let permit = LOOKUPS.acquire().await;
            let Ok((Ok(found), _)) = tokio::task::spawn_blocking(move || (resolve(name.as_str()), permit)).await else {
                return Err(NotConnected(Reason::Dns));
            };
            let usable: Vec<_> =
                found.into_iter().filter(|ip| is_allowed(*ip, &allowed)).map(|ip| SocketAddr::new(ip, 0)).collect();
            if usable.is_empty() { Err(NotConnected(Reason::AddressNotAllowed)) } else { Ok(usable.into_iter()) }
        })
    }
}

/// Opens TCP connections.
#[derive(Clone, Debug)]
enum Route {
    Direct(HttpConnector<Filter>, Arc<[IpNet]>),
    /// The proxy resolves the name, so it has to check the address.
    Proxy(Box<Tunnel<HttpConnector>>),
}

impl Service<Uri> for Route {
    type Response = Socket;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Socket, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let route = self.clone();
        Box::pin(async move {
            let host = uri.host().unwrap_or_default();
            match route {
                Self::Direct(mut connector, allowed) => {
                    // The resolver is not asked for a host that is an address.
                    if host.trim_matches(['[', ']']).parse().is_ok_and(|address| !is_allowed(address, &allowed)) {
                        return Err(NotConnected(Reason::AddressNotAllowed).into());
                    }
                    Ok(connector.call(uri).await?)
                }
                Self::Proxy(mut tunnel) => {
                    // Without a port, the tunnel would lead to 443 for both schemes.
                    let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("http") { 80 } else { 443 });
                    tunnel.call(format!("{host}:{port}").parse()?).await.map_err(|_| NotConnected(Reason::Proxy).into())
                }
            }
        })
    }
}

/// Opens connections, with TLS if the URL asks for it.
#[derive(Clone, Debug)]
pub(super) struct Connector(HttpsConnector<Route>);

impl Connector {
    pub(super) fn direct(resolver: Resolver, allowed: &[IpNet], tls: rustls::ClientConfig) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(Filter { resolver, allowed: allowed.into() });
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        // This time is divided among the addresses, so one that drops packets leaves time for the next.
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Self((Route::Direct(tcp, allowed.into()), tls).into())
    }

    pub(super) fn through((proxy, login): (Uri, Option<HeaderValue>), tls: rustls::ClientConfig) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        let tunnel = login.into_iter().fold(Tunnel::new(proxy, tcp), Tunnel::with_auth);
        Self((Route::Proxy(Box::new(tunnel)), tls).into())
    }
}

impl Service<Uri> for Connector {
    type Response = MaybeHttpsStream<Socket>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, self.0.call(uri));
        Box::pin(async { connecting.await.map_err(|_| NotConnected(Reason::ConnectTimeout))? })
    }
}
