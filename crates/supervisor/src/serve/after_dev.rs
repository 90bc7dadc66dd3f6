//! Lets `waljet serve` take over a database that only `waljet dev` has used, as when a developer tries out the
//! production command.
//!
//! The consumers in that database have stored their positions in the stream of `waljet dev`. If `waljet serve` began a
//! new stream, those positions would mean nothing, and the consumers would stop because events seem to be missing. So
//! `waljet serve` continues the old stream instead, which it rebuilds from PostgreSQL.

use tracing::info;
use waljet_fault::{Action, Fault};
use waljet_job::Failure;
use waljet_ops::consumers::database_name;
use waljet_ops::dev_locks::{Lock, Locks};
use waljet_ops::error::DATABASE_IN_USE;
use waljet_postgres::installation::served::Served;
use waljet_relay::journal;

use super::settings::BaseSettings;
use crate::dev::CHECKPOINT;

/// Adopts the checkpoint (the relay's saved position) of `waljet dev` for this process. Does nothing in any other
/// database, or if the stream could not be rebuilt from the journal (PostgreSQL's index of published events).
pub(super) async fn take_over(base: &BaseSettings, database: &Served) -> Result<(), Failure> {
    // `CHECKPOINT` is the slot name under which `waljet dev` saves its position.
    let mut dev_options = base.config.relay.clone();
    CHECKPOINT.clone_into(&mut dev_options.source.slot);
    if dev_options.why_no_journal().is_some()
        || !database.has_only_checkpoint(CHECKPOINT).await?
        || !journal::covers_stream(&dev_options).await?
    {
        return Ok(());
    }
    let locks = Locks::connect(&dev_options.source.connect).await?;
    let name = database_name(&dev_options.source.connect);
    // A running `waljet dev` holds this advisory lock.
    if !locks.try_take(Lock::Work).await? {
        let fault = Fault::acting(
            DATABASE_IN_USE,
            Action::Retry,
            format!("cannot start while waljet dev is running with {name}"),
        );
        return Err(fault.hint("stop it with Ctrl-C, or give this process another DATABASE_URL").into());
    }
    // The outbox is cleaned up by default only if `waljet serve` is recorded as its creator. Record that first: in the
    // other order, a crash between the two statements would leave the installation without a cleanup.
    database.store_location(&base.location(), true).await?;
    database.continue_checkpoint(CHECKPOINT).await?;
    info!(database = name, "continuing where waljet dev has stopped; from now on, waljet dev rejects this database");
    Ok(())
}
