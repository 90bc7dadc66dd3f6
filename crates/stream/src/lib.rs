//! Reads a NATS JetStream stream in order, and detects messages that the stream has lost.
//!
//! This crate is part of `waljet-consumer` and of the `waljet` binary. Services should depend on `waljet-consumer`.
//!
//! There are two ways to get a message from a server, and each fails in some cases:
//!
//! | method | fails if |
//! | --- | --- |
//! | a consumer ([`Cursor`]) | the account or the stream allows none; its replica is behind; a header is malformed |
//! | a request to the leader | the response, a third larger than the message, is too large for a leaf node connection |
//!
//! So a [`Broker`] reads through a consumer, and falls back to the leader when the consumer delivers nothing. Only the
//! leader can confirm that no messages are left. Behind a leaf node, single messages also come from a consumer.
//!
//! The *store* is the part of a stream that NATS holds. The built-in store of `waljet serve` is a cache that evicts
//! older messages. With an [`Archive`], a broker reads those from PostgreSQL, so readers see one continuous stream.
//!
//! All readers see a message as an [`Event`], process the events of each [`EventKey`] in order, and save an event in a
//! database as a [`StoredHead`] and a payload. The [`reader`] module provides pages of events for webhook delivery, and
//! arbitrary ranges for CLI commands.

#![forbid(unsafe_code)]

mod absences;
mod archive;
mod broker;
mod copies;
mod cursor;
mod event;
mod follow;
pub mod gap;
pub mod headers;
mod inbox;
pub mod info;
mod journaled;
mod message;
mod note;
mod packed;
mod progress;
mod read_ahead;
pub mod reader;
mod records;
mod refill;
mod refused;
mod requests;
pub mod response;
mod selection;
mod transform;

pub use absences::{Absences, Journal};
pub use archive::{Archive, Excerpt, Extent};
pub use broker::Broker;
pub use copies::{Copies, note_copies};
pub use cursor::{ConnectionLost, Cursor};
pub use event::{Event, EventKey, StoredHead, WrittenRow};
pub use journaled::{JournalEnd, Journaled};
pub use message::{DeliveryMetadata, Message, StreamPosition};
pub use note::note_creator;
pub use packed::PackedHeaders;
pub use refill::RefillNote;
pub use refused::{BROKER, Refused, Silence};
pub use requests::{Requests, STREAM};
pub use selection::{Part, Selection};
pub use transform::stored_subjects;
