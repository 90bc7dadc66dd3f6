//! Publishes events to one stream, pipelined but in order.
//!
//! Plain pipelining reorders messages whenever one is lost and sent again. Each publisher mode prevents this:
//!
//! | mode | how order is kept |
//! | --- | --- |
//! | `chain` | fencing: each message carries `Nats-Expected-Last-Sequence` |
//! | `fast` | fast-ingest batches, which end at the first lost message, with fencing between batches |
//! | `atomic` | one atomic batch per transaction, with fencing between batches |
//! | `lanes` | one message in flight per ordering key |
//! | `serial` | one message in flight |
//!
//! Fencing makes NATS reject both the successors of a lost message and stale messages from an earlier connection. It
//! requires that the relay is the only publisher, so batches are not fenced on a shared stream.
//!
//! Start reading at `sink`, which implements the pipeline's `Sink` trait.

mod ack;
pub(crate) mod atomic;
pub(crate) mod barrier;
mod diagnosis;
pub(crate) mod encode;
mod ending;
pub(crate) mod fast;
mod former_subjects;
mod generation;
mod in_flight;
pub(crate) mod limits;
mod mode;
pub(crate) mod open;
mod path_limit;
mod sending;
mod sink;
pub(crate) mod sink_state;
pub(crate) mod snapshot;
mod stream_check;
mod verifier;
