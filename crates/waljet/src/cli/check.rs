//! `waljet check`: checks both servers and says what to fix.

use std::io;

use clap::Args;
use waljet_deliver::error::SETTINGS;
use waljet_fault::Finding;
use waljet_postgres::SharedControl;

use super::{Global, runtime};
use crate::admin::client;
use crate::deliver::checks;
use crate::render::{Style, data, verbatim};
use waljet_job::{Exit, Failure};
use waljet_relay::preflight::Preflight;

/// Check the configuration against both servers.
#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Print JSON: an array with an object for each check
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Check) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let (preflight, runs) = runtime()?.block_on(async {
        let mut preflight = Preflight::make(&config, &SharedControl::default()).await;
        preflight.compare_checkpoint(&config).await;
        // A fault of a server is already reported, and one cause gives one message.
        if config.deliver.is_used() {
            let explained = preflight.has_fault();
            let is_new = |check: &waljet_fault::Check| {
                !explained || !matches!(&check.finding, Finding::Fault(fault) if fault.code != SETTINGS)
            };
            preflight.deliver = checks::check(&config).await.into_iter().filter(is_new).collect();
        }
        let runs = match &config.admin_listen {
            Some(listen) if !args.json => client::probe(listen, "/livez").await.is_ok(),
            _ => false,
        };
        (preflight, runs)
    });
    if args.json {
        data(&format!("{:#}\n", preflight.to_json()))?;
    } else {
        verbatim(
            &(super::checks::checks_text(&preflight.checks().collect::<Vec<_>>(), Style::of(&io::stdout()))
                + &preflight.summary(runs)),
        )?;
    }
    Ok(if preflight.has_fault() { Exit::CheckFault } else { Exit::Done })
}
