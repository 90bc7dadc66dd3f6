//! Finds what would keep the relay from publishing after `waljet init`.
//!
//! A first `init` fails at such an obstacle, because a slot that nobody reads keeps all WAL. On an existing
//! installation it only warns: deployments wait for `init`, and must still get their migrations.

use waljet_fault::{Action, Fault, Remedy, hint};
use waljet_job::{Exit, Failure, Reporter};
use waljet_pipeline::Checkpoint;
use waljet_pipeline::error::CHECKPOINT_MISSING;
use waljet_relay::{CheckpointStore, RelayOptions, checkpoint, observe};

use super::InitRequest;
use crate::slot;

/// Checks the tables, the publication and the stream as they are. What cannot be read is an obstacle, too. Returns the
/// gap of a stream that has another database's events, for [`check_with_tables`].
pub(super) async fn check(
    relay: &RelayOptions,
    request: &InitRequest,
    reporter: &dyn Reporter,
) -> Result<Option<Fault>, Failure> {
    let mut obstacles = waljet_postgres::missing_columns(&relay.source).await.unwrap_or_else(|fault| vec![fault]);
    if obstacles.is_empty() {
        obstacles.extend(waljet_postgres::unpublished_columns(&relay.source).await.unwrap_or_else(Some));
    }
    let mut foreign_events = None;
    if !request.without_stream {
        obstacles.extend(stream_conflicts(relay).await);
        foreign_events = observe::other_databases_events(relay).await;
        obstacles.extend(foreign_events.take_if(|_| request.backfill));
    }
    if !relay.polls()
        && slot::own(&relay.source).await?.is_none()
        && let Some(fault) = slot::why_unreadable(relay).await
    {
        // A relay with another role has another URL, which may bypass a pooler.
        if request.roles.grant_to.is_some() { warn(&fault, reporter) } else { obstacles.push(fault) }
    }
    stop_or_warn(relay, request, obstacles, reporter).await.map(|()| foreign_events)
}

/// Checks what can be decided or repaired only once the tables exist.
pub(super) async fn check_with_tables(
    relay: &RelayOptions,
    request: &InitRequest,
    foreign_events: Option<Fault>,
    has_new_tables: bool,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    let mut obstacles = Vec::from_iter(foreign_events);
    if has_new_tables {
        obstacles.extend(waljet_postgres::missing_columns(&relay.source).await?);
    }
    stop_or_warn(relay, request, obstacles, reporter).await
}

/// Returns the settings of the stream with which the relay cannot publish, or why they cannot be read.
pub(super) async fn stream_conflicts(relay: &RelayOptions) -> Vec<Fault> {
    waljet_jetstream::stream_conflicts(&relay.nats, &relay.stream, relay.lane).await.unwrap_or_else(|fault| vec![fault])
}

/// Fails with the obstacles, or only prints them if a relay has run before.
pub(super) async fn stop_or_warn(
    relay: &RelayOptions,
    request: &InitRequest,
    obstacles: Vec<Fault>,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    if obstacles.is_empty() || !request.backfill && has_run(relay).await {
        obstacles.iter().for_each(|fault| warn(fault, reporter));
        return Ok(());
    }
    Err(failure(obstacles))
}

/// Returns a failure with the exit code of a gap, if one of the faults is a gap.
pub(super) fn failure(faults: Vec<Fault>) -> Failure {
    let is_gap = faults.iter().any(|fault| fault.action == Action::Gap);
    Failure { exit: if is_gap { Exit::Gap } else { Exit::Failed }, faults }
}

pub(super) fn warn(Fault { message, code, advice, .. }: &Fault, reporter: &dyn Reporter) {
    reporter.warn(&hint!("the relay cannot publish: {message} [{code}]; {}", advice.clone().unwrap_or_default()));
}

/// Returns whether a relay has run before, and PostgreSQL has invalidated its slot since. Only a repair replaces it.
pub async fn has_invalidated_slot(relay: &RelayOptions) -> bool {
    !relay.polls()
        && matches!(slot::own(&relay.source).await, Ok(Some(slot)) if slot.invalidated().is_some())
        && has_run(relay).await
}

async fn has_run(relay: &RelayOptions) -> bool {
    match checkpoint::load_as_owner(relay).await {
        // With polling, `init` itself stores the first checkpoint.
        Ok(Some(Checkpoint { stream: None, gap: None, .. })) if relay.polls() => false,
        Ok(stored) if relay.checkpoint.store != CheckpointStore::None => stored.is_some(),
        Err(fault) if fault.code == CHECKPOINT_MISSING && fault.remedy != Remedy::Grant => false,
        // Without a checkpoint that can be read, only the slot tells.
        _ => matches!(slot::own(&relay.source).await, Ok(Some(_))),
    }
}
