//! Finds out in a few round trips whether `waljet init` would change nothing: the schema is current, the relay's tables
//! exist, and the outbox is set up for a slot or for polling.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::options::{SourceOptions, TableName};
use crate::setup::check::before_init::check_slot;
use crate::setup::install;
use crate::setup::polling::objects;
use crate::setup::publication::Published;

/// Returns whether [`init`](crate::init) has nothing to create, upgrade or reject. The functions for logical messages
/// are not checked.
pub fn is_complete(source: &SourceOptions) -> BoxFuture<'_, Result<bool, Fault>> {
    Box::pin(async move {
        let control = source.connect.acquire().await?;
        // Returns a row if `waljet.checkpoint` and `waljet.dead_letter` exist, and no table of the schema has row-level
        // security.
        let sql = format!(
            "SELECT WHERE {} IS NOT NULL AND {} IS NOT NULL \
             AND NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = to_regnamespace('waljet') AND relrowsecurity)",
            TableName::new("waljet", "checkpoint").oid(),
            TableName::new("waljet", "dead_letter").oid()
        );
        let own_tables = control.rows("look for the relay's tables", &sql);
        let (other_versions, own_tables, is_readable) =
            tokio::try_join!(install::check(&control), own_tables, is_readable(&control, source))?;
        control.keep_open();
        Ok(other_versions.is_empty() && !own_tables.is_empty() && is_readable)
    })
}

/// Returns whether the outbox can be read: the tables are prepared for polling, or slot and publication are usable.
async fn is_readable(control: &ControlConnection, source: &SourceOptions) -> Result<bool, Fault> {
    if let Some(tables) = &source.polled {
        let is_migrated = objects::is_migrated(control).await?;
        return Ok(is_migrated && !objects::are_prepared(control, tables).await?.contains(&false));
    }
    let mut faults = Vec::new();
    let (has_slot, published) =
        tokio::try_join!(check_slot(control, source, &mut faults), Published::read(control, source))?;
    Ok(has_slot && faults.is_empty() && published.fault(source).is_none())
}
