//! Reads a NATS JetStream stream in order, and finds out what it has lost.
//!
//! This crate is a part of `waljet-consumer` and of the program `waljet`. Services use `waljet-consumer`.
//!
//! A server has two ways to send a message, and each fails for some messages:
//!
//! | way | fails if |
//! | --- | --- |
//! | a consumer ([`Cursor`]) | the account or the stream allows none; its replica is behind; a header is malformed |
//! | a request to the leader | the answer, a third larger than the message, is too large for a leaf node's connection |
//!
//! So a [`Broker`] reads with a consumer, and asks the leader when that brings nothing. Only the leader decides that
//! nothing is left. Behind a leaf node, single messages come from a consumer, too.
//!
//! The built-in store of `waljet serve` keeps only the newest messages. With an [`Archive`], a broker takes the older
//! ones from PostgreSQL, and its readers see one stream.
//!
//! All readers see a message as an [`Event`], keep the order of its [`EventKey`], and put it into a database as a
//! [`StoredHead`] and a payload. The [`reader`] gives a deliverer the events in pages, and a command any range.

#![forbid(unsafe_code)]

mod absences;
pub mod answer;
mod archive;
mod broker;
mod connection;
mod copies;
mod cursor;
mod event;
mod follow;
pub mod gap;
pub mod headers;
mod journaled;
mod message;
mod note;
mod packed;
mod placed;
mod read_ahead;
pub mod reader;
mod records;
mod refill;
mod refused;
mod requests;
mod selection;
mod trail;

pub use absences::{Absences, Journal};
pub use archive::{Archive, Excerpt, Extent};
pub use broker::Broker;
pub use copies::{Copies, note_copies};
pub use cursor::{ConnectionLost, Cursor};
pub use event::{Event, EventKey, StoredHead, WrittenRow};
pub use journaled::{JournalEnd, Journaled};
pub use message::{Message, Receipt, StreamPosition};
pub use packed::PackedHeaders;
pub use placed::places;
pub use refill::RefillNote;
pub use refused::{BROKER, Refused, Silence};
pub use requests::{Requests, STREAM};
pub use selection::{Part, Selection};
