//! The HTTP/1.1 client for webhooks: sends a request and reads the whole response, within one deadline.
//!
//! A `Client` combines a pool of keep-alive connections with a `Connector`, which opens new ones only to allowed
//! addresses. Sending never returns an error: a failure to connect or a timeout is an `HttpResponse` with a failure
//! reason. A *target* is a webhook endpoint.

use std::collections::hash_map::{Entry, HashMap};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::FusedFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use tokio::time::{Instant, timeout_at};
use waljet_fault::Fault;
use waljet_tls::{SettingNames, TlsSettings, Verify};

use super::connection::HttpConnection;
use super::connector::{Connector, Tls};
use super::dns::Resolver;
use super::pool::Pool;
use super::response::HttpResponse;
use super::response_reader::read_response;
use super::sessions::Sessions;
use super::syntax::check_proxy;
use super::wire::{Header, HttpRequest, Spelling};
use crate::error::SETTINGS;
use crate::options::{HeaderSource, NetworkAccess};
use crate::rules::FailureReason;

/// The names of the configuration keys that errors in the TLS settings refer to.
const NAMES: SettingNames =
    SettingNames { code: SETTINGS, authorities: "ca", identity: ("cert", "key"), any_name: None };

/// Sends requests. Targets share a client and its connections only if the same addresses are allowed for them.
#[derive(Debug)]
pub(crate) struct Client {
    connector: Connector,
    pool: Pool,
    pub(crate) access: NetworkAccess,
    /// The configured headers that are added to each request.
    pub(crate) headers: HeaderMap,
}

/// A cache of TLS settings by their files. Thousands of targets may name the same large CA bundle.
#[derive(Debug, Default)]
pub(crate) struct TlsCache<'a>(HashMap<TlsFiles<'a>, Tls>);

/// The authorities, and the client's certificate and key.
type TlsFiles<'a> = (Option<&'a Path>, Option<(&'a Path, &'a Path)>);

impl Client {
    /// Creates a client, and reads the files that the settings name.
    pub(crate) fn new(access: &NetworkAccess, resolver: Resolver) -> Result<Self, Fault> {
        Self::sharing(access, resolver, &mut TlsCache::default())
    }

    /// Like [`Self::new`], but reuses the certificates that another client has already read.
    pub(crate) fn sharing<'a>(
        access: &'a NetworkAccess,
        resolver: Resolver,
        tls_cache: &mut TlsCache<'a>,
    ) -> Result<Self, Fault> {
        let identity = access.identity.as_ref().map(|(certificate, key)| (certificate.as_path(), key.as_path()));
        let authorities = access.authorities.as_deref();
        let tls = match tls_cache.0.entry((authorities, identity)) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => {
                let session = TlsSettings { verify: Verify::Name, authorities, identity, names: &NAMES };
                entry.insert(Tls { config: Arc::new(session.prepare()?.config), sessions: Sessions::default() }).clone()
            }
        };
        let proxy = access.proxy.as_deref().map(check_proxy).transpose();
        let proxy = proxy.map_err(|expected| Fault::new(SETTINGS, format!("proxy: {expected}")))?;
        let headers = access
            .headers
            .iter()
            .map(|(name, source)| Ok((name.clone(), header_value(name, source)?)))
            .collect::<Result<_, Fault>>()?;
        let connector = Connector::new(access, proxy, resolver, tls);
        Ok(Self { connector, pool: Pool::default(), access: access.clone(), headers })
    }

    /// Makes a request with these headers and the client's own.
    pub(crate) fn request<'a, 'h>(
        &'h self,
        uri: &'a Uri,
        headers: impl Iterator<Item = Header<'h>>,
        body: &'a [u8],
    ) -> HttpRequest<'a> {
        let spelling = if self.access.title_case_headers { Spelling::Title } else { Spelling::Lower };
        HttpRequest::new(uri, replaced(headers, &self.headers), spelling, body)
    }

    /// Sends a request, over an idle connection if there is one.
    ///
    /// A server may close an idle connection at any time, and some do after each response. So if a reused connection
    /// closes before the first byte of a response, the request is repeated on a new one. Receivers expect duplicates.
    pub(crate) async fn send(&self, request: HttpRequest<'_>) -> HttpResponse {
        self.send_with(Some(&self.pool), request).await
    }

    /// Sends a request over a connection of its own. This tests all steps, and works on any thread.
    pub(crate) async fn send_alone(&self, request: HttpRequest<'_>) -> HttpResponse {
        self.send_with(None, request).await
    }

    /// Sends a request. The connection is taken from `pool` and returned to it, if there is a pool.
    async fn send_with(&self, pool: Option<&Pool>, request: HttpRequest<'_>) -> HttpResponse {
        let deadline = Instant::now() + self.access.timeout;
        let Some(origin) = request.uri.scheme().cloned().zip(request.uri.authority().cloned()) else {
            return FailureReason::UrlNotAllowed.into();
        };
        let mut idle = pool.and_then(|pool| pool.take(&origin));
        loop {
            let is_reused = idle.is_some();
            let mut connection = match idle.take() {
                Some(connection) => connection,
                // In a box, since most requests do not need the memory of a handshake.
                None => match timeout_at(deadline, Box::pin(self.connector.connect(&origin))).await {
                    Ok(Ok(connection)) => connection,
                    Ok(Err(response)) => return response,
                    Err(_) => return FailureReason::Timeout.into(),
                },
            };
            let (response, keep_alive) = exchange(&mut connection, &request, deadline).await;
            if is_reused && response.closed_without_response {
                continue;
            }
            if let Some(pool) = pool.filter(|_| !keep_alive.is_zero()) {
                pool.put(origin, connection, keep_alive);
            }
            return response;
        }
    }
}

/// Appends the headers in `by`. Each replaces an earlier header with the same name.
pub(crate) fn replaced<'a>(
    headers: impl Iterator<Item = Header<'a>>,
    by: &'a HeaderMap,
) -> impl Iterator<Item = Header<'a>> {
    let overrides = by.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
    headers.filter(|(name, _)| by.is_empty() || !by.contains_key(*name)).chain(overrides)
}

/// Writes a request and reads its response. Also returns how long the connection can be reused, which is zero if it
/// must be closed.
///
/// Reading and writing are concurrent, because a server may reject a large request before it has read all of it.
async fn exchange(
    connection: &mut HttpConnection,
    request: &HttpRequest<'_>,
    deadline: Instant,
) -> (HttpResponse, Duration) {
    let (reader, mut writer) = tokio::io::split(connection.socket());
    let mut writing = pin!(request.write(&mut writer).fuse());
    let mut receiving = pin!(read_response(reader, deadline));
    let mut is_written = false;
    let (response, keep_alive) = loop {
        tokio::select! {
            biased;
            written = &mut writing => is_written = written.is_ok(),
            read = &mut receiving => break read,
        }
    };
    // A server may respond with success before it has read the whole request. Finish writing it, or the endpoint could
    // get a truncated body.
    if response.failure.is_none() && !writing.is_terminated() {
        is_written = matches!(timeout_at(deadline, writing).await, Ok(Ok(())));
    }
    (response, if is_written { keep_alive } else { Duration::ZERO })
}

/// Returns the value of a configured header, from the configuration or from its file.
fn header_value(name: &HeaderName, source: &HeaderSource) -> Result<HeaderValue, Fault> {
    let mut value = match source {
        HeaderSource::Value(value) => value.clone(),
        HeaderSource::File(file) => {
            let fault = |what| {
                Fault::new(SETTINGS, format!("header {name}: file {file:?} {what}"))
                    .hint("save the header's value in that file as one line of text")
            };
            let text = waljet_tls::read_text(file).map_err(|error| fault("cannot be read").cause(error))?;
            let value = HeaderValue::from_str(text.trim()).ok().filter(|value| !value.is_empty());
            value.ok_or_else(|| fault("is empty or has several lines"))?
        }
    };
    value.set_sensitive(true);
    Ok(value)
}
