//! The checks of `waljet init` on a standby, where it creates only the slot. Everything else must exist on the primary,
//! and the relay must keep its checkpoint (its position) and its dead letters in NATS.
//!
//! No hint here may advise `waljet init` on the primary, which would create a second slot that nobody reads.

use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint};

use crate::connect::control_connection::ControlConnection;
use crate::connect::server_error::ServerError;
use crate::error::STANDBY;
use crate::setup::polling;
use crate::setup::provision::ProvisionOptions;
use crate::setup::publication::Published;

/// Checks that the relay is meant to read a standby, and that the primary has the tables and the publication.
pub(super) async fn check(control: &ControlConnection, options: &ProvisionOptions) -> Result<(), Fault> {
    if options.polled.is_some() {
        return Err(polling::on_standby());
    }
    if options.checkpoint || options.dead_letters {
        let what = "the server is a standby, where the relay cannot store its checkpoint and its dead letters";
        return Err(Fault::new(STANDBY, what).hint(
            "to read this standby, set checkpoint.store = \"nats\" and dead_letter.store = \"nats\"; \
             otherwise connect both this command and the relay to the primary",
        ));
    }
    let source = options.source();
    let published = Published::read(control, &source).await?;
    let Some(fault) = published.fault(&source) else { return Ok(()) };
    let has_tables = published.of(&source).all(|(table, _)| table.kind.is_some());
    let hint = fault.advice.filter(|_| has_tables).map_or_else(on_primary, |fix| hint!("on the primary: {}", fix));
    Err(Fault::new(STANDBY, format!("{}, and the server is a standby", fault.message)).hint(hint))
}

/// Replaces the hint if a standby has rejected a write by `waljet init`.
pub fn explain_refusal(fault: &mut Fault) {
    if fault.code == STANDBY && ServerError::has_sqlstate(fault, "25006") {
        fault.set_advice(Some(on_primary()));
    }
}

fn on_primary() -> Hint {
    hint!("run the missing steps of {} on the primary, but not the step that creates the slot", command("init --print"))
}
