//! What people do to PostgreSQL: its logins, sessions, tables, publications and slots.

mod impostors;
mod login;
mod login_counts;
mod pooler;
mod publication;
mod renames;
mod scram;
mod sessions;
pub(crate) mod slot;
mod slot_changes;
mod streaming;
mod table_changes;
mod time_zone;
mod transactions;
mod unread_slots;
mod updates;
mod values;

pub(crate) use impostors::tls_server;
pub(crate) use slot::start_another;
