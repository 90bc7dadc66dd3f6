//! The stream checks of `waljet check`: the dispatcher (which hands events to workers) must be able to read the streams
//! of other services, and must serve the stream of each consumer.
//!
//! Throughout, `duty` says whether this configuration is known to run the dispatcher.

use futures_util::future::join_all;
use waljet_config::Config;
use waljet_dispatch::{DispatcherOptions, not_served, original_stream_hint};
use waljet_event::Timestamp;
use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault, hint};
use waljet_jetstream::error::{SILENCE_HINT, STREAM_MISSING};
use waljet_jetstream::{Client, NatsOptions, check_for_readers, open_stream};
use waljet_postgres::installation::original_streams;
use waljet_postgres::{ConnectOptions, Duty};
use waljet_stream::{Broker, ConnectionLost, Cursor, Part, Refused, Requests, STREAM, Selection};

use crate::consumers::reader::connect;

/// Reports each consumer whose stream is served neither by this configuration nor by a running dispatcher.
pub(super) async fn of_consumers(config: &Config, duty: Duty) -> Vec<Check> {
    let (options, mut checks) = (&config.dispatch.options, Vec::new());
    let ask = |database| unserved_consumers(options, database);
    // Other checks report a database that cannot be read.
    for faults in join_all(options.databases.iter().map(ask)).await.into_iter().flatten() {
        checks.extend(faults.into_iter().map(|fault| fault_or_warning("consumer", fault, duty)));
    }
    checks
}

/// Returns a fault for each consumer that has no running dispatcher, and whose stream is not configured here.
async fn unserved_consumers(options: &DispatcherOptions, database: &ConnectOptions) -> Result<Vec<Fault>, Fault> {
    let tables = connect(database).await?;
    let (rows, declarations) = (tables.consumers().await?, tables.declarations().await?);
    let mut faults = Vec::new();
    // Workers declare their consumer in the database. `crew` is the report of the dispatcher that serves it, if any.
    for declaration in declarations.iter().filter(|declaration| declaration.crew.is_none()) {
        // The consumer's stream is the one that it has read so far, else the one that its workers name, else ours.
        let read = rows.iter().find(|row| row.name == declaration.name).map(|row| &row.stream);
        let named = declaration.settings.stream.as_ref();
        let stream = read.or(named).unwrap_or(&options.stream);
        if *stream != options.stream && !options.streams.contains(stream) {
            faults.push(not_served(&declaration.name, stream, declaration.is_in_copy));
        }
    }
    Ok(faults)
}

/// Checks each stream of `dispatch.streams`. Other checks report a server that cannot be reached.
pub(super) async fn of_other_services(config: &Config, duty: Duty) -> Vec<Check> {
    let DispatcherOptions { nats, streams, databases, .. } = &config.dispatch.options;
    if streams.is_empty() {
        return Vec::new();
    }
    let Ok(client) = Box::pin(waljet_jetstream::connect(nats)).await else { return Vec::new() };
    // If a database is a copy: the creation times of the streams that its original used.
    let originals = join_all(databases.iter().map(original_streams)).await;
    let originals: Vec<Timestamp> = originals.into_iter().flatten().flatten().collect();
    let mut checks = Vec::new();
    for stream in streams {
        let name = format!("stream {stream:?}");
        checks.push(match Box::pin(probe_read_access(&client, nats, stream)).await {
            Ok(Some(created)) if originals.contains(&created) => Check::warning(
                name,
                "this database is a copy, but dispatch.streams lists a stream that the original database uses",
                original_stream_hint(),
            ),
            Ok(_) => Check::good(name, "the dispatcher can read it"),
            Err(fault) if fault.code == STREAM_MISSING => {
                // Use another code: for `STREAM_MISSING`, the summary would advise `waljet init` in this service, but
                // the stream belongs to another one.
                let fault = Fault::new(STREAM, format!("stream {stream:?} of dispatch.streams does not exist"));
                fault_or_warning(
                    &name,
                    fault
                        .hint(hint!("run {} for the service that publishes to this stream, or correct the name", Init)),
                    duty,
                )
            }
            Err(fault) if fault.advice.is_none() => fault_or_warning(&name, fault.hint(SILENCE_HINT), duty),
            Err(fault) => fault_or_warning(&name, fault, duty),
        });
        checks.extend(check_for_readers(&client, nats, stream, 1).await.unwrap_or_default());
    }
    checks
}

/// Checks the relay's own stream for workers and webhooks. Other checks report a stream that cannot be reached.
pub(super) async fn of_own_readers(config: &Config, delivers: bool) -> Vec<Check> {
    /// The maximum number of NATS consumers that the deliverer has at once.
    const DELIVERER_MAX_CONSUMERS: i64 = 5;
    let (nats, stream) = (&config.relay.nats, &config.relay.stream.stream);
    let Ok(client) = Box::pin(waljet_jetstream::connect(nats)).await else { return Vec::new() };
    check_for_readers(&client, nats, stream, if delivers { DELIVERER_MAX_CONSUMERS } else { 1 })
        .await
        .unwrap_or_default()
}

/// Sends the same requests as a dispatcher that reads the stream. Returns the creation time of the stream.
async fn probe_read_access(client: &Client, nats: &NatsOptions, stream: &str) -> Result<Option<Timestamp>, Fault> {
    let opened = open_stream(client, nats, (stream, ">"), None, 0).await?;
    opened.next(">", opened.bounds.last + 1).await?;
    let requests = Requests::new(client.clone(), &nats.js_prefix());
    let broker = Broker::find(requests.clone(), Some(stream.to_owned()), vec![">".to_owned()]).await?;
    let selection = Selection { stream, filters: &broker.subjects, from: opened.bounds.last, part: Part::Headers };
    let read = match Cursor::open(&requests, selection, 1).await {
        Ok(mut cursor) => {
            // In an empty stream, the request would wait for seconds.
            let read = if opened.bounds.first <= opened.bounds.last { cursor.next().await.map(drop) } else { Ok(()) };
            cursor.close().await;
            match read {
                // A message with malformed headers makes the client reconnect. That is no permission problem, and real
                // readers recover by asking the stream's leader.
                Err(Refused::Failed(cause)) if cause.is::<ConnectionLost>() => Ok(()),
                read => read,
            }
        }
        // Even an error reply shows that the user has the permission. The stream may just be at its consumer limit,
        // because a dispatcher is running.
        Err(Refused::Answered(..)) => Ok(()),
        Err(refused) => Err(refused),
    };
    read.map_err(|refused| refused.fault(&format!("read stream {stream:?}")))?;
    Ok(opened.bounds.created)
}

/// Returns a failed check if this configuration certainly runs the dispatcher. Otherwise returns a warning, because a
/// dispatcher in another process may have other settings and another user.
fn fault_or_warning(name: &str, fault: Fault, duty: Duty) -> Check {
    if duty == Duty::Certain {
        Check::fault(name, fault)
    } else {
        Check::warning(name, fault.summary(), fault.advice.unwrap_or_default())
    }
}
