//! Puts the variables of the project and of libpq below waljet's own settings.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use waljet_fault::Fault;
use waljet_postgres::read_text;

use super::origin::Given;
use super::resolve::{Effective, resolve};
use super::servers::{self, Kept};
use super::{libpq, typed};

/// Returns the value of each key.
pub(crate) fn combine(mut given: Vec<Given>, kept: Kept, faults: &mut Vec<Fault>) -> Effective {
    match servers::database(&given, kept) {
        Ok(url) => given.extend(url),
        Err(fault) => faults.push(fault),
    }
    given.extend(servers::nats(kept));
    typed::tidy(&mut given, std::env::home_dir().as_deref());
    let mut effective = resolve(&given, &read_again, faults);
    libpq::outrank(&mut effective);
    libpq::fill(&mut effective, &std::env::vars_os().collect::<Vec<_>>(), faults);
    libpq::keep_tls_of_database_url(&mut effective);
    servers::keep_tls_of_nats_url(&mut effective);
    effective
}

/// Reads a file. The content of a pipe is remembered, since choosing the servers can take several readings.
pub(crate) fn read_again(path: &Path) -> io::Result<String> {
    static PIPES: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());
    if path.is_file() {
        return read_text(path);
    }
    let mut pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    let text = pipes.get(path).cloned().map_or_else(|| read_text(path), Ok)?;
    pipes.insert(path.to_owned(), text.clone());
    Ok(text)
}
