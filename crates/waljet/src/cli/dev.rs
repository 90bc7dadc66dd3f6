//! `waljet dev`: runs all components on a developer's machine, and prints a line for each event and each result. The
//! work is done by `waljet_supervisor::dev`, which calls back into `Console` for all output.

use std::any::Any;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use waljet_admin::Admin;
use waljet_config::Config;
use waljet_config::secret::printable_urls;
use waljet_fault::{Fault, Hint};
use waljet_job::{Failure, Progress, Reporter};
use waljet_ops::init::{InitStep, StepReporter};
use waljet_ops::tail::TailedEvent;
use waljet_supervisor::dev::{Dev, Host, Notice};
use waljet_supervisor::process::{self, CompanionHandles, MainPart};

use super::{Global, tail, until_stopped};
use crate::progress::Terminal;
use crate::render::{plain_text, print_data, print_note};
use crate::telemetry::{self, Results};

/// Run on a developer's machine.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Start nats-server on this port, even if `NATS_URL` is set [default: 4222, or the next free port]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    nats_port: Option<u16>,
    /// Do not print events and results, so that the output of your tests stays readable
    #[arg(long)]
    quiet: bool,
    /// A program to run alongside waljet, such as your tests or your worker. `NATS_URL` is set in its environment
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Prints events and setup steps. Write errors are ignored, so the components keep running if the output is closed.
#[derive(Debug)]
struct Console {
    terminal: Terminal,
    /// Whether standard output belongs to the user's program.
    has_command: bool,
    is_quiet: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Arguments) -> Result<ExitCode, Failure> {
    let dev = Dev::open_with_port(global.inputs(), args.nats_port)?;
    let console = Console { terminal: global.terminal(), has_command: !args.command.is_empty(), is_quiet: args.quiet };
    let started = match (console.is_quiet, console.has_command) {
        (true, _) => telemetry::start(&dev.config),
        (false, true) => telemetry::start_with_results(&dev.config, Results::ToStderr),
        (false, false) => telemetry::start_with_results(&dev.config, Results::ToStdout),
    };
    started.map_err(|fault| Failure::usage([fault]))?;
    until_stopped(async |shutdown| dev.run(&args.command, shutdown, &console).await).map(ExitCode::from)
}

impl Console {
    /// Prints a line: to standard error if the user's program has standard output.
    fn line(&self, text: &str) {
        if self.has_command {
            print_note(text.trim_end());
        } else {
            let _ = print_data(&format!("{}\n", text.trim_end()));
        }
    }
}

impl Reporter for Console {
    fn begin(&self, step: &'static str) -> Box<dyn Progress> {
        self.terminal.begin(step)
    }

    fn advise(&self, text: &Hint) {
        self.terminal.advise(text);
    }
}

impl StepReporter for Console {
    fn step(&self, step: InitStep<'_>) {
        self.line(&self.terminal.0.printing(|| step.to_string()));
    }
}

impl process::Host for Console {
    fn start_admin(
        &self,
        config: &Arc<Config>,
        main: MainPart,
        companions: CompanionHandles,
    ) -> Result<Box<dyn Any>, Fault> {
        Ok(Box::new(Admin::start(config, main, companions)?))
    }
}

impl Host for Console {
    fn ready(&self, config: &Config) {
        self.line(&format!("NATS_URL={}", printable_urls(&config.relay.nats.servers).join(",")));
        let page = config.admin_listen.as_ref().map(|address| format!("; the status page is http://{address}"));
        let next = if self.has_command {
            "your command has this NATS_URL"
        } else {
            "start your workers in this directory, or with this NATS_URL"
        };
        print_note(&format!("ready: {next}{}", page.unwrap_or_default()));
    }

    fn is_quiet(&self) -> bool {
        self.is_quiet
    }

    fn event(&self, event: &TailedEvent) {
        self.line(&format!("event    {}", tail::line(event)));
    }

    fn notice(&self, Notice { event, waits_at }: &Notice<'_>) {
        let event = format!("{}  id={}", event.event_type.as_deref().unwrap_or("-"), event.id);
        let line = match waits_at {
            None => format!("unwanted {event}  no worker has declared this type, and no target takes it"),
            Some(step) => {
                let hint =
                    step.hint.as_ref().map(|hint| format!("; {}", hint.text(&self.terminal.0))).unwrap_or_default();
                format!("waits    {}  {event}  {}{hint}", step.name, step.what)
            }
        };
        self.line(&plain_text(&line));
    }
}
