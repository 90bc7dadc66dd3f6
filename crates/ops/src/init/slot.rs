//! The steps of `waljet init` for a replication slot that exists already, such as one taken over from another relay.
//!
//! `check` runs before anything is created, and rejects a configuration with which the slot would lose its unread
//! events. `finish` runs afterwards. PostgreSQL cannot decode WAL with a publication that was created later, so
//! `finish` advances the slot past that WAL, provided that the WAL contains no events.

use waljet_config::{Config, ProcessCommand};
use waljet_fault::Remedy::StartRelay;
use waljet_fault::{Check, Fault, hint};
use waljet_postgres::existing_slot::skip_wal_without_events;
use waljet_relay::RelayOptions;
use waljet_relay::existing_slot::{SlotDecision, assess_slot, needs_publication, recreate_slot_hint};

use super::warnings::warn_of;
use super::{InitRequest, StepReporter};
use crate::servers::OtherTables;

/// The result of [`check`], which [`finish`] acts on.
pub(super) struct SlotCheckResult {
    decision: SlotDecision,
    /// The warning that other tables look like an outbox.
    other_tables: Option<Box<Check>>,
}

/// Rejects a table or a publication with which the slot would lose its unread events.
pub(super) async fn check(config: &Config, request: &InitRequest) -> Result<SlotCheckResult, Fault> {
    // Set if no table is configured, and tables other than the default one look like an outbox.
    let others = OtherTables::find(config).await?;
    if let Some(others) = &others {
        others.protect_slot().await?;
    }
    // The command that a hint tells the user to repeat: `waljet serve` runs this setup, too.
    let is_serve = config.servers.process == Some(ProcessCommand::Serve) && config.servers.found.is_empty();
    let command = if is_serve { StartRelay.into() } else { hint::command(format!("init {}", request.flags(None))) };
    match assess_slot(&config.relay).await? {
        // The slot needs another publication than the configured one.
        SlotDecision::Use(name) => Err(needs_publication(&config.relay, &name, command)),
        SlotDecision::Refuse(fault) => Err(match (others, fault.advice.clone()) {
            (Some(others), Some(advice)) => fault.hint(hint!("{}; {}", others.hint(), advice)),
            _ => fault,
        }),
        decision => Ok(SlotCheckResult { decision, other_tables: others.map(|others| Box::new(others.warning())) }),
    }
}

/// Applies the result of [`check`], once the publication exists.
pub(super) async fn finish(relay: &RelayOptions, checked: &SlotCheckResult, reporter: &dyn StepReporter) {
    warn_of(checked.other_tables.as_deref(), reporter);
    let slot = &relay.source.slot;
    let warn_not_moved = |why: &str| {
        reporter.warn(&hint!(
            "slot {slot:?} is older than its publication, and was not moved ({why}); {}",
            recreate_slot_hint()
        ));
    };
    match &checked.decision {
        SlotDecision::Warn(warning) => reporter.warn(warning),
        SlotDecision::Skip => match skip_wal_without_events(&relay.source).await {
            Ok(true) => reporter.remark(&format!("slot {slot:?} had no events, and now begins after its publication")),
            Ok(false) => warn_not_moved("the outbox received its first row in the meantime"),
            Err(fault) => warn_not_moved(&fault.summary()),
        },
        SlotDecision::Ready | SlotDecision::Use(_) | SlotDecision::Refuse(_) => {}
    }
}
