//! Reads the content of a stream, for the relay and for commands.
//!
//! Before the relay resumes publishing, `tail` finds its last event, and `scan` reads the headers for the
//! [read-back](waljet_pipeline::read_back). `find` and `seek` serve `waljet seek`. An *archive* rebuilds from PostgreSQL the messages that
//! NATS has evicted.

pub(crate) mod bulk;
pub(crate) mod durable;
pub(crate) mod existing;
pub(crate) mod expiry;
pub(crate) mod find;
pub(crate) mod recent;
pub(crate) mod removed;
pub(crate) mod scan;
pub(crate) mod seek;
pub(crate) mod tail;

use std::sync::Arc;

use async_nats::Client;
use futures_util::future::BoxFuture;
use waljet_event::SubjectSpace;
use waljet_fault::Fault;
use waljet_stream::reader::{Access, Stream};
use waljet_stream::{Archive, Refused, Requests};

use crate::connect::api_error::ApiError;
use crate::options::NatsOptions;

/// [Opens a stream for a command](Stream::observe), with the error codes of this crate.
pub fn open_stream<'a>(
    client: &Client,
    nats: &NatsOptions,
    (stream, space): (&'a str, impl Into<SubjectSpace>),
    archive: Option<Arc<dyn Archive>>,
    after: u64,
) -> BoxFuture<'a, Result<Stream, Fault>> {
    let requests = Requests::new(client.clone(), &nats.js_prefix()).with_archive(archive);
    Stream::observe(Access::Nats(requests, stream), space, after, read_fault)
}

/// Converts an error of the `waljet-stream` reader into a fault with this crate's error codes. An error of the archive
/// keeps its own code.
#[must_use]
pub fn read_fault(refused: Refused, stream: &str) -> Fault {
    ApiError::from(refused).fault("read the stream", stream)
}

#[cfg(test)]
mod readback_tests;
