//! Reads a bounded sample of a stream's newest messages, from which `waljet config detect` learns the message format of
//! the relay that waljet is to replace.
//!
//! It uses only `STREAM.MSG.GET`. A consumer would take messages away from a stream that removes consumed ones.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use serde_json::json;
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;

use crate::connect::api::JetStreamApi;
use crate::connect::api_error::ApiError;
use crate::connect::client::{ApiConnection, Reconnect};
use crate::connect::stored::is_marker;
use crate::options::NatsOptions;

const CONCURRENT_REQUESTS: usize = 8;
/// Reading a stream stops after this many bytes.
const MAX_BYTES: usize = 16 << 20;

/// A message as its publisher has sent it.
#[derive(Clone, Debug, Default)]
pub struct RecentMessage {
    /// The message's stream sequence.
    pub sequence: u64,
    /// When the stream stored it.
    pub time: Timestamp,
    /// The subject under which the message is stored.
    pub subject: String,
    /// The names and values of its headers, without any decoding.
    pub headers: Vec<(String, String)>,
    /// The payload.
    pub body: Vec<u8>,
}

impl RecentMessage {
    /// Returns the first value of the header with exactly this name.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }
}

/// A connection for sampling streams.
#[derive(Debug)]
pub struct StreamSampler(JetStreamApi);

impl StreamSampler {
    /// Connects to NATS.
    pub fn connect(nats: &NatsOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let connection = ApiConnection::open(nats, &[], Reconnect::Once).await?;
            Ok(Self(JetStreamApi::new(&connection, nats, nats.connect_timeout)))
        })
    }

    /// Returns the messages at the last `count` sequences, oldest first. Other publishers may fill that range, so for
    /// each filter the sample also includes `count / 10` sequences that end at the filter's last message.
    ///
    /// Returns `None` if a response could be too large for a leaf node's connection, which it would close.
    pub fn sample<'a>(
        &'a self,
        stream: &'a str,
        filters: &'a [String],
        count: u64,
    ) -> BoxFuture<'a, Result<Option<Vec<RecentMessage>>, Fault>> {
        Box::pin(async move {
            let (api, failed) = (&self.0, |error: ApiError| error.fault("read messages of the stream", stream));
            let info = api.state(stream).await?;
            if api.may_close_leaf_connection(&info) {
                return Ok(None);
            }
            // The `count` sequences that end at `last`, as far as the stream still has them.
            let window = |last: u64, count| (last + 1).saturating_sub(count).max(info.state.first_seq).max(1)..=last;
            let mut sequences: BTreeSet<u64> = window(info.state.last_seq, count).collect();
            for filter in filters {
                let last = api.get(stream, &json!({ "last_by_subj": filter })).await.map_err(failed)?;
                sequences.extend(last.into_iter().flat_map(|last| window(last.seq, count.div_ceil(10))));
            }
            // Read the newest messages first, so that the byte limit cuts off the oldest ones.
            let get = |sequence| async move { api.get(stream, &json!({ "seq": sequence })).await };
            let mut responses = stream::iter(sequences.into_iter().rev()).map(get).buffered(CONCURRENT_REQUESTS);
            let (mut messages, mut bytes) = (Vec::new(), 0);
            while bytes < MAX_BYTES
                && let Some(response) = responses.next().await
            {
                let Some(found) = response.map_err(failed)? else { continue };
                let (Ok(block), Ok(body)) = (found.headers(), found.body()) else { continue };
                bytes += block.len() + body.len();
                messages.extend((!is_marker(&block)).then(|| RecentMessage {
                    sequence: found.seq,
                    time: headers::parse_commit_time(&found.time).unwrap_or_default(),
                    subject: found.subject,
                    headers: waljet_stream::headers::parse(&block),
                    body,
                }));
            }
            messages.reverse();
            Ok(Some(messages))
        })
    }
}
