//! Sets up only the relay (stream, tables, publication and slot) as `waljet init` does, but without output and without
//! grants. `waljet copy` ends with this, after it has dropped the slot that came with the copied database.

use waljet_job::{Failure, Silent};
use waljet_postgres::error::SLOT_INVALIDATED;
use waljet_relay::RelayOptions;

use super::{InitRequest, InitStep, Start, StepReporter, outbox};

/// Checks that [`create`] can succeed after the relay's slot is dropped.
pub(crate) async fn check(relay: &RelayOptions) -> Result<(), Failure> {
    let request = InitRequest::default();
    let (options, flags) = (request.options(relay)?, request.superuser_flags(relay.source.connect.user()));
    let Err(mut failure) = outbox::check(relay, &options, &request, &flags).await else { return Ok(()) };
    failure.faults.retain(|fault| fault.code != SLOT_INVALIDATED);
    if failure.faults.is_empty() { Ok(()) } else { Err(failure) }
}

/// Creates what is missing, so that the relay begins with the next event.
pub(crate) async fn create(relay: &RelayOptions) -> Result<(), Failure> {
    let request = InitRequest::default();
    outbox::create(relay, &request.options(relay)?, &request, &mut Start::Continue, None, &Silent).await.map(drop)
}

impl StepReporter for Silent {
    fn step(&self, _: InitStep<'_>) {}
}
