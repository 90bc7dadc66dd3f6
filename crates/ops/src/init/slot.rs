//! The steps of `init` for a slot that exists already.

use waljet_config::{Command, Config};
use waljet_fault::Remedy::StartRelay;
use waljet_fault::{Check, Fault, hint};
use waljet_postgres::existing_slot::skip_wal_without_events;
use waljet_relay::RelayOptions;
use waljet_relay::existing_slot::{Verdict, judge, needs_publication, start_anew};

use super::warnings::warn_of;
use super::{InitRequest, StepReporter};
use crate::servers::OtherTables;

/// The result of [`check`], which [`finish`] acts on.
pub(super) struct Checked {
    slot_check: Verdict,
    other_tables: Option<Box<Check>>,
}

/// Rejects a table or a publication with which the slot would lose its unread events.
pub(super) async fn check(config: &Config, request: &InitRequest) -> Result<Checked, Fault> {
    let others = OtherTables::find(config).await?;
    if let Some(others) = &others {
        others.protect_slot().await?;
    }
    let is_serve = config.servers.process == Some(Command::Serve) && config.servers.found.is_empty();
    let command = if is_serve { StartRelay.into() } else { hint::command(format!("init {}", request.flags(None))) };
    match judge(&config.relay).await? {
        Verdict::Use(name) => Err(needs_publication(&config.relay, &name, command)),
        Verdict::Refuse(fault) => Err(match (others, fault.advice.clone()) {
            (Some(others), Some(advice)) => fault.hint(hint!("{}; {}", others.hint(), advice)),
            _ => fault,
        }),
        slot_check => Ok(Checked { slot_check, other_tables: others.map(|others| Box::new(others.warning())) }),
    }
}

/// Applies the result of [`check`], once the publication exists.
pub(super) async fn finish(relay: &RelayOptions, checked: &Checked, reporter: &dyn StepReporter) {
    warn_of(checked.other_tables.as_deref(), reporter);
    let slot = &relay.source.slot;
    let left = |why: &str| {
        reporter
            .warn(&hint!("slot {slot:?} is older than its publication, and was not moved ({why}); {}", start_anew()));
    };
    match &checked.slot_check {
        Verdict::Warn(warning) => reporter.warn(warning),
        Verdict::Skip => match skip_wal_without_events(&relay.source).await {
            Ok(true) => reporter.remark(&format!("slot {slot:?} had no events, and now begins after its publication")),
            Ok(false) => left("the outbox received its first row in the meantime"),
            Err(fault) => left(&fault.summary()),
        },
        Verdict::Ready | Verdict::Use(_) | Verdict::Refuse(_) => {}
    }
}
