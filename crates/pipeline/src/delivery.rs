//! The path of one event, from a committed change in PostgreSQL to a position that is confirmed to the slot.
//!
//! - `source_task` reads changes. `transaction` turns them into messages, which wait in the bounded `window`. A full
//!   window applies backpressure to the source.
//! - `sink_task` publishes the window in order. `sink_state` tracks what is in flight and handles acknowledgements,
//!   with slow start after a rejected message.
//! - `checkpoint_writer` saves the watermark below which all events are stored. Only then does `source_task` confirm
//!   that position to PostgreSQL.
//! - `replay_window` optionally delays that confirmation, so that PostgreSQL retains recent WAL for replays.
//!
//! Fencing keeps a relay that has been replaced from interfering with its successor. A replication slot admits one
//! reader, the dead-letter store rejects a relay that no longer owns it (`sink_state::returning`), and a checkpoint
//! never replaces a later one ([`Replace::Earlier`](crate::Replace::Earlier)).

pub(crate) mod checkpoint_writer;
mod drain;
pub(crate) mod grouping;
pub(crate) mod history;
pub(crate) mod keys;
pub(crate) mod replay;
pub(crate) mod replay_window;
pub(crate) mod run;
pub(crate) mod sink_state;
pub(crate) mod sink_task;
pub(crate) mod skipped;
pub(crate) mod source_task;
pub(crate) mod stored;
pub(crate) mod transaction;
pub(crate) mod window;
