//! `waljet init --consumer`: what a service needs in its own database, so that each event takes effect once.

use clap::Args;
use waljet_postgres::{CONSUMER_SQL, Outcome, init_consumer};

use crate::cli::{Global, runtime};
use crate::config::typed_database;
use crate::render::{Exit, Failure, data};

/// The options for the database of a consumer.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct Consumer {
    /// Create only the SQL functions for a service that consumes events, waljet.first_time and waljet.forget
    #[arg(long = "consumer", conflicts_with_all = ["partitioned", "failover", "backfill"])]
    pub(super) wanted: bool,
    /// The database of that service, as a URL [default: postgres.url]
    #[arg(long, value_name = "URL", requires = "wanted")]
    database: Option<String>,
}

impl Consumer {
    /// Creates the functions, or prints them.
    pub(super) fn run(&self, global: &Global, print: bool) -> Result<Exit, Failure> {
        if print {
            data(CONSUMER_SQL)?;
            return Ok(Exit::Done);
        }
        let connect = match &self.database {
            Some(url) => typed_database(url).map_err(|fault| Failure::usage([fault]))?,
            None => global.load_quietly()?.source.connect,
        };
        let done = runtime()?.block_on(init_consumer(&connect))?;
        super::print_step(done.outcome == Outcome::Created, &done.what)?;
        Ok(Exit::Done)
    }
}
