//! The interface to NATS: ordered publishing to one stream. The sink task drives it; the NATS adapter and the
//! simulation implement it.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::future::{Future, ready};
use std::sync::Arc;

use serde::Serialize;
use waljet_event::Position;
use waljet_fault::Fault;

use crate::dead_letter::LetterSearch;
use crate::{IdDigest, LowWatermark, OutboundMessage, ReadBack, StoredEvent, StoredIds, StreamMark};

/// An ordered publisher to one stream. Its messages cannot overtake each other.
///
/// # Contract
///
/// A *generation* begins with [`open`](Self::open) and ends with the first error of any method. Within a
/// generation messages carry the tokens 0, 1, 2, … in the order of [`send`](Self::send), and:
///
/// - a message is stored only if all earlier ones of its generation are stored (by an earlier generation,
///   too); what was sent before a generation ended may still be stored later, under the same rule. In
///   [`PublisherMode::Lanes`] this rule does not hold, and the caller keeps one message of a key in flight;
/// - an acknowledgement of an ended generation is never returned;
/// - a message that is in the stream already, by its id, counts as stored. It gets no sequence, so the messages that
///   are in flight behind it may be rejected. If there are none, the generation continues;
/// - if the sink finds that the message with that id is another publisher's, it rejects the event as a dead letter.
///
/// After an error the caller opens a new generation and sends again from the first message that is not
/// known to be stored.
pub trait Sink: Send {
    /// Begins a generation: connects if necessary, verifies the stream, and reads back what it contains.
    ///
    /// `from` is the position of the first event that is not confirmed as stored. The stream is read back from there,
    /// by event id, so that no event is stored twice, however long ago it was first stored. `seen` is the last known
    /// state of the stream, from this relay or an earlier one. `low_watermark` applies if the stream still has the
    /// creation time in `seen`.
    ///
    /// # Errors
    ///
    /// Any [`Fault`]; on [`Action::Retry`](waljet_fault::Action::Retry) the caller tries again after a backoff. If the
    /// stream was recreated, or its last sequence went back, the action is [`Action::Gap`](waljet_fault::Action::Gap).
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, the sink has no generation.
    fn open(
        &mut self,
        from: &Position,
        seen: Option<&StreamMark>,
        low_watermark: Option<LowWatermark>,
    ) -> impl Future<Output = Result<Opened, Fault>> + Send;

    /// Makes all later generations store their messages in the order of sending, so that none is in
    /// [`PublisherMode::Lanes`]. A sink that never chooses that mode need not implement this.
    fn keep_total_order(&mut self) {}

    /// Makes all later generations send their messages without a header of the sink's own, even if that is slower.
    fn omit_fencing_header(&mut self) {}

    /// Returns `true` only if [`send`](Self::send) is certain to fail for this message, without sending any part of it.
    fn will_reject(&self, _message: &OutboundMessage) -> bool {
        false
    }

    /// Passes one message to the connection, without waiting for NATS. `token` counts from 0 in each generation.
    /// In [`PublisherMode::Atomic`], messages that belong together by their `placement` are stored together. The sink
    /// may hold them until it has the last one.
    ///
    /// # Errors
    ///
    /// A fault with [`Action::DeadLetter`](waljet_fault::Action::DeadLetter) concerns only this message: no part of it
    /// was sent, the generation continues, and the next `send` uses the same token. Any other fault ends the
    /// generation.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: a cancelled call may have sent the message; open a new generation.
    fn send(
        &mut self,
        token: u64,
        message: &Arc<OutboundMessage>,
        placement: Placement,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Sends everything that is buffered, because no further message is ready.
    ///
    /// # Errors
    ///
    /// As for [`send`](Self::send).
    fn flush(&mut self) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Returns which of these ids the stream contains after a sequence, each with its own sequence. Messages that were
    /// sent before a generation ended may still arrive later.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open); the generation continues.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    fn find(
        &mut self,
        ids: &HashSet<IdDigest>,
        sequence: u64,
    ) -> impl Future<Output = Result<HashMap<IdDigest, u64>, Fault>> + Send;

    /// Returns the position of the newest event with each of these ids. It searches only the end of the stream, as far
    /// back as the duplicate window reaches.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open); the generation continues.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    fn find_recent(
        &mut self,
        _ids: &HashSet<IdDigest>,
    ) -> impl Future<Output = Result<HashMap<IdDigest, Position>, Fault>> + Send {
        ready(Ok(HashMap::new()))
    }

    /// Returns the dead letters of `search` that the stream has, as pairs of dead-letter number and stream sequence.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open); the generation continues.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    fn find_dead_letters(
        &mut self,
        search: &LetterSearch,
    ) -> impl Future<Output = Result<Vec<(u64, u64)>, Fault>> + Send;

    /// Waits for the next acknowledgement.
    ///
    /// # Errors
    ///
    /// A [`Rejection`]; the generation has ended.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses no acknowledgement.
    fn ack(&mut self) -> impl Future<Output = Result<Ack, Rejection>> + Send;
}

/// The state at the start of a generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opened {
    /// The name of the stream.
    pub stream: String,
    /// When it was created, as NATS writes it.
    pub created: String,
    /// How messages are kept in order.
    pub mode: PublisherMode,
    /// The stream's last sequence.
    pub last_sequence: u64,
    /// The relay's last event in the stream; `None` if it contains none.
    pub tail: Option<StoredEvent>,
    /// The events at or past the position that the generation was opened from.
    pub stored: StoredIds,
    /// The cost of reading back, and which information the stream no longer has.
    pub read_back: ReadBack,
    /// How many messages may be unacknowledged at the same time in this generation.
    pub max_in_flight: usize,
    /// How many messages can be stored together; 1 in all modes but [`PublisherMode::Atomic`].
    pub max_batch: usize,
}

/// The position of a message within its atomic batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement {
    /// Whether the message is the first of the batch.
    pub first: bool,
    /// Whether the message is the last of the batch.
    pub last: bool,
    /// Whether the batch contains all events of a transaction.
    pub whole: bool,
}

impl Placement {
    /// A message that is stored alone.
    pub(crate) const ALONE: Self = Self { first: true, last: true, whole: true };
}

/// How a sink keeps messages from overtaking each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum PublisherMode {
    /// The events of a transaction in one batch, which NATS stores completely or not at all.
    Atomic,
    /// Pipelined, in JetStream's fast-ingest batches. After a lost message, NATS rejects all later ones.
    Fast,
    /// Pipelined. Each message names the expected last sequence of the stream (`Nats-Expected-Last-Sequence`), so that
    /// all messages after a lost one are rejected.
    Chain,
    /// One message in flight for each ordering key, with many keys at the same time: for a stream with other
    /// publishers.
    Lanes,
    /// One message at a time.
    Serial,
}

impl fmt::Display for PublisherMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Atomic => "atomic",
            Self::Fast => "fast",
            Self::Chain => "chain",
            Self::Lanes => "lanes",
            Self::Serial => "serial",
        })
    }
}

/// An acknowledgement: the message and all earlier ones of its generation are stored. In [`PublisherMode::Lanes`], it
/// concerns only this message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The message's token.
    pub token: u64,
    /// The stream sequence of the message.
    pub sequence: u64,
    /// Whether NATS already had a message with this id; for the last message of a batch, with any id in the
    /// batch.
    pub duplicate: bool,
}

/// Why a generation ended while the caller waited for acknowledgements.
#[derive(Debug)]
pub struct Rejection {
    /// The message that NATS rejected, if it rejected a single one.
    pub token: Option<u64>,
    /// The response of NATS. With [`Action::DeadLetter`](waljet_fault::Action::DeadLetter), the message of `token`
    /// can never be stored; otherwise, the same messages must be sent again.
    pub fault: Fault,
}
