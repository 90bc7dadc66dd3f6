//! Lists all consumers of a stream, also if they fill several pages and change meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use waljet_fault::Fault;

use super::durable::ConsumerInfo;
use crate::connect::api::JetStreamApi;
use crate::error::UNEXPECTED_RESPONSE;

/// By how many consumers the pages overlap. They are addressed by an offset into the sorted names, so the deletion of a
/// consumer moves a later one to a page that was already read.
const OVERLAP: usize = 32;

/// The consumers of a stream.
pub(crate) struct Consumers {
    /// In the order of their names. One whose servers are all offline has only its settings, and is also missing.
    pub(crate) consumers: Vec<ConsumerInfo>,
    /// The names of the consumers that did not respond.
    pub(crate) missing: Vec<String>,
}

/// A response to `CONSUMER.LIST`.
#[derive(Deserialize)]
struct Page {
    total: usize,
    limit: usize,
    consumers: Option<Vec<ConsumerInfo>>,
    missing: Option<Vec<String>>,
}

/// Lists the consumers. Each one that exists throughout is either described or missing.
pub(crate) async fn list_consumers(api: &JetStreamApi, stream: &str) -> Result<Consumers, Fault> {
    let mut listing = Listing::default();
    loop {
        let page = api.consumer_page(stream, listing.offset).await;
        if let Some(all) = listing.add(page.map_err(|error| error.fault("list the consumers", stream))?)? {
            return Ok(all);
        }
    }
}

/// The pages that were read so far.
#[derive(Default)]
struct Listing {
    consumers: BTreeMap<String, ConsumerInfo>,
    missing: BTreeSet<String>,
    /// The offset of the next page.
    offset: usize,
}

impl Listing {
    /// Adds a page, and returns the result if it was the last one.
    fn add(&mut self, page: Page) -> Result<Option<Consumers>, Fault> {
        let (consumers, missing) = (page.consumers.unwrap_or_default(), page.missing.unwrap_or_default());
        let mut names = consumers.iter().map(ConsumerInfo::name).chain(missing.iter().map(String::as_str));
        if self.offset > 0 && !names.any(|name| self.consumers.contains_key(name) || self.missing.contains(name)) {
            let what = "could not list the consumers: too many were deleted during the listing";
            return Err(Fault::new(UNEXPECTED_RESPONSE, what).hint("try again"));
        }
        self.consumers.extend(consumers.into_iter().map(|consumer| (consumer.name().to_owned(), consumer)));
        self.missing.extend(missing);
        if self.offset + page.limit < page.total {
            self.offset += page.limit.saturating_sub(OVERLAP).max(1);
            return Ok(None);
        }
        let Self { consumers, missing, .. } = std::mem::take(self);
        Ok(Some(Consumers { consumers: consumers.into_values().collect(), missing: missing.into_iter().collect() }))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use serde_json::json;

    use super::*;

    /// Lists 600 consumers, of which number 300 does not respond. The first `deleted` disappear after the first page.
    fn list(deleted: usize) -> Result<Consumers, Fault> {
        let mut listing = Listing::default();
        loop {
            let first = if listing.offset == 0 { 0 } else { deleted };
            let (missing, described): (Vec<_>, Vec<_>) =
                (first..600).skip(listing.offset).take(256).map(|n| format!("{n:03}")).partition(|name| name == "300");
            let consumers: Vec<_> = described.iter().map(|name| json!({ "name": name })).collect();
            let page = json!({ "total": 600 - first, "limit": 256, "consumers": consumers, "missing": missing });
            if let Some(all) = listing.add(serde_json::from_value(page).unwrap())? {
                return Ok(all);
            }
        }
    }

    #[test]
    fn a_listing_overlooks_no_consumer_when_others_are_deleted() {
        for deleted in [0, 1, OVERLAP - 1] {
            let Consumers { consumers, missing } = list(deleted).unwrap();
            assert_eq!((consumers.len(), missing), (599, vec!["300".to_owned()]));
        }
        assert!(list(OVERLAP + 1).is_err());
    }
}
