//! `waljet init --consumer`: what a service needs in its own database, so that each event takes effect once.

use clap::Args;
use waljet_postgres::{CONSUMER_SQL, Grantee, RoleKind, consumer_grants, init_consumer, ownership_warning};

use super::roles::{grant_missing, statements};
use crate::cli::{Global, runtime};
use crate::render::{data, note};
use waljet_config::typed_database;
use waljet_job::{Exit, Failure};

/// The options for the database of a consumer.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct Consumer {
    /// Create only the SQL functions for a service that consumes events, waljet.first_time and waljet.forget
    #[arg(long = "consumer", conflicts_with_all = ["partitioned", "failover", "backfill", "producer"])]
    pub(super) wanted: bool,
    /// The database of that service, as a URL [default: postgres.url]
    #[arg(long, value_name = "URL", requires = "wanted")]
    database: Option<String>,
}

impl Consumer {
    /// Creates the functions and lets `role` call them, or prints the SQL for this.
    pub(super) fn run(&self, global: &Global, print: bool, role: Option<&str>) -> Result<Exit, Failure> {
        let grantee = role.map(|role| Grantee { role, kind: RoleKind::Service, grants: consumer_grants() });
        if print {
            data(CONSUMER_SQL)?;
            if let Some(grantee) = &grantee {
                // None of these grants names the database.
                crate::render::verbatim(&format!("\n{}", statements(grantee, "")))?;
            }
            return Ok(Exit::Done);
        }
        let connect = match &self.database {
            Some(url) => typed_database(url).map_err(|fault| Failure::usage([fault]))?,
            None => global.load_quietly()?.relay.source.connect,
        };
        let runtime = runtime()?;
        for done in runtime.block_on(Box::pin(init_consumer(&connect, grantee.as_slice())))? {
            super::print_outcome(&done)?;
        }
        if let Some(grantee) = &grantee {
            runtime.block_on(grant_missing(&connect, grantee))?;
            if let Some(warning) = runtime.block_on(ownership_warning(&connect, grantee.role))? {
                note(&warning);
            }
        }
        Ok(Exit::Done)
    }
}
