//! Gaps: how the relay notices that a server has gone back, and what lets it continue.

mod checkpoint;
mod consistent_point;
mod gap;
mod history;
mod reused_ids;
mod takeover;
