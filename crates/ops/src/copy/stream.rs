//! Checks and creates the stream of a copy. It never purges or deletes a stream, which might belong to the original.
//!
//! A copy is a restored or forked database, which `waljet copy` separates from its original. The original's streams are
//! recognized by their creation times, which the database has recorded.

use waljet_event::Timestamp;
use waljet_fault::{Fault, counted, shell_operand};
use waljet_jetstream::error::{STREAM_MISSING, STREAM_OVERLAP};
use waljet_jetstream::{NatsOptions, open_stream};
use waljet_job::halt;
use waljet_postgres::SharedControlConnection;
use waljet_relay::RelayOptions;
use waljet_relay::checkpoint::RelayCheckpointStore;
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_stream::reader::Bounds;

use crate::error::COPY_STREAM;

const OWN_STREAM_HINT: &str = "give the copy its own NATS account, or its own nats.stream and route.subject prefix";
const ALREADY_USED_TEXT: &str = "has already been used by this database or its original";

/// Rejects a stream whose creation time is in `known_times`. With `must_be_new`, also one that has stored messages.
pub(super) async fn check(relay: &RelayOptions, known_times: &[Timestamp], must_be_new: bool) -> Result<(), Fault> {
    let name = &relay.stream.stream;
    let Some(stream) = read(&relay.nats, name).await? else { return Ok(()) };
    if stream.created.is_some_and(|created| known_times.contains(&created)) {
        return Err(refused(name, ALREADY_USED_TEXT).hint(OWN_STREAM_HINT));
    }
    if must_be_new && stream.last > 0 {
        let remove = format!("nats stream rm {}", shell_operand(name));
        let hint = format!("{OWN_STREAM_HINT}; only if the stream is left from an earlier copy, remove it: {remove}");
        return Err(
            refused(name, &format!("has stored {}, expected a new stream", counted(stream.last, "message"))).hint(hint)
        );
    }
    Ok(())
}

/// Rejects another service's stream whose creation time is in `known_times`: the copy would process production events.
pub(super) async fn check_others(nats: &NatsOptions, names: &[String], known_times: &[Timestamp]) -> Result<(), Fault> {
    for name in names {
        let created = read(nats, name).await?.and_then(|stream| stream.created);
        if created.is_some_and(|created| known_times.contains(&created)) {
            let hint = "give the copy its own NATS account, or list the streams of the other services' copies in \
                dispatch.streams";
            return Err(refused(name, ALREADY_USED_TEXT).hint(hint));
        }
    }
    Ok(())
}

/// Reads the bounds and the creation time of a stream; `None` if it does not exist.
async fn read(nats: &NatsOptions, name: &str) -> Result<Option<Bounds>, Fault> {
    match open_stream(&waljet_jetstream::connect(nats).await?, nats, (name, ">"), None, 0).await {
        Err(fault) if fault.code == STREAM_MISSING => Ok(None),
        stream => Ok(Some(stream?.bounds)),
    }
}

fn refused(name: &str, why: &str) -> Fault {
    halt(COPY_STREAM, format!("nothing was changed: stream {name:?} {why}"))
}

/// Creates the stream unless it exists.
pub(super) async fn create(relay: &RelayOptions) -> Result<(), Fault> {
    // The default hint for overlapping subjects suggests using the overlapping stream, which may be the original's.
    let with_hint = |fault: Fault| if fault.code == STREAM_OVERLAP { fault.hint(OWN_STREAM_HINT) } else { fault };
    // The copy has inherited the original's journal (the index of published events). Pass empty settings, so that the
    // new stream is not marked as the successor of the stream that this journal describes.
    let inherited = relay.why_no_journal().is_none().then(waljet_jetstream::InheritedSettings::default);
    waljet_jetstream::init(&relay.nats, &relay.stream, inherited.as_ref()).await.map(drop).map_err(with_hint)
}

/// Removes the checkpoint and the dead letters that an earlier copy has left in NATS buckets. This cannot affect the
/// original: the keys begin with the stream's name, and the copy has its own stream.
pub async fn forget_earlier_copy(relay: &RelayOptions) -> Result<(), Fault> {
    for store in [
        RelayCheckpointStore::new(relay, SharedControlConnection::default()),
        RelayCheckpointStore::for_dead_letter_count(relay),
    ] {
        if let RelayCheckpointStore::Nats(bucket) = store {
            bucket.forget().await?;
        }
    }
    match RelayDeadLetters::new(relay) {
        RelayDeadLetters::Nats(bucket) => bucket.store().forget().await,
        RelayDeadLetters::Postgres(_) | RelayDeadLetters::None(_) => Ok(()),
    }
}
