//! Who is measured.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_nats::jetstream::stream::Config;
use tokio::task::JoinSet;
use waljet_integration::{broker, options, sql_on, stream_config};
use waljet_testbed::{Durability, Pair, Program, ProgramOptions, Rig, RigOptions, SLOT, connect};

use crate::connect::{AUTHORITY, nats_client, postgres_client, uses_tls};
use crate::workload::Backlog;
use crate::{jetstream, polling, straightforward};

/// The publication that `waljet init` makes.
pub(crate) const PUBLICATION: &str = "waljet";

/// Where and how often another service publishes to a busy shared stream.
const FOREIGN_SUBJECT: &str = "billing.paid";
const FOREIGN_INTERVAL: Duration = Duration::from_millis(100);

/// A typical envelope, with a uuid, two strings, a timestamp and the embedded payload.
const BODY_TEMPLATE: &str = concat!(
    r#"{"id":"{column.id}","type":"{column.event_type}","key":"{column.aggregate_id}","#,
    r#""time":"{column.created_at}","data":"{column.payload}"}"#
);

/// The program of another build that takes part.
fn other_build() -> Option<PathBuf> {
    std::env::var_os("WALJET_OTHER_BUILD").map(PathBuf::from)
}

/// How a contestant reaches the servers.
#[derive(Debug)]
pub(crate) struct Access {
    pub(crate) postgres: String,
    pub(crate) nats: String,
    /// With TLS, the authority that has signed the certificates of both.
    pub(crate) authority: Option<PathBuf>,
    /// The folder with `pg_recvlogical`.
    pub(crate) postgres_programs: PathBuf,
}

impl Access {
    /// On loopback, without TLS.
    pub(crate) fn direct(rig: &Rig) -> Result<Self> {
        let postgres_programs = Pair::newest()?.postgres;
        Ok(Self { postgres: rig.postgres.url(), nats: rig.nats.url(), authority: None, postgres_programs })
    }

    fn variables(&self) -> impl Iterator<Item = (OsString, OsString)> {
        let urls = [("WALJET_POSTGRES__URL", &self.postgres), ("WALJET_NATS__URL", &self.nats)];
        let for_nats = self.authority.as_ref().filter(|_| self.nats.starts_with("tls:"));
        let trusted = [(AUTHORITY, self.authority.as_ref()), ("WALJET_NATS__TLS__CA", for_nats)];
        let trusted = trusted.into_iter().filter_map(|(name, path)| Some((name.into(), path?.into())));
        urls.into_iter().map(|(name, url)| (name.into(), url.into())).chain(trusted)
    }
}

/// A stream with other publishers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sharing {
    /// Whether it has `allow_batched`.
    batches: bool,
    /// Whether another service keeps publishing. Otherwise it publishes one message, on the relay's subjects.
    is_busy: bool,
    /// Whether the relay is the other build, which need not know `publisher.shared`.
    is_other_build: bool,
}

/// One of those that take turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Contestant {
    /// The relay in one of its modes.
    Waljet(&'static str),
    /// The relay in mode `fast`, without the headers that state the type of an event.
    WithoutTypeHeaders,
    /// The relay in mode `fast`, without its journal.
    WithoutJournal,
    /// The relay in mode `fast`, with the same subjects from a column of their own.
    SubjectColumn,
    /// The relay in mode `fast`, with a body template of five columns.
    BodyTemplate,
    /// Another build of the relay, such as one from before a change.
    OtherWaljet(&'static str),
    /// The relay with the settings of `waljet config detect`, on a stream to which others publish, too.
    Shared(Sharing),
    /// A WAL client crate as it comes, and a publish with a future per event.
    Straightforward,
    /// The relay with `postgres.source = "poll"`.
    PollingWaljet,
    /// A loop over the table.
    Polling,
    /// PostgreSQL's own client, which throws away what it gets: the database alone.
    Walsender,
    /// The relay's messages from memory: the broker alone, and so the limit of every relay.
    JetStream,
}

impl Contestant {
    /// The relay with its default settings: it chooses this mode itself.
    pub(crate) const DEFAULT: Self = Self::Waljet("fast");

    /// All of them, in their order.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Self::relays().chain(Self::shared()).chain([Self::Walsender, Self::JetStream])
    }

    /// Those that carry events from the database to the broker.
    pub(crate) fn relays() -> impl Iterator<Item = Self> {
        let other = |mode| other_build().map(|_| Self::OtherWaljet(mode));
        ["fast", "chain", "lanes", "atomic", "serial"]
            .into_iter()
            .flat_map(move |mode| [Some(Self::Waljet(mode)), other(mode)])
            .flatten()
            .chain([
                Self::SubjectColumn,
                Self::BodyTemplate,
                Self::WithoutJournal,
                Self::PollingWaljet,
                Self::Straightforward,
                Self::Polling,
            ])
    }

    /// Those on a shared stream, which take part only with a backlog.
    fn shared() -> impl Iterator<Item = Self> {
        let own = [(true, false), (false, false), (true, true), (false, true)].map(|(batches, is_busy)| Sharing {
            batches,
            is_busy,
            is_other_build: false,
        });
        own.into_iter().flat_map(|sharing| {
            let other = other_build().filter(|_| !sharing.is_busy).map(|_| Sharing { is_other_build: true, ..sharing });
            [Some(sharing), other].into_iter().flatten().map(Self::Shared)
        })
    }

    /// Publishes what other services publish to its stream, until the result is dropped.
    pub(crate) async fn foreign_publisher(self, rig: &Rig) -> Result<JoinSet<Result<()>>> {
        let mut tasks = JoinSet::new();
        let Self::Shared(Sharing { is_busy, .. }) = self else { return Ok(tasks) };
        let stream = broker(rig).await?;
        if !is_busy {
            stream.publish("outbox.foreign", "{}".into()).await?.await?;
            return Ok(tasks);
        }
        tasks.spawn(async move {
            let mut ticks = tokio::time::interval(FOREIGN_INTERVAL);
            loop {
                ticks.tick().await;
                stream.publish(FOREIGN_SUBJECT, "{}".into()).await?.await?;
            }
        });
        Ok(tasks)
    }

    pub(crate) fn is_relay(self) -> bool {
        !matches!(self, Self::Walsender | Self::JetStream)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Waljet("fast") => "waljet (fast)",
            Self::Waljet("chain") => "waljet (chain)",
            Self::Waljet("lanes") => "waljet (lanes)",
            Self::Waljet("atomic") => "waljet (atomic)",
            Self::Waljet(_) => "waljet (serial)",
            Self::OtherWaljet("fast") => "other build (fast)",
            Self::OtherWaljet("chain") => "other build (chain)",
            Self::OtherWaljet("lanes") => "other build (lanes)",
            Self::OtherWaljet("atomic") => "other build (atomic)",
            Self::OtherWaljet(_) => "other build (serial)",
            Self::Shared(Sharing { batches, is_busy, is_other_build }) => match (is_other_build, batches, is_busy) {
                (false, true, false) => "shared, batches",
                (false, false, false) => "shared, no batches",
                (false, true, true) => "shared, batches, busy",
                (false, false, true) => "shared, no batches, busy",
                (true, true, _) => "other shared, batches",
                (true, false, _) => "other shared, no batches",
            },
            Self::WithoutTypeHeaders => "waljet (fast) without type headers",
            Self::WithoutJournal => "waljet without a journal",
            Self::SubjectColumn => "waljet with a subject column",
            Self::BodyTemplate => "waljet with a body template",
            Self::Straightforward => "WAL client + publish",
            Self::PollingWaljet => "waljet (poll)",
            Self::Polling => "SQL polling",
            Self::Walsender => "PostgreSQL alone",
            Self::JetStream => "JetStream alone",
        }
    }

    /// How much of a backlog it is given: one message at a time takes a tenth of the others' speed.
    pub(crate) fn share(self) -> u32 {
        match self {
            Self::Waljet("serial")
            | Self::OtherWaljet("serial")
            | Self::Shared(Sharing { batches: false, is_other_build: true, .. }) => 10,
            _ => 1,
        }
    }

    /// Starts the servers with an empty outbox.
    pub(crate) async fn rig(self) -> Result<Rig> {
        self.rig_with(self.rig_options(&Pair::newest()?)?).await
    }

    /// Returns the options of its servers.
    pub(crate) fn rig_options(self, pair: &Pair) -> Result<RigOptions> {
        let mut options = match (self, other_build()) {
            (Self::OtherWaljet(_) | Self::Shared(Sharing { is_other_build: true, .. }), Some(program)) => {
                RigOptions::new(program, pair)
            }
            _ => options(pair)?,
        };
        options.postgres.durability = Durability::Durable;
        options.postgres.settings.extend(
            [("shared_buffers", "512MB"), ("max_wal_size", "8GB")].map(|(key, value)| (key.into(), value.into())),
        );
        Ok(options)
    }

    /// Like [`rig`](Self::rig), with other options.
    pub(crate) async fn rig_with(self, options: RigOptions) -> Result<Rig> {
        let mut rig = Rig::start(options).await?;
        if let Self::Waljet(mode) | Self::OtherWaljet(mode) = self {
            rig.set("publisher.mode", mode)?;
        }
        if self == Self::WithoutTypeHeaders {
            rig.set("publisher.mode", "fast")?;
            for key in ["headers.aggregate_type", "headers.event_type", "headers.tenant_id"] {
                rig.set_raw(key, "false")?;
            }
        }
        if self == Self::WithoutJournal {
            rig.set("publisher.mode", "fast")?;
            rig.set_raw("checkpoint.journal", "false")?;
        }
        if self == Self::PollingWaljet {
            rig.set("postgres.source", "poll")?;
        }
        if let Self::Shared(Sharing { batches, is_busy, is_other_build }) = self {
            let mut config = Config { allow_batch_publish: batches, ..stream_config("outbox.>") };
            config.subjects.extend(is_busy.then(|| FOREIGN_SUBJECT.to_owned()));
            broker(&rig).await?.create_stream(config).await?;
            rig.set_raw("nats.notes", "false")?;
            if !is_other_build {
                rig.set_raw("publisher.shared", "true")?;
            }
        }
        rig.init().await?;
        if self == Self::SubjectColumn {
            sql_on(&rig, "ALTER TABLE outbox ADD topic text DEFAULT 'outbox.order.paid'").await?;
            rig.set("publisher.mode", "fast")?;
            rig.set("outbox.columns.subject", "topic")?;
            rig.set("outbox.columns.event_type", "event_type")?;
            rig.set("route.subjects", "outbox.>")?;
        }
        if self == Self::BodyTemplate {
            rig.set("publisher.mode", "fast")?;
            rig.set("outbox.body", BODY_TEMPLATE)?;
        }
        if self == Self::Polling {
            let client = connect(&rig.postgres.url()).await?;
            client.batch_execute(&format!("SELECT pg_drop_replication_slot('{SLOT}')")).await?;
            client.batch_execute(polling::SCHEMA).await?;
        }
        Ok(rig)
    }

    /// Starts it on a rig; `backlog` is what waits there.
    pub(crate) async fn start(self, rig: &Rig, backlog: Option<&Backlog>) -> Result<Program> {
        self.start_with(rig, &Access::direct(rig)?, backlog).await
    }

    /// Like [`start`](Self::start), with another way to the servers.
    pub(crate) async fn start_with(self, rig: &Rig, access: &Access, backlog: Option<&Backlog>) -> Result<Program> {
        let Access { postgres, nats, .. } = access;
        let own = |name: &str, args: &[&str]| -> Result<ProgramOptions> {
            let args = ["contestant", name].iter().chain(args).map(OsString::from).collect();
            Ok(ProgramOptions { program: std::env::current_exe()?, args, ..rig.program_options(&[]) })
        };
        let mut options = match self {
            Self::Waljet(_)
            | Self::OtherWaljet(_)
            | Self::Shared(_)
            | Self::WithoutTypeHeaders
            | Self::WithoutJournal
            | Self::SubjectColumn
            | Self::BodyTemplate
            | Self::PollingWaljet => rig.program_options(&["run"]),
            Self::Straightforward => own("straightforward", &[postgres, nats])?,
            Self::Polling => own("polling", &[postgres, nats])?,
            Self::Walsender => drain_walsender(rig, access).await?,
            Self::JetStream => {
                let Backlog { events, payload, .. } = backlog.context("the broker alone has no steady load")?;
                own("jetstream", &[nats, &events.to_string(), &payload.to_string()])?
            }
        };
        options.env.extend(access.variables());
        Program::start(options)
    }
}

/// `pg_recvlogical` up to the end that the WAL has now.
async fn drain_walsender(rig: &Rig, access: &Access) -> Result<ProgramOptions> {
    let client = connect(&rig.postgres.url()).await?;
    let end: String = client.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]).await?.get(0);
    // The server says that it is there only once there is more.
    client.batch_execute("SELECT pg_logical_emit_message(true, 'bench', 'end')").await?;
    let options = ["proto_version=1".to_owned(), format!("publication_names={PUBLICATION}")];
    let mut args = vec!["--dbname".to_owned(), access.postgres.clone(), "--slot".to_owned(), SLOT.to_owned()];
    args.extend(["--start", "--no-loop", "--fsync-interval=0", "--file=/dev/null"].map(str::to_owned));
    args.extend(options.map(|option| format!("--option={option}")));
    args.push(format!("--endpos={end}"));
    let program = access.postgres_programs.join("pg_recvlogical");
    Ok(ProgramOptions { program, args: args.into_iter().map(OsString::from).collect(), ..rig.program_options(&[]) })
}

/// Is one of them: what the processes run that this program starts of itself.
pub(crate) async fn run(args: &[String]) -> Result<()> {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match *args {
        ["straightforward", postgres, nats] => straightforward::run(postgres, nats).await,
        ["polling", postgres, nats] if uses_tls() => {
            polling::relay(postgres_client(postgres).await?, nats_client(nats).await?).await
        }
        ["polling", postgres, nats] => polling::run(postgres, nats).await,
        ["jetstream", nats, events, payload] => jetstream::run(nats, events.parse()?, payload.parse()?).await,
        _ => bail!("there is no contestant {args:?}"),
    }
}
