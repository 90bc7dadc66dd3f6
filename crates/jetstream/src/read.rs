//! Reads the content of a stream: its last events, those past a position, and the sequence of a single event.

pub(crate) mod bulk;
pub(crate) mod follow;
mod placed;
pub(crate) mod readback;
pub(crate) mod removed;
pub(crate) mod scan;
pub(crate) mod seek;
pub(crate) mod tail;
pub(crate) mod times;
