//! Keeps `waljet dev` out of a database that another installation of waljet uses, such as production. It also rejects a
//! copy of such a database until `waljet copy` has prepared it.
//!
//! In such a database, `waljet dev` would publish all outbox rows, send them to customers' webhook endpoints, and take
//! leases away from the real processes. So `admit` checks the database before the parts (relay, dispatcher and webhook
//! sender) start, and `until_used_by_another` watches it while they run.

use std::time::Duration;

use tokio::time::sleep;
use waljet_config::Config;
use waljet_fault::Fault;
use waljet_job::{Reporter, halt};
use waljet_ops::admission::{Applicant, DatabaseStatus, database_status, hint_for_dev, refusal};
use waljet_ops::consumers::database_name;
use waljet_ops::error::DATABASE_IN_USE;
use waljet_postgres::installation::{Counted, Installation};

use super::settings::APPLICATION_NAME;

/// How often to poll for the end of a restore, and for another installation while the parts run.
const ADMISSION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Checks that the databases may be used. No part of this process may run meanwhile.
pub(super) async fn admit(config: &Config, reporter: &dyn Reporter) -> Result<DatabaseStatus, Fault> {
    let (source, name) = (&config.relay.source, database_name(&config.relay.source.connect));
    let (installation, status) = wait_for_restore(config, reporter).await?;
    // `status` comes from the tables, and another `waljet dev` writes the same tables as this one. So also look for a
    // running process. If there is one, report it in preference to any other reason.
    match (installation.running_process(Counted::Program).await, refusal(&status, config)) {
        (Ok(Some(process)), _) => return Err(in_use_fault(&name, &process).hint(hint_for_dev())),
        (_, Some(fault)) | (Err(fault), None) => return Err(fault),
        (Ok(None), None) => {}
    }
    // The consumers' other databases have no checkpoint that identifies their owner, so only a running process shows
    // that one is in use. Its consumers would stop if they were given this process's stream.
    for database in config.dispatch.options.databases.iter().filter(|database| database_name(database) != name) {
        let other = Installation::open(&database.named(APPLICATION_NAME), source).await?;
        if let Some(process) = other.running_process(Counted::Program).await? {
            return Err(in_use_fault(&database_name(database), &process).hint("remove it from dispatch.databases"));
        }
    }
    Ok(status)
}

/// Completes when another installation starts using the database.
pub(super) async fn until_used_by_another(config: &Config) {
    let source = &config.relay.source;
    let watch = async || {
        let installation = Installation::open(&source.connect, source).await?;
        while installation.trace_of_another().await?.is_none() {
            sleep(ADMISSION_POLL_INTERVAL).await;
        }
        Ok::<_, Fault>(())
    };
    // Retry silently after a fault: the parts report an unresponsive database.
    while watch().await.is_err() {
        sleep(ADMISSION_POLL_INTERVAL).await;
    }
}

/// Waits for the end of a restore. Until then, the database of another installation may look unused.
async fn wait_for_restore(config: &Config, reporter: &dyn Reporter) -> Result<(Installation, DatabaseStatus), Fault> {
    let (source, mut has_reported_wait) = (&config.relay.source, false);
    loop {
        let installation = Installation::open(&source.connect, source).await?;
        let status = database_status(&installation, config, Applicant::Dev).await?;
        if status != DatabaseStatus::BeingRestored {
            return Ok((installation, status));
        }
        if !std::mem::replace(&mut has_reported_wait, true) {
            reporter.remark("waiting: a restore is not finished; primary keys are missing in schema waljet");
        }
        sleep(ADMISSION_POLL_INTERVAL).await;
    }
}

fn in_use_fault(database: &str, process: &str) -> Fault {
    halt(DATABASE_IN_USE, format!("another installation uses {database}: {process} works with it"))
}
