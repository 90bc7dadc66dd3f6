//! `waljet serve`: all parts and the user's command, in production.

use std::any::Any;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use waljet_admin::Admin;
use waljet_config::{Config, Inputs};
use waljet_fault::Fault;
use waljet_job::Failure;
use waljet_ops::init::Parts;
use waljet_ops::servers::{Access, Choice};
use waljet_supervisor::Role;
use waljet_supervisor::process::{CompanionHandles, Host, MainPart};
use waljet_supervisor::serve::{Request, Serve};

use super::run::{self, Kind};
use super::{Global, wait};
use crate::progress::Log;
use crate::render::data;

/// Run in production.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Start although a gap was detected, so events may be missing or duplicated. Remove this flag after one start
    #[arg(long)]
    accept_gap: bool,
    /// Only store that the database is the original and no copy, although it has moved or was restored; then end
    #[arg(long, conflicts_with_all = ["accept_gap", "command"])]
    is_original: bool,
    /// A program to run alongside waljet, such as your worker. It gets the variable `NATS_URL`
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Arguments) -> Result<ExitCode, Failure> {
    if args.is_original {
        let mut choice = Choice::preliminary(global.inputs(), &load)?;
        wait(choice.settle(Access::Writes, &load, &global.terminal()))?;
        let serve = Serve::open(choice.inputs)?;
        return data(&format!("{}\n", wait(serve.confirm_original())?)).map(|()| ExitCode::SUCCESS);
    }
    let request = Request { command: args.command.clone(), accepts_gap: args.accept_gap };
    let kind = Kind { name: "process", load: &load, role: Role::Relay(Parts::default()) };
    let ended = run::process(global, kind, async |_, inputs, traces, shutdown| {
        Serve::open(inputs)?.run(&request, shutdown, traces, &Log).await
    });
    ended.map(ExitCode::from)
}

fn load(inputs: &Inputs) -> Result<Config, Failure> {
    Ok(Config::clone(Serve::open(inputs.clone())?.config()))
}

impl Host for Log {
    fn start_admin(
        &self,
        config: &Arc<Config>,
        main: MainPart,
        others: CompanionHandles,
    ) -> Result<Box<dyn Any>, Fault> {
        Ok(Box::new(Admin::start(config, main, others)?))
    }
}
