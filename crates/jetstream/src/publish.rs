//! One lane to one stream, in which messages cannot overtake each other.

mod ack;
pub(crate) mod atomic;
pub(crate) mod encode;
mod ending;
mod explain;
pub(crate) mod fast;
mod former_subjects;
mod generation;
pub(crate) mod guard;
mod in_flight;
pub(crate) mod lane;
pub(crate) mod limits;
mod mode;
pub(crate) mod open;
mod path_limit;
mod sending;
mod sink;
pub(crate) mod snapshot;
mod stream_check;
mod verifier;
