//! The in-memory registry of targets (webhook endpoints), built from their rows and the configuration. It routes each
//! event to the targets that subscribe to it.
//!
//! A target is either defined by its row in `waljet.target`, or is `configured` in `[[targets]]` by the operator.
//! `PreparedSettings` turns a row into an `Endpoint`, which sends requests, and a `Policy`, by which the scheduler
//! paces them. `Registry` groups the endpoints into *audiences*: one for each tenant, and one for the targets
//! without a tenant.

mod audience;
mod filter;

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use serde_json::json;
use waljet_event::headers;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_stream::Event;

use self::audience::Audience;
use self::filter::Commit;
use crate::credentials::{CredentialStatus, Credentials, NewCredentials, SealedCredentials};
use crate::endpoint::Endpoint;
use crate::error::CREDENTIALS;
use crate::http::{Client, Resolver, TlsCache};
use crate::options::{DelivererOptions, Rate};
use crate::rules::{Policy, TargetId, Time};
use crate::signing::MasterKey;
use crate::store::TargetRow;

/// The size limit for the caches of which targets match which event types.
const MAX_TYPE_CACHE_BYTES: usize = 2 << 20;

/// The settings, with the content of the files that they name.
#[derive(Debug)]
pub struct PreparedSettings {
    /// The settings.
    pub options: DelivererOptions,
    key: MasterKey,
    /// The HTTP client that all targets from the `waljet.target` table share.
    table_client: Arc<Client>,
    /// The HTTP client of each target from `[[targets]]` (a `configured` target), by name.
    configured_clients: HashMap<String, Arc<Client>>,
}

impl PreparedSettings {
    /// Reads the files.
    pub fn new(options: DelivererOptions) -> Result<Self, Fault> {
        let key = MasterKey::of(options.master_key.as_ref())?;
        let (mut configured_clients, mut tls) = (HashMap::new(), TlsCache::default());
        for target in &options.targets {
            let named =
                |fault: Fault| Fault { message: format!("target {:?}: {}", target.name, fault.message), ..fault };
            let client = Client::sharing(&target.access, Resolver::SYSTEM, &mut tls).map_err(named)?;
            configured_clients.insert(target.name.clone(), Arc::new(client));
        }
        Ok(Self {
            key,
            table_client: Arc::new(Client::new(&options.access, Resolver::SYSTEM)?),
            configured_clients,
            options,
        })
    }

    /// Prepares the requests to a target. A configured target's client has extra headers and may reach private
    /// networks, so a customer's row never gets that client, even if the names are equal.
    #[must_use]
    pub fn endpoint(&self, row: TargetRow) -> Endpoint {
        let client = self.configured_clients.get(&row.name).filter(|_| row.configured).unwrap_or(&self.table_client);
        Endpoint::new(row.with(&self.options), &self.key, client.clone())
    }

    /// Returns what the receiver needs to verify requests: the secret, or the public key.
    ///
    /// # Errors
    ///
    /// The target's credentials cannot be decrypted.
    pub fn secret(&self, row: TargetRow) -> Result<String, Fault> {
        let row = row.with(&self.options);
        let credentials = Credentials::of(&row, &self.key).ok_or_else(|| {
            let what = format!(
                "could not read the webhook signing secret: the credentials of target {:?} were encrypted for \
                 another master key or target",
                row.name
            );
            let name = waljet_fault::shell_operand(&row.name);
            Fault::new(CREDENTIALS, what)
                .hint(hint!("set them again: {}", command(format!("targets credentials {name}"))))
        })?;
        Ok(credentials.for_receiver(&row, &self.key))
    }

    /// Returns what may be shown of a target's credentials.
    #[must_use]
    pub fn credentials(&self, row: &TargetRow) -> CredentialStatus {
        let unreadable = CredentialStatus { outdated: true, ..CredentialStatus::default() };
        Credentials::of(row, &self.key).map_or(unreadable, |credentials| credentials.status(row))
    }

    /// Applies a change to a target's credentials.
    pub(crate) fn seal(&self, row: &TargetRow, new: &NewCredentials) -> Result<SealedCredentials, Fault> {
        Credentials::to_change(row, &self.key, new)?.changed(row, &self.key, new)
    }

    pub(crate) fn can_decrypt(&self, row: &TargetRow) -> bool {
        Credentials::of(row, &self.key).is_some()
    }

    pub(crate) fn key_fingerprint(&self) -> String {
        self.key.fingerprint()
    }

    /// Derives a target's scheduling settings. The caps on concurrency and rate apply only to targets from the table.
    fn policy(&self, row: &TargetRow) -> Policy {
        let TargetRow { name, options, configured, paused, public_types, .. } = row;
        let (max_concurrency, max_rate) =
            if *configured { (u32::MAX, None) } else { (self.options.max_concurrency, self.options.max_rate) };
        let client = self.configured_clients.get(name).filter(|_| *configured).unwrap_or(&self.table_client);
        // Hash the conditions that select the target's events. If the hash changes, the waiting events are selected
        // again. Conditions that do not apply are left out, so that hashes stored before they existed still match.
        let mut conditions = vec![json!(options.events), json!(options.tenant_id), json!(self.options.replays)];
        conditions.extend(options.schema_versions.iter().map(|versions| json!(versions)));
        conditions.extend(public_types.as_deref().map(|patterns| json!({ "public": patterns })));
        conditions.extend((options.tenant_id.is_none() && !options.all_tenants).then(|| json!("no tenant")));
        // A target's events cannot be selected yet if it is missing in this process's configuration, or if no type is
        // public. They wait in the stream.
        let is_undecided = options.url.is_none() || row.awaits_public_types();
        let filter = digest(&SHA256, json!(conditions).to_string().as_bytes());
        Policy {
            ordering: options.order,
            concurrency: options.concurrency.clamp(1, max_concurrency),
            // The slower of the two rates wins.
            interval: options.rate.into_iter().chain(max_rate).map(Rate::interval).max().unwrap_or_default(),
            timeout: client.access.timeout,
            final_statuses: options.final_statuses.iter().flatten().copied().collect(),
            paused: *paused || is_undecided,
            // When a paused target's events are copied from the stream to the database. Never before they can be
            // selected, or events that are not the target's would be copied, and shown in its view.
            copy_after: self.options.copy_after().filter(|_| !is_undecided),
            filter: filter.as_ref().first_chunk().copied().map_or(0, i64::from_be_bytes),
        }
    }
}

/// All targets, indexed by id and by tenant.
#[derive(Debug)]
pub(crate) struct Registry {
    pub(crate) prepared: Arc<PreparedSettings>,
    by_id: HashMap<TargetId, Arc<Endpoint>>,
    by_tenant: HashMap<String, Audience>,
    without_tenant: Audience,
    /// The size of the audiences' caches, which are cleared when it exceeds `MAX_TYPE_CACHE_BYTES`.
    type_cache_bytes: usize,
    /// The public event types that were read last, so that all targets share one copy.
    public_types: Arc<[String]>,
    /// The targets that have missed an event for lack of a tenant since they were set, and those not reported yet.
    passed_over: (HashSet<TargetId>, Vec<TargetId>),
    /// Whether it was logged that a replay is ignored.
    has_logged_replay: bool,
}

impl Registry {
    pub(crate) fn new(prepared: Arc<PreparedSettings>) -> Self {
        let (by_id, by_tenant, without_tenant, public_types, passed_over) = Default::default();
        Self {
            prepared,
            by_id,
            by_tenant,
            without_tenant,
            type_cache_bytes: 0,
            public_types,
            passed_over,
            has_logged_replay: false,
        }
    }

    pub(crate) fn get(&self, id: TargetId) -> Option<&Arc<Endpoint>> {
        self.by_id.get(&id)
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = &TargetRow> {
        self.by_id.values().map(|endpoint| &endpoint.row)
    }

    /// Adds or replaces a target, and returns its scheduling settings.
    pub(crate) fn set(&mut self, mut row: TargetRow) -> Policy {
        self.remove(row.id);
        match &mut row.public_types {
            Some(patterns) if *patterns == self.public_types => *patterns = Arc::clone(&self.public_types),
            Some(patterns) => self.public_types = Arc::clone(patterns),
            None => {}
        }
        let endpoint = Arc::new(self.prepared.endpoint(row));
        match &endpoint.row.options.tenant_id {
            Some(tenant) => self.by_tenant.entry(tenant.clone()).or_default().add(endpoint.clone()),
            None => self.without_tenant.add(endpoint.clone()),
        }
        let policy = self.prepared.policy(&endpoint.row);
        self.by_id.insert(endpoint.row.id, endpoint);
        policy
    }

    pub(crate) fn remove(&mut self, id: TargetId) {
        let Some(removed) = self.by_id.remove(&id) else { return };
        self.passed_over.0.remove(&id);
        let Some(tenant) = &removed.row.options.tenant_id else { return self.without_tenant.remove(&removed) };
        let Some(audience) = self.by_tenant.get_mut(tenant) else { return };
        audience.remove(&removed);
        if audience.is_empty() {
            self.by_tenant.remove(tenant);
        }
    }

    /// Returns the targets that have missed their first event for lack of a tenant since the last call.
    pub(crate) fn take_passed_over(&mut self) -> Vec<TargetId> {
        std::mem::take(&mut self.passed_over.1)
    }

    /// Returns the targets that want an event.
    pub(crate) fn matching(&mut self, event: &Event, stored_at: Time) -> Vec<TargetId> {
        // A replay is usually for one consumer. It must not send old events to all customers.
        let replay = event.replay();
        if let Some(run) = replay.as_deref()
            && !self.prepared.options.replays.iter().any(|accepted| accepted == run)
        {
            if !std::mem::replace(&mut self.has_logged_replay, true) {
                let hint = hint!(
                    "to deliver them, add the run to deliver.replays, and then use {}",
                    command("targets resend")
                );
                tracing::info!(run, hint = %hint.printed(), "ignoring the copies of a replay");
            }
            return Vec::new();
        }
        // A delete marker, which NATS writes when the last message of a subject is removed, is not an event.
        if event.header(headers::MARKER_REASON).is_some() {
            return Vec::new();
        }
        if self.type_cache_bytes > MAX_TYPE_CACHE_BYTES {
            self.by_tenant.values_mut().chain([&mut self.without_tenant]).for_each(Audience::forget_types);
            self.type_cache_bytes = 0;
        }
        let event_type = event.full_type();
        let commit = LazyCell::new(|| Commit::of(event, stored_at));
        let tenant = event.tenant_id();
        let tenant_audience = tenant.as_deref().and_then(|tenant| self.by_tenant.get_mut(tenant));
        let (mut targets, (passed_over, unreported)) = (Vec::new(), &mut self.passed_over);
        for audience in [&mut self.without_tenant].into_iter().chain(tenant_audience) {
            self.type_cache_bytes += audience.for_each_matching(&event_type, |endpoint| {
                // A target gets only the events that were committed after it was created.
                let row = &endpoint.row;
                if !row.wants_version(event) || !row.precedes(&commit) {
                    return;
                }
                if row.wants_tenant(tenant.as_deref()) {
                    targets.push(row.id);
                } else if passed_over.insert(row.id) {
                    unreported.push(row.id);
                }
            });
        }
        targets
    }
}
