//! Builds, signs and sends the requests to one target (a webhook endpoint), and describes each result as an `Attempt`.
//!
//! Requests follow the Standard Webhooks specification: the signature covers the event's id, a timestamp and the body.
//! For a day after the target's secret is rotated, a request carries a signature from the old secret too. This module
//! sends a single request; retries and ordering are decided in `rules`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Uri};
use serde_json::json;
use url::Url;
use waljet_stream::StoredHead;

use crate::attempt::Attempt;
use crate::credentials::Credentials;
use crate::error::CLOCK;
use crate::http::{Client, Header, HttpRequest, HttpResponse, check_url, replaced, without_blanks};
use crate::mask::masked;
use crate::message::{MemoryGauge, WebhookMessage};
use crate::rules::{FailureReason, RequestFailure, Time};
use crate::signing::{MasterKey, Signer};
use crate::store::TargetRow;

/// How long after a rotation requests are also signed with the previous secret.
const SECRET_OVERLAP_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// The clock skew above which a warning is logged. Receivers accept 5 minutes.
const CLOCK_SKEW_THRESHOLD: Duration = Duration::from_secs(60);

/// A target, with the URL, client, headers and signing keys for its requests.
pub struct Endpoint {
    pub(crate) row: TargetRow,
    /// The parsed URL, or why it is invalid.
    address: Result<Uri, &'static str>,
    client: Arc<Client>,
    /// The customer's headers; `None` while the target waits for new credentials.
    headers: Option<HeaderMap>,
    /// Kept only to redact them from responses.
    imported_secrets: Box<[String]>,
    signer: Signer,
    previous: Option<Box<PreviousSigner>>,
    has_warned_of_clock: AtomicBool,
}

/// The signer from before the last rotation of the secret.
struct PreviousSigner {
    signer: Signer,
    /// Until when requests are also signed with the previous secret.
    until: Time,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("name", &self.row.name).finish_non_exhaustive()
    }
}

/// The parameters that differ between the attempts for one event.
#[derive(Debug)]
pub(crate) struct AttemptParams {
    pub(crate) number: u32,
    /// Overrides the event's `traceparent` header.
    pub(crate) traceparent: Option<HeaderValue>,
    /// Whether this is a test request, which gets its own connection.
    pub(crate) is_test: bool,
}

impl Endpoint {
    pub(crate) fn new(row: TargetRow, key: &MasterKey, client: Arc<Client>) -> Self {
        let url = row.options.url.as_deref().ok_or("expected this target in [[targets]] of the configuration");
        let address = url.and_then(|url| check_url(url, &client.access));
        let credentials = Credentials::of(&row, key);
        let headers = credentials.as_ref().and_then(|credentials| credentials.headers_for(&row));
        let credentials = credentials.unwrap_or_default();
        let signer = |version| credentials.signer(&row, key, version);
        let previous = row.previous_version.zip(row.rotated_at).map(|(version, at)| {
            Box::new(PreviousSigner { signer: signer(version), until: at + SECRET_OVERLAP_PERIOD })
        });
        let signer = signer(row.secret_version);
        let imported_secrets = credentials.imported_secrets();
        Self { address, client, headers, imported_secrets, signer, previous, has_warned_of_clock: false.into(), row }
    }

    /// Sends an event of the type `waljet.test`.
    pub async fn test(&self) -> Attempt {
        let id = format!("test_{:032x}", fastrand::u128(..));
        let head = StoredHead { id, subject: "test.waljet.test".to_owned(), headers: Vec::new() };
        let event = head.with_payload(json!({ "target": self.row.name }).to_string());
        let message = WebhookMessage::new(&event, (0, SystemTime::now().into()), &MemoryGauge::default());
        self.send(&message, AttemptParams { number: 1, traceparent: None, is_test: true }).await.0
    }

    /// Sends one request. Returns the entry for the log of attempts, and the failure unless the event was accepted.
    pub(crate) async fn send(
        &self,
        message: &WebhookMessage,
        params: AttemptParams,
    ) -> (Attempt, Option<RequestFailure>) {
        let now = SystemTime::now();
        let started = Instant::now();
        let response = match (&self.address, &self.headers) {
            (Err(expected), _) => HttpResponse::explained(FailureReason::UrlNotAllowed, *expected),
            (Ok(_), None) => FailureReason::Credentials.into(),
            (Ok(uri), Some(custom_headers)) => {
                let request = self.signed_request(uri, custom_headers, message, params.traceparent.as_ref(), now);
                if params.is_test { self.client.send_alone(request).await } else { self.client.send(request).await }
            }
        };
        if let Some(difference) = response.clock_difference.filter(|difference| *difference >= CLOCK_SKEW_THRESHOLD)
            && !self.has_warned_of_clock.swap(true, Ordering::Relaxed)
        {
            let (name, seconds) = (&self.row.name, difference.as_secs());
            tracing::warn!(code = %CLOCK, name, seconds, "a target's clock differs from this machine's; the target may reject signatures");
        }
        let attempt = Attempt {
            at: now.into(),
            event_id: message.summary.event_id.clone(),
            event_type: message.summary.event_type.clone(),
            sequence: message.summary.sequence.try_into().ok().filter(|_| !params.is_test),
            attempt: params.number,
            status: response.status,
            reason: response.failure.map(|failure| failure.reason),
            latency_ms: started.elapsed().as_micros() as f64 / 1000.0,
            response: response.explanation.or_else(|| self.without_secrets(&response.body)),
        };
        (attempt, response.failure)
    }

    /// Builds and signs a request. Each attempt is signed again, because receivers reject an old timestamp.
    fn signed_request<'a>(
        &self,
        uri: &'a Uri,
        custom_headers: &HeaderMap,
        message: &'a WebhookMessage,
        traceparent: Option<&HeaderValue>,
        now: SystemTime,
    ) -> HttpRequest<'a> {
        let (body, content_type) = message.body(self.row.options.body);
        let (mut seconds, mut length) = (itoa::Buffer::new(), itoa::Buffer::new());
        let timestamp = seconds.format(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs());
        let previous = self.previous.as_deref().filter(|previous| Time::from(now) < previous.until);
        // 47 bytes fit one HMAC signature: `v1,` and 44 characters of Base64.
        let mut signature = String::with_capacity(47);
        for signer in [&self.signer].into_iter().chain(previous.map(|previous| &previous.signer)) {
            signer.sign([message.id.as_bytes(), timestamp.as_bytes(), body], &mut signature);
        }
        let standard_headers: [Header<'_>; 9] = [
            ("host", uri.authority().map_or("", Authority::as_str).as_bytes()),
            ("user-agent", concat!("waljet/", env!("CARGO_PKG_VERSION")).as_bytes()),
            // Some firewalls reject a request without `Accept`.
            ("accept", b"*/*"),
            ("content-type", content_type),
            ("content-length", length.format(body.len()).as_bytes()),
            ("webhook-id", message.id.as_bytes()),
            ("webhook-timestamp", timestamp.as_bytes()),
            ("webhook-signature", signature.as_bytes()),
            ("idempotency-key", message.id.as_bytes()),
        ];
        self.client.request(
            uri,
            replaced(standard_headers.into_iter().chain(message.headers(traceparent)), custom_headers),
            body,
        )
    }

    /// Returns the start of a response body, with the URL's path, custom header values and imported secrets masked.
    fn without_secrets(&self, body: &[u8]) -> Option<Box<str>> {
        let path = self.address.iter().filter_map(Uri::path_and_query).map(|path| path.as_str().as_bytes());
        let values = self.headers.iter().chain([&self.client.headers]).flat_map(HeaderMap::values);
        let secrets =
            path.chain(values.map(HeaderValue::as_bytes)).chain(self.imported_secrets.iter().map(String::as_bytes));
        (!body.is_empty()).then(|| masked(body, secrets))
    }
}

impl TargetRow {
    /// Returns the URL's host, which is the only part that is safe to display.
    #[must_use]
    pub fn host(&self) -> Option<String> {
        Url::parse(without_blanks(self.options.url.as_deref()?)).ok()?.host_str().map(str::to_owned)
    }
}
