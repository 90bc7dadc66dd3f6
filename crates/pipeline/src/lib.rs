//! The delivery rules of waljet: from a change in the database to a confirmed position, without servers.
//!
//! This crate must not use the network, files, the environment or the wall clock, so that every fault can be simulated.
//! The path of one event through its modules:
//!
//! 1. `source`: a [`ChangeSource`] yields [`Frame`]s: typed changes in commit order, and keepalives.
//! 2. `delivery::transaction`: a change becomes an [`AssemblerStep`], and each row gets its
//!    [`Position`](waljet_event::Position).
//! 3. `message`: a row becomes an `OutboxEvent`, or the reason why it cannot; the event becomes an
//!    [`OutboundMessage`].
//! 4. `delivery::source_task` waits for space in the `window`, the bounded queue of unacknowledged events
//!    (backpressure), and adds the message, in commit order.
//! 5. `delivery::sink_task` sends the messages of the window to a [`Sink`], in which no message can overtake another,
//!    and receives acknowledgements. After a rejected message, it resumes with slow start.
//! 6. An event that can never be stored becomes a [`dead_letter`], and later events of its ordering key are parked
//!    behind it.
//! 7. When all events before the end of a commit are acknowledged, `delivery::checkpoint_writer` saves that position as
//!    the `checkpoint`. Then it is confirmed: the source reports it to the server.
//! 8. With a replay window, `delivery::replay_window` delays that report by a fixed time, so that PostgreSQL retains
//!    recent WAL for replays.
//!
//! In addition, the [`journal`] notes the sequence of each event, and refills a stream that has lost messages.
//! [`diagnosis`] finds out what is damaged, and plans its repair. [`restore`] has the main loop that executes the
//! plan, and decides what a catch-up (publishing missing events from the tables) and a backfill publish, and what
//! happens to the slot. [`clean_up`] decides whether stored rows may be deleted. [`poll`] is the source for a database
//! without a slot, and [`tables`] lets tables come and go.
//!
//! The invariants:
//!
//! - A position is confirmed only when everything committed before it is stored in the stream.
//! - A failure ends the sink's current *generation* (epoch). The next one reads the stream back to see what is stored,
//!   and begins with the first event that is not confirmed as stored. Nothing after a failed event is sent.
//! - Faults that may disappear are retried without limit. A fault of a single event makes it a dead letter. All other
//!   faults end [`Pipeline::run`] with a [`Fault`](waljet_fault::Fault).
//! - The window limits the memory, whatever the size of a transaction or the length of an outage.

#![forbid(unsafe_code)]

mod as_text;
mod changes;
mod checkpoint;
pub mod clean_up;
pub mod dead_letter;
mod delivery;
pub mod diagnosis;
pub mod error;
mod id_digest;
mod id_map;
mod id_set;
mod identity;
pub mod journal;
pub mod locate;
mod log;
mod message;
mod metrics;
mod observer;
mod options;
mod pause;
pub mod poll;
pub mod read_back;
mod repeats;
pub mod restore;
mod retry;
mod sharing;
mod sink;
mod source;
pub mod status;
mod store_check;
mod table_state;
pub mod tables;
pub mod temporary_file;
#[cfg(feature = "testing")]
pub mod testing;
mod tick;

pub use as_text::as_text;
pub use changes::{RelayComponent, StatusChange, StatusHistory};
pub use checkpoint::{Checkpoint, Checkpoints, NoCheckpoints, Replace, SavedWatermark};
pub(crate) use dead_letter::WaitingCounts;
pub use dead_letter::{
    DeadLetter, DeadLetterOptions, DeadLetterOrder, DeadLetterOutcome, DeadLetterState, DeadLetters, KnownDeadLetters,
    NoDeadLetters, OpenDeadLetter,
};
pub use delivery::replay::{
    EventPositions, PublishedEvents, ReplaySelection, Republish, Survey, SurveyedEvent, survey,
};
pub use delivery::replay_window::ReplayWindow;
pub use delivery::run::{Pipeline, PipelineParts, Stopped};
pub(crate) use delivery::transaction::RefusedEvent;
pub use delivery::transaction::{Assembler, AssemblerStep, Operation};
pub use delivery::window::{DEFAULT_MAX_EVENTS, WindowOptions};
pub use diagnosis::gap::database_went_back;
pub use diagnosis::{BrokerView, StoredEvent, StreamMark, StreamSample, pending_gap};
pub use id_digest::IdDigest;
pub use id_set::{IdSet, KnownRows};
pub use identity::{Confirmed, Identity, LastCommit, Resume};
pub use message::column_template::{ColumnTemplate, ColumnTemplateError, HeaderTemplate};
pub use message::commit_times::CommitTimes;
pub use message::compose::{MessageOptions, preview, samples};
pub(crate) use message::event::OutboxEvent;
pub use message::event_id::EventIds;
pub use message::header_lines::Headers;
pub use message::options::{
    CloudEventMode, CloudEventOptions, Columns, FromColumn, HeaderOptions, OutboxOptions, OutboxTable, TableIdentity,
    constant,
};
pub use message::outbound::OutboundMessage;
pub use message::outbox::{EventError, PackedRow, RawEvent};
pub use message::restorer::Restorer;
pub(crate) use message::route::RouteError;
pub use message::route::{
    InvalidTemplate, Pattern, Route, Rule, Template, UnsafeToken, check_subject_filter, matches_pattern,
};
pub use message::time_zone::{ColumnZone, TimeZone};
pub use message::{binary, cloud_event, foreign_json, omitted, row_headers};
pub use metrics::{KnownGauge, LabelOptions, Metrics};
pub use observer::{DeliveryReport, Observer};
pub use options::{DEFAULT_DRAIN_TIMEOUT, PipelineOptions};
pub use pause::{Pause, Paused};
pub(crate) use read_back::ReadBacks;
pub use read_back::{LowWatermark, Missing, ReadBack, StoredIds};
pub use repeats::FailureLog;
pub use retry::{Backoff, RetryOptions};
pub use sharing::Sharing;
pub use sink::{Ack, Opened, Placement, PublisherMode, Rejection, Sink};
pub use source::{ChangeSource, ColumnLayout, Frame, Moves, SnapshotAtLsn, SourceChange, TableLayout, Visible};
pub use status::{ConnectionState, EventCounts, PipelineStatus, StatusTracker, StatusTrackerOptions};
pub use store_check::{dead_letter_store_check, store_check};
pub use tick::{aligned_interval, next_aligned_tick};
