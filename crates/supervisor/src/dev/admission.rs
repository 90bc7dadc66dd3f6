//! Keeps `waljet dev` out of the database of another installation, and out of an unprepared copy of one.
//!
//! There it would publish all rows of the outbox, send them to the customers' targets, and take leases.

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use waljet_config::Config;
use waljet_fault::{Fault, shell_option};
use waljet_job::{Reporter, halt};
use waljet_ops::consumers::database_name;
use waljet_ops::error::{DATABASE_IN_USE, OTHER_INSTALLATION};
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::installation::{Counted, Installation};

use super::settings::APPLICATION_NAME;

/// The pause between two looks at a restore, and for another installation while the parts run.
const LOOK: Duration = Duration::from_secs(1);

/// Whose rows the outbox has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// All are the developer's.
    Own,
    /// Those from before `waljet copy` are the original's, and must not be published.
    Copy,
}

/// Checks that the databases may be used. No part of this process may run meanwhile. `file` is that of `--config`.
pub(super) async fn admit(config: &Config, file: Option<&Path>, reporter: &dyn Reporter) -> Result<Origin, Fault> {
    let (source, name) = (&config.relay.source, database_name(&config.relay.source.connect));
    let flag = file.map(|file| format!(" {}", shell_option("--config", &file.to_string_lossy()))).unwrap_or_default();
    let hint =
        format!("use a database of your own; for a copy, such as a restored dump: waljet copy{flag} --dev --yes");
    let used = |trace: &str| halt(OTHER_INSTALLATION, format!("another installation has used {name}: {trace}"));
    let installation = restored(config, reporter).await?;
    let refusal = async {
        if let Some(process) = installation.running_process(Counted::Program).await? {
            return Ok(Some(in_use(&name, &process)));
        }
        Ok::<_, Fault>(installation.trace_of_another().await?.map(|trace| used(&trace)))
    };
    match refusal.await {
        Ok(None) => {}
        Ok(Some(refusal)) => return Err(refusal.hint(hint)),
        Err(fault) if fault.code == PRIVILEGE => {
            return Err(used("this role may not read the tables of schema waljet").cause(fault).hint(hint));
        }
        Err(fault) => return Err(fault),
    }
    // These have no checkpoint that could show whose they are. But their consumers stop if the stream is another one.
    for database in config.dispatch.options.databases.iter().filter(|database| database_name(database) != name) {
        let other = Installation::open(&database.named(APPLICATION_NAME), source).await?;
        if let Some(process) = other.running_process(Counted::Program).await? {
            return Err(in_use(&database_name(database), &process).hint("remove it from dispatch.databases"));
        }
    }
    Ok(if installation.is_copy { Origin::Copy } else { Origin::Own })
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
async fn restored(config: &Config, reporter: &dyn Reporter) -> Result<Installation, Fault> {
    let (source, mut has_said) = (&config.relay.source, false);
    loop {
        let installation = Installation::open(&source.connect, source).await?;
        if !installation.is_being_restored {
            return Ok(installation);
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
