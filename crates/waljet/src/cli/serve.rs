//! `waljet serve`: runs all components and the user's command in one production process.

use std::any::Any;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use waljet_admin::Admin;
use waljet_config::{Config, Inputs};
use waljet_fault::Fault;
use waljet_job::Failure;
use waljet_ops::servers::{Choice, ServerAccess};
use waljet_supervisor::process::{CompanionHandles, Host, MainPart};
use waljet_supervisor::serve::{Serve, ServeRequest};

use super::{Global, block_on, run};
use crate::progress::LogReporter;
use crate::render::print_data;

/// Run in production.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Start even though a gap was detected, accepting that events may be missing or duplicated. Use for one start only
    #[arg(long)]
    accept_gap: bool,
    /// Record that the database is the original and not a copy, even though it was moved or restored; then exit
    #[arg(long, conflicts_with_all = ["accept_gap", "command"])]
    is_original: bool,
    /// A program to run alongside waljet, such as your worker. `NATS_URL` is set in its environment
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Arguments) -> Result<ExitCode, Failure> {
    if args.is_original {
        let choice = Choice::load(global.inputs(), &load)?;
        choice.check(ServerAccess::Writes, &global.terminal())?;
        let serve = Serve::open(choice.inputs)?;
        return print_data(&format!("{}\n", block_on(serve.confirm_original())?)).map(|()| ExitCode::SUCCESS);
    }
    let request = ServeRequest { command: args.command.clone(), accepts_gap: args.accept_gap };
    let ended = run::run_process(global, "process", &load, async |_, inputs, traces, shutdown| {
        Serve::open(inputs)?.run(&request, shutdown, traces, &LogReporter).await
    });
    ended.map(ExitCode::from)
}

/// Loads the configuration, with the defaults that `waljet serve` adds.
fn load(inputs: &Inputs) -> Result<Config, Failure> {
    Ok(Config::clone(Serve::open(inputs.clone())?.config()))
}

impl Host for LogReporter {
    fn start_admin(
        &self,
        config: &Arc<Config>,
        main: MainPart,
        companions: CompanionHandles,
    ) -> Result<Box<dyn Any>, Fault> {
        Ok(Box::new(Admin::start(config, main, companions)?))
    }
}
