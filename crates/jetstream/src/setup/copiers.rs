//! Finds the downstream copies of a stream: sources, mirrors and republish rules. A replay (publishing old events
//! again) or a refill (restoring lost events at their original sequences) can cause duplicates there.

use std::fmt;

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::Value;
use waljet_event::SubjectSpace;
use waljet_fault::Fault;

use crate::connect::api::JetStreamApi;
use crate::connect::client::{ApiConnection, Reconnect};
use crate::options::NatsOptions;
use crate::setup::provision::InheritedSettings;

/// A downstream destination to which NATS copies a stream's messages. Scripts rely on the serialized names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", content = "name", rename_all = "lowercase")]
pub enum Copier {
    /// Another stream that has this stream as a source.
    Source(String),
    /// A mirror of this stream. It receives the copies of a replay, but never the same sequence twice.
    Mirror(String),
    /// The subjects to which the stream republishes each message that it stores.
    Republish(String),
    /// Other streams could not be listed or read, so there may be more.
    Unknown,
}

impl Copier {
    /// Returns whether a refill may cause duplicates at this destination.
    #[must_use]
    pub fn repeats_refill(&self) -> bool {
        !matches!(self, Self::Mirror(_))
    }
}

impl fmt::Display for Copier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Source(name) => write!(f, "stream {name:?}, which has this stream as a source"),
            Self::Mirror(name) => write!(f, "stream {name:?}, which mirrors this stream"),
            Self::Republish(subjects) => write!(f, "subscribers of {subjects:?}, because of the setting republish"),
            Self::Unknown => f.write_str("possibly other streams, whose settings could not be read from NATS"),
        }
    }
}

/// Returns the destinations that copy the messages of a stream that match `subjects`, within its account and domain. If
/// the stream is lost, `inherited` says what the new one will republish.
pub fn copiers<'a>(
    nats: &'a NatsOptions,
    stream: &'a str,
    subjects: SubjectSpace,
    inherited: Option<&'a InheritedSettings>,
) -> BoxFuture<'a, Result<Vec<Copier>, Fault>> {
    Box::pin(async move {
        let connection = ApiConnection::open(nats, &[], Reconnect::Once).await?;
        let api = JetStreamApi::new(&connection, nats, nats.connect_timeout);
        let config = api.find_stream("read the settings of the stream", stream).await?.map(|info| info.config);
        let republish = match &config {
            Some(config) => config.republish.as_ref(),
            None => inherited.and_then(|lost| lost.settings.get("republish")?.get("actual")),
        };
        // Downstream filters match the stored subjects. A transform changes those, so assume that any filter may match.
        let is_transformed = config.as_ref().is_some_and(|config| config.subject_transform.is_some());
        let subjects = if is_transformed { ">".into() } else { subjects };
        Ok(find(&api, stream, &subjects, republish).await)
    })
}

/// Like [`copiers`], for a stream with this setting `republish`.
pub(super) async fn find(
    api: &JetStreamApi,
    stream: &str,
    subjects: &SubjectSpace,
    republish: Option<&Value>,
) -> Vec<Copier> {
    let selects = |filter: &Value| filter.as_str().is_none_or(|filter| filter.is_empty() || subjects.overlaps(filter));
    // Whether a mirror or source entry copies any of `subjects` from this stream, in this account.
    let copies_from_stream = |origin: &Value| {
        let transforms = origin["subject_transforms"].as_array();
        origin["name"] == stream
            && origin["external"].is_null()
            && selects(&origin["filter_subject"])
            && transforms.is_none_or(|all| all.iter().any(|transform| selects(&transform["src"])))
    };
    let destination = republish.filter(|rule| selects(&rule["src"])).and_then(|rule| rule["dest"].as_str());
    let mut found = Vec::from_iter(destination.map(|subjects| Copier::Republish(subjects.to_owned())));
    let names = api.streams().await;
    let mut is_complete = names.is_ok();
    for other in names.unwrap_or_default().into_iter().filter(|other| other != stream) {
        match api.stream_info(&other).await.map(|info| info.config) {
            Ok(config) if config.mirror.as_ref().is_some_and(copies_from_stream) => found.push(Copier::Mirror(other)),
            Ok(config) if config.sources.iter().filter_map(Value::as_array).flatten().any(copies_from_stream) => {
                found.push(Copier::Source(other));
            }
            Ok(_) => {}
            Err(_) => is_complete = false,
        }
    }
    found.extend((!is_complete).then_some(Copier::Unknown));
    found
}
