//! Reproduces, with waljet, the situations in which similar relays were reported to fail.
//!
//! `integration/tests/README.md` lists the cases, also those that tests elsewhere cover.

mod access;
mod brokers;
mod cluster;
mod connection;
mod deduplication;
mod expiry;
mod limits;
mod positions;
mod process;
mod publishing;
mod rotation;
mod slots;
mod subjects;
mod tables;
mod transactions;
mod values;

use std::time::Duration;

use anyhow::Result;
use waljet_testbed::{Rig, connect};

/// How long a relay may take to reach an expected state.
const LIMIT: Duration = Duration::from_secs(120);

/// Asks PostgreSQL for one position, in bytes of WAL since the beginning.
async fn position(rig: &Rig, what: &str) -> Result<i64> {
    let sql = format!("SELECT ({what} - '0/0')::bigint FROM pg_replication_slots WHERE slot_name = 'waljet'");
    Ok(connect(&rig.postgres.url()).await?.query_one(&sql, &[]).await?.try_get(0)?)
}

/// The end of the WAL.
const END: &str = "pg_current_wal_lsn()";

/// The slot's confirmed position.
const CONFIRMED: &str = "confirmed_flush_lsn";
