//! The relay's own tables: the checkpoint (its position), the dead letters, and the journal (its published events).

pub(crate) mod checkpoint;
pub(crate) mod dead_letter;
pub(crate) mod journal;
mod locked;
