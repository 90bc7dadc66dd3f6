//! The commands and the SQL of the pages work. These tests read them from the pages and run them on real servers.

mod compose;
mod install;
mod others;
mod page;
mod terminal;
mod tutorial;

pub(crate) use page::{blocks, commands, read, section};
pub(crate) use terminal::{Terminal, prints, run_sql};
