//! All parts on a developer's machine, for a database that is dropped and migrated again at any time.
//!
//! The relay polls. So PostgreSQL needs no other settings, and no slot keeps WAL or prevents `DROP DATABASE`.

mod admission;
mod database;
mod env_file;
mod folder;
mod notices;
mod project;
mod reset;
mod settings;
mod stream;

use std::cell::Cell;
use std::ffi::OsString;
use std::sync::Arc;

use rustix::process::Signal;
use tokio::time::sleep;
use waljet_config::{Command, Config, Inputs, Settings};
use waljet_dispatch::Monitor;
use waljet_fault::Fault;
use waljet_jetstream::Begin;
use waljet_job::{Exit, Failure, Job, Shutdown, Silent, Trigger};
use waljet_ops::Redaction;
use waljet_ops::dev_locks::{LOOK, Lock, Locks};
use waljet_ops::servers;
use waljet_ops::tail::{Event, TailRequest, tail};
use waljet_pipeline::error::NOT_DRAINED;
use waljet_relay::service::{OnGap, Service};

use self::admission::{Origin, admit, until_used_by_another};
use self::database::{Database, Identity, Prepared};
use self::folder::Folder;
pub use self::notices::Notice;
use self::notices::{Watch, leftovers};
use self::project::Project;
pub use self::reset::{Reset, config_of_dev, reset};
use crate::deliverer;
use crate::machine::command::{Phases, UserCommand};
use crate::machine::nats_server::NatsServer;
use crate::process::{self, Companions, MainPart};

/// So many of the events that a new database has already are shown.
const FIRST_EVENTS: u64 = 100;

/// The program around a [`Dev`].
pub trait Host: process::Host {
    /// Says that everything exists, and that the parts start.
    fn ready(&self, config: &Config);

    /// Returns whether it wants to hear nothing about single events.
    fn is_quiet(&self) -> bool;

    /// Shows an event that the stream has stored.
    fn event(&self, event: &Event);

    /// Shows why an event has had no effect.
    fn notice(&self, notice: &Notice<'_>);
}

/// A folder with its settings. Nothing is connected yet.
pub struct Dev {
    /// The configuration with those settings.
    pub config: Arc<Config>,
    inputs: Inputs,
    folder: Folder,
    /// The port of the NATS server, if this process has to start it.
    nats_port: Option<u16>,
    nats_url: String,
    /// What to say at the start about the project's variables.
    remarks: Vec<String>,
}

impl Dev {
    /// Takes the folder `.waljet`, and completes the configuration.
    ///
    /// # Errors
    ///
    /// Another process in the folder has the same database, or the configuration is wrong.
    pub fn open(inputs: Inputs) -> Result<Self, Failure> {
        Self::open_with_port(inputs, None)
    }

    /// The same, with the port on which it has to start its NATS server.
    ///
    /// # Errors
    ///
    /// Also a port that is not free.
    pub fn open_with_port(mut inputs: Inputs, nats_port: Option<u16>) -> Result<Self, Failure> {
        let given = settings::given(&inputs);
        let project = Project { nats_port, ..Project::read(&given).map_err(|fault| Failure::usage([fault]))? };
        let (mut settings, nats_port) = settings::complete(&inputs, &given, &project);
        let others: Vec<Settings> =
            Settings::running().into_iter().filter(|other| other.command == Command::Dev).collect();
        let nats_port = settings::give_way(&mut settings, &others).or(nats_port);
        inputs.settings = Some(settings.clone());
        let mut config = waljet_config::load(&inputs).map_err(Failure::usage)?;
        settings::check(&config)?;
        config.admin_is_open = settings::opens_admin(&config);
        let (database, nats_url) = (&config.servers.database, settings.nats_url.clone());
        let folder = Folder::take(Settings { database: Some(database.clone()), ..settings }, database, &others)?;
        project.nats_port.map_or(Ok(()), |port| settings::check_nats_port(&given, port))?;
        let mut remarks = project.remarks;
        remarks.extend(servers::unread_variable(&config).map(|warning| format!("warning: {warning}")));
        if !folder.is_first() {
            remarks.push("another waljet dev runs in this folder: workers need the NATS_URL of this one".to_owned());
        }
        Ok(Self { config: Arc::new(config), inputs, folder, nats_port, nats_url, remarks })
    }

    /// Returns whether it starts a NATS server of its own.
    pub fn starts_nats(&self) -> bool {
        self.nats_port.is_some()
    }

    /// Runs until it is stopped, until a person has to act, or until the command has ended. Returns its exit code.
    ///
    /// The parts stay for as long as the command runs, so that tests which are interrupted can still clean up.
    pub fn run<'a>(&'a self, line: &'a [OsString], signals: Shutdown, host: &'a dyn Host) -> Job<'a, u8> {
        Box::pin(async move {
            let parts = async |phases: Phases| self.work(phases.command_ended, &phases.tables_exist, host).await;
            let command = UserCommand { line, nats_url: &self.nats_url, beside: Command::Dev };
            tokio::select! {
                ended = command.run_with(parts, signals) => ended,
                never = self.folder.move_up() => match never {},
            }
        })
    }

    /// Runs NATS and the parts. `tables_exist` is drained when the command may start.
    async fn work(&self, shutdown: Shutdown, tables_exist: &Trigger, host: &dyn Host) -> Result<(), Failure> {
        self.remarks.iter().for_each(|remark| host.remark(remark));
        let (name, origin) = (&self.config.relay.source.connect, &self.config.servers.database_origin);
        host.remark(&format!("using the database {name} (from {origin})"));
        let database = Database::connect(&self.config).await?;
        let follow = Box::pin(self.follow(&database, shutdown, tables_exist, host));
        let Some(port) = self.nats_port else { return follow.await };
        let mut server = NatsServer::start(&self.folder.place_of_nats(port), |_| {}).await?;
        let ended = tokio::select! {
            ended = follow => ended,
            fault = server.ended() => Err(fault.into()),
        };
        server.stop(Signal::INT).await;
        ended
    }

    /// Runs the parts, and begins anew whenever the database has become another one, or was reset.
    async fn follow(
        &self,
        database: &Database<'_>,
        mut shutdown: Shutdown,
        tables_exist: &Trigger,
        host: &dyn Host,
    ) -> Result<(), Failure> {
        let mut known = database.identity().await?;
        let (is_migrated, mut on_gap) = (known.has_outbox(), OnGap::CatchUp);
        let has_stopped_for_reset = Cell::new(false);
        loop {
            let prepared = tokio::select! {
                prepared = Box::pin(self.prepare(database, shutdown.clone(), host)) => prepared,
                () = shutdown.draining() => return Ok(()),
            };
            let follows_reset = has_stopped_for_reset.take();
            let ended = match prepared {
                Ok((Prepared { identity, origin, is_stream_new, .. }, _locks)) => {
                    known = identity;
                    if origin == Origin::Copy {
                        // In a table without times, a catch-up cannot tell the original's rows from new ones.
                        on_gap = OnGap::Accept;
                    }
                    if !follows_reset {
                        Box::pin(self.greet(origin, host)).await;
                    } else if is_stream_new && !host.is_quiet() {
                        host.remark("reset: all events, timers and dead letters are forgotten");
                    }
                    tables_exist.drain();
                    let begin = if is_stream_new { Begin::Last(FIRST_EVENTS) } else { Begin::Since(waljet_job::now()) };
                    let stop = async {
                        tokio::select! {
                            reason = self.reason_to_stop(database, &known, host) => {
                                host.remark(&format!("{reason}; the parts stop"));
                            }
                            () = database.reset_wanted() => has_stopped_for_reset.set(true),
                        }
                    };
                    Box::pin(self.run_parts(on_gap, begin, stop, shutdown.clone(), host)).await
                }
                Err(failure) => Err(failure),
            };
            if has_stopped_for_reset.get() && !shutdown.has_begun() {
                on_gap = OnGap::CatchUp;
                continue;
            }
            let now = tokio::select! {
                biased;
                () = shutdown.draining() => return ended.or_else(unless_interrupted),
                now = database.identity() => now,
            };
            match ended {
                Err(failure) if now.is_ok_and(|now| now.continues(&known)) => {
                    if failure.exit != Exit::Gap || on_gap == OnGap::Accept {
                        return Err(failure);
                    }
                    let gaps: Vec<_> = failure.faults.iter().map(Fault::summary).collect();
                    host.remark(&format!("warning: continuing, though events may be missing: {}", gaps.join("; ")));
                    on_gap = OnGap::Accept;
                }
                _ => {
                    on_gap = OnGap::CatchUp;
                    tokio::select! {
                        back = database.wait(is_migrated, host) => known = back,
                        () = shutdown.draining() => return Ok(()),
                    }
                }
            }
        }
    }

    /// Changes nothing until it is known that no other installation has the database. Keeps a reset waiting until the
    /// locks are dropped.
    async fn prepare(
        &self,
        database: &Database<'_>,
        shutdown: Shutdown,
        host: &dyn Host,
    ) -> Result<(Prepared, Locks), Failure> {
        let locks = Locks::connect(&self.config.relay.source.connect).await?;
        let origin = loop {
            while database.is_reset_wanted().await? {
                sleep(LOOK).await;
            }
            // If a `waljet dev` in another folder has the lock, the admission refuses the database.
            let has_turn = locks.try_take(Lock::Work).await?;
            let origin = Box::pin(admit(&self.config, self.inputs.file.as_deref(), host)).await?;
            if has_turn {
                break origin;
            }
            sleep(LOOK).await;
        };
        let prepared = Box::pin(database.prepare(origin, self.starts_nats(), shutdown, host)).await?;
        if !prepared.is_stream_own {
            locks.take(Lock::ForeignStream).await?;
        }
        locks.take(Lock::Ready).await?;
        Ok((prepared, locks))
    }

    async fn greet(&self, origin: Origin, host: &dyn Host) {
        if origin == Origin::Copy {
            host.remark("this database is a copy: waljet status shows what is paused, and how to resume it");
        }
        leftovers(&self.config).await.iter().for_each(|text| host.remark(text));
        host.ready(&self.config);
    }

    /// Waits until the parts must not go on with the database, and says why.
    async fn reason_to_stop(&self, database: &Database<'_>, known: &Identity, host: &dyn Host) -> &'static str {
        let tell_of_leftovers = async {
            while !host.is_quiet() {
                database.truncated().await;
                Box::pin(leftovers(&self.config)).await.iter().for_each(|text| host.remark(text));
            }
            std::future::pending().await
        };
        tokio::select! {
            () = database.changed(known) => "the database is away, or its tables were dropped",
            () = Box::pin(until_used_by_another(&self.config)) => "another installation has begun to use the database",
            never = tell_of_leftovers => never,
        }
    }

    /// Runs relay, dispatcher and deliverer until `changed` ends, the relay fails, or a signal comes.
    async fn run_parts(
        &self,
        on_gap: OnGap,
        begin: Begin,
        changed: impl Future<Output = ()>,
        mut signals: Shutdown,
        host: &dyn Host,
    ) -> Result<(), Failure> {
        let (config, (trigger, shutdown)) = (&self.config, Trigger::new());
        let relay = Service::new(&config.relay, on_gap)?;
        let deliverer =
            deliverer::Service::new(Arc::clone(config), self.inputs.clone(), waljet_deliver::OnGap::Accept, None)?;
        let (companions, handles) = Companions::start(config, on_gap, Some(Monitor::default()), Some(deliverer))?;
        let _admin = host.start_admin(config, MainPart::Relay(relay.handle()), handles)?;
        let stop = async {
            tokio::select! {
                () = changed => {}
                () = signals.draining() => {}
            }
            trigger.advance();
            signals.aborting().await;
            trigger.advance();
        };
        let redaction = Some(Redaction::of(config));
        let request = TailRequest { begin, subject: None, aggregate: None, event_type: None, count: None, redaction };
        let watch = Watch::default();
        let mut show = |event: &Event| {
            host.event(event);
            watch.add(event.sequence);
            Ok(())
        };
        let beside = async {
            let events = async {
                if host.is_quiet() {
                    return;
                }
                if let Err(failure) = tail(&config.relay, request, shutdown.clone(), &Silent, &mut show).await {
                    failure.faults.iter().for_each(|fault| host.remark(&format!("warning: {}", fault.summary())));
                }
            };
            let notice = |notice: &Notice<'_>| host.notice(notice);
            let (_, _, never) = tokio::join!(stop, events, Box::pin(watch.run(config, &notice)));
            never
        };
        tokio::select! {
            ended = companions.beside(relay.run(shutdown.clone(), None, host), shutdown.clone()) => ended,
            never = beside => match never {},
        }
    }
}

/// A relay that is stopped in the middle of its work loses nothing, and a developer has nothing to do about it.
fn unless_interrupted(failure: Failure) -> Result<(), Failure> {
    if failure.faults.iter().all(|fault| fault.code == NOT_DRAINED) { Ok(()) } else { Err(failure) }
}
