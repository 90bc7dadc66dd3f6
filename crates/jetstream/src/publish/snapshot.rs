//! The status snapshot of the sink (the relay's publisher), for operators. A *generation* is one publishing session,
//! which lasts until the first failure.

use serde::Serialize;
use waljet_pipeline::PublisherMode;

use crate::connect::api::StreamInfo;

/// The state of the sink.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SinkWatch {
    /// Whether it is connected.
    pub connected: bool,
    /// The server's name.
    pub server: Option<String>,
    /// The server's version.
    pub server_version: Option<String>,
    /// The stream.
    pub stream: String,
    /// How messages are kept in order; known from the first generation on.
    pub mode: Option<PublisherMode>,
    /// The stream's last sequence, as far as it is known.
    pub last_sequence: u64,
    /// How many messages the stream contained when it was last read.
    pub messages: u64,
    /// How many bytes the stream contained when it was last read.
    pub bytes: u64,
    /// How long the server remembers message ids.
    pub duplicate_window_seconds: u64,
    /// How many servers store the stream.
    pub replicas: usize,
    /// The stream's leader, in a cluster.
    pub leader: Option<String>,
    /// In atomic mode: how many transactions this process stored as a whole.
    pub whole_transactions: u64,
    /// In atomic mode: how many transactions it stored in parts, which is marked in their events.
    pub split_transactions: u64,
    /// How many generations ended in a fencing failure: the stream was not at the expected sequence.
    pub fence_failures: u64,
    /// Whether another publisher to the stream was detected.
    pub foreign_publisher: bool,
}

impl SinkWatch {
    /// Updates the snapshot from a `STREAM.INFO` response.
    pub(crate) fn update_from(&mut self, info: &StreamInfo) {
        self.last_sequence = self.last_sequence.max(info.state.last_seq);
        self.messages = info.state.messages;
        self.bytes = info.state.bytes;
        self.duplicate_window_seconds = u64::try_from(info.config.duplicate_window).unwrap_or(0) / 1_000_000_000;
        self.replicas = info.config.num_replicas;
        self.leader = info.cluster.as_ref().and_then(|cluster| cluster.leader.clone());
    }
}
