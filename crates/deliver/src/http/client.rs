//! Sends a request within one deadline, and reads a limited part of the answer.

use std::collections::hash_map::{Entry, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::CONNECTION;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper_util::client::legacy;
use hyper_util::rt::TokioTimer;
use tokio::time::{Instant, timeout_at};
use waljet_fault::Fault;
use waljet_tls::{Names, Session, Verify};

use super::answer::{Answer, reason};
use super::connector::{Connector, Resolver};
use super::syntax::check_proxy;
use crate::error::SETTINGS;
use crate::options::{Access, HeaderSource};
use crate::rules::Reason;

/// Node and Apache close an idle connection after 5 s. A request at that moment would fail.
const IDLE: Duration = Duration::from_secs(4);
/// The most bytes of an answer's headers.
const LONGEST_HEAD: usize = 64 << 10;
/// After this much of an answer's body, or after this time, the connection is closed. The status has already decided.
const LONGEST_BODY: usize = 16 << 10;
const BODY_TIMEOUT: Duration = Duration::from_millis(250);
/// Beyond this many connections, they are not kept for later: one event for thousands of hosts must not use all memory.
const KEPT_CONNECTIONS: usize = 1024;

const NAMES: Names = Names { code: SETTINGS, authorities: "ca", identity: ("cert", "key"), any_name: None };

/// A pool of connections. Targets share one only if the same addresses are allowed for them.
#[derive(Debug)]
pub(crate) struct Client {
    pool: legacy::Client<Connector, Full<Bytes>>,
    tasks: Tasks,
    pub(crate) access: Access,
    /// The further headers of each request.
    pub(crate) headers: HeaderMap,
}

/// The settings of TLS for each set of files. Thousands of targets may name the same large file of authorities.
#[derive(Debug, Default)]
pub(crate) struct TlsSettings<'a>(HashMap<TlsFiles<'a>, rustls::ClientConfig>);

/// The authorities, and the client's certificate and key.
type TlsFiles<'a> = (Option<&'a Path>, Option<(&'a Path, &'a Path)>);

/// Runs the tasks of a pool and counts them. Each connection has one.
#[derive(Clone, Debug, Default)]
struct Tasks(Arc<()>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        let counted = self.clone();
        tokio::spawn(async move {
            task.await;
            drop(counted);
        });
    }
}

impl Client {
    /// Reads the files that the settings name.
    pub(crate) fn new(access: &Access, resolver: Resolver) -> Result<Self, Fault> {
        Self::sharing(access, resolver, &mut TlsSettings::default())
    }

    /// The same, without reading certificates again that another client has read.
    pub(crate) fn sharing<'a>(
        access: &'a Access,
        resolver: Resolver,
        known: &mut TlsSettings<'a>,
    ) -> Result<Self, Fault> {
        let identity = access.identity.as_ref().map(|(certificate, key)| (certificate.as_path(), key.as_path()));
        let authorities = access.authorities.as_deref();
        let tls = match known.0.entry((authorities, identity)) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => {
                let session = Session { verify: Verify::Name, authorities, identity, names: &NAMES };
                entry.insert(session.prepare()?.config).clone()
            }
        };
        let connector = match &access.proxy {
            Some(proxy) => Connector::through(
                check_proxy(proxy).map_err(|expected| Fault::new(SETTINGS, format!("proxy: {expected}")))?,
                tls,
            ),
            None => Connector::direct(resolver, &access.allow_networks, tls),
        };
        let tasks = Tasks::default();
        let pool = legacy::Client::builder(tasks.clone())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE)
            .http1_max_buf_size(LONGEST_HEAD)
            .http1_title_case_headers(access.title_case_headers)
            .build(connector);
        let headers = access
            .headers
            .iter()
            .map(|(name, source)| Ok((name.clone(), value(name, source)?)))
            .collect::<Result<_, Fault>>()?;
        Ok(Self { pool, tasks, access: access.clone(), headers })
    }

    /// Sends a request. The pool repeats it only if nothing of it was written.
    pub(crate) async fn send(&self, mut request: Request<Full<Bytes>>) -> Answer {
        let deadline = Instant::now() + self.access.timeout;
        for (name, value) in &self.headers {
            request.headers_mut().insert(name, value.clone());
        }
        if Arc::strong_count(&self.tasks.0) > KEPT_CONNECTIONS {
            request.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let (head, body) = match timeout_at(deadline, self.pool.request(request)).await {
            Ok(Ok(response)) => response.into_parts(),
            Ok(Err(error)) => return reason(&error).into(),
            Err(_) => return Reason::Timeout.into(),
        };
        let mut beginning = Vec::new();
        if !body.is_end_stream() {
            // A slow body changes nothing.
            let _ = timeout_at(deadline.min(Instant::now() + BODY_TIMEOUT), read(body, &mut beginning)).await;
        }
        Answer::new(&head, beginning, SystemTime::now())
    }
}

async fn read(mut body: Incoming, beginning: &mut Vec<u8>) {
    while beginning.len() < LONGEST_BODY
        && let Some(Ok(frame)) = body.frame().await
    {
        let data = frame.into_data().unwrap_or_default();
        beginning.extend_from_slice(&data[..data.len().min(LONGEST_BODY - beginning.len())]);
    }
}

fn value(name: &HeaderName, source: &HeaderSource) -> Result<HeaderValue, Fault> {
    let mut value = match source {
        HeaderSource::Value(value) => value.clone(),
        HeaderSource::File(file) => {
            let fault = |what| {
                Fault::new(SETTINGS, format!("header {name}: file {file:?} {what}"))
                    .hint("save the value there as one line of text")
            };
            let text = waljet_tls::read_text(file).map_err(|error| fault("cannot be read").cause(error))?;
            let value = HeaderValue::from_str(text.trim()).ok().filter(|value| !value.is_empty());
            value.ok_or_else(|| fault("is empty or has several lines"))?
        }
    };
    value.set_sensitive(true);
    Ok(value)
}
