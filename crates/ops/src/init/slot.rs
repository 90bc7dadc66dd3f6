//! The steps of `init` for a slot that exists already.

use waljet_config::{Command, Config};
use waljet_fault::Remedy::StartRelay;
use waljet_fault::{Fault, hint};
use waljet_postgres::existing_slot::skip_wal_without_events;
use waljet_relay::RelayOptions;
use waljet_relay::existing_slot::{Verdict, judge, needs_publication, start_anew};

use super::{InitRequest, StepReporter};

/// Refuses a publication with which the slot would lose its unread events.
pub(super) async fn check(config: &Config, request: &InitRequest) -> Result<Verdict, Fault> {
    let is_serve = config.servers.process == Some(Command::Serve) && config.servers.found.is_empty();
    let command = if is_serve { StartRelay.into() } else { hint::command(format!("init {}", request.flags(None))) };
    match judge(&config.relay).await? {
        Verdict::Use(name) => Err(needs_publication(&config.relay, &name, command)),
        Verdict::Refuse(fault) => Err(fault),
        verdict => Ok(verdict),
    }
}

/// Does what is left of the verdict when the publication exists.
pub(super) async fn finish(relay: &RelayOptions, verdict: &Verdict, reporter: &dyn StepReporter) {
    let slot = &relay.source.slot;
    let left = |why: &str| {
        reporter
            .warn(&hint!("slot {slot:?} is older than its publication, and was not moved ({why}); {}", start_anew()));
    };
    match verdict {
        Verdict::Warn(warning) => reporter.warn(warning),
        Verdict::Skip => match skip_wal_without_events(&relay.source).await {
            Ok(true) => reporter.remark(&format!("slot {slot:?} had no events, and now begins after its publication")),
            Ok(false) => left("the outbox has got its first row meanwhile"),
            Err(fault) => left(&fault.summary()),
        },
        Verdict::Ready | Verdict::Use(_) | Verdict::Refuse(_) => {}
    }
}
