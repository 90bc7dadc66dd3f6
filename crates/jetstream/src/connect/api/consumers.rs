//! Lists the consumers of a stream.
//!
//! `CONSUMER.LIST` describes up to 256 consumers in one response, whose size a client cannot limit. If that exceeds the
//! `max_payload` of a leaf node, the leaf node closes its connection, which other services use too. There the names are
//! listed instead, and each consumer is read with a request of its own.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::try_join_all;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use serde_json::value::RawValue;
use waljet_fault::{Fault, shell_word};
use waljet_pipeline::journal::purge::DURABLE_THRESHOLD;
use waljet_stream::response::{NO_STREAM, parse};

use super::{JetStreamApi, nanos};
use crate::connect::api_error::ApiError;
use crate::error::{JETSTREAM_UNAVAILABLE, PERMISSION, TIMEOUT};

/// The server's code for a consumer that does not exist.
pub(crate) const CONSUMER_MISSING: u64 = 10014;
/// The most consumers in a response to `CONSUMER.LIST`.
const PAGE_SIZE: u64 = 256;
/// A generous estimate of the bytes that describe one consumer.
const DESCRIPTION_SIZE: u64 = 2048;
/// How many consumers of a page are requested again with the next one. Pages are addressed by offset, so the deletion
/// of an earlier consumer would otherwise hide a later one.
const OVERLAP: usize = 32;
/// How many consumers are read at once, if each takes a request.
const BATCH_SIZE: usize = 32;

/// Whether a `CONSUMER.LIST` over a leaf node got no response, perhaps because its consumers are larger than estimated.
/// It belongs to the process, since each of its connections would close the leaf node's connection again.
static HAS_LOST_RESPONSE: AtomicBool = AtomicBool::new(false);

/// The consumers of a stream, in the order of their names.
pub(crate) struct ConsumerList<T> {
    pub(crate) described: Vec<T>,
    /// The consumers that may be durable, and that NATS could not describe, for example because their server is down.
    pub(crate) unavailable: Vec<String>,
}

/// A response to `CONSUMER.LIST` or `CONSUMER.NAMES`.
#[derive(Deserialize)]
struct Page<T> {
    total: usize,
    limit: usize,
    consumers: Option<Vec<T>>,
    missing: Option<Vec<String>>,
}

/// A consumer in a listing.
struct Entry {
    name: String,
    /// `None` if NATS does not know the consumer's state.
    description: Option<Box<RawValue>>,
    may_be_durable: bool,
}

/// The settings that identify a consumer, and that say how long it exists.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Lifetime {
    name: String,
    pub(crate) durable_name: String,
    /// In nanoseconds.
    pub(crate) inactive_threshold: i64,
}

impl Lifetime {
    /// Returns whether the consumer keeps its position while its service is away.
    pub(crate) fn is_durable(&self) -> bool {
        !self.durable_name.is_empty() || !self.name.is_empty() && nanos(self.inactive_threshold) >= DURABLE_THRESHOLD
    }
}

impl Entry {
    fn of(description: Box<RawValue>) -> Result<Self, ApiError> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Info {
            name: String,
            config: Lifetime,
        }
        let Info { name, config } = parse(description.get().as_bytes())?;
        let may_be_durable = config.is_durable();
        // If all servers of a consumer are down, it is listed with only its settings, and with zeros for its state.
        Ok(if name.is_empty() {
            Self { name: config.name.max(config.durable_name), description: None, may_be_durable }
        } else {
            Self { name, description: Some(description), may_be_durable }
        })
    }

    fn unavailable(name: String) -> Self {
        Self { name, description: None, may_be_durable: true }
    }
}

/// The pages that were read so far.
#[derive(Default)]
struct Listing {
    entries: BTreeMap<String, Entry>,
    /// The offset of the next page.
    offset: usize,
}

impl Listing {
    /// Adds a page, and returns whether it was the last one.
    fn add(&mut self, Page { total, limit, consumers, missing }: Page<Entry>) -> Result<bool, ApiError> {
        let (nameless, mut page): (Vec<_>, Vec<_>) =
            consumers.into_iter().flatten().partition(|entry| entry.name.is_empty());
        let mut missing = missing.unwrap_or_default();
        missing.retain(|name| page.iter().all(|entry| entry.name != *name));
        // An offline consumer whose name the server chose, like waljet's own readers, is listed twice: by its name in
        // `missing`, and by its settings without a name. So only a surplus of names can belong to a durable one.
        let may_be_durable = missing.len() > nameless.len();
        page.extend(missing.into_iter().map(|name| Entry { name, description: None, may_be_durable }));
        if self.offset > 0 && !page.iter().any(|entry| self.entries.contains_key(&entry.name)) {
            return Err(ApiError::Other(Fault::new(JETSTREAM_UNAVAILABLE, "too many were deleted during the listing")));
        }
        self.entries.extend(page.into_iter().map(|entry| (entry.name.clone(), entry)));
        let is_last = self.offset + limit >= total;
        self.offset += limit.saturating_sub(OVERLAP).max(1);
        Ok(is_last)
    }

    fn finish<T: DeserializeOwned>(self) -> Result<ConsumerList<T>, ApiError> {
        let mut list = ConsumerList { described: Vec::new(), unavailable: Vec::new() };
        for Entry { name, description, may_be_durable } in self.entries.into_values() {
            match description {
                Some(description) => list.described.push(parse(description.get().as_bytes())?),
                None if may_be_durable => list.unavailable.push(name),
                None => {}
            }
        }
        Ok(list)
    }
}

impl JetStreamApi {
    /// Reads all consumers of a stream. Fails if NATS cannot describe one that may be durable.
    pub(crate) async fn consumers<T: DeserializeOwned>(&self, stream: &str) -> Result<Vec<T>, ApiError> {
        let ConsumerList { described, unavailable } = self.list_consumers(stream, usize::MAX).await?;
        if unavailable.is_empty() { Ok(described) } else { Err(ApiError::Other(not_described(stream, &unavailable))) }
    }

    /// Reads the consumers of a stream. It may stop once it has more than `limit` durable ones.
    pub(crate) async fn list_consumers<T: DeserializeOwned>(
        &self,
        stream: &str,
        limit: usize,
    ) -> Result<ConsumerList<T>, ApiError> {
        let one_by_one = Box::pin(self.may_exceed_leaf_payload(stream)).await?;
        let mut listing = Listing::default();
        loop {
            let page = match one_by_one {
                true => Box::pin(self.page_by_names(stream, listing.offset)).await?,
                false => self.page(stream, listing.offset).await?,
            };
            if listing.add(page)? || listing.entries.values().filter(|entry| entry.may_be_durable).count() > limit {
                return listing.finish();
            }
        }
    }

    /// Returns whether a response to `CONSUMER.LIST` could close a leaf node's connection.
    async fn may_exceed_leaf_payload(&self, stream: &str) -> Result<bool, ApiError> {
        if !self.requests().is_remote() {
            return Ok(false);
        }
        let fitting = self.server().max_payload as u64 / DESCRIPTION_SIZE;
        Ok(HAS_LOST_RESPONSE.load(Ordering::Relaxed)
            || fitting < PAGE_SIZE && self.stream_info(stream).await?.state.consumer_count > fitting)
    }

    async fn page(&self, stream: &str, offset: usize) -> Result<Page<Entry>, ApiError> {
        let page =
            self.request(&format!("CONSUMER.LIST.{stream}"), json!({ "offset": offset }).to_string().into()).await;
        if matches!(&page, Err(ApiError::Other(fault)) if fault.code == TIMEOUT) && self.requests().is_remote() {
            HAS_LOST_RESPONSE.store(true, Ordering::Relaxed);
        }
        let Page { total, limit, consumers, missing } = page?;
        let entries = consumers.into_iter().flatten().map(Entry::of).collect::<Result<_, _>>()?;
        Ok(Page { total, limit, consumers: Some(entries), missing })
    }

    /// Like [`page`](Self::page), in small responses.
    async fn page_by_names(&self, stream: &str, offset: usize) -> Result<Page<Entry>, ApiError> {
        let read = async {
            let body = json!({ "offset": offset }).to_string();
            let Page::<String> { total, limit, consumers, .. } =
                self.request(&format!("CONSUMER.NAMES.{stream}"), body.into()).await?;
            let mut entries = Vec::new();
            for names in consumers.unwrap_or_default().chunks(BATCH_SIZE) {
                let found = try_join_all(names.iter().map(|name| self.entry(stream, name))).await?;
                entries.extend(found.into_iter().flatten());
            }
            Ok(Page { total, limit, consumers: Some(entries), missing: None })
        };
        let page = read.await;
        // The user may lack these permissions, and the earlier response may have been lost in an ordinary outage.
        if matches!(&page, Err(ApiError::Other(fault)) if [PERMISSION, TIMEOUT].contains(&fault.code)) {
            HAS_LOST_RESPONSE.store(false, Ordering::Relaxed);
        }
        page
    }

    /// Reads one consumer. Returns `None` if it was deleted.
    async fn entry(&self, stream: &str, name: &str) -> Result<Option<Entry>, ApiError> {
        match self.consumer_info(stream, name).await {
            Ok(description) => Ok(Some(Entry { name: name.to_owned(), ..Entry::of(description)? })),
            Err(ApiError::Broker { err_code: CONSUMER_MISSING, .. }) => Ok(None),
            Err(ApiError::Broker { err_code, .. }) if err_code != NO_STREAM => {
                Ok(Some(Entry::unavailable(name.into())))
            }
            Err(error) => Err(error),
        }
    }
}

/// Creates the fault for consumers that NATS could not describe.
pub(crate) fn not_described(stream: &str, names: &[String]) -> Fault {
    let others = if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { String::new() };
    let first = names.first().map_or("", String::as_str);
    let what = format!("no server reports the state of consumer {first:?}{others} of stream {stream:?}");
    Fault::new(JETSTREAM_UNAVAILABLE, what).hint(format!(
        "start the NATS servers that are down; to see the consumers' servers, run: nats consumer report {}",
        shell_word(stream)
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use serde_json::Value;
    use serde_json::value::to_raw_value;

    use super::*;

    fn entry(description: &Value) -> Entry {
        Entry::of(to_raw_value(description).unwrap()).unwrap()
    }

    /// Lists 600 consumers, of which number 300 does not respond. The first `deleted` disappear after the first page.
    fn list(deleted: usize) -> Result<ConsumerList<Value>, ApiError> {
        let mut listing = Listing::default();
        loop {
            let first = if listing.offset == 0 { 0 } else { deleted };
            let (missing, described): (Vec<_>, Vec<_>) =
                (first..600).skip(listing.offset).take(256).map(|n| format!("{n:03}")).partition(|name| name == "300");
            let consumers = Some(described.iter().map(|name| entry(&json!({ "name": name }))).collect());
            if listing.add(Page { total: 600 - first, limit: 256, consumers, missing: Some(missing) })? {
                return listing.finish();
            }
        }
    }

    #[test]
    fn a_listing_overlooks_no_consumer_when_others_are_deleted() {
        for deleted in [0, 1, OVERLAP - 1] {
            let ConsumerList { described, unavailable } = list(deleted).unwrap();
            assert_eq!((described.len(), unavailable), (599, vec!["300".to_owned()]));
        }
        assert!(list(OVERLAP + 1).is_err());
    }

    #[test]
    fn an_offline_consumer_has_no_state_and_matters_only_if_it_is_durable() {
        let settings = [json!({ "durable_name": "billing" }), json!({ "name": "reader" })];
        let consumers = Some(settings.iter().map(|config| entry(&json!({ "name": "", "config": config }))).collect());
        let missing = Some(vec!["billing".to_owned(), "reader".to_owned()]);
        let mut listing = Listing::default();
        listing.add(Page { total: 2, limit: 256, consumers, missing }).unwrap();
        let ConsumerList::<Value> { described, unavailable } = listing.finish().unwrap();
        assert_eq!((described.len(), unavailable), (0, vec!["billing".to_owned()]));
    }

    #[test]
    fn an_offline_reader_without_a_name_is_not_taken_for_a_durable_consumer() {
        let unavailable = |missing: &[&str]| {
            let consumers = Some(vec![entry(&json!({ "name": "", "config": { "num_replicas": 1 } }))]);
            let missing = Some(missing.iter().map(|name| (*name).to_owned()).collect());
            let mut listing = Listing::default();
            listing.add(Page { total: 2, limit: 256, consumers, missing }).unwrap();
            listing.finish::<Value>().unwrap().unavailable
        };
        assert_eq!(unavailable(&["x7Kq"]), [""; 0]);
        assert_eq!(unavailable(&["x7Kq", "billing"]), ["billing", "x7Kq"]);
    }
}
