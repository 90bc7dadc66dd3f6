//! All parts in production, with nothing but PostgreSQL to keep.
//!
//! A process sets up the database, and starts the user's command. It then stands by until no other store of NATS is in
//! use, and leads: it runs the parts. If it loses its lease, or the database may have lost commits, it begins again with
//! an empty store.

mod own_nats;
mod set_up;
mod settings;
mod turn;

use std::ffi::OsString;
use std::sync::Arc;

use waljet_config::{Command, Config, Inputs};
use waljet_job::{Failure, Job, Shutdown, Trigger};
use waljet_ops::served::APPLICATION_NAME;
use waljet_postgres::installation::served::Served;
use waljet_relay::spans::Traces;

use self::own_nats::OwnNats;
use self::set_up::SetUp;
use self::settings::Base;
use self::turn::{Ended, Turn};
use crate::machine::command::{Phases, UserCommand};
use crate::process::Host;

/// What the command line asks for.
#[derive(Debug, Default)]
pub struct Request {
    /// The program that runs beside the parts, with its arguments. It is empty if there is none.
    pub command: Vec<OsString>,
    /// Whether the parts start despite a gap.
    pub accepts_gap: bool,
}

/// The settings of a process. Nothing is connected yet.
pub struct Serve {
    base: Base,
    database: Served,
}

/// What all steps of a process share.
struct Context<'a> {
    base: &'a Base,
    database: &'a Served,
    request: &'a Request,
    traces: Option<&'a Traces>,
    host: &'a dyn Host,
    /// Begins at a signal, or when the command has ended.
    stop: Shutdown,
    /// Begins when the command has ended.
    command_ended: Shutdown,
}

impl Serve {
    /// Completes the configuration.
    ///
    /// # Errors
    ///
    /// The configuration is wrong, or needs a NATS server with a disk.
    pub fn open(inputs: Inputs) -> Result<Self, Failure> {
        let base = Base::read(inputs)?;
        let source = &base.config.relay.source;
        let database = Served::new(source.connect.named(APPLICATION_NAME), &source.slot, &base.process);
        Ok(Self { base, database })
    }

    /// Returns the configuration, without the settings that depend on the database.
    pub fn config(&self) -> &Arc<Config> {
        &self.base.config
    }

    /// Returns whether it starts a NATS server of its own.
    pub fn starts_nats(&self) -> bool {
        self.base.own_nats.is_some()
    }

    /// Stores that the database is the original, at its present address. Returns what to tell the operator.
    pub fn confirm_original(&self) -> Job<'_, String> {
        Box::pin(set_up::confirm_original(&self.base, &self.database))
    }

    /// Runs until it is stopped, or until the command has ended. Returns the exit code of the command.
    pub fn run<'a>(
        &'a self,
        request: &'a Request,
        signals: Shutdown,
        traces: Option<&'a Traces>,
        host: &'a dyn Host,
    ) -> Job<'a, u8> {
        Box::pin(async move {
            let mut nats = OwnNats::start(self.base.own_nats.as_ref()).await?;
            let (base, database) = (&self.base, &self.database);
            let parts = async |Phases { tables_exist, stop, command_ended }| {
                let context = Context { base, database, request, traces, host, stop, command_ended };
                context.work(&mut nats, &tables_exist).await
            };
            let command = UserCommand { line: &request.command, nats_url: base.nats_url(), beside: Command::Serve };
            let ended = command.run_with(parts, signals).await;
            nats.stop().await;
            ended
        })
    }
}

impl Context<'_> {
    /// Sets up, stands by and leads, until the process stops. `tables_exist` is drained when the command may start.
    async fn work(&self, nats: &mut OwnNats<'_>, tables_exist: &Trigger) -> Result<(), Failure> {
        let mut is_first = true;
        loop {
            let turn = async {
                let Some(prepared) = Box::pin(SetUp::new(self, is_first).finish(tables_exist)).await? else {
                    return Ok(Ended::Stopped);
                };
                Box::pin(Turn::new(self, &prepared, is_first)?.take()).await
            };
            let ended: Result<Ended, Failure> = tokio::select! {
                ended = turn => ended,
                never = nats.keep_running() => match never {},
            };
            if ended? == Ended::Stopped || self.stop.has_begun() {
                return Ok(());
            }
            nats.empty().await?;
            is_first = false;
        }
    }
}
