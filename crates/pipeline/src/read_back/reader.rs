//! What a read-back needs from a stream: the headers of the messages on the relay's subjects.

use std::ops::{ControlFlow, RangeInclusive};

use waljet_event::{SequenceSearch, Timestamp};
use waljet_fault::Fault;

use super::headers::StoredHeaders;

/// The maximum number of ids that one read-back returns: 9 MB.
pub const MAX_IDS: usize = 1 << 18;

/// The maximum number of later events that may be stored before an event, which is the largest window of a relay.
pub const MAX_REORDERING: usize = 4096;

/// Reading this many headers costs about as much as one more step of a search.
const SEARCH_PRECISION: u64 = 1024;

/// A callback that receives the headers and the subject of each message, and decides whether to continue.
pub type OnHeaders<'a> = dyn FnMut(&StoredHeaders, &str) -> ControlFlow<()> + Send + 'a;

/// The sequences of a stream at the time when its reader was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamExtent {
    /// The sequence of its first message, or of the next one if it has none.
    pub first: u64,
    /// The last sequence that it has given out.
    pub last: u64,
    /// Whether it had messages before `first`.
    pub has_removed_oldest: bool,
}

/// The limits of a read-back. A simulation lowers them, so that its short streams reach them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadLimits {
    /// See [`MAX_IDS`].
    pub max_ids: usize,
    /// See [`MAX_REORDERING`].
    pub max_reordering: usize,
}

/// Reads the messages on the relay's subjects, without their payloads. Each method fails if a request fails, and what
/// was read until then is not enough for a decision.
pub trait HeaderReader: Send {
    /// Returns the sequences of the stream.
    fn extent(&self) -> StreamExtent;

    /// Returns the limits of a read-back.
    fn limits(&self) -> ReadLimits {
        ReadLimits { max_ids: MAX_IDS, max_reordering: MAX_REORDERING }
    }

    /// Returns how many messages were read so far.
    fn messages(&self) -> u64;

    /// Reads the first message at or after a sequence.
    fn next(&mut self, sequence: u64) -> impl Future<Output = Result<Option<StoredHeaders>, Fault>> + Send;

    /// Reads a range in order, until `on_headers` needs no more.
    fn read_headers(
        &mut self,
        range: RangeInclusive<u64>,
        on_headers: &mut OnHeaders<'_>,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Returns a sequence after which no message was removed from the middle of the stream, on any subject.
    fn last_deleted(&mut self) -> impl Future<Output = Result<u64, Fault>> + Send;

    /// Returns when the stream stored its first message, if it has removed no later one.
    fn complete_since(&mut self) -> impl Future<Output = Result<Option<Timestamp>, Fault>> + Send;
}

/// Returns a sequence below which `is_before` holds for all messages. They must be approximately in order. The result
/// may be too early by [`SEARCH_PRECISION`], and too late by the number of messages that are out of order.
pub(super) async fn find_lower_bound(
    reader: &mut impl HeaderReader,
    range: RangeInclusive<u64>,
    is_before: impl Fn(&StoredHeaders) -> bool,
) -> Result<u64, Fault> {
    let mut search = SequenceSearch::new(*range.start()..*range.end()).expecting_end().with_precision(SEARCH_PRECISION);
    while let Some(probe) = search.probe() {
        search.narrow(reader.next(probe.start).await?.filter(&is_before).map(|found| found.sequence));
    }
    Ok(search.result())
}
