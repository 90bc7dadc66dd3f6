//! The OTLP/HTTP client that sends spans to a collector and interprets its responses.
//!
//! See the OTLP specification 1.x, "OTLP/HTTP Response": retryable statuses, partial success and `Retry-After`.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message;
use waljet_fault::Fault;
use waljet_tls::{SettingNames, TlsSettings, Verify};

use super::headers;
use crate::TracingOptions;
use crate::error::TRACE_EXPORT;

/// A real response has a few bytes. A longer one does not come from a collector.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// How many characters of a collector's error message are shown.
const MAX_ERROR_CHARS: usize = 200;

/// The configuration keys of the collector's TLS settings, for error messages. There is no client certificate.
static NAMES: SettingNames = SettingNames {
    code: TRACE_EXPORT,
    authorities: "tracing.ca",
    identity: ("tracing.ca", "tracing.ca"),
    any_name: None,
};

/// Whatever goes wrong in a request.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Where spans are sent to.
#[derive(Debug)]
pub(super) struct Collector {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    endpoint: Uri,
    /// The headers read at startup. They are the fallback while `headers_file` cannot be read.
    headers: HeaderMap,
    headers_file: Option<PathBuf>,
    timeout: Duration,
}

/// Why spans were not accepted.
#[derive(Debug)]
pub(super) struct ExportError {
    /// The error to report.
    pub(super) fault: Box<Fault>,
    /// The shortest pause before a retry; `None` if a retry cannot help.
    pub(super) retry_after: Option<Duration>,
    /// How many were rejected; `None` for all.
    pub(super) rejected: Option<u64>,
}

impl Collector {
    /// Prepares the client; connects to nothing.
    ///
    /// # Errors
    ///
    /// The certificates cannot be read.
    pub(super) fn new(options: &TracingOptions) -> Result<Self, Fault> {
        // Where nothing is encrypted, no file is read.
        let authorities = options.ca_file.as_deref().filter(|_| options.endpoint.scheme_str() == Some("https"));
        let session = TlsSettings { verify: Verify::Name, authorities, identity: None, names: &NAMES };
        let config = session.prepare_reloading(&[])?.config;
        let connector = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http().enable_http1().build();
        Ok(Self {
            client: Client::builder(TokioExecutor::new()).build(connector),
            endpoint: options.endpoint.clone(),
            headers: options.headers.clone(),
            headers_file: options.headers_file.clone(),
            timeout: options.timeout,
        })
    }

    /// Sends an encoded request.
    ///
    /// # Errors
    ///
    /// Not all spans were accepted.
    pub(super) async fn send(&self, body: Bytes) -> Result<(), ExportError> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.endpoint.clone();
        *request.headers_mut() = self.current_headers();
        let response = tokio::time::timeout(self.timeout, async {
            let (head, body) = self.client.request(request).await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
            Ok::<_, BoxError>((head.status, head.headers, body))
        });
        match response.await.unwrap_or_else(|late| Err(late.into())) {
            Ok((status, _, body)) if status.is_success() => self.check_partial_success(&body),
            Ok((status, headers, _)) => Err(self.status_error(status, &headers)),
            Err(error) => {
                let fault = self.fault("gave no valid response").cause(error);
                let hint = "tracing.endpoint must accept OTLP over HTTP, usually at port 4318; 4317 is for gRPC";
                Err(ExportError { fault: fault.hint(hint).into(), retry_after: Some(Duration::ZERO), rejected: None })
            }
        }
    }

    fn current_headers(&self) -> HeaderMap {
        let mut all = self.headers_file.as_deref().and_then(headers::read).unwrap_or_else(|| self.headers.clone());
        all.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        all.insert(header::USER_AGENT, HeaderValue::from_static(concat!("waljet/", env!("CARGO_PKG_VERSION"))));
        all
    }

    /// Checks that all spans were accepted. A body that cannot be decoded counts as success.
    fn check_partial_success(&self, body: &[u8]) -> Result<(), ExportError> {
        let partial = ExportTraceServiceResponse::decode(body).ok().and_then(|response| response.partial_success);
        let Some(partial) = partial.filter(|partial| partial.rejected_spans > 0) else { return Ok(()) };
        let words: String = partial.error_message.chars().take(MAX_ERROR_CHARS).collect();
        let fault = self.fault(&format!("rejected {} spans", partial.rejected_spans)).cause(words);
        Err(ExportError {
            fault: fault.into(),
            retry_after: None,
            rejected: u64::try_from(partial.rejected_spans).ok(),
        })
    }

    /// Converts an HTTP error status into a fault. The body is omitted, because it may quote what was sent.
    fn status_error(&self, status: StatusCode, headers: &HeaderMap) -> ExportError {
        let seconds = || headers.get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok();
        let retry_after =
            matches!(status.as_u16(), 429 | 502 | 503 | 504).then(|| Duration::from_secs(seconds().unwrap_or(0)));
        let fault = self.fault(&format!("responded with status {status}"));
        let fault = match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                fault.hint("set the credentials that the collector expects in tracing.headers")
            }
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => {
                fault.hint("check the path of tracing.endpoint: it is usually /v1/traces")
            }
            _ => fault,
        };
        ExportError { fault: fault.into(), retry_after, rejected: None }
    }

    /// Names the collector by its host: path and query may hold a key.
    fn fault(&self, what: &str) -> Fault {
        let host = self.endpoint.authority().map_or("", |authority| authority.as_str());
        Fault::new(TRACE_EXPORT, format!("exporting traces failed: the collector at {host} {what}"))
    }
}
