//! Merges all configuration sources (layers) into one value for each key.
//!
//! The caller passes waljet's own settings, from the file, `WALJET_*` variables and flags. This module adds the
//! variables that waljet shares with the application, which rank below those: `DATABASE_URL`, `NATS_URL` and libpq's
//! `PG*` variables.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use waljet_fault::Fault;
use waljet_postgres::read_text;

use super::origin::GivenValue;
use super::resolve::{AbsentSecrets, Effective, resolve_with};
use super::{libpq, sanitize, servers};

/// Returns the effective value of each key.
pub(crate) fn combine(mut given: Vec<GivenValue>, absent: AbsentSecrets, faults: &mut Vec<Fault>) -> Effective {
    match servers::database(&given) {
        Ok(url) => given.extend(url),
        Err(fault) => faults.push(fault),
    }
    given.extend(servers::nats());
    sanitize::clean_up_values(&mut given, std::env::home_dir().as_deref());
    let mut effective = resolve_with(&given, &read_cached, absent, faults);
    // `postgres.url` replaces keys from lower layers, and the `PG*` variables supply the options that are still unset.
    libpq::apply_url_precedence(&mut effective);
    libpq::fill(&mut effective, &std::env::vars_os().collect::<Vec<_>>(), faults);
    // If the application requires TLS for the same servers, waljet must not connect to them without it.
    libpq::keep_tls_of_database_url(&mut effective);
    servers::keep_tls_of_nats_url(&mut effective);
    effective
}

/// Reads a file. A pipe can be read only once, so its content is cached: a command may load its configuration
/// several times.
pub(crate) fn read_cached(path: &Path) -> io::Result<String> {
    static PIPES: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());
    if path.is_file() {
        return read_text(path);
    }
    let mut pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    let text = pipes.get(path).cloned().map_or_else(|| read_text(path), Ok)?;
    pipes.insert(path.to_owned(), text.clone());
    Ok(text)
}
