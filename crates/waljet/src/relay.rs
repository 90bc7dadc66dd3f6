//! The running relay: how it is assembled, and the tasks around it.

pub(crate) mod assemble;
pub(crate) mod catch_up;
pub(crate) mod checkpoint;
pub(crate) mod dead_letters;
pub(crate) mod drive;
pub(crate) mod gap;
pub(crate) mod metrics;
pub(crate) mod new_slot;
pub(crate) mod notify;
pub(crate) mod preflight;
pub(crate) mod process_state;
pub(crate) mod replay;
pub(crate) mod retention;
pub(crate) mod source;
pub(crate) mod spans;
