//! Caches the state of the webhook targets (endpoints) and of the deliverer (which sends to them), read from
//! PostgreSQL.
//!
//! One sample serves two reports: `WebhooksStatus` in a relay's status, and `Webhooks` on the overview page.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::time::timeout;
use waljet_config::Config;
use waljet_deliver::error::TABLES;
use waljet_deliver::{DeliveryTotals, Overview, TargetRow, TargetStatus, TargetStore};
use waljet_dispatch::Problem;
use waljet_event::{SubjectSpace, Timestamp};
use waljet_fault::{Fault, Hint};
use waljet_stream::reader::Stream;

use super::TargetReport;
use crate::cache::{Cache, RefreshSchedule, SampleReader};
use crate::problem::explain_read_failure;

/// The maximum number of targets in the status, and in the overview. `waljet targets` lists all.
const IN_STATUS: usize = 200;
pub(crate) const IN_OVERVIEW: usize = 50;
/// The refresh interval for a relay's status, while nobody requests it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum age of a sample that a relay's status still shows.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(60);
/// How long NATS may take to say when a message was stored.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a search may take.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The member `webhooks` of a status.
#[derive(Clone, Debug, Serialize)]
pub struct WebhooksStatus {
    #[serde(flatten)]
    overview: Option<Overview>,
    targets: Vec<TargetStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fault: Option<Problem>,
}

/// The member `webhooks` of the overview: the deliverer, and the targets that need attention most.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Webhooks {
    /// The process of the active deliverer.
    pub(crate) owner: Option<String>,
    pub(crate) target_count: u64,
    pub(crate) targets: Vec<TargetReport>,
    #[serde(skip)]
    pub(crate) totals: DeliveryTotals,
    /// The sequence up to which the deliverer has read the stream.
    #[serde(skip)]
    pub(crate) head: Option<u64>,
    /// Targets with an invalid type pattern. They look healthy, so `targets` may omit them. The list has one entry more
    /// than `IN_OVERVIEW` if it is truncated.
    #[serde(skip)]
    pub(crate) with_suspect_patterns: Vec<TargetRow>,
    /// The names and counts of the targets that have lost the most events. `None` unless there is an unaccepted loss.
    #[serde(skip)]
    pub(crate) loss: Option<Vec<(String, u64)>>,
    /// The targets with more waiting events than the database may copy, each with the number of its uncopied events.
    /// The cleanup does not wait for these targets, so those events can expire.
    #[serde(skip)]
    pub(crate) overflowing: Vec<(String, u64)>,
    /// How many targets wait because no event type is public.
    #[serde(skip)]
    pub(crate) awaiting_public_types: u64,
    /// The ids and names of the targets that have missed events for lack of a tenant.
    #[serde(skip)]
    pub(crate) lacking_tenant: Vec<(i64, String)>,
}

/// Caches the latest state of the targets.
pub(crate) struct TargetStatusTracker {
    cache: Cache<TargetSample>,
    is_in_status: bool,
}

/// One sample of the targets.
#[derive(Clone)]
struct TargetSample {
    status: WebhooksStatus,
    /// `Ok(None)` if nobody uses webhooks. This needs further queries, and has its own error so that their failure
    /// leaves `status` intact.
    webhooks: Result<Option<Webhooks>, Hint>,
    /// The reader that took the sample. A search reuses its connection.
    reader: TargetReader,
}

#[derive(Clone)]
struct TargetReader {
    config: Arc<Config>,
    store: TargetStore,
    /// Whether the status includes the sample. Only the status needs the list of the least healthy targets.
    is_in_status: bool,
}

impl TargetStatusTracker {
    /// Reads only for the overview.
    pub(crate) fn on_demand(config: &Arc<Config>) -> Self {
        Self { cache: start(config, RefreshSchedule::OnDemand), is_in_status: false }
    }

    /// Creates a tracker that also keeps a sample ready for the status, if webhooks are configured.
    pub(crate) fn of_relay(config: &Arc<Config>) -> Self {
        if !config.deliver.is_used() {
            return Self::on_demand(config);
        }
        Self { cache: start(config, RefreshSchedule::Every(REFRESH_INTERVAL)), is_in_status: true }
    }

    /// Returns the cached status without I/O, unless it is too old. Triggers a refresh for the next caller.
    pub(crate) fn status(&self) -> Option<WebhooksStatus> {
        if !self.is_in_status {
            return None;
        }
        self.cache.refresh();
        let last = self.cache.last().filter(|last| last.age() < MAX_SAMPLE_AGE)?;
        Some(last.result.as_ref().map_or_else(WebhooksStatus::unread, |sample| sample.status.clone()))
    }

    /// Returns the current state, or why it is unavailable. `None` if webhooks are not in use.
    pub(crate) async fn read(&self) -> Result<Option<Webhooks>, Hint> {
        self.cache.read().await?.webhooks
    }

    /// Lists the targets that match a text. It finds none after a fault, which [`read`](Self::read) reports.
    pub(crate) async fn search(&self, text: &str) -> Vec<TargetReport> {
        let last = self.cache.last();
        let Some(Ok(sample)) = last.as_ref().map(|last| &last.result) else { return Vec::new() };
        timeout(SEARCH_TIMEOUT, sample.reader.list(text)).await.ok().and_then(Result::ok).unwrap_or_default()
    }
}

fn start(config: &Arc<Config>, schedule: RefreshSchedule) -> Cache<TargetSample> {
    let config = Arc::clone(config);
    Cache::start(schedule, move || TargetReader {
        config: Arc::clone(&config),
        store: TargetStore::new(&config.relay.source.connect),
        is_in_status: matches!(schedule, RefreshSchedule::Every(_)),
    })
}

impl Webhooks {
    /// Returns when the stream stored the deliverer's first unread event. Such events are in no target's backlog yet.
    pub(crate) async fn unread_since(&self, stream: &Stream, subjects: &SubjectSpace) -> Option<Timestamp> {
        let head =
            self.head.filter(|head| *head < stream.bounds.last && self.owner.is_some() && self.target_count > 0)?;
        // The next read of the stream reports any NATS error.
        let (_, stored_at) = timeout(LOOKUP_TIMEOUT, stream.next(subjects, head + 1)).await.ok()?.ok()??;
        Some(stored_at)
    }
}

impl WebhooksStatus {
    /// Reads the targets.
    pub async fn read(store: &TargetStore) -> Result<Self, Fault> {
        Ok(Self { overview: Some(store.overview().await?), targets: store.worst(IN_STATUS).await?, fault: None })
    }

    /// Says why the targets could not be read.
    pub fn unread(fault: &Fault) -> Self {
        Self { overview: None, targets: Vec::new(), fault: Some(Problem::from(fault)) }
    }
}

impl SampleReader for TargetReader {
    type Value = TargetSample;

    async fn read(&mut self) -> Result<TargetSample, Fault> {
        let status = match self.status().await {
            // The webhook tables do not exist. The status shows that as a fault, and the overview as "no webhooks".
            Err(fault) if fault.code == TABLES => WebhooksStatus::unread(&fault),
            status => status?,
        };
        let webhooks = self.webhooks(status.overview.clone()).await.map_err(|fault| explain_read_failure(&fault));
        Ok(TargetSample { status, webhooks, reader: self.clone() })
    }
}

impl TargetReader {
    async fn status(&self) -> Result<WebhooksStatus, Fault> {
        if self.is_in_status {
            return WebhooksStatus::read(&self.store).await;
        }
        let overview = if self.store.is_installed().await? { Some(self.store.overview().await?) } else { None };
        Ok(WebhooksStatus { overview, targets: Vec::new(), fault: None })
    }

    async fn webhooks(&self, overview: Option<Overview>) -> Result<Option<Webhooks>, Fault> {
        let in_use = overview.filter(|overview| overview.owner.is_some() || overview.target_count > 0);
        let Some(Overview { owner, target_count, head, .. }) = in_use else { return Ok(None) };
        let (targets, totals) = (self.list("").await?, self.store.totals().await?);
        let with_suspect_patterns = self.store.with_suspect_patterns(IN_OVERVIEW + 1).await?;
        let loss = self.store.open_loss().await?;
        // Skip the query unless a listed target was paused automatically, or there may be unlisted targets.
        let may_overflow = targets.len() == IN_OVERVIEW || targets.iter().any(|of| of.status.pause_cause.is_some());
        let overflowing = if may_overflow { self.store.overflowing(IN_OVERVIEW).await? } else { Vec::new() };
        Ok(Some(Webhooks {
            owner,
            target_count,
            targets,
            totals,
            head,
            with_suspect_patterns,
            loss,
            overflowing,
            awaiting_public_types: self.store.awaiting_public_types().await?,
            lacking_tenant: self.store.lacking_tenant(IN_OVERVIEW).await?,
        }))
    }

    async fn list(&self, search: &str) -> Result<Vec<TargetReport>, Fault> {
        let (found, options) = (self.store.search(search, IN_OVERVIEW).await?, &self.config.deliver.options);
        let report = |(row, status): (TargetRow, TargetStatus)| {
            let pause_note = row.pause_note.clone();
            TargetReport { pause_note, ..TargetReport::new(row.with(options), status) }
        };
        Ok(found.into_iter().map(report).collect())
    }
}
