//! Debezium's engine: `Debezium.java`, compiled against the libraries that somebody has put at hand.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use waljet_testbed::{ProgramOptions, Rig, SLOT};

use crate::contestant::{Access, PUBLICATION};

/// Settings of the engine, as `KEY=VALUE`.
pub(crate) type Settings = &'static [&'static str];

/// For any workload. By default, the engine collects events for half a second. Batch and queue have four times their default sizes, and
/// the limit in bytes keeps large payloads within the heap.
pub(crate) const GENERAL: Settings =
    &["poll.interval.ms=5", "max.batch.size=8192", "max.queue.size=32768", "max.queue.size.in.bytes=134217728"];

/// Spares the engine the conversion of the columns that its messages do not have.
const NEEDED_COLUMNS: &str = "column.include.list=public.outbox.(id|aggregate_type|aggregate_id|event_type|payload)";

/// For a backlog of small events. A limit in bytes makes the engine calculate the size of each event. And it holds the lock of its queue
/// during the last millisecond of each interval, so a short one slows its reader down.
pub(crate) const THROUGHPUT: Settings =
    &["poll.interval.ms=50", "max.batch.size=8192", "max.queue.size=32768", NEEDED_COLUMNS];

/// The ways to a low latency: a batch that is full with its first event, the shortest interval, and the shortest one in which the engine
/// releases that lock.
pub(crate) const LATENCY: [Settings; 3] = [
    &["max.batch.size=1", "poll.interval.ms=5", NEEDED_COLUMNS],
    &["poll.interval.ms=1", NEEDED_COLUMNS],
    &["poll.interval.ms=2", NEEDED_COLUMNS],
];

/// The file in the rig's folder in which [`RECOVERY`] stores the offset.
pub(crate) const OFFSETS: &str = "offsets";

/// For as few lost and repeated events as possible, without a person.
pub(crate) const RECOVERY: Settings = &[
    "offset.storage=org.apache.kafka.connect.storage.FileOffsetBackingStore",
    "offset.storage.file.filename=offsets",
    // Small batches, and an offset after each of them instead of once a minute.
    "poll.interval.ms=20",
    "offset.flush.interval.ms=0",
    // If the slot is gone, it reads the table, in the order of insertion.
    "snapshot.mode=when_needed",
    "table.include.list=public.outbox",
    "snapshot.select.statement.overrides=public.outbox",
    "snapshot.select.statement.overrides.public.outbox=SELECT * FROM public.outbox ORDER BY seq",
    "slot.failover=true",
    // The number of retries has no limit by default.
    "retriable.restart.connector.wait.ms=1000",
];

/// In addition to [`RECOVERY`], for a fast takeover from a vanished machine. PostgreSQL frees the slot after the same
/// time as for waljet, instead of a minute. The engine reports often enough for that, and keeps asking for the slot.
pub(crate) const TAKEOVER: Settings = &[
    "driver.options=-c wal_sender_timeout=10s",
    "status.update.interval.ms=1000",
    "slot.retry.delay.ms=250",
    "slot.max.retries=1000",
];

/// Returns the folder with the libraries, if one is named.
pub(crate) fn libraries() -> Option<PathBuf> {
    std::env::var_os("WALJET_DEBEZIUM").map(PathBuf::from)
}

/// Returns all libraries as Java takes them.
fn class_path() -> Result<PathBuf> {
    Ok(libraries().context("WALJET_DEBEZIUM names no folder")?.join("*"))
}

/// Compiles the program into the rig's folder.
pub(crate) fn compile(rig: &Rig) -> Result<()> {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/relays/Debezium.java");
    let folder = rig.program_options(&[]).dir;
    let compiled = Command::new("javac")
        .args(["-Xlint:all", "-Werror", "-cp"])
        .arg(class_path()?)
        .arg("-d")
        .arg(folder)
        .arg(source)
        .output();
    let compiled = compiled.context("run javac")?;
    ensure!(compiled.status.success(), "javac failed:\n{}", String::from_utf8_lossy(&compiled.stderr));
    Ok(())
}

/// Returns what starts it. The settings in `WALJET_DEBEZIUM_SETTINGS` override the given ones.
pub(crate) fn options(rig: &Rig, access: &Access, settings: &[&str]) -> Result<ProgramOptions> {
    let options = rig.program_options(&[]);
    let path = std::env::join_paths([options.dir.clone(), class_path()?])?;
    // Without a limit, the heap grows with the machine's memory.
    let mut args = vec!["-Xmx512m".into(), "-cp".into(), path, "Debezium".into()];
    args.extend([&access.postgres, &access.nats, SLOT, PUBLICATION].map(OsString::from));
    let overrides = std::env::var("WALJET_DEBEZIUM_SETTINGS").unwrap_or_default();
    args.extend(settings.iter().copied().chain(overrides.split_whitespace()).map(OsString::from));
    Ok(ProgramOptions { program: "java".into(), args, ..options })
}
