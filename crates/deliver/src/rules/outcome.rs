//! What becomes of a request.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Sequence;

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The target has answered with a status from 200 to 299.
    Delivered,
    /// It has not.
    Failed(Failure),
    /// Nothing was sent, because the event cannot be read right now. Or it has failed at a URL that the target does not
    /// have any more.
    NotSent,
    /// Nothing was sent, because the target has another tenant or other types now.
    Unwanted,
    /// Nothing was sent, because the stream does not have the event any more.
    Expired,
}

/// A try that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) reason: Reason,
    pub(crate) status: Option<u16>,
    pub(crate) retry_after: Option<Duration>,
}

impl Failure {
    /// Returns whether the target wants no more requests.
    pub(super) fn is_gone(&self) -> bool {
        self.status == Some(410)
    }

    /// Returns whether the target wants fewer requests.
    pub(super) fn is_throttled(&self) -> bool {
        self.status == Some(429)
    }

    /// Returns whether the endpoint says that it has the event already, if the request was a repeat.
    pub(super) fn is_conflict(&self) -> bool {
        self.status == Some(409)
    }

    /// Returns whether a lower rate may help.
    pub(super) fn may_be_overload(&self) -> bool {
        matches!(self.status, Some(429 | 503))
    }

    /// Returns whether the endpoint is up, and does not take this event.
    pub(super) fn is_refusal(&self) -> bool {
        /// These are about the credentials, the URL or the moment, and would be the same for any event.
        const ABOUT_TARGET: [u16; 8] = [401, 403, 404, 405, 408, 410, 425, 429];
        self.status.is_some_and(|status| (400..500).contains(&status) && !ABOUT_TARGET.contains(&status))
    }
}

impl From<Reason> for Failure {
    fn from(reason: Reason) -> Self {
        Self { reason, status: None, retry_after: None }
    }
}

/// Why a try has failed. The names are stored, and scripts rely on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "`meaning` explains each one")]
pub enum Reason {
    Status,
    Redirect,
    Timeout,
    ConnectTimeout,
    Dns,
    ConnectionRefused,
    ConnectionClosed,
    Unreachable,
    InvalidResponse,
    TlsCertificate,
    TlsNoCommonCipher,
    Tls,
    Proxy,
    AddressNotAllowed,
    UrlNotAllowed,
    Credentials,
    Crashes,
}

impl Reason {
    /// Says what has happened, and what helps.
    #[must_use]
    pub fn explain(self, status: Option<u16>) -> String {
        format!("{self}{}: {}", status.map(|status| format!(" {status}")).unwrap_or_default(), self.meaning())
    }

    pub(crate) fn meaning(self) -> &'static str {
        match self {
            Self::Status => "expected a status from 200 to 299",
            Self::Redirect => "redirects are not followed; change the target's URL to the new location",
            Self::Timeout => "the endpoint is slower than its timeout; let it answer before it processes the event",
            Self::ConnectTimeout => "the host did not accept the connection in time; check its firewall",
            Self::Dns => "the name of the host could not be resolved",
            Self::ConnectionRefused => "nothing listens at this port of the host",
            Self::ConnectionClosed => "the endpoint closed the connection before it had answered",
            Self::Unreachable => "no connection to the host could be opened",
            Self::InvalidResponse => "the answer is not HTTP, or its headers have no end",
            Self::TlsCertificate => "the host's certificate is refused; the attempt's response says why",
            Self::TlsNoCommonCipher => {
                "expected TLS 1.2 or 1.3 with a current cipher; put a proxy that terminates TLS in front of the \
                 endpoint"
            }
            Self::Tls => "the TLS handshake failed; the port may not use TLS, or may need a client certificate",
            Self::Proxy => "the proxy did not open a tunnel to the host",
            Self::AddressNotAllowed => "expected a public address; allow_networks in the configuration allows others",
            Self::UrlNotAllowed => {
                "expected an https URL without user and password, on port 443, 80 or above 1023; allow_http in the \
                 configuration allows http"
            }
            Self::Credentials => {
                "the URL has another origin than when its headers were set, or the master key has changed; \
                 set the target's credentials again"
            }
            Self::Crashes => "the event was the only one in flight at three crashes of the deliverer in a row",
        }
    }

    /// Returns whether such a try keeps its permit for a long time.
    pub(super) fn is_slow(self) -> bool {
        matches!(self, Self::Timeout | Self::ConnectTimeout)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Why the deliverer has paused a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PauseCause {
    /// It has answered with 410.
    Gone,
    /// It has failed for too long.
    Outage,
}

/// Something about a target that people should know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    Unhealthy(Failure),
    Healthy,
    Paused(PauseCause),
    DeadLetter(Sequence, Failure),
    /// This many of its events have left the stream.
    Expired(u64),
    /// Messages have left the stream before it was known whether they are for this target.
    MaybeExpired,
    /// It was removed with this many events.
    Removed(u64),
}
