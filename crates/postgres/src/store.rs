//! The relay's own tables: the checkpoint, the dead letters and the journal.

pub(crate) mod checkpoint;
pub(crate) mod dead_letter;
pub(crate) mod journal;
mod locked;
