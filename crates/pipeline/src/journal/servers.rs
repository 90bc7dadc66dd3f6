//! The traits through which the journal's logic accesses PostgreSQL and NATS, and the data that they exchange.
//!
//! The *journal* is the index of which event has which stream sequence, stored in *pages*. A *refill* uses it to
//! restore lost messages at their old sequences. A *hole* is a message that NATS has lost in the middle of the stream,
//! and a *gap* is a recorded possible loss. The *boundary* is the high watermark of the rows that were published.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::time::Duration;

use serde_json::{Map, Value};
use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::purge::PurgeableStream;
use super::{Boundary, IdRule, JournalEntry, JournalPage, sequences};
use crate::{OutboundMessage, Sharing, StreamMark};

/// The future of a request to a server. Requests are never per event, so boxing is cheap, and avoids monomorphization.
pub type Call<'a, T> = Pin<Box<dyn Future<Output = Result<T, Fault>> + Send + 'a>>;

/// The sequences of the copies of each replay, by its name. The name is empty if it is not known.
pub type Copies = BTreeMap<String, Vec<RangeInclusive<u64>>>;

/// The metadata of a journal: everything except its pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The name of the stream.
    pub stream: String,
    /// When that stream was created, as NATS writes it.
    pub created: String,
    /// When the first stream with these sequences was created.
    pub history: String,
    /// The first sequence that a refill stores again.
    pub floor: u64,
    /// When the message just below the floor was stored, if that is known.
    pub below_floor_at: Option<Timestamp>,
    /// The last sequence of the last page; the one below the floor if there is no page.
    pub end: u64,
    /// The sequences that a refill leaves empty, in order: deleted messages, and the copies of replays.
    pub deleted: Vec<RangeInclusive<u64>>,
    /// The copies of replays among the deleted sequences, and those just below the floor.
    pub copies: Copies,
    /// The [servers](StreamState::servers) at the last search for holes.
    pub servers: Option<String>,
    /// The [holes](super::Holes) that the last search has found.
    pub holes: Vec<RangeInclusive<u64>>,
    /// The last known [settings](StreamState::settings) of the stream.
    pub settings: Map<String, Value>,
    /// How the ids of its events were made, the oldest rule first.
    pub id_rules: Vec<IdRule>,
    /// A refill has stored messages up to this sequence, or is about to.
    pub refilled_to: u64,
    /// Entries that were written before their messages were sent. They count only after the end of the pages.
    pub plan: Option<JournalPage>,
    /// What the database shows about other publishers of the stream.
    pub sharing: Sharing,
    /// Whether the journal only records the published events, and allows no refill. The numbers of its entries are then
    /// not the sequences of their messages.
    pub is_record_only: bool,
    /// The first entry whose event may be lost, while a repair publishes these events again.
    pub lost_from: Option<u64>,
}

impl Head {
    /// Returns the last sequence for which the journal has an entry, or a plan.
    #[must_use]
    pub fn reach(&self) -> u64 {
        self.plan.as_ref().map_or(self.end, |plan| plan.last().max(self.end))
    }

    /// Returns whether a sequence is among the [deleted](Self::deleted) ones.
    #[must_use]
    pub fn is_deleted(&self, sequence: u64) -> bool {
        sequences::contains(&self.deleted, sequence)
    }
}

/// A change of a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JournalChange {
    /// Removes all pages, and begins with this head.
    Begin(Box<Head>),
    /// Replaces the plan.
    Plan(Option<JournalPage>),
    /// Raises the floor, unless it is higher, and removes the pages below it that the boundary covers.
    /// The time is [`Head::below_floor_at`].
    RaiseFloor(u64, Option<Timestamp>),
    /// Says that the rows of these sequences' events were deleted. If the range directly follows the boundary, the
    /// boundary is extended over it.
    RowsGone(RangeInclusive<u64>),
    /// Replaces or removes the boundary, and removes the pages below the floor that it covers.
    Boundary(Option<Boundary>),
    /// Adds to [`Head::deleted`].
    Deleted(Vec<RangeInclusive<u64>>),
    /// Adds to [`Head::copies`], and to [`Head::deleted`].
    Copies(Copies),
    /// Replaces [`Head::servers`] and [`Head::holes`].
    Holes(String, Vec<RangeInclusive<u64>>),
    /// Replaces [`Head::settings`].
    Settings(Map<String, Value>),
    /// Replaces [`Head::id_rules`].
    IdRules(Vec<IdRule>),
    /// Adds to [`Head::deleted`], and notes for `waljet status` that these events are missing.
    GiveUp {
        /// The name of the gap. If the last recorded gap has the same name, the events are added to its count.
        gap: String,
        /// How many events are missing.
        events: u64,
        /// The sequences of the missing events.
        sequences: Vec<RangeInclusive<u64>>,
    },
    /// Replaces the pages of these sequences by one.
    Compact(JournalPage),
    /// Says that the journal now describes the stream that was created at this time, and raises [`Head::refilled_to`].
    Continue(String, u64),
    /// Says that the journal now describes the stream of this name, which has the same events at the same sequences.
    Rename(String),
    /// Removes the pages that end after this sequence and the deletions after it, and replaces the plan.
    CutAfter(u64, Option<JournalPage>),
    /// Lets the relay's checkpoint, which is in the same database, continue with a stream that was refilled.
    Refilled {
        /// When that stream was created.
        created: String,
        /// The gap to remove from the checkpoint, unless it has another one by now.
        closed_gap: Option<crate::diagnosis::StoredGap>,
    },
    /// Makes the journal [record-only](Head::is_record_only). The plan and [`Head::servers`] stay only for a
    /// repair.
    RecordOnly {
        /// The name of the stream.
        stream: String,
        /// When the stream was created.
        created: String,
        /// Replaces [`Head::lost_from`].
        lost_from: Option<u64>,
    },
    /// Makes a record-only journal a normal one with this floor, and removes the pages that reach the floor.
    Index(u64),
    /// Ends a repair that has published the lost events again, and lets the relay's checkpoint continue with the
    /// stream.
    Republished {
        /// The stream after the repair.
        mark: StreamMark,
        /// Replaces [`Head::servers`].
        servers: String,
        /// The gap to remove from the checkpoint, unless it has another one by now.
        closed_gap: Option<crate::diagnosis::StoredGap>,
    },
}

/// The store of one relay's journal. What a call has written survives a crash. A call that failed may have written it.
///
/// A fault with [`Action::Halt`](waljet_fault::Action::Halt) means that the tables or the privileges are missing.
pub trait Journal: Debug + Send + Sync {
    /// Reads the head. `None` if the relay has no journal yet.
    fn head(&self) -> Call<'_, Option<Head>>;

    /// Reads the boundary, and the floor. `None` if there is no journal.
    fn boundary(&self) -> Call<'_, Option<(Boundary, u64)>>;

    /// Changes the journal, in one transaction.
    fn change(&self, change: JournalChange) -> Call<'_, ()>;

    /// Adds a page about the stream that was created at this time. Returns `false`, and adds nothing, if the journal is
    /// about another stream, has a page with one of these sequences, or is of the wrong kind for the page's source.
    fn add<'a>(&'a self, page: &'a JournalPage, created: &'a str) -> Call<'a, bool>;

    /// Reads pages in order, beginning with the first that does not end before `from`, until they have about this many
    /// bytes. With 0, it reads one page.
    fn pages(&self, from: u64, bytes: usize) -> Call<'_, Vec<JournalPage>>;

    /// Returns the last range of sequences between the floor and `up_to` for which there is no page.
    fn last_missing(&self, up_to: u64) -> Call<'_, Option<RangeInclusive<u64>>>;

    /// Returns the end of the last page that has a row older than `age`, by the database's clock.
    fn end_of_pages_older_than(&self, age: Duration) -> Call<'_, Option<u64>>;
}

/// The state of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamState {
    /// The name of the stream.
    pub name: String,
    /// When it was created, as NATS writes it.
    pub created: String,
    /// The creation time that readers use. It differs from `created` if the stream continues a lost one.
    pub history: String,
    /// The sequence of its first message, or of the next one if it has none.
    pub first: u64,
    /// The last sequence that it has given out.
    pub last: u64,
    /// How many messages between the two were deleted.
    pub deleted: u64,
    /// The size of its messages.
    pub bytes: u64,
    /// How long it keeps a message.
    pub max_age: Option<Duration>,
    /// The most bytes that it keeps.
    pub max_bytes: Option<u64>,
    /// Whether it is at a limit of size or count, at which it removes its oldest messages.
    pub is_full: bool,
    /// Identifies the current run of the stream's leader. While it is unchanged, no power cut has affected the stream.
    pub servers: String,
    /// The settings that differ from those of `waljet init`, in a form that only the NATS adapter knows. `None` while
    /// the stream accepts no events: sealing a stream, for example, changes other settings, too.
    pub settings: Option<Map<String, Value>>,
    /// The name of a setting that makes the stream remove messages which a refill would bring back, if there is one.
    pub unsuitable: Option<String>,
    /// Whether it removes messages once they are consumed.
    pub removes_consumed: bool,
    /// What its settings show about other publishers.
    pub sharing: Sharing,
}

impl StreamState {
    pub(crate) fn is_empty(&self) -> bool {
        self.first > self.last
    }

    /// Returns whether this is still the stream that was created at a time, and had reached a sequence.
    pub(super) fn has_reached(&self, created: &str, sequence: u64) -> bool {
        self.created == created && self.last >= sequence
    }
}

/// What waljet has published in a range of sequences.
#[derive(Clone, Debug, Default)]
pub struct Messages {
    /// The events of relays, each with the time of its row if the message has it.
    pub events: Vec<(JournalEntry, Option<Timestamp>)>,
    /// The sequences of the copies that replays have published, each with the name of its replay.
    pub copies: Vec<(u64, String)>,
}

/// What the journal needs from a stream, in addition to a [`Sink`](crate::Sink).
pub trait JournaledStream: PurgeableStream {
    /// Reads its state.
    fn state(&self) -> Call<'_, StreamState>;

    /// Reads the state after nats-server has opened the stream's newest files. Until then, the server counts messages
    /// that a power cut has destroyed as present.
    fn verified_state(&self) -> Call<'_, StreamState> {
        self.state()
    }

    /// Reads what waljet has published in a range of sequences.
    fn messages(&self, range: RangeInclusive<u64>) -> Call<'_, Messages>;

    /// Reads only the [events](Messages::events) in a range of sequences.
    fn entries(&self, range: RangeInclusive<u64>) -> Call<'_, Vec<(JournalEntry, Option<Timestamp>)>> {
        Box::pin(async move { Ok(self.messages(range).await?.events) })
    }

    /// Reads the message at a sequence. `None` if there is none, and `Some(None)` if it is no event of a relay.
    fn entry_at(&self, sequence: u64) -> Call<'_, Option<Option<JournalEntry>>>;

    /// Reads the sequences after its first message whose messages were deleted.
    fn deleted(&self) -> Call<'_, Vec<RangeInclusive<u64>>>;

    /// Like [`deleted`](Self::deleted), but it may leave out the sequences before `first`.
    fn deleted_from(&self, _first: u64) -> Call<'_, Vec<RangeInclusive<u64>>> {
        self.deleted()
    }

    /// Lists the consumers of other clients that may have asked for messages before a sequence: when each was created,
    /// and its name.
    fn consumers_before(&self, _sequence: u64) -> Call<'_, Vec<(Timestamp, String)>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Removes all messages before a sequence. If the stream has not reached it, its next message gets that sequence.
    /// Use this only on a stream that is empty, or that has no other publishers.
    fn begin_at(&self, sequence: u64) -> Call<'_, ()>;

    /// Advances the stream past these sequences without leaving a message at them. They must be its next ones.
    fn leave_empty(&self, range: RangeInclusive<u64>) -> Call<'_, ()>;

    /// Stores the message at a sequence once more, although the stream remembers its id. Returns the sequence of the
    /// copy, or `None` if it has made none, for example because the original could not be deleted afterwards.
    fn copy_to_end(&self, _sequence: u64) -> Call<'_, Option<u64>> {
        Box::pin(async { Ok(None) })
    }

    /// Deletes the placeholder messages that an interrupted call of [`leave_empty`](Self::leave_empty) has left.
    fn remove_fillers(&self) -> Call<'_, ()>;

    /// Tells the readers without access to the journal which sequences had only copies.
    fn announce_copies<'a>(&'a self, copies: &'a Copies) -> Call<'a, ()>;

    /// Tells readers that the stream is the successor of a lost one. `continues` has the creation time of the original
    /// stream, and the sequence up to which this one is being refilled. `None` removes that mark.
    fn announce<'a>(&'a self, continues: Option<(&'a str, u64)>) -> Call<'a, ()>;
}

/// The rows and the dead letters from which a refill makes messages.
pub trait Originals: Send {
    /// Begins to read the events of these entries.
    fn look_up(&mut self, entries: &[JournalEntry]) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Makes the message of the entry with this index, as its row is now. `None` if the row is gone. The calls come in
    /// the order of the entries.
    fn message(
        &mut self,
        index: usize,
        entry: &JournalEntry,
    ) -> impl Future<Output = Result<Option<OutboundMessage>, Fault>> + Send;
}

/// The rows of the outbox tables.
pub trait OutboxRows: Send {
    /// Returns for each entry whether a table has the row of its event.
    fn exist<'a>(&'a mut self, entries: &'a [JournalEntry]) -> Call<'a, Vec<bool>>;
}
