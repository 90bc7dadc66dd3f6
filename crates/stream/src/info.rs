//! The response to `STREAM.INFO`, for publishers and readers. Servers before 2.10 omit some fields, so each has a
//! default.

#![allow(missing_docs, reason = "the fields are those of the JetStream API")]

use serde::Deserialize;
use serde_json::Value;

use crate::RefillNote;

/// The description of a stream, from `STREAM.INFO`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct StreamInfo {
    pub config: StreamConfig,
    #[serde(default)]
    pub created: String,
    pub state: StreamCounters,
    pub cluster: Option<ClusterInfo>,
    /// The refill note according to the journal, which a reader adds for a relay that writes no notes into NATS.
    #[serde(skip)]
    pub note_of_journal: Option<RefillNote>,
}

impl StreamInfo {
    /// Returns whether a note shows that waljet has created the stream.
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.note().is_some()
            || crate::note::find(crate::note::CREATOR, &self.config.metadata, &self.config.description).is_some()
    }

    /// Returns the note in the stream's settings that says that a relay can refill the stream: after a data loss, it
    /// republishes the lost events at their original sequences.
    #[must_use]
    pub fn note(&self) -> Option<RefillNote> {
        self.note_of_journal.clone().or_else(|| RefillNote::find(&self.config.metadata, &self.config.description))
    }

    /// Returns the creation time of the original stream. A stream that replaces a lost one and continues its sequences
    /// reports the lost stream's time.
    #[must_use]
    pub fn history(&self) -> String {
        self.note().and_then(|note| note.history).unwrap_or_else(|| self.created.clone())
    }

    /// Returns whether the stream only ever removes its oldest messages. The journal (the relay's record of the event
    /// at each sequence) requires this, because a refill would bring back messages that were removed from the middle.
    #[must_use]
    pub fn allows_journal(&self) -> bool {
        !self.removes_consumed() && self.config.max_msgs_per_subject <= 0
    }

    /// Returns whether the stream removes consumed messages.
    #[must_use]
    pub fn removes_consumed(&self) -> bool {
        !matches!(self.config.retention.as_str(), "" | "limits")
    }
}

/// The settings of a stream. Durations are in nanoseconds, and a limit that is not set is 0 or negative.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StreamConfig {
    pub subjects: Vec<String>,
    pub retention: String,
    pub storage: String,
    pub discard: String,
    pub discard_new_per_subject: bool,
    pub max_age: i64,
    pub max_bytes: i64,
    pub max_msgs: i64,
    pub max_msgs_per_subject: i64,
    pub max_msg_size: i64,
    pub max_consumers: i64,
    pub num_replicas: usize,
    pub duplicate_window: i64,
    /// The first sequence that the stream was created with.
    pub first_seq: u64,
    pub sealed: bool,
    pub deny_purge: bool,
    pub deny_delete: bool,
    pub no_ack: bool,
    pub allow_rollup_hdrs: bool,
    pub allow_batched: bool,
    pub allow_atomic: bool,
    pub mirror: Option<Value>,
    pub sources: Option<Value>,
    pub republish: Option<Value>,
    pub subject_transform: Option<Value>,
    /// How long the server keeps a marker for a subject whose last message was removed; 0 if it writes none.
    pub subject_delete_marker_ttl: i64,
    pub persist_mode: Option<String>,
    pub metadata: Value,
    pub description: String,
}

/// The `state` of a stream: its sequences and sizes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StreamCounters {
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: u64,
    pub last_seq: u64,
    pub last_ts: String,
    pub num_deleted: u64,
    pub consumer_count: u64,
    /// The deleted sequences, if the request has asked for `deleted_details`.
    pub deleted: Option<Vec<u64>>,
}

/// The servers that store a stream.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ClusterInfo {
    pub name: Option<String>,
    pub leader: Option<String>,
    pub leader_since: Option<String>,
    pub replicas: Option<Vec<ReplicaInfo>>,
}

/// A server that follows the leader of a stream.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ReplicaInfo {
    pub name: String,
    pub offline: bool,
}
