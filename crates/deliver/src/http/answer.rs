//! What an answer or an error means. Reasons come from types, never from the text of an error.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::time::{Duration, SystemTime};

use http::header::{DATE, LOCATION, RETRY_AFTER};
use http::response::Parts;
use rustls::AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};
use url::Url;

use super::connector::NotConnected;
use crate::rules::{Failure, Reason};

/// The result of a request.
#[derive(Debug, Default)]
pub(crate) struct Answer {
    pub(crate) status: Option<u16>,
    pub(crate) failure: Option<Failure>,
    /// The beginning of the body, or the host that a redirect leads to.
    pub(crate) body: Vec<u8>,
    /// How much the endpoint's clock differs from ours.
    pub(crate) clock_difference: Option<Duration>,
}

impl From<Reason> for Answer {
    fn from(reason: Reason) -> Self {
        Self { failure: Some(reason.into()), ..Self::default() }
    }
}

impl Answer {
    pub(super) fn new(head: &Parts, mut body: Vec<u8>, now: SystemTime) -> Self {
        let header = |name| head.headers.get(name)?.to_str().ok();
        let date = header(DATE).and_then(|text| httpdate::parse_http_date(text).ok());
        let (status, is_redirect) = (Some(head.status.as_u16()), head.status.is_redirection());
        if is_redirect {
            // Its body often repeats the whole URL.
            let location = header(LOCATION).and_then(|text| Url::parse(text).ok());
            body =
                format!("redirect to {}", location.as_ref().and_then(Url::host_str).unwrap_or("the same host")).into();
        }
        let failure = (!head.status.is_success()).then(|| Failure {
            reason: if is_redirect { Reason::Redirect } else { Reason::Status },
            status,
            // A date is meant by the endpoint's own clock.
            retry_after: header(RETRY_AFTER).and_then(|text| retry_after(text, date.unwrap_or(now))),
        });
        let clock_difference = date.map(|date| now.duration_since(date).unwrap_or_else(|ahead| ahead.duration()));
        Self { status, failure, body, clock_difference }
    }
}

/// Reads seconds or a date. `None` for the past and for anything else.
fn retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(Duration::from_secs(text.parse().unwrap_or(u64::MAX)));
    }
    httpdate::parse_http_date(text).ok()?.duration_since(now).ok()
}

/// Returns why a request got no answer.
pub(super) fn reason(error: &hyper_util::client::legacy::Error) -> Reason {
    let mut next: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(cause) = next {
        if let Some(reason) = known(cause) {
            return reason;
        }
        // The source of an I/O error is not the error inside it, but the source of that one.
        next = match cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(inner) => Some(inner),
            None => cause.source(),
        };
    }
    if error.is_connect() { Reason::Unreachable } else { Reason::ConnectionClosed }
}

fn known(error: &(dyn Error + 'static)) -> Option<Reason> {
    if let Some(NotConnected(reason)) = error.downcast_ref() {
        return Some(*reason);
    }
    if let Some(error) = error.downcast_ref::<rustls::Error>() {
        return Some(match error {
            rustls::Error::InvalidCertificate(_) => Reason::TlsCertificate,
            rustls::Error::PeerIncompatible(_)
            | rustls::Error::AlertReceived(HandshakeFailure | InsufficientSecurity | ProtocolVersion) => {
                Reason::TlsNoCommonCipher
            }
            _ => Reason::Tls,
        });
    }
    if error.downcast_ref().is_some_and(hyper::Error::is_parse) {
        return Some(Reason::InvalidResponse);
    }
    match error.downcast_ref::<io::Error>()?.kind() {
        ErrorKind::ConnectionRefused => Some(Reason::ConnectionRefused),
        ErrorKind::TimedOut => Some(Reason::ConnectTimeout),
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof => Some(Reason::ConnectionClosed),
        _ => None,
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
    fn hd14_retry_after_is_understood_as_seconds_and_as_all_forms_of_a_date() {
        let forms =
            ["300", "Fri, 25 Dec 2026 12:05:00 GMT", "Friday, 25-Dec-26 12:05:00 GMT", "Fri Dec 25 12:05:00 2026"];
        assert_eq!(forms.map(seconds), [Some(300); 4]);
    }

    #[test]
    fn hd13_nonsense_in_retry_after_is_ignored_and_huge_values_do_not_overflow() {
        assert_eq!(["-5", "1e999", "", "Thu, 01 Jan 1970 00:00:00 GMT"].map(seconds), [None; 4]);
        assert_eq!(seconds(&"9".repeat(40)), Some(u64::MAX));
        assert!(seconds("Fri, 31 Dec 9999 23:59:59 GMT") > Some(1 << 37));
    }
}
