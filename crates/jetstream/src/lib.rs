//! waljet's sink: publishes events to one NATS JetStream stream, in order and without duplicates.
//!
//! This crate must not depend on PostgreSQL. The path of an event:
//!
//! 1. [`JetStreamSink`] opens a *generation*: a publishing session that lasts until the first failure. It connects
//!    (`connect`), finds the relay's last event in the stream (`Tail`), and reads back which unconfirmed events are
//!    already stored, so that they are not published again (`read`).
//! 2. `publish` checks the message against the size limits, and sends it with a reply subject that is unique to the
//!    generation. In `fast` mode, the message is part of a batch.
//! 3. The response on that subject is either an acknowledgement, or an error that ends the generation. [`error`] maps
//!    each JetStream error to what the relay does next.
//!
//! Order is protected by fencing: messages carry `Nats-Expected-Last-Sequence`, so NATS rejects any message that
//! follows a lost one. The `publish` module lists the modes that use fencing, and what the other modes do instead.
//!
//! The other modules: `setup` creates and checks the stream, `store` keeps the checkpoint and dead letters in key-value
//! buckets, and `journal` and `durables` help to restore a lost stream and its consumers. [`test_stream`] is used only
//! by `waljet test-consumer`.

#![forbid(unsafe_code)]

mod connect;
mod declared;
mod durables;
pub mod error;
mod journal;
mod options;
mod publish;
mod read;
mod setup;
mod sharing;
mod store;
mod subject;
pub mod test_stream;

pub use async_nats::Client;
pub use connect::client::connect;
pub use declared::point_to_declaration;
pub use durables::{
    ConsumerAdmin, ConsumerListing, ConsumerRecord, ConsumerReport, MAX_RECORDED_CONSUMERS, PARKED, RecordedConsumer,
};
pub use error::CODES;
pub use journal::StreamOfJournal;
pub use options::{Auth, ModeChoice, NatsOptions, PublisherOptions, Secret, StreamOptions, TlsOptions};
pub use publish::limits::{largest_message, max_payload};
pub use publish::open::works_with_other_publishers;
pub use publish::sink_state::JetStreamSink;
pub use publish::snapshot::SinkWatch;
pub use read::bulk::{StreamMessage, read_in_bulk};
pub use read::durable::{DurableConsumer, StuckMessage, durable_consumers};
pub use read::existing::{ExistingStream, existing_streams};
pub use read::expiry::{Expiry, duplicate_window, expiry};
pub use read::find::{SeekResult, SeekTarget, find_commit, find_event, find_time};
pub use read::recent::{RecentMessage, StreamSampler};
pub use read::removed::read_retained_range;
pub use read::seek::{commits, consumer, ids_since, seek_consumer};
pub use read::tail::{event_at, has_all_messages, read_stream_mark, read_tail, stream_of};
pub use read::{open_stream, read_fault};
pub use setup::check::{check, stream_conflicts};
pub use setup::copiers::{Copier, copiers};
pub use setup::edits::removes_consumed;
pub use setup::provision::{InheritedSettings, InitOutcome, InitResult, check_init, init, plan};
pub use setup::readers::check_for_readers;
pub use setup::refill::check_for_refill;
pub use setup::removal::delete_stream;
pub use store::checkpoint::{CHECKPOINT_BUCKET, CheckpointBucket};
pub use store::dead_letter::{DEAD_LETTER_BUCKET, DeadLetterBucket};
pub use waljet_pipeline::read_back::{ForeignId, Matching};
pub use waljet_stream::RefillNote;
pub use waljet_stream::gap::Gap;
