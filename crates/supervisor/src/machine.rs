//! Local operating system resources of `waljet dev` and `waljet serve`: child processes, ports and files.

pub(crate) mod child;
pub(crate) mod command;
mod leftovers;
mod nats_binary;
pub(crate) mod nats_server;
pub(crate) mod ports;
mod process_table;
mod process_tree;
pub(crate) mod settings_file;
pub(crate) mod temporary_directory;
mod termination;
mod watchdog;

use std::fs::File;
use std::io::{self, Read as _};

/// Returns random bytes for a key or a password.
pub(crate) fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}
