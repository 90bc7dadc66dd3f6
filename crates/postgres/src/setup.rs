//! Creates and checks the objects that the relay needs in the database.

pub(crate) mod check;
pub(crate) mod consumer;
pub(crate) mod deliver;
pub mod existing_slot;
pub(crate) mod findings;
pub(crate) mod grant;
pub(crate) mod held_back;
mod init_lock;
pub(crate) mod install;
mod managed;
pub(crate) mod matching_tables;
pub(crate) mod message_limit;
mod part;
pub(crate) mod polling;
pub mod presence;
pub mod provision;
pub mod publication;
pub(crate) mod published_updates;
pub mod risks;
pub mod slot;
pub(crate) mod slot_order;
pub mod standby;
pub mod subscribers;
pub(crate) mod timers;
