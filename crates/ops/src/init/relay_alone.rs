//! The steps of `init` for the relay alone, without a report and without grants. `waljet copy` ends with them.

use waljet_job::{Failure, Silent};
use waljet_postgres::error::SLOT_INVALIDATED;
use waljet_relay::RelayOptions;

use super::{InitRequest, Step, StepReporter, outbox};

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
    outbox::create(relay, &request.options(relay)?, &request, &Silent).await.map(drop)
}

impl StepReporter for Silent {
    fn step(&self, _: Step<'_>) {}
}
