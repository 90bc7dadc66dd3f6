//! The results of a request, the reasons for failures, and the notices that are logged about targets (endpoints).

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Sequence;

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    /// The target has responded with a status from 200 to 299.
    Delivered,
    /// The target has responded with another status, or not at all.
    Failed(RequestFailure),
    /// The request does not count: either nothing was sent because the event cannot be read right now, or it failed at
    /// a URL that the target no longer has.
    NotSent,
    /// Nothing was sent, because the target has another tenant or other types now.
    Unwanted,
    /// Nothing was sent, because the stream does not have the event any more.
    Expired,
}

/// A failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestFailure {
    pub(crate) reason: FailureReason,
    pub(crate) status: Option<u16>,
    pub(crate) retry_after: Option<Duration>,
}

impl RequestFailure {
    /// Returns whether the target wants no more requests.
    pub(super) fn is_gone(&self) -> bool {
        self.status == Some(410)
    }

    /// Returns whether the target wants fewer requests.
    pub(super) fn is_throttled(&self) -> bool {
        self.status == Some(429)
    }

    /// Returns whether the status is 409. For a resent event, it means that the endpoint has the event already.
    pub(super) fn is_conflict(&self) -> bool {
        self.status == Some(409)
    }

    /// Returns whether a lower rate may help.
    pub(super) fn may_be_overload(&self) -> bool {
        matches!(self.status, Some(429 | 503))
    }

    /// Returns whether this is a *refusal*: a 4xx status which shows that the endpoint is up and rejects this
    /// particular event.
    pub(super) fn is_refusal(&self) -> bool {
        /// Statuses about the credentials, the URL or the timing, which would be the same for any event.
        const ABOUT_TARGET: [u16; 8] = [401, 403, 404, 405, 408, 410, 425, 429];
        self.status.is_some_and(|status| (400..500).contains(&status) && !ABOUT_TARGET.contains(&status))
    }
}

impl From<FailureReason> for RequestFailure {
    fn from(reason: FailureReason) -> Self {
        Self { reason, status: None, retry_after: None }
    }
}

/// Why an attempt has failed. The names are stored, and scripts rely on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "`meaning` explains each one")]
pub enum FailureReason {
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

impl FailureReason {
    /// Says what has happened, and what helps.
    #[must_use]
    pub fn explain(self, status: Option<u16>) -> String {
        format!("{self}{}: {}", status.map(|status| format!(" {status}")).unwrap_or_default(), self.meaning())
    }

    pub(crate) fn meaning(self) -> &'static str {
        match self {
            Self::Status => "expected a status from 200 to 299",
            Self::Redirect => "redirects are not followed; change the target's URL to the new location",
            Self::Timeout => "the endpoint is slower than its timeout; make it respond before it processes the event",
            Self::ConnectTimeout => "the host did not accept the connection in time; check its firewall",
            Self::Dns => "the name of the host could not be resolved",
            Self::ConnectionRefused => "nothing listens at this port of the host",
            Self::ConnectionClosed => "the endpoint closed the connection before it responded",
            Self::Unreachable => "no connection to the host could be opened",
            Self::InvalidResponse => "the response is not valid HTTP, or its headers do not end",
            Self::TlsCertificate => "the host's certificate was rejected; the attempt's response says why",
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
                "the URL's origin has changed since the target's headers were set, or the master key has changed; \
                 set the target's credentials again"
            }
            Self::Crashes => "the event was the only one in flight at three crashes of the deliverer in a row",
        }
    }

    /// Returns whether an attempt that fails for this reason holds its permit for a long time.
    pub(super) fn is_slow(self) -> bool {
        matches!(self, Self::Timeout | Self::ConnectTimeout)
    }
}

impl fmt::Display for FailureReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Why the deliverer has paused a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PauseCause {
    /// The target has responded with status 410.
    Gone,
    /// The target has failed for longer than `deliver.max_outage`.
    Outage,
}

/// An event in a target's life that is logged for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    Unhealthy(RequestFailure),
    Healthy,
    Paused(PauseCause),
    DeadLetter(Sequence, RequestFailure),
    /// This many of the target's events were removed from the stream before they were delivered.
    Expired(u64),
    /// Messages were removed from the stream before it was known whether they were for this target.
    MaybeExpired,
    /// The target was removed, together with this many undelivered events.
    Removed(u64),
}
