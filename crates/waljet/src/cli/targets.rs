//! `waljet targets`: the endpoints of webhooks.

mod show;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use waljet_deliver::error::TARGET;
use waljet_deliver::{Prepared, TargetRow, TargetStatus, Time};
use waljet_event::Timestamp;
use waljet_jetstream::StreamTimes;

use super::{Global, confirmed, runtime, time};
use crate::render::{data, json_text, note, plain_text};
use waljet_config::Config;
use waljet_job::halt;
use waljet_job::{Exit, Failure};

/// Lists targets, unless a command follows.
#[derive(Debug, Args)]
pub(crate) struct Targets {
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List all targets with their state, waiting events and dead letters
    List,
    /// Show one target, and its last attempts with time, status, latency and reason
    Show {
        #[command(flatten)]
        target: Named,
        /// Print at most this many attempts
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: usize,
    },
    /// Print what the receiver needs to verify requests: the secret, or the public key
    Secret {
        #[command(flatten)]
        target: Named,
        /// Change the secret first; the previous one signs, too, for 24 hours
        #[arg(long)]
        rotate: bool,
    },
    /// Send one signed event of the type waljet.test, and show the response; exit code 1 unless it is a success
    Test(Named),
    /// Send nothing to a target; its events wait in the stream
    Pause(Named),
    /// End a pause, or try an unhealthy target now
    Resume(Named),
    /// Send a target's events again, in order and with the same ids
    Resend {
        #[command(flatten)]
        target: Named,
        /// Those that the stream has stored since this time: RFC 3339, or how long ago, such as 24h
        #[arg(long, value_name = "TIME", value_parser = time)]
        since: Timestamp,
        /// Not needed, since receivers ignore ids that they know; accepted as for the other commands that repeat events
        #[arg(long = "yes", hide = true)]
        _yes: bool,
    },
    /// Remove a target with its waiting events and dead letters
    Remove {
        #[command(flatten)]
        target: Named,
        /// Do it; without this flag, the command only shows what it would do
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
struct Named {
    /// The name of the target
    #[arg(value_name = "NAME")]
    name: String,
}

/// What each command needs.
struct Context {
    config: Config,
    targets: waljet_deliver::Targets,
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Targets) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let context = Context { targets: waljet_deliver::Targets::new(&config.source.connect), config, json: args.json };
    runtime()?.block_on(async {
        match args.command.as_ref().unwrap_or(&Command::List) {
            Command::List => context.list().await,
            Command::Show { target, limit } => context.show(target, *limit).await,
            Command::Secret { target, rotate } => context.secret(target, *rotate).await,
            Command::Test(target) => context.test(target).await,
            Command::Pause(target) => context.pause(target).await,
            Command::Resume(target) => context.resume(target).await,
            Command::Resend { target, since, .. } => Box::pin(context.resend(target, *since)).await,
            Command::Remove { target, yes } => context.remove(target, *yes).await,
        }
    })?;
    Ok(Exit::Done)
}

impl Context {
    /// Finds a target. One of the configuration gets its row now, if no deliverer has seen it yet.
    async fn find(&self, Named { name }: &Named) -> Result<(TargetRow, TargetStatus), Failure> {
        let options = &self.config.deliver.options;
        let (row, status) = match self.targets.named(name).await {
            Err(fault) if fault.code == TARGET && options.targets.iter().any(|target| target.name == *name) => {
                self.targets.register(options).await?;
                self.targets.named(name).await?
            }
            found => found?,
        };
        Ok((row.with(options), status))
    }

    fn prepared(&self) -> Result<Prepared, Failure> {
        Prepared::new(self.config.deliver.options.clone()).map_err(|fault| Failure::usage([fault]))
    }

    fn print(&self, value: &Value, text: &str) -> Result<(), Failure> {
        data(&if self.json { json_text(value) } else { text.to_owned() })
    }

    async fn warn_without_deliverer(&self) -> Result<(), Failure> {
        if self.targets.overview().await?.owner.is_none() {
            note("no deliverer runs, so all events wait; start one: waljet deliver");
        }
        Ok(())
    }

    async fn secret(&self, target: &Named, rotate: bool) -> Result<(), Failure> {
        let prepared = self.prepared()?;
        if rotate {
            self.targets.rotate(&self.find(target).await?.0).await?;
            note("the previous secret signs, too, for 24 hours; to end that now, rotate once more");
        }
        let (row, _) = self.find(target).await?;
        let (version, secret) = (row.secret_version, prepared.secret(row));
        self.print(&json!({ "name": target.name, "secret": secret, "secret_version": version }), &format!("{secret}\n"))
    }

    async fn test(&self, target: &Named) -> Result<(), Failure> {
        let attempt = self.prepared()?.endpoint(self.find(target).await?.0).test().await;
        self.print(&json!(attempt), &show::attempt(&attempt))?;
        let Some(reason) = attempt.reason else { return Ok(()) };
        Err(halt(
            TARGET,
            format!("target {:?} has not accepted the test event: {}", target.name, reason.explain(attempt.status)),
        )
        .into())
    }

    async fn pause(&self, target: &Named) -> Result<(), Failure> {
        let Named { name } = target;
        self.targets.pause(&self.find(target).await?.0).await?;
        self.print(&json!({ "name": name, "paused": true }), &format!("paused  {}\n", plain_text(name)))?;
        note(&format!("its events wait until: waljet targets resume {}", waljet_fault::shell_operand(name)));
        Ok(())
    }

    async fn resume(&self, target: &Named) -> Result<(), Failure> {
        let (row, TargetStatus { name, waiting, .. }) = self.find(target).await?;
        self.targets.resume(&row).await?;
        let text = format!("resumed  {}, with {waiting} waiting events\n", plain_text(&name));
        self.print(&json!({ "name": name, "paused": false, "waiting": waiting }), &text)?;
        self.warn_without_deliverer().await
    }

    async fn resend(&self, target: &Named, since: Timestamp) -> Result<(), Failure> {
        let (row, _) = self.find(target).await?;
        let client = waljet_jetstream::connect(&self.config.nats).await?;
        let stream = StreamTimes::read(&client, &self.config.nats, &self.config.stream.stream).await?;
        let after = stream.last_before(since).await?;
        self.targets.resend(&row, after).await?;
        let messages = stream.last.saturating_sub(after);
        let text = format!(
            "{} gets its events among the last {messages} messages of the stream again\n",
            plain_text(&row.name)
        );
        self.print(&json!({ "name": row.name, "after_sequence": after, "messages": messages }), &text)?;
        if Time(since.0) < row.created_at {
            note(&format!("the target was created at {}, and gets no older events", row.created_at));
        }
        if after > 0 && after < stream.first {
            note(&format!("the stream has no messages before sequence {}", stream.first));
        }
        self.warn_without_deliverer().await
    }

    async fn remove(&self, target: &Named, yes: bool) -> Result<(), Failure> {
        let (row, TargetStatus { name, waiting, dead_letters, .. }) = self.find(target).await?;
        if row.configured && row.options.url.is_some() {
            let fault = halt(TARGET, format!("target {name:?} is in the configuration, so it would come back"));
            return Err(fault.hint("remove it from [[targets]], then repeat this command").into());
        }
        if yes {
            self.targets.remove(&row).await?;
        }
        let lines = [
            (if yes { "removed" } else { "target" }, name.clone()),
            ("waiting", waiting.to_string()),
            ("dead letters", dead_letters.to_string()),
        ];
        self.print(
            &json!({ "name": name, "waiting": waiting, "dead_letters": dead_letters, "removed": yes }),
            &show::lines(lines),
        )?;
        confirmed(
            yes,
            &format!("target {name:?} would be removed with {} events that it has not got", waiting + dead_letters),
        )
    }
}
