//! Deletes the discarded events of consumers once `dead_letter.keep` is over.
//!
//! A running consumer deletes its own. The relay does it for all consumers of `consumers.databases`, so that those of a
//! stopped consumer expire, too.

use std::time::Duration;

use tokio::task::JoinSet;
use tracing::field::display;
use waljet_config::Config;
use waljet_job::Shutdown;
use waljet_postgres::ConnectOptions;

use super::reader::{connect, database_name};

/// The interval between two cleanups of a database.
const INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the process stops. Each database has its own task, so an unreachable one does not delay the others.
pub async fn run(config: &Config, mut shutdown: Shutdown) {
    let mut tasks = JoinSet::new();
    for database in &config.consumer_databases {
        tasks.spawn(keep_clean(database.clone(), config.relay.dead_letters.keep));
    }
    shutdown.draining().await;
}

/// Deletes the expired events of one database at each interval. A persistent error is logged only once.
async fn keep_clean(database: ConnectOptions, keep: Duration) {
    let mut last_error_code = None;
    loop {
        let fault = async { connect(&database).await?.forget_discarded(keep).await }.await.err();
        if let Some(fault) = fault.as_ref().filter(|fault| last_error_code != Some(fault.code)) {
            let (database, error, hint) =
                (database_name(&database), fault.summary(), fault.printed_hint().map(display));
            tracing::warn!(database, code = %fault.code, error, hint, "could not delete expired dead letters; retrying");
        }
        last_error_code = fault.map(|fault| fault.code);
        tokio::time::sleep(INTERVAL).await;
    }
}
