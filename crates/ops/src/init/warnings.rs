//! The warnings of `init`: what prevents the relay from starting, and what may harm it later.
//!
//! For a polling relay, "a new slot" means its first checkpoint (the record of its progress). A gap means that events
//! may be missing from the stream.

use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Finding, Hint, hint};
use waljet_job::{Failure, Reporter};
use waljet_pipeline::diagnosis::{Diagnosis, diagnose};
use waljet_pipeline::error::{DROP_SLOT_WARNING, own_stream};
use waljet_postgres::risks::{self, Risks};
use waljet_postgres::{Failover, ProvisionOptions, SourceOptions, slot};
use waljet_relay::observe::Depth;
use waljet_relay::{RelayOptions, observe};

use super::{InitRequest, can_start};

/// Prints the warnings among these checks.
pub(super) fn warn_of<'a>(checks: impl IntoIterator<Item = &'a Check>, reporter: &dyn Reporter) {
    for check in checks {
        if let Finding::Warning { message, .. } = &check.finding {
            reporter.warn(&hint!("{message}; {}", check.advice.clone().unwrap_or_default()));
        }
    }
}

/// Warns about Patroni, inactive slots, and rows that the slot will not send.
pub(super) async fn warn_of_risks(relay: &RelayOptions, reporter: &dyn Reporter) {
    let checks = match risks::read(&relay.source).await {
        Ok(Risks { problems, remarks, left_over }) => problems.into_iter().chain(remarks).chain(left_over),
        Err(fault) => return reporter.warn(&hint!("{}; run {}", fault.summary(), command("check"))),
    };
    for check in checks {
        let (message, advice) = match check.finding {
            Finding::Good(_) => continue,
            Finding::Warning { message, .. } => (message, check.advice),
            Finding::Fault(fault) => (fault.message, fault.advice),
        };
        reporter.warn(&hint!("{message}; {}", advice.unwrap_or_default()));
    }
}

/// Warns about the slot that an unfinished `init` leaves behind. It is not dropped, because it may already hold events.
pub(super) async fn warn_of_unread_slot(relay: &RelayOptions, reporter: &dyn Reporter) {
    let SourceOptions { connect, slot: name, .. } = &relay.source;
    if !relay.polls() && matches!(slot::show(connect, name).await, Ok(Some(slot)) if slot.active_pid.is_none()) {
        let drop = command("slot drop --yes");
        reporter.warn(&hint!(
            "slot {name:?} keeps all WAL until a relay reads it; if none ever will, drop it ({DROP_SLOT_WARNING}): {}",
            drop
        ));
    }
}

/// Returns the warnings for a relay that reads a slot: a missing `--failover`, or events that a new slot does not have.
pub(super) async fn of_slot(
    relay: &RelayOptions,
    options: &ProvisionOptions,
    is_new_slot: bool,
) -> Result<Vec<Hint>, Fault> {
    let name = &options.slot;
    let failover = options.failover == Failover::On;
    if !is_new_slot {
        // The slot existed already, so it can only lack the requested `--failover`.
        let slot = if failover { slot::show(&options.connect, name).await? } else { None };
        let warn = |remedy| hint!("slot {name:?} was created without --failover, so a failover loses it; {remedy}");
        return Ok(slot.and_then(|slot| slot.failover_remedy()).map(warn).into_iter().collect());
    }
    // A new slot for a stream that has events: an earlier slot may have been lost, with the events that it still had.
    if let Ok(Some(last)) = observe::last_stored(relay).await {
        let stream = &relay.stream.stream;
        return Ok(vec![
            hint!(
                "slot {name:?} is new, and the last event in stream {stream:?} is at {last}: events that were committed in \
             between are in no slot; compare the ids in the table with Nats-Msg-Id in the stream"
            ),
            used_stream_warning(relay),
        ]);
    }
    Ok(Vec::new())
}

/// Reports what prevents the start of a polling relay, and returns the warning about a stream that has events.
pub(super) async fn of_polling(
    relay: &RelayOptions,
    options: &ProvisionOptions,
    request: &InitRequest,
    is_new_slot: bool,
    reporter: &dyn Reporter,
) -> Result<Vec<Hint>, Failure> {
    let faults = waljet_postgres::polling_faults(&relay.source, request.roles.grant_to.as_deref()).await?;
    // These conditions can be checked only after the grants, so the first `init` has already stored its checkpoint.
    if request.is_command {
        can_start::stop_or_warn(relay, request, faults, reporter).await?;
    } else {
        faults.iter().for_each(|fault| can_start::warn(fault, reporter));
    }
    let mut gap = None;
    if options.create_slot {
        let Diagnosis { database, source, .. } = diagnose(&observe::observe(relay, Depth::Positions).await);
        gap = source.into_fault().or(database.into_fault());
    }
    gap.iter().for_each(|fault| can_start::warn(fault, reporter));
    let is_stream_used =
        is_new_slot && !relay.has_own_broker && matches!(observe::last_stored(relay).await, Ok(Some(_)));
    Ok(Vec::from_iter(is_stream_used.then(|| used_stream_warning(relay))))
}

/// Warns that the stream has events already. This is no error: the database may have moved, or may share the stream.
fn used_stream_warning(relay: &RelayOptions) -> Hint {
    let stream = &relay.stream.stream;
    hint!("stream {stream:?} already has events; if they are another database's, {}", own_stream())
}
