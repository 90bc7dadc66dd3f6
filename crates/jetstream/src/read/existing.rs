//! Lists the existing streams of an account, with the properties that decide whether the relay can publish to them.

use futures_util::future::BoxFuture;
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;

use crate::connect::api::JetStreamApi;
use crate::connect::client::{ApiConnection, Reconnect};
use crate::options::NatsOptions;
use crate::publish::fast;

/// A stream to which events can be published.
#[derive(Clone, Debug, Default)]
pub struct ExistingStream {
    /// The stream's name.
    pub name: String,
    /// The filters of the subjects that it stores.
    pub subjects: Vec<String>,
    /// Whether the mode `fast` works with it.
    pub takes_batches: bool,
    /// Whether its settings have waljet's note that a relay can restore lost messages.
    pub has_note: bool,
    /// Whether it removes consumed messages, as `workqueue` and `interest` retention do.
    pub removes_consumed: bool,
    /// Whether it stores messages under other subjects than those to which they were published.
    pub transforms_subjects: bool,
    /// When it stored its newest message; `None` if it is empty.
    pub last_stored: Option<Timestamp>,
}

/// Returns the streams, without buckets and mirrors, and without those that the user may not read.
pub fn existing_streams(nats: &NatsOptions) -> BoxFuture<'_, Result<Vec<ExistingStream>, Fault>> {
    Box::pin(async move {
        let connection = ApiConnection::open(nats, &[], Reconnect::Once).await?;
        let api = JetStreamApi::new(&connection, nats, nats.connect_timeout);
        let (mut streams, mut refusal) = (Vec::new(), None);
        for name in api.streams().await.map_err(|error| error.fault("look for streams", ">"))? {
            match api.state(&name).await {
                // Buckets use subjects such as `$KV.…`, and mirrors have none.
                Ok(info) if info.config.subjects.iter().all(|filter| filter.starts_with('$')) => {}
                Ok(info) => streams.push(ExistingStream {
                    takes_batches: fast::unsupported(&api.server().version, &info, &name).is_none(),
                    has_note: info.note().is_some(),
                    removes_consumed: info.removes_consumed(),
                    transforms_subjects: info.config.subject_transform.is_some(),
                    last_stored: headers::parse_commit_time(&info.state.last_ts).filter(|_| info.state.messages > 0),
                    subjects: info.config.subjects,
                    name,
                }),
                Err(fault) => refusal = Some(fault),
            }
        }
        // Report an error only if no stream could be read.
        refusal.filter(|_| streams.is_empty()).map_or(Ok(streams), Err)
    })
}
