//! What people do to their servers: every committed event is stored, or the relay says what is wrong and which command repairs it.

mod broker;
mod forwarding;
mod history;
mod leaf;
mod messages;
mod operators;
mod reused_ids;
mod rows_unseen;
mod sessions;
mod setup;
mod streams;
mod tables;

pub(crate) use leaf::behind_leaf;
