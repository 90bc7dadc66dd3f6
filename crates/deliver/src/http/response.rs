//! Classifies an HTTP response or an I/O error as a success or a failure with a reason. Reasons are derived from error
//! types, never from error text.

use std::io::{self, ErrorKind};
use std::time::{Duration, SystemTime};

use rustls::AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};
use rustls::CertificateError;
use rustls::pki_types::UnixTime;
use url::Url;

use super::wire::Head;
use crate::rules::{FailureReason, RequestFailure};

/// The result of a request.
#[derive(Debug, Default)]
pub(crate) struct HttpResponse {
    pub(crate) status: Option<u16>,
    pub(crate) failure: Option<RequestFailure>,
    /// The beginning of the body.
    pub(crate) body: Vec<u8>,
    /// A description that is displayed instead of the body. It contains no secrets.
    pub(crate) explanation: Option<Box<str>>,
    /// How much the endpoint's clock differs from ours.
    pub(crate) clock_difference: Option<Duration>,
    /// Whether the connection closed before the first byte of a response.
    pub(crate) closed_without_response: bool,
}

impl From<FailureReason> for HttpResponse {
    fn from(reason: FailureReason) -> Self {
        Self { failure: Some(reason.into()), ..Self::default() }
    }
}

impl HttpResponse {
    pub(super) fn new(head: &Head, body: Vec<u8>, now: SystemTime) -> Self {
        let date = head.date.as_deref().and_then(|text| httpdate::parse_http_date(text).ok());
        let (status, is_redirect) = (Some(head.status), (300..400).contains(&head.status));
        // The body of a redirect often repeats the whole URL, which may be secret.
        let explanation = is_redirect.then(|| {
            let location = head.location.as_deref().and_then(|text| Url::parse(text).ok());
            format!("redirect to {}", location.as_ref().and_then(Url::host_str).unwrap_or("the same host")).into()
        });
        let failure = (!(200..300).contains(&head.status)).then(|| RequestFailure {
            reason: if is_redirect { FailureReason::Redirect } else { FailureReason::Status },
            status,
            // A date in `Retry-After` is relative to the endpoint's own clock.
            retry_after: head.retry_after.as_deref().and_then(|text| retry_after(text, date.unwrap_or(now))),
        });
        let clock_difference = date.map(|date| now.duration_since(date).unwrap_or_else(|ahead| ahead.duration()));
        Self { status, failure, body, explanation, clock_difference, closed_without_response: false }
    }

    /// Returns a failure without a response, with an explanation in addition to its reason.
    pub(crate) fn explained(reason: FailureReason, explanation: impl Into<Box<str>>) -> Self {
        Self { explanation: Some(explanation.into()), ..reason.into() }
    }

    /// Classifies an error that prevented a response. `otherwise` is the default reason for the step that failed.
    pub(super) fn of_error(error: &io::Error, otherwise: FailureReason) -> Self {
        let reason = match (error.get_ref().and_then(|inner| inner.downcast_ref()), error.kind()) {
            (Some(rustls::Error::InvalidCertificate(fault)), _) => {
                return Self::explained(FailureReason::TlsCertificate, certificate_fault(fault));
            }
            (Some(rustls::Error::PeerIncompatible(_)), _)
            | (Some(rustls::Error::AlertReceived(HandshakeFailure | InsufficientSecurity | ProtocolVersion)), _) => {
                FailureReason::TlsNoCommonCipher
            }
            (Some(_), _) => FailureReason::Tls,
            (None, ErrorKind::InvalidData) => FailureReason::InvalidResponse,
            (None, ErrorKind::ConnectionRefused) => FailureReason::ConnectionRefused,
            (None, ErrorKind::TimedOut) => FailureReason::ConnectTimeout,
            (None, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof) => {
                FailureReason::ConnectionClosed
            }
            (None, _) => otherwise,
        };
        reason.into()
    }
}

/// Parses `Retry-After`: seconds, possibly fractional, or a date. Returns `None` for a past date or an invalid value.
fn retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return Some(Duration::try_from_secs_f64(text.parse().ok()?).unwrap_or(Duration::MAX));
    }
    httpdate::parse_http_date(text).ok()?.duration_since(now).ok()
}

/// Says what the owner of the endpoint has to fix.
fn certificate_fault(fault: &CertificateError) -> String {
    let date = |time: &UnixTime| httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs()));
    match fault {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("the certificate, or one of its issuers, expired on {}; renew it", date(not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("the certificate is only valid from {} on", date(not_before))
        }
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!("the certificate is for other names; issue one with {} in subjectAltName", expected.to_str())
        }
        CertificateError::UnknownIssuer => "the certificate leads to no trusted authority: the server does not send \
            the intermediate certificates of its chain (use fullchain.pem), or the authority is a private one"
            .to_owned(),
        CertificateError::BadSignature => {
            "the certificate's signature is wrong; the key or the chain may belong to another certificate".to_owned()
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "the certificate is not for servers; issue one with extendedKeyUsage = serverAuth".to_owned()
        }
        // The verifier has no public type for this.
        CertificateError::Other(other) if other.0.to_string() == "CaUsedAsEndEntity" => {
            "the certificate is self-signed, or is that of an authority; get one from a public authority".to_owned()
        }
        other => format!("the certificate cannot be verified: {other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(text: &str) -> Option<u64> {
        retry_after(text, httpdate::parse_http_date("Fri, 25 Dec 2026 12:00:00 GMT").unwrap())
            .map(|pause| pause.as_secs())
    }

    #[test]
    fn retry_after_is_understood_as_seconds_and_as_all_forms_of_a_date() {
        let forms =
            ["300", "Fri, 25 Dec 2026 12:05:00 GMT", "Friday, 25-Dec-26 12:05:00 GMT", "Fri Dec 25 12:05:00 2026"];
        assert_eq!(forms.map(seconds), [Some(300); 4]);
    }

    #[test]
    fn nonsense_in_retry_after_is_ignored_and_huge_values_do_not_overflow() {
        assert_eq!(["-5", "1e999", "", "Thu, 01 Jan 1970 00:00:00 GMT"].map(seconds), [None; 4]);
        assert_eq!(seconds(&"9".repeat(40)), Some(u64::MAX));
        assert!(seconds("Fri, 31 Dec 9999 23:59:59 GMT") > Some(1 << 37));
    }

    #[test]
    fn retry_after_may_have_a_fraction() {
        let millis = |text| retry_after(text, SystemTime::UNIX_EPOCH).map(|pause| pause.as_millis());
        assert_eq!(["1.5", "0.25", "2.", "1.2.3", "."].map(millis), [Some(1500), Some(250), Some(2000), None, None]);
    }
}
