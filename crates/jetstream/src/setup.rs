//! Creates and checks what the relay needs in the server.

pub(crate) mod check;
pub(crate) mod copiers;
pub(crate) mod edits;
mod permission;
pub(crate) mod provision;
pub(crate) mod readers;
pub(crate) mod refill;
pub(crate) mod removal;
