//! The settings of the deliverer (the webhook sender), and of each target (a webhook endpoint).

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::{HeaderName, HeaderValue};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
pub use waljet_event::Rate;

use crate::rules::{DeliveryLimits, Ordering};
use crate::signing::{KeySource, Signature};

/// `[deliver]` and `[[targets]]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DelivererOptions {
    /// The key from which all secrets are derived.
    pub master_key: Option<KeySource>,
    /// The network settings for the targets in the `waljet.target` table.
    pub access: NetworkAccess,
    /// The highest concurrency that a target in the table can have.
    pub max_concurrency: u32,
    /// The highest rate that a target in the table can have.
    pub max_rate: Option<Rate>,
    /// The runs of `waljet replay` whose copies are delivered.
    pub replays: Vec<String>,
    /// The limits that apply to all targets.
    pub limits: DeliveryLimits,
    /// How long a discarded dead letter is kept.
    pub keep_discarded: Duration,
    /// How long the database keeps the attempts; `None` if NATS keeps them.
    pub keep_attempts: Option<Duration>,
    /// How long the relay keeps events, if its cleanup waits for the targets.
    pub keep_events: Option<Duration>,
    /// Whether the log has a line for each success, too.
    pub log_successes: bool,
    /// The targets of the configuration.
    pub targets: Vec<ConfiguredTarget>,
}

impl DelivererOptions {
    /// Returns how long a paused target may hold back the relay's cleanup of old events, before the target's events are
    /// copied to the database. This is well before they would expire, because the cleanup can only advance to a recent
    /// checkpoint that all readers have passed.
    pub(crate) fn copy_after(&self) -> Option<Duration> {
        self.keep_events.map(|keep| (keep / 2).min(Duration::from_secs(3600)))
    }

    /// Returns the files that these settings name.
    #[must_use]
    pub fn files(&self) -> Vec<&Path> {
        let mut files: Vec<&PathBuf> = Vec::new();
        if let Some(KeySource::File(file)) = &self.master_key {
            files.push(file);
        }
        for access in self.targets.iter().map(|target| &target.access).chain([&self.access]) {
            files.extend(&access.authorities);
            files.extend(access.identity.iter().flat_map(|(certificate, key)| [certificate, key]));
            files.extend(access.headers.iter().filter_map(|(_, source)| match source {
                HeaderSource::File(file) => Some(file),
                HeaderSource::Value(_) => None,
            }));
        }
        files.into_iter().map(PathBuf::as_path).collect()
    }
}

/// One of `[[targets]]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfiguredTarget {
    /// The target's name.
    pub name: String,
    /// The settings that a target in the table has too.
    pub options: TargetOptions,
    /// What only the configuration can set.
    pub access: NetworkAccess,
}

/// Which events a target gets, and how.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetOptions {
    /// The URL to which events are sent. It is never printed, because for many services the path is the password.
    #[serde(skip_serializing)]
    pub url: Option<String>,
    /// The patterns for the event types.
    pub events: Vec<String>,
    /// Whether the target also gets types that are not in `waljet.public_event_type`.
    pub private_types: bool,
    /// The tenant of the events.
    pub tenant_id: Option<String>,
    /// Whether a target without a tenant gets the events of all tenants, and not only those without one.
    pub all_tenants: bool,
    /// The schema versions of the events; `None` for all versions.
    pub schema_versions: Option<Vec<i32>>,
    /// The statuses that make an event a dead letter at once.
    pub final_statuses: Option<Vec<u16>>,
    /// Which events are delivered in order.
    pub order: Ordering,
    /// The rate limit for requests.
    pub rate: Option<Rate>,
    /// The maximum number of requests in flight.
    pub concurrency: u32,
    /// What the body of a request is.
    pub body: BodyForm,
    /// How requests are signed.
    pub signature: Signature,
}

impl fmt::Debug for TargetOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TargetOptions").field("events", &self.events).finish_non_exhaustive()
    }
}

/// What the body of a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BodyForm {
    /// JSON with type, time and payload.
    Envelope,
    /// The payload alone.
    Raw,
}

/// Where requests may go, and how they get there.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct NetworkAccess {
    /// Addresses that are allowed besides the public ones.
    pub allow_networks: Vec<IpNet>,
    /// Whether requests may be unencrypted.
    pub allow_http: bool,
    /// Whether the ports of other protocols, below 1024, are allowed.
    pub allow_low_ports: bool,
    /// The deadline of a whole request.
    pub timeout: Duration,
    /// A file of certificate authorities to trust instead of the system's.
    pub authorities: Option<PathBuf>,
    /// The client's certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The URL of an HTTP proxy. It may contain a password.
    pub proxy: Option<String>,
    /// Whether the proxy alone decides which addresses are allowed.
    pub trusts_proxy: bool,
    /// Whether header names are sent as `Webhook-Id`.
    pub title_case_headers: bool,
    /// Custom headers for each request.
    pub headers: Vec<(HeaderName, HeaderSource)>,
}

impl fmt::Debug for NetworkAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("allow_networks", &self.allow_networks).finish_non_exhaustive()
    }
}

/// Where the value of a header comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeaderSource {
    /// The configuration.
    Value(HeaderValue),
    /// A file.
    File(PathBuf),
}
