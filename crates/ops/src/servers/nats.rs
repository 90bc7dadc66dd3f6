//! Chooses between the server of `NATS_URL` and the default one on this machine, when a command starts. Release 0.4.0
//! mostly ignored `NATS_URL`, so an upgraded installation may have its stream on the default server.
//!
//! Most machines have no default server, so an unreachable one must not block every command. The database is queried
//! first, then the server of `NATS_URL`, and the default server only if the stream could still be there.

use waljet_config::{LegacyServerRules, NATS_URL};
use waljet_fault::{Action, Fault, Remedy};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_job::Failure;
use waljet_pipeline::StreamMark;
use waljet_pipeline::error::CHECKPOINT_MISSING;
use waljet_postgres::presence;
use waljet_relay::{CheckpointStore, RelayOptions, checkpoint};

use super::{CandidateServers, Choice, Load, ServerAccess};

const CHOOSE_SERVER_HINT: &str = "set WALJET_NATS__URL to the server that you mean";

/// What the database knows about its stream.
enum StreamRecord {
    /// The relay has stored events in the stream that was created at this time.
    Created(String),
    /// No relay has stored a checkpoint, but `waljet init` may have created the stream.
    Unused,
    /// The checkpoint is elsewhere, or this role may not read it.
    Unknown,
}

/// Sets the NATS server in `choice` (the command's configuration), and returns any warning about that.
pub(super) async fn settle(
    choice: &mut Choice,
    access: ServerAccess,
    load: Load<'_>,
) -> Result<Option<String>, Failure> {
    if !choice.config.servers.follows_nats_url && !choice.inputs.kept.nats {
        return Ok(None);
    }
    // Load the configuration twice: `named` follows `NATS_URL`, and `earlier` follows the rule of release 0.4.0.
    let [named, earlier] =
        [false, true].map(|nats| choice.with(LegacyServerRules { nats, ..choice.inputs.kept }, load));
    let earlier = earlier?;
    // `None` if `NATS_URL` gives no valid configuration.
    let new = named.as_ref().ok();
    let name = new.map_or_else(|| "no usable server".to_owned(), Choice::nats_servers);
    let both = format!("{NATS_URL} names {name}, but release 0.4.0 has used {}", earlier.nats_servers());
    let candidates = CandidateServers { both, earlier: earlier.nats_servers(), hint: CHOOSE_SERVER_HINT };
    let default = &earlier.config.relay;
    let other = new.map(|new| &new.config.relay);
    let uses_default = match record(default).await {
        Ok(Some(record)) => Box::pin(is_on_default_server(record, default, other)).await,
        Err(fault) if fault.action == Action::Retry && access != ServerAccess::Reads => return Err(fault.into()),
        // The command itself reports what is wrong with the database.
        Ok(None) | Err(_) => Ok(false),
    };
    *choice = if matches!(uses_default, Ok(true)) { earlier } else { named? };
    match uses_default.map_err(|fault| candidates.undecided(fault)) {
        Ok(true) => candidates.keep(access).map(Some),
        Ok(false) => Ok(None),
        // The servers gave no evidence. A command that only reads continues with `NATS_URL`, and any other fails.
        Err(fault) if access == ServerAccess::Reads => {
            Ok(Some(format!("{}; reading {name}; {CHOOSE_SERVER_HINT}", fault.summary())))
        }
        Err(fault) => Err(fault.into()),
    }
}

/// Returns whether the installation's stream is on the default server, rather than on the `named` one of `NATS_URL`.
async fn is_on_default_server(
    record: StreamRecord,
    default: &RelayOptions,
    named: Option<&RelayOptions>,
) -> Result<bool, Fault> {
    let on_named = match named {
        Some(named) => stream(named).await,
        None => Ok(None),
    };
    match (record, on_named) {
        // The creation time identifies the stream to which the relay has published.
        (StreamRecord::Created(time), Ok(Some(stream))) if stream.created == time => Ok(false),
        (StreamRecord::Created(time), on_named) => match stream(default).await? {
            Some(stream) if stream.created == time => Ok(true),
            // Neither server has the recorded stream, so it was lost or restored. Choose the default server only if it
            // alone has a stream of that name.
            on_default => Ok(on_named?.is_none() && on_default.is_some()),
        },
        (StreamRecord::Unused, Ok(Some(_))) => Ok(false),
        // Nothing was published yet, so no event can be lost. Treat an unreachable default server as unused.
        (StreamRecord::Unused, _) => Ok(matches!(stream(default).await, Ok(Some(_)))),
        // Without a record, prefer the named server, unless the default one has a stream with events.
        (StreamRecord::Unknown, Ok(Some(_))) => {
            Ok(matches!(stream(default).await, Ok(Some(stream)) if stream.event.is_some()))
        }
        (StreamRecord::Unknown, _) => Ok(stream(default).await?.is_some()),
    }
}

/// Reads what the database knows about its stream. Returns `None` if release 0.4.0 cannot have a stream for this
/// database on the default server.
async fn record(relay: &RelayOptions) -> Result<Option<StreamRecord>, Fault> {
    let found = presence::read(&relay.source.connect, &relay.source.slot).await?;
    // The readers are the consumers and the webhook targets.
    let has_installation = found.has_tables && (found.has_relay || found.has_readers);
    if found.follows_nats_url || !has_installation {
        return Ok(None);
    }
    if !found.has_relay || relay.checkpoint.store != CheckpointStore::Postgres {
        return Ok(Some(StreamRecord::Unknown));
    }
    match checkpoint::load_as_owner(relay).await {
        Ok(stored) => match stored.and_then(|stored| stored.stream) {
            Some(stream) => Ok(Some(StreamRecord::Created(stream.created))),
            None => Ok(Some(StreamRecord::Unused)),
        },
        Err(fault) if fault.code == CHECKPOINT_MISSING && fault.remedy != Remedy::Grant => Ok(None),
        Err(fault) if fault.action == Action::Retry => Err(fault),
        Err(_) => Ok(Some(StreamRecord::Unknown)),
    }
}

/// Reads the stream's creation time and last event from the relay's server. `None` if it has no such stream.
async fn stream(relay: &RelayOptions) -> Result<Option<StreamMark>, Fault> {
    let client = Box::pin(waljet_jetstream::connect(&relay.nats)).await?;
    match waljet_jetstream::read_stream_mark(&client, &relay.nats, &relay.stream).await {
        Err(fault) if fault.code == STREAM_MISSING => Ok(None),
        found => found.map(Some),
    }
}
