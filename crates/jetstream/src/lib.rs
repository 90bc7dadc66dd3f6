//! The sink of waljet: one lane to one NATS JetStream stream, in which messages cannot overtake each other.
//!
//! This crate must not depend on PostgreSQL. The path of an event: [`JetStreamSink`] opens a generation. For this it
//! connects (`connect`), reads the stream's last events ([`Tail`]), and reads back by id which events are already
//! stored (`read`). Then `publish` checks the limits of the message, and sends it with a reply subject of its
//! generation; in fast mode, as a part of a batch. The answer to that subject is an acknowledgement, or it ends the
//! generation. The table in [`error`] contains the consequence of each answer.
//!
//! [`trial`] is only for `waljet test-consumer`.

#![forbid(unsafe_code)]

mod connect;
mod durables;
pub mod error;
mod journal;
pub mod options;
mod publish;
mod read;
mod setup;
mod store;
mod subject;
pub mod trial;

pub use async_nats::Client;
pub use connect::client::connect;
pub use connect::foreign_id::ForeignId;
pub use connect::version::Version;
pub use durables::{
    ConsumerAdmin, ConsumerListing, ConsumerRecord, ConsumerReport, MAX_RECORDED_CONSUMERS, RecordedConsumer,
};
pub use error::CODES;
pub use journal::StreamOfJournal;
pub use options::{Auth, LaneOptions, Matching, ModeChoice, NatsOptions, Secret, StreamOptions, TlsOptions};
pub use publish::lane::JetStreamSink;
pub use publish::limits::{largest_message, max_payload};
pub use publish::open::works_with_other_publishers;
pub use publish::snapshot::SinkWatch;
pub use read::bulk::{StreamMessage, read_in_bulk};
pub use read::durable::{DurableConsumer, StuckMessage, durable_consumers};
pub use read::existing::{ExistingStream, existing_streams};
pub use read::expiry::{Expiry, duplicate_window, expiry};
pub use read::find::{SeekResult, SeekTarget, find_commit, find_event};
pub use read::recent::{RecentMessage, StreamSampler};
pub use read::removed::remains;
pub use read::seek::{Consumer, commits, consumer, ids_since, place_consumer};
pub use read::tail::{Tail, event_at, is_whole, mark, read_tail, stream_of};
pub use read::{failed, open_stream};
pub use setup::check::{check, check_with_lane, stream_conflicts};
pub use setup::copiers::{Copier, copiers};
pub use setup::edits::removes_consumed;
pub use setup::provision::{Done, Inherited, Outcome, StreamSettings, check_init, init, plan};
pub use setup::readers::check_for_readers;
pub use setup::refill::{check_for_refill, check_room_for_refill};
pub use setup::removal::delete_stream;
pub use store::checkpoint::{CHECKPOINT_BUCKET, CheckpointBucket};
pub use store::dead_letter::{DEAD_LETTER_BUCKET, DeadLetterBucket};
pub use waljet_stream::RefillNote;
pub use waljet_stream::gap::Gap;
