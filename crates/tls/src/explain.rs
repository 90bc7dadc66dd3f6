//! Explains why a TLS session failed because of certificates: what was expected, what was found, and how to fix it.

use std::error::Error;
use std::io;
use std::sync::atomic::Ordering;

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError};
use waljet_event::{Timestamp, headers};
use waljet_fault::{Action, Fault};

use crate::FailureExplainer;

/// An error message and its hint.
type MessageAndHint = (String, String);

impl FailureExplainer {
    /// Creates the fault of a failed session with `host`, if the reason is related to TLS. The caller adds the error as
    /// its cause.
    ///
    /// A server that rejects the client's certificate may report that only after the session has begun. So errors soon
    /// after the beginning must be checked here, too.
    #[must_use]
    pub fn explain(&self, host: &str, error: &(dyn Error + 'static)) -> Option<Fault> {
        let all = chain(error);
        // The rustls error is either in the chain itself, or wrapped in an `io::Error`.
        let tls = all.iter().find_map(|error| {
            let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
            error.downcast_ref().or_else(|| inner?.downcast_ref::<rustls::Error>())
        });
        let code = self.names.code;
        match tls {
            Some(error) => {
                let (message, hint) = self.reason(host, error);
                Some(Fault::new(code, message).hint(hint))
            }
            // The server asked for a client certificate and then closed the connection. It may only have stopped, so
            // this is retried.
            None if self.asked.load(Ordering::Relaxed) && all.iter().any(|error| is_closed_by_peer(*error)) => {
                let (message, hint) = self.refusal(host);
                Some(Fault::acting(code, Action::Retry, message).hint(hint))
            }
            None => None,
        }
    }

    fn reason(&self, host: &str, error: &rustls::Error) -> MessageAndHint {
        match error {
            rustls::Error::InvalidCertificate(error) => self.certificate(host, error),
            rustls::Error::AlertReceived(alert) => self.alert(host, *alert),
            rustls::Error::InvalidMessage(_) => (
                format!("{host} did not respond with TLS"),
                "check that the port supports TLS, and whether TLS must start before the first message".to_owned(),
            ),
            _ => (format!("could not negotiate TLS with {host}"), VERSIONS.to_owned()),
        }
    }

    /// Returns what is wrong with the server's certificate.
    fn certificate(&self, host: &str, error: &CertificateError) -> MessageAndHint {
        let setting = self.names.authorities;
        let renew = || format!("renew the server's certificate, or set the clock of this machine; it is {}", now());
        match error {
            CertificateError::ExpiredContext { not_after, .. } => {
                (format!("the certificate of {host} expired at {}", format_time(*not_after)), renew())
            }
            CertificateError::NotValidYetContext { not_before, .. } => {
                (format!("the certificate of {host} is only valid from {} on", format_time(*not_before)), renew())
            }
            CertificateError::NotValidForNameContext { expected, presented } => {
                let found: Vec<&str> = presented.iter().map(|name| inner(name)).collect();
                let found = if found.is_empty() { "none in subjectAltName".to_owned() } else { found.join(", ") };
                let expected = expected.to_str();
                let other = self.names.any_name.map_or_else(String::new, |other| format!(", or set {other}"));
                (
                    format!("the certificate of {host} is for another name: expected {expected}, found {found}"),
                    format!(
                        "connect with a name in the certificate, or issue one with subjectAltName = {expected}{other}"
                    ),
                )
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                let trusted = self.authorities.as_deref().unwrap_or("the authorities that this machine trusts");
                (
                    format!(
                        "the certificate of {host} is not signed by a trusted authority: expected one of {trusted}"
                    ),
                    format!("set {setting} to a file with the certificate of the authority that signed it"),
                )
            }
            CertificateError::Other(other) if other.0.to_string() == "UnsupportedCertVersion" => (
                format!(
                    "a certificate of {host} has X.509 version 1, which contains neither host names nor \
                         authorities: expected version 3"
                ),
                "issue it again with extensions: openssl x509 -req … -extfile FILE, with subjectAltName = DNS:HOST in \
                 it"
                .to_owned(),
            ),
            _ => (
                format!("the certificate of {host} could not be verified"),
                format!(
                    "print the server's certificate with openssl s_client -showcerts, and compare it with {setting}"
                ),
            ),
        }
    }

    /// Returns why the server rejected the session.
    fn alert(&self, host: &str, alert: AlertDescription) -> MessageAndHint {
        let is_about_certificate = match alert {
            AlertDescription::CertificateRequired
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::UnknownCA
            | AlertDescription::AccessDenied => true,
            // Older versions of TLS have no separate alert for a missing certificate.
            AlertDescription::HandshakeFailure => self.asked.load(Ordering::Relaxed) && self.certificate.is_none(),
            _ => false,
        };
        if is_about_certificate {
            return self.refusal(host);
        }
        (format!("{host} rejected the TLS versions and algorithms of this client"), VERSIONS.to_owned())
    }

    /// Returns the likely cause of a failure after the server requested a client certificate. The server's own alert
    /// may have been lost with the connection.
    fn refusal(&self, host: &str) -> MessageAndHint {
        let (certificate, key) = self.names.identity;
        match &self.certificate {
            Some(path) => (
                format!("{host} closed the connection after it received the client certificate {path}"),
                format!(
                    "set {certificate} and {key} to a certificate that the server accepts, and its key: it must be \
                     valid, not revoked, and signed by an authority that the server trusts"
                ),
            ),
            None => (
                format!("{host} asked for a client certificate, but none is configured, and closed the connection"),
                format!("set {certificate} and {key}"),
            ),
        }
    }
}

/// The hint if nothing more is known.
const VERSIONS: &str = "waljet supports TLS 1.2 and 1.3; the server's log shows the reason";

/// Returns an error and its causes, outermost first.
fn chain<'a>(error: &'a (dyn Error + 'static)) -> Vec<&'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source()).collect()
}

/// Returns whether an error says that the other side closed the connection.
fn is_closed_by_peer(error: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};

    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(kind, Some(BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof))
}

/// Returns the name in `DnsName("db.example")` and `IpAddress(10.0.0.1)`.
fn inner(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, inner)| inner).trim_end_matches(')').trim_matches('"')
}

/// Formats a time of a certificate.
fn format_time(time: UnixTime) -> String {
    let micros = i64::try_from(time.as_secs()).unwrap_or(i64::MAX).saturating_mul(1_000_000);
    let text = headers::commit_time(Timestamp::from_unix_micros(micros)).unwrap_or_default();
    text.split('.').next().map(|text| format!("{text}Z")).unwrap_or_default()
}

fn now() -> String {
    format_time(UnixTime::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_times_are_written_in_readable_form() {
        assert_eq!(inner("DnsName(\"db.example\")"), "db.example");
        assert_eq!(inner("IpAddress(10.0.0.1)"), "10.0.0.1");
        assert_eq!(
            format_time(UnixTime::since_unix_epoch(std::time::Duration::from_secs(951_782_400))),
            "2000-02-29T00:00:00Z"
        );
    }
}
