//! Keeps `waljet dev` out of the database of another installation, and out of an unprepared copy of one.
//!
//! There it would publish all rows of the outbox, send them to the customers' targets, and take leases.

use std::time::Duration;

use tokio::time::sleep;
use waljet_config::Config;
use waljet_fault::Fault;
use waljet_job::{Reporter, halt};
use waljet_ops::admission::{Applicant, Standing, hint_for_dev, refusal, standing};
use waljet_ops::consumers::database_name;
use waljet_ops::error::DATABASE_IN_USE;
use waljet_postgres::installation::{Counted, Installation};

use super::settings::APPLICATION_NAME;

/// The pause between two looks at a restore, and for another installation while the parts run.
const LOOK: Duration = Duration::from_secs(1);

/// Checks that the databases may be used. No part of this process may run meanwhile.
pub(super) async fn admit(config: &Config, reporter: &dyn Reporter) -> Result<Standing, Fault> {
    let (source, name) = (&config.relay.source, database_name(&config.relay.source.connect));
    let (installation, standing) = restored(config, reporter).await?;
    // Another `waljet dev` leaves the same traces as this one.
    match (installation.running_process(Counted::Program).await, refusal(&standing, config)) {
        (Ok(Some(process)), _) => return Err(in_use(&name, &process).hint(hint_for_dev())),
        (_, Some(fault)) | (Err(fault), None) => return Err(fault),
        (Ok(None), None) => {}
    }
    // These have no checkpoint that could show whose they are. But their consumers stop if the stream is another one.
    for database in config.dispatch.options.databases.iter().filter(|database| database_name(database) != name) {
        let other = Installation::open(&database.named(APPLICATION_NAME), source).await?;
        if let Some(process) = other.running_process(Counted::Program).await? {
            return Err(in_use(&database_name(database), &process).hint("remove it from dispatch.databases"));
        }
    }
    Ok(standing)
}

/// Ends when another installation has begun to use the database.
pub(super) async fn until_used_by_another(config: &Config) {
    let source = &config.relay.source;
    let watch = async || {
        let installation = Installation::open(&source.connect, source).await?;
        while installation.trace_of_another().await?.is_none() {
            sleep(LOOK).await;
        }
        Ok::<_, Fault>(())
    };
    // The parts report a database that does not answer.
    while watch().await.is_err() {
        sleep(LOOK).await;
    }
}

/// Waits for the end of a restore. Until then, the database of another installation may look unused.
async fn restored(config: &Config, reporter: &dyn Reporter) -> Result<(Installation, Standing), Fault> {
    let (source, mut has_said) = (&config.relay.source, false);
    loop {
        let installation = Installation::open(&source.connect, source).await?;
        let standing = standing(&installation, config, Applicant::Dev).await?;
        if standing != Standing::BeingRestored {
            return Ok((installation, standing));
        }
        if !std::mem::replace(&mut has_said, true) {
            reporter.remark("waiting: a restore is not finished; primary keys are missing in schema waljet");
        }
        sleep(LOOK).await;
    }
}

fn in_use(database: &str, process: &str) -> Fault {
    halt(DATABASE_IN_USE, format!("another installation uses {database}: {process} works with it"))
}
