//! Finds out what is damaged, and what a repair has to do about it.

mod broker_view;
pub(crate) mod catch_up;
pub mod gap;
mod stored_gap;
mod stream_mark;

pub(crate) use self::broker_view::BrokerComparison;
pub use self::broker_view::{BrokerView, compare_stream};
pub use self::gap::{other_cluster, slot_moved};
pub use self::stored_gap::{Cause, StoredGap, pending_gap};
pub(crate) use self::stream_mark::stream_went_back;
pub use self::stream_mark::{StoredEvent, StreamMark, StreamSample};
