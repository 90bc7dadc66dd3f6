//! The description of a published event, for programs outside the relay.
//!
//! The relay and all consumers share this crate, which has few dependencies: a consumer must not need the delivery
//! engine to read an event. The id and other information about an event are in the [`headers`] of its message, which is
//! published to a [`Subject`]. Its [`Position`] is its place in the history of its database: events with the same
//! [`OrderingKey`] are stored in the order of their positions.

#![forbid(unsafe_code)]

mod ascii_json;
pub mod filter;
pub mod headers;
mod lsn;
mod ordering_key;
pub mod pasted;
mod pattern;
mod position;
mod rate;
mod replayed;
mod sequence_search;
mod subject;
mod subject_space;
mod timestamp;

pub use ascii_json::ascii_json;
pub use lsn::Lsn;
pub use ordering_key::OrderingKey;
pub use pattern::{InvalidPattern, check_pattern, is_space, matches_pattern, patterns_overlap};
pub use position::{History, Position};
pub use rate::Rate;
pub use replayed::{kept_copy_key, original_id, replayed_id};
pub use sequence_search::SequenceSearch;
pub use subject::{InvalidSubject, Subject};
pub use subject_space::SubjectSpace;
pub use timestamp::Timestamp;
