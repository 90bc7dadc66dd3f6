//! Says which events are already stored. Before it publishes, the sink reads the end of the stream (the *read-back*),
//! and the relay skips the events that it finds. So deduplication does not depend on JetStream's duplicate window.
//!
//! - `watermark` tracks the sequence up to which the stream has no unconfirmed event.
//! - `search` decides which sequences to read, and `collector` turns their headers into the set of stored events.
//! - `lookups` searches the stream for particular events.
//! - All reading goes through a [`HeaderReader`], which the NATS adapter and the simulated broker implement.

mod collector;
mod foreign_id;
mod headers;
mod lookups;
mod reader;
mod search;
pub(crate) mod watermark;

use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};
use waljet_event::{Lsn, Position, Timestamp};

pub use self::foreign_id::ForeignId;
pub use self::headers::StoredHeaders;
pub use self::lookups::{find_after, find_dead_letters, find_recent, read_copies};
pub use self::reader::{HeaderReader, MAX_IDS, MAX_REORDERING, OnHeaders, ReadLimits, StreamExtent};
pub use self::search::{FOREIGN_SEARCH_LIMIT, ReadBackScope, read_back};
pub use self::watermark::LowWatermark;
use crate::{IdSet, as_text};

/// How the sink recognizes an event among the stored messages, so that it does not publish the event again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Matching {
    /// Id and commit LSN: two rows with the same id are two events.
    #[default]
    Position,
    /// The id: for events that are read from the table, which does not contain their commit LSN. All ids are read
    /// before the first event is sent.
    Id,
    /// The id of a copy that a replay publishes, among the messages since the replay began. The relay publishes to the
    /// same stream, so it counts as shared.
    Copies,
    /// Like `Copies`, but among all messages, for a replay that resumes an earlier one.
    AllCopies,
}

/// Which events are already stored, by id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredIds {
    /// The digests of their ids, combined [`with`](crate::IdDigest::at) their transactions. A message without a position has
    /// only the digest of its id, on a shared stream [combined](crate::IdDigest::under) with its subject.
    pub ids: IdSet,
    /// Up to which position the stream was read. `None` if it was read completely. Otherwise, later events may be
    /// stored, too, and the next generation must be opened from the first of them.
    pub through: Option<Position>,
    /// Everything that was committed before this position is stored, whatever the stream contains now, according to the
    /// stored checkpoint. Not set by the sink.
    pub before: Option<Lsn>,
}

/// The cost of finding out which events a stream contains, and which information it no longer has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReadBack {
    /// How many messages were read.
    pub messages: u64,
    /// How many of their event ids count as stored.
    pub found: u64,
    /// How long it took, including the search for the stream's last event.
    #[serde(rename = "seconds", serialize_with = "seconds")]
    pub took: Duration,
    /// Which necessary information the stream no longer has.
    #[serde(serialize_with = "as_text")]
    pub missing: Option<Missing>,
    /// The duplicate window: how long NATS itself remembers ids.
    #[serde(skip)]
    pub duplicate_window: Duration,
    /// The stream has removed all messages before this sequence.
    #[serde(skip)]
    pub first_sequence: u64,
    /// If information is missing: the stream still has every message that it has stored since this time.
    #[serde(skip)]
    pub complete_since: Option<Timestamp>,
    /// The position after all events that the stream has stored; `None` if the read-back could not see all of them.
    #[serde(skip)]
    pub stored_before: Option<Position>,
    /// When the stream's last event was committed, according to its header.
    #[serde(skip)]
    pub tail_commit_time: Option<Timestamp>,
    /// Whether others publish to the stream, so that a known id may be that of their message.
    #[serde(skip)]
    pub has_other_publishers: bool,
    /// Whether the stream may remove a message before the sink has verified its acknowledgement.
    #[serde(skip)]
    pub removes_at_once: bool,
}

/// Why a read-back is incomplete: the stream no longer shows for each event whether it was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missing {
    /// The stream had messages, and none of those that are left is from a relay.
    Everything,
    /// The earliest event that is left is at this position, and earlier messages were removed.
    Before(Position),
    /// Messages after the position where publishing resumes were removed.
    Between,
    /// Too many messages have no readable position: more than the number of ids that are kept in memory.
    Unplaced,
}

impl Missing {
    /// Returns whether an event at `position`, which was not found, may have been stored nevertheless.
    pub(crate) fn concerns(&self, position: &Position) -> bool {
        match self {
            Self::Before(first) => !first.at_or_before(position),
            Self::Everything | Self::Between | Self::Unplaced => true,
        }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Everything => f.write_str("the stream had messages, and none that is left is from a relay"),
            Self::Before(first) => write!(f, "messages before the event at {first} were removed from the stream"),
            Self::Between => {
                f.write_str("messages past the position where publishing resumes were removed from the stream")
            }
            Self::Unplaced => f.write_str("too many messages of the stream have no position that can be read"),
        }
    }
}

/// The totals of all read-backs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct ReadBacks {
    /// How many read any message.
    pub count: u64,
    /// How many messages were read.
    pub messages: u64,
    /// How many of their event ids counted as stored.
    pub found: u64,
    /// How long they took.
    pub seconds: f64,
    /// Events that were sent although the stream no longer showed whether it had stored them.
    pub unsure: u64,
}

fn seconds<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(value.as_secs_f64())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use waljet_event::History;

    use super::*;

    #[test]
    fn the_views_show_seconds_and_what_is_missing() {
        let history = History { system_id: 1, timeline: 1 };
        let position = Position { history, commit_lsn: Lsn(5), ordinal: 0 };
        let read_back =
            ReadBack { messages: 3, found: 2, took: Duration::from_millis(1500), missing: None, ..ReadBack::default() };
        let shown = serde_json::to_value(&read_back).unwrap();
        assert_eq!(shown, serde_json::json!({ "messages": 3, "found": 2, "seconds": 1.5, "missing": null }));
        let missing = ReadBack { missing: Some(Missing::Before(position)), ..read_back };
        let expected = "messages before the event at 1:1:0/5:0 were removed from the stream";
        assert_eq!(serde_json::to_value(&missing).unwrap()["missing"], expected);
    }
}
