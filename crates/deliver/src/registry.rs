//! The targets, from their rows and the configuration, and which of them want an event.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use serde_json::json;
use waljet_consumer::Event;
use waljet_event::{Position, headers};
use waljet_fault::Fault;

use crate::endpoint::Endpoint;
use crate::http::{Client, Resolver, TlsSettings};
use crate::message::type_of;
use crate::options::{Options, Rate};
use crate::rules::{Policy, TargetId, Time};
use crate::signing::MasterKey;
use crate::store::TargetRow;

/// The most bytes for remembering which targets want which types.
const REMEMBERED_BYTES: usize = 2 << 20;

/// The settings, with the content of the files that they name.
#[derive(Debug)]
pub struct Prepared {
    /// The settings.
    pub options: Options,
    key: MasterKey,
    of_rows: Arc<Client>,
    of_configured: HashMap<String, Arc<Client>>,
}

impl Prepared {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// One cannot be read, or has the wrong content.
    pub fn new(options: Options) -> Result<Self, Fault> {
        let key = MasterKey::read(options.master_key_file.as_deref())?;
        let (mut of_configured, mut tls) = (HashMap::new(), TlsSettings::default());
        for target in &options.targets {
            let named =
                |fault: Fault| Fault { message: format!("target {:?}: {}", target.name, fault.message), ..fault };
            let client = Client::sharing(&target.access, Resolver::SYSTEM, &mut tls).map_err(named)?;
            of_configured.insert(target.name.clone(), Arc::new(client));
        }
        Ok(Self { key, of_rows: Arc::new(Client::new(&options.access, Resolver::SYSTEM)?), of_configured, options })
    }

    /// Prepares the requests to a target. The headers and networks of the configuration are only used with the URL of the configuration.
    #[must_use]
    pub fn endpoint(&self, row: TargetRow) -> Endpoint {
        let client = self.of_configured.get(&row.name).filter(|_| row.configured).unwrap_or(&self.of_rows);
        Endpoint::new(row.with(&self.options), &self.key, client.clone())
    }

    /// Returns what the receiver needs to verify requests: the secret, or the public key.
    #[must_use]
    pub fn secret(&self, row: TargetRow) -> String {
        let row = row.with(&self.options);
        self.key.for_receiver(row.options.signature, &row.name, row.secret_version)
    }

    fn policy(&self, TargetRow { options, configured, paused, .. }: &TargetRow) -> Policy {
        let (max_concurrency, max_rate) =
            if *configured { (u32::MAX, None) } else { (self.options.max_concurrency, self.options.max_rate) };
        let filter =
            digest(&SHA256, json!([options.events, options.tenant_id, self.options.replays]).to_string().as_bytes());
        Policy {
            ordering: options.order,
            concurrency: options.concurrency.clamp(1, max_concurrency),
            interval: options.rate.into_iter().chain(max_rate).map(Rate::interval).max().unwrap_or_default(),
            // If a target is missing in this process's configuration, its events wait in the stream for a process that knows it.
            paused: *paused || options.url.is_none(),
            filter: filter.as_ref().first_chunk().copied().map_or(0, i64::from_be_bytes),
        }
    }
}

type Endpoints = Vec<Arc<Endpoint>>;

#[derive(Debug)]
pub(crate) struct Registry {
    pub(crate) prepared: Arc<Prepared>,
    by_id: HashMap<TargetId, Arc<Endpoint>>,
    by_tenant: HashMap<String, Endpoints>,
    of_all_tenants: Endpoints,
    /// Those of `of_all_tenants` that want a type, so that an event is not compared with thousands of patterns.
    by_type: HashMap<String, Endpoints>,
    remembered_bytes: usize,
    /// Whether it was logged that a replay is ignored.
    has_ignored: bool,
}

impl Registry {
    pub(crate) fn new(prepared: Arc<Prepared>) -> Self {
        let (by_id, by_tenant, of_all_tenants, by_type) = Default::default();
        Self { prepared, by_id, by_tenant, of_all_tenants, by_type, remembered_bytes: 0, has_ignored: false }
    }

    pub(crate) fn get(&self, id: TargetId) -> Option<&Arc<Endpoint>> {
        self.by_id.get(&id)
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = &TargetRow> {
        self.by_id.values().map(|endpoint| &endpoint.row)
    }

    /// Adds or replaces a target.
    pub(crate) fn set(&mut self, row: TargetRow) -> Policy {
        self.remove(row.id);
        let endpoint = Arc::new(self.prepared.endpoint(row));
        match &endpoint.row.options.tenant_id {
            Some(tenant) => self.by_tenant.entry(tenant.clone()).or_default().push(endpoint.clone()),
            None => self.of_all_tenants.push(endpoint.clone()),
        }
        let policy = self.prepared.policy(&endpoint.row);
        self.by_id.insert(endpoint.row.id, endpoint);
        policy
    }

    pub(crate) fn remove(&mut self, id: TargetId) {
        self.forget_types();
        let Some(removed) = self.by_id.remove(&id) else { return };
        let stays = |other: &Arc<Endpoint>| !Arc::ptr_eq(other, &removed);
        let Some(tenant) = &removed.row.options.tenant_id else { return self.of_all_tenants.retain(stays) };
        let others: Endpoints = self.by_tenant.remove(tenant).into_iter().flatten().filter(stays).collect();
        if !others.is_empty() {
            self.by_tenant.insert(tenant.clone(), others);
        }
    }

    fn forget_types(&mut self) {
        self.by_type.clear();
        self.remembered_bytes = 0;
    }

    /// Returns the targets that want an event.
    pub(crate) fn matching(&mut self, event: &Event, stored_at: Time) -> Vec<TargetId> {
        // A replay is usually for one consumer. It must not send old events to all customers.
        let replay = event.replay();
        if let Some(run) =
            replay.as_deref().filter(|run| !self.prepared.options.replays.iter().any(|accepted| accepted == run))
        {
            if !std::mem::replace(&mut self.has_ignored, true) {
                let hint = "to deliver them, add the run to deliver.replays, and then use waljet targets resend";
                tracing::info!(run, hint, "ignoring the copies of a replay");
            }
            return Vec::new();
        }
        if event.header(headers::MARKER_REASON).is_some() {
            return Vec::new();
        }
        let event_type = type_of(event);
        let wants = |endpoint: &&Arc<Endpoint>| endpoint.row.wants_type(&event_type);
        if !self.by_type.contains_key(&*event_type) {
            if self.remembered_bytes > REMEMBERED_BYTES {
                self.forget_types();
            }
            let found: Endpoints = self.of_all_tenants.iter().filter(wants).cloned().collect();
            self.remembered_bytes += size_of::<(String, Endpoints)>() + event_type.len() + size_of_val(&*found);
            self.by_type.insert(event_type.to_string(), found);
        }
        let of_tenant =
            event.tenant_id().and_then(|tenant| self.by_tenant.get(&*tenant)).into_iter().flatten().filter(wants);
        let position = if replay.is_some() { headers::REPLAY_POSITION } else { headers::POSITION };
        let lsn = LazyCell::new(|| Some(event.header(position)?.parse::<Position>().ok()?.commit_lsn));
        let time =
            LazyCell::new(|| event.header(headers::COMMIT_TIME).and_then(|text| headers::parse_commit_time(&text)));
        // An event is older than a target only if both say so. A clock can be set back, and a restored database has lower LSNs.
        let is_later = |endpoint: &&Arc<Endpoint>| {
            lsn.is_some_and(|lsn| lsn.0 >= endpoint.row.created_lsn)
                || time.map_or(stored_at, |time| Time(time.0)) >= endpoint.row.created_at
        };
        self.by_type
            .get(&*event_type)
            .into_iter()
            .flatten()
            .chain(of_tenant)
            .filter(is_later)
            .map(|endpoint| endpoint.row.id)
            .collect()
    }
}
