//! Runs Debezium Server as it is shipped, with its outbox event router and its sink for NATS JetStream.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::{Context, Result};
use waljet_testbed::{ProgramOptions, Rig, SLOT};

use crate::contestant::PUBLICATION;

/// Each item is either an option of the JVM, which begins with `-`, or a property without its `debezium.` prefix.
pub(crate) type Settings = &'static [&'static str];

/// The file in the rig's directory in which Debezium stores its offset.
pub(crate) const OFFSET_FILE: &str = "offsets";

/// The server must not listen on a port, or contact anything but PostgreSQL and NATS.
const QUARKUS: &str = "\
quarkus.http.host-enabled=false
quarkus.kubernetes-config.enabled=false
quarkus.log.console.json=false
";

/// The settings of every run. They give the smallest message that NATS can deduplicate: the payload as it is, and the id.
const COMMON: Settings = &[
    "sink.type=nats-jetstream",
    "format.key=simplestring",
    "format.value=simplestring",
    "format.header.class=org.apache.kafka.connect.storage.SimpleHeaderConverter",
    "source.connector.class=io.debezium.connector.postgresql.PostgresConnector",
    "source.topic.prefix=bench",
    "source.database.hostname=127.0.0.1",
    "source.database.user=postgres",
    "source.database.dbname=postgres",
    "source.database.sslmode=disable",
    "source.plugin.name=pgoutput",
    "source.publication.autocreate.mode=disabled",
    "source.snapshot.mode=no_data",
    "source.tombstones.on.delete=false",
    // These would add headers, and compute quantiles that nobody reads.
    "source.extended.headers.enabled=false",
    "source.statistics.metrics.enabled=false",
    "transforms=outbox",
    "transforms.outbox.type=io.debezium.transforms.outbox.EventRouter",
    "transforms.outbox.table.field.event.key=aggregate_id",
    // The router can put only one column into the subject.
    "transforms.outbox.route.by.field=event_type",
    "transforms.outbox.route.topic.replacement=outbox.order.$${routedByValue}",
    "transforms.outbox.table.fields.additional.placement=id:header:Nats-Msg-Id",
];

/// Saves the conversion of the columns that the messages do not contain.
const NEEDED_COLUMNS: &str = "source.column.include.list=public.outbox.(id|aggregate_id|event_type|payload)";

/// For a backlog of small events. Batches of 1,024 to 4,096 are about equally fast. Larger ones are slower, and need
/// twice the memory.
pub(crate) const THROUGHPUT: Settings = &[
    "-Xmx1g",
    "-XX:+UseParallelGC",
    // Java has compact object headers from version 25 on.
    "-XX:+IgnoreUnrecognizedVMOptions",
    "-XX:+UseCompactObjectHeaders",
    "source.poll.interval.ms=10",
    "source.max.batch.size=4096",
    "sink.nats-jetstream.async.timeout.ms=60000",
    NEEDED_COLUMNS,
];

/// Two ways to a low latency: a batch that is full with its first event, or the shortest poll interval.
pub(crate) const LATENCY: [Settings; 2] = [
    &["-Xmx1g", "source.max.batch.size=1", "source.poll.interval.ms=1", NEEDED_COLUMNS],
    &["-Xmx1g", "source.poll.interval.ms=1", NEEDED_COLUMNS],
];

/// For as few lost and duplicated events as possible, without an operator.
pub(crate) const RECOVERY: Settings = &[
    // Java starts faster without its optimizing compiler, which this load does not need.
    "-XX:TieredStopAtLevel=1",
    "-Xmx512m",
    // Small batches, and an offset after each of them instead of once a minute.
    "source.poll.interval.ms=20",
    "source.offset.flush.interval.ms=0",
    // If the slot is gone, Debezium reads the table in the order of insertion.
    "source.snapshot.mode=when_needed",
    "source.table.include.list=public.outbox",
    "source.snapshot.select.statement.overrides=public.outbox",
    "source.snapshot.select.statement.overrides.public.outbox=SELECT * FROM public.outbox ORDER BY seq",
    "source.slot.failover=true",
    // The number of retries has no limit by default.
    "source.retriable.restart.connector.wait.ms=1000",
];

/// In addition to [`RECOVERY`], for a fast takeover from a vanished machine. PostgreSQL frees the slot after the same
/// time as for waljet, instead of a minute. Debezium reports often enough for that, and keeps asking for the slot.
pub(crate) const TAKEOVER: Settings = &[
    "source.driver.options=-c wal_sender_timeout=10s",
    "source.status.update.interval.ms=1000",
    "source.slot.retry.delay.ms=250",
    "source.slot.max.retries=1000",
];

/// Returns the directory of the unpacked server, if `./bench` or the user has named one.
pub(crate) fn installation() -> Option<PathBuf> {
    std::env::var_os("WALJET_DEBEZIUM_SERVER").map(PathBuf::from)
}

/// Writes the server's configuration into the rig's directory, and returns how to start the server there.
///
/// The settings in `WALJET_DEBEZIUM_SETTINGS` override the given ones.
pub(crate) fn configure(rig: &Rig, postgres_port: u16, nats_url: &str, settings: &[&str]) -> Result<ProgramOptions> {
    let options = rig.program_options(&[]);
    let addresses = [
        format!("sink.nats-jetstream.url={nats_url}"),
        format!("source.database.port={postgres_port}"),
        format!("source.slot.name={SLOT}"),
        format!("source.publication.name={PUBLICATION}"),
        format!("source.offset.storage.file.filename={OFFSET_FILE}"),
    ];
    let overrides = std::env::var("WALJET_DEBEZIUM_SETTINGS").unwrap_or_default();
    // If a property occurs twice, its last value applies.
    let all_settings = COMMON
        .iter()
        .chain(settings)
        .copied()
        .chain(addresses.iter().map(String::as_str))
        .chain(overrides.split_whitespace());

    let mut properties = QUARKUS.to_owned();
    let mut args: Vec<OsString> = Vec::new();
    for setting in all_settings {
        if setting.starts_with('-') {
            args.push(setting.into());
        } else {
            properties.extend(["debezium.", setting, "\n"]);
        }
    }
    std::fs::create_dir_all(options.dir.join("config"))?;
    std::fs::write(options.dir.join("config/application.properties"), properties)?;

    let server = installation().context("WALJET_DEBEZIUM_SERVER is not set")?;
    let class_path = std::env::join_paths([server.join("*"), server.join("lib/*")])?;
    args.extend(["-cp".into(), class_path, "io.debezium.server.Main".into()]);
    let java = std::env::var_os("WALJET_JAVA").unwrap_or_else(|| "java".into());
    Ok(ProgramOptions { program: java.into(), args, ..options })
}
