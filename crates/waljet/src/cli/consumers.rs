//! `waljet consumers`: list and change the consumers of workers and of the crate `waljet-consumer`.

use std::time::Duration;

use clap::{Args, Subcommand};
use waljet_config::{Config, typed_database};
use waljet_event::Timestamp;
use waljet_job::{Exit, Failure};
use waljet_ops::Caller;
use waljet_ops::consumers::{
    self, BackfillRequest, ConsumerState, GapDecision, Handler, MoveRequest, PauseChange, PauseRequest, RewindRequest,
    SkipRequest,
};
use waljet_ops::servers::Access;

use super::{Global, caller, effect, read_quietly, time, wait};
use crate::render::{lines, list_of, word};

/// How long `pause` and `resume` wait for the dispatcher. It needs about a second.
const CONFIRMATION: Duration = Duration::from_secs(10);

/// Lists consumers, unless a command follows.
#[derive(Debug, Args)]
pub(crate) struct Consumers {
    /// The database of the consumers, as a URL. Without this flag, the command looks in the databases of
    /// `consumers.databases` and `dispatch.databases`. If `dispatch.databases` is not set, `postgres.url` takes its
    /// place [default: from the configuration]
    #[arg(long, global = true, value_name = "URL")]
    database: Option<String>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the consumers, which is also what happens without a command
    List,
    /// Pause a consumer, or only one event type, so that its workers get no more of these events; a restart does not
    /// end the pause
    Pause(Types),
    /// End the pause of a consumer or of one event type, and retry its failed events at once
    Resume(Types),
    /// Give a consumer the earlier events of a type that it has passed over, because the handler came later; no effect
    /// is repeated
    Backfill {
        #[command(flatten)]
        consumer: Named,
        /// The event type, or a pattern such as 'order.*'
        #[arg(value_name = "TYPE")]
        pattern: String,
        /// Only the events that were committed since this time: RFC 3339, or how long ago, such as 10m. Events from
        /// before an upgrade can be in doubt, and then come only with this flag
        #[arg(long, value_name = "TIME", value_parser = time)]
        since: Option<Timestamp>,
    },
    /// Let a consumer process earlier events again, which repeats their effects; the service can keep running
    Rewind {
        /// Process all events again that the stream has stored since this time: RFC 3339, or how long ago, such as 10m
        #[arg(long, value_name = "TIME", value_parser = time)]
        since: Timestamp,
        /// Also process events from before the workers first declared a handler for their type, for example to build a
        /// read model
        #[arg(long)]
        before_declaration: bool,
        #[command(flatten)]
        consumer: Named,
    },
    /// Let the workers of a consumer read another stream; the service can keep running
    Move {
        /// The stream that the consumer reads after the move
        #[arg(long, value_name = "STREAM")]
        stream: String,
        /// Begin with the events that the new stream has stored since this time: RFC 3339, or how long ago, such as
        /// 10m. Without this flag, the consumer begins with the stream's first event
        #[arg(long, value_name = "TIME", value_parser = time)]
        since: Option<Timestamp>,
        #[command(flatten)]
        consumer: Named,
    },
    /// Let only one PostgreSQL role and its members run the workers of a consumer
    Bind {
        /// The name of the consumer
        #[arg(value_name = "NAME")]
        name: String,
        /// The role in the consumer's database
        #[arg(value_name = "ROLE", required_unless_present = "none")]
        role: Option<String>,
        /// Remove the binding, so that every role with the privileges of a worker may run this consumer
        #[arg(long, conflicts_with = "role")]
        none: bool,
    },
    /// Give a consumer another name, before you deploy workers with that name; the old one remains an alias
    Rename {
        /// The name of the consumer
        #[arg(value_name = "OLD")]
        old: String,
        /// Its new name, which no other consumer may have
        #[arg(value_name = "NEW")]
        new: String,
        /// Make the change; without this flag, the command is a dry run
        #[arg(long)]
        yes: bool,
    },
    /// Remove a consumer with its position, its waiting events and its dead letters
    Remove(Named),
    /// Let the workers of a consumer continue after a gap: the stream has lost events that the consumer had not read
    AcceptGap {
        /// Process the events that `waljet replay` published again under this name; workers ignore other replays. May
        /// be given several times
        #[arg(long, value_name = "RUN")]
        replay: Vec<String>,
        /// Use this if the consumer has stopped with `consumer-type-unsure` and its database was restored. That error
        /// means that workers declared an unknown event type right after a restart of the database, so the type is
        /// either new or was lost in a restore. With this flag, the consumer processes the earlier events of this type
        /// in the stream. If the type is new, leave out the flag, and the consumer skips these events
        #[arg(long)]
        restored: bool,
        #[command(flatten)]
        consumer: Named,
    },
    /// Give up the events of one type that wait for a consumer now, in the stream and in the database; later events and
    /// dead letters stay
    Skip {
        #[command(flatten)]
        consumer: Named,
        /// The event type, or a pattern such as 'newsletter.*'
        #[arg(value_name = "TYPE")]
        pattern: String,
        /// Only the events of this tenant
        #[arg(long, value_name = "TENANT")]
        tenant: Option<String>,
        /// Why the events are given up; `waljet trace` shows it. Required with --yes
        #[arg(long, value_name = "TEXT", required_if_eq("yes", "true"))]
        reason: Option<String>,
    },
    /// Remove an event type from a consumer: its workers get no more events of this type, and waiting events are
    /// skipped
    DropType {
        #[command(flatten)]
        consumer: Named,
        /// The event type or pattern, exactly as the workers declared it
        #[arg(value_name = "TYPE")]
        pattern: String,
    },
}

#[derive(Debug, Args)]
struct Named {
    /// The name of the consumer
    #[arg(value_name = "NAME")]
    name: String,
    /// Make the change; without this flag, the command is a dry run
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Args)]
struct Types {
    /// The name of the consumer
    #[arg(value_name = "NAME")]
    name: String,
    /// Only this event type, or the types that match a pattern such as 'order.*'
    #[arg(value_name = "TYPE")]
    pattern: Option<String>,
}

impl Types {
    fn request(&self) -> PauseRequest<'_> {
        PauseRequest { name: &self.name, pattern: self.pattern.as_deref(), patience: CONFIRMATION }
    }
}

impl Consumers {
    pub(super) fn access(&self) -> Access {
        match &self.command {
            None | Some(Command::List) => Access::Reads,
            Some(
                Command::Remove(consumer)
                | Command::Skip { consumer, .. }
                | Command::DropType { consumer, .. }
                | Command::AcceptGap { consumer, .. }
                | Command::Move { consumer, .. },
            ) if consumer.yes => Access::Deletes,
            _ => Access::Writes,
        }
    }
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Consumers) -> Result<Exit, Failure> {
    let (config, consumers) = load(global, args.database.as_deref())?;
    match &args.command {
        None | Some(Command::List) if args.database.is_none() => {
            global
                .print(wait(waljet_ops::durable::add_to(wait(consumers.list())?, &config))?, args.json, |all| list(all))
        }
        None | Some(Command::List) => global.print(wait(consumers.list())?, args.json, |all| list(all)),
        Some(Command::Pause(types)) => global.print(wait(consumers.pause(types.request()))?, args.json, pauses),
        Some(Command::Resume(types)) => global.print(wait(consumers.resume(types.request()))?, args.json, pauses),
        Some(Command::Backfill { consumer: Named { name, yes }, pattern, since }) => {
            let request = BackfillRequest { name, pattern, since: *since };
            global.print(wait(consumers.backfill(request, effect(*yes), &global.terminal()))?, args.json, backfill)
        }
        Some(Command::Rewind { since, before_declaration, consumer: Named { name, yes } }) => {
            let request = RewindRequest { name, since: *since, before_declaration: *before_declaration };
            global.print(wait(consumers.rewind(request, effect(*yes), &global.terminal()))?, args.json, rewind)
        }
        Some(Command::Move { stream, since, consumer: Named { name, yes } }) => {
            let request = MoveRequest { name, stream, since: *since };
            global.print(wait(consumers.move_to(request, effect(*yes), &global.terminal()))?, args.json, move_to)
        }
        Some(Command::Bind { name, role, .. }) => {
            global.print(wait(consumers.bind(name, role.as_deref()))?, args.json, |of| {
                let role = of
                    .role
                    .as_ref()
                    .map_or("every role of a worker".to_owned(), |role| format!("{role}, and its members"));
                lines([("consumer", of.name.clone()), ("may work", role)])
            })
        }
        Some(Command::Rename { old, new, yes }) => {
            global.print(wait(consumers.rename(old, new, effect(*yes)))?, args.json, |of| {
                lines([(if of.renamed { "renamed to" } else { "new name" }, of.to.clone()), ("alias", of.from.clone())])
            })
        }
        Some(Command::Remove(Named { name, yes })) => {
            global.print(wait(consumers.remove(name, effect(*yes)))?, args.json, removal)
        }
        Some(Command::AcceptGap { replay, restored, consumer: Named { name, yes } }) => {
            let decision = GapDecision { name, replays: replay, was_restored: *restored };
            global.print(wait(consumers.accept_gap(decision, effect(*yes)))?, args.json, |of| {
                lines([("consumer", of.name.clone()), (if of.accepted { "accepted" } else { "gap" }, of.gap.clone())])
            })
        }
        Some(Command::Skip { consumer: Named { name, yes }, pattern, tenant, reason }) => {
            let caller = Caller { reason: reason.clone(), ..caller() };
            let request = SkipRequest { name, pattern, tenant: tenant.as_deref(), caller };
            global.print(wait(consumers.skip(request, effect(*yes)))?, args.json, |of| {
                let events = (if of.skipped { "skipped" } else { "waiting" }, format!("{} events", of.events));
                let rows = [("consumer", of.name.clone()), ("type", of.pattern.clone())].into_iter();
                lines(rows.chain(of.tenant.clone().map(|id| ("tenant", id))).chain([events]).chain(timers(of.timers)))
            })
        }
        Some(Command::DropType { consumer: Named { name, yes }, pattern }) => {
            global.print(wait(consumers.drop_type(name, pattern, effect(*yes)))?, args.json, |of| {
                let dropped = (if of.dropped { "dropped" } else { "type" }, of.pattern.clone());
                let rows = [("consumer", of.name.clone()), dropped, ("other types", of.types.join(", "))];
                let waiting = of.events.map(|events| ("waiting", format!("{events} events")));
                lines(rows.into_iter().chain(waiting).chain(timers(of.timers)))
            })
        }
    }
}

/// Returns the configuration and the consumers. With `--database`, the configuration needs no database of its own.
pub(super) fn load(global: &Global, url: Option<&str>) -> Result<(Config, consumers::Consumers), Failure> {
    let mut database = url.map(typed_database).transpose().map_err(|fault| Failure::usage([fault]))?;
    database.iter_mut().filter(|_| global.only_reads).for_each(|database| database.use_for_reading());
    let mut inputs = global.inputs();
    let choice = read_quietly(inputs.clone()).or_else(|failure| {
        inputs.flags.push(("postgres.url", "--database", url.ok_or(failure)?.to_owned()));
        read_quietly(inputs)
    })?;
    let config = wait(global.settle(choice))?.config;
    let consumers = consumers::Consumers::new(&config, database);
    Ok((config, consumers))
}

const NOT_RUNNING: &str = "not running";

fn list(all: &[ConsumerState]) -> String {
    let handlers = handler_table(all);
    consumer_table(all) + if handlers.is_empty() { "" } else { "\n" } + &handlers
}

fn consumer_table(all: &[ConsumerState]) -> String {
    list_of(["consumer", "database", "stream", "owner", "position", "lag", "waiting", "dead letters"], all, |of| {
        let lag = match (of.gap, of.lag_messages, of.lag_seconds) {
            (Some(code), ..) => format!("events may be missing [{code}]"),
            (None, _, None) => "-".to_owned(),
            (None, Some(0), _) if of.waiting == 0 => "0".to_owned(),
            (None, None | Some(0), Some(seconds)) => format!("{seconds:.0} s"),
            (None, Some(messages), Some(seconds)) => format!("{messages} messages, {seconds:.0} s"),
        };
        // NATS does not say who reads a durable consumer.
        let (database, nobody) = if of.durable.is_some() { ("(durable)", "-") } else { (&*of.database, NOT_RUNNING) };
        let mut owner = of.owner.as_deref().unwrap_or(nobody).to_owned();
        if let Some(workers) = of.of_workers.as_ref().and_then(|of| of.workers) {
            owner += &format!(", {workers} worker{}", if workers == 1 { "" } else { "s" });
        }
        let [position, waiting, dead] = [of.position, of.waiting, of.dead_letters].map(|number| number.to_string());
        let waiting = of.unprocessed().map_or(waiting, |all| all.text(all.events));
        [of.name.clone(), database.to_owned(), of.stream.clone(), owner, position, lag, waiting, dead]
    })
}

fn handler_table(all: &[ConsumerState]) -> String {
    let mut handlers: Vec<(&ConsumerState, &Handler)> = Vec::new();
    for consumer in all {
        let own = consumer.of_workers.iter().flat_map(|workers| &workers.handlers);
        handlers.extend(own.map(|handler| (consumer, handler)));
    }
    list_of(["consumer", "handler", "limits", "waiting", "state"], &handlers, |(consumer, handler)| {
        let waiting = consumer.unprocessed().zip(handler.waiting).map(|(all, events)| all.text(events));
        let state = word(&handler.state) + &handler.until();
        [consumer.name.clone(), handler.name(), word(&handler.limits), word(&waiting), state]
    })
}

fn pauses(PauseChange { name, paused_types, .. }: &PauseChange) -> String {
    let paused = match paused_types.join(", ") {
        types if types.is_empty() => "nothing".to_owned(),
        types if types == "*" => "all types".to_owned(),
        types => types,
    };
    lines([("consumer", name.clone()), ("paused", paused)])
}

fn backfill(of: &consumers::Backfilled) -> String {
    let events = (if of.requested { "requested" } else { "passed over" }, format!("{} events", of.events));
    let in_doubt = (of.in_doubt > 0).then(|| ("in doubt", format!("{} events", of.in_doubt)));
    lines([("consumer", of.name.clone()), ("type", of.pattern.clone()), events].into_iter().chain(in_doubt))
}

fn rewind(consumers::Rewind { name, stream, from, to, messages, rewound, .. }: &consumers::Rewind) -> String {
    let verb = if *rewound { "moved" } else { "would move" };
    lines([
        ("consumer", name.clone()),
        ("stream", stream.clone()),
        ("position", format!("{verb} from {from} to {to}")),
        ("messages", format!("{messages} to read again, including those of other subjects")),
    ])
}

fn move_to(consumers::Move { name, from, to, left_behind, messages, moved }: &consumers::Move) -> String {
    let verb = if *moved { "moved" } else { "would move" };
    let stream = match from.as_ref().filter(|from| *from != to) {
        Some(from) => format!("{verb} from {from} to {to}"),
        None => to.clone(),
    };
    lines([
        ("consumer", name.clone()),
        ("stream", stream),
        ("left behind", left_behind.map_or("unknown".to_owned(), |messages| format!("{messages} unread messages"))),
        ("messages", format!("{messages} to read, including those of other subjects")),
    ])
}

fn removal(of: &consumers::Removal) -> String {
    let in_stream = of.in_stream.map(|events| format!(", {events} in the stream")).unwrap_or_default();
    let rows = [
        (if of.removed { "removed" } else { "consumer" }, of.name.clone()),
        ("owner", of.owner.as_deref().unwrap_or(NOT_RUNNING).to_owned()),
        ("waiting", format!("{} in the database{in_stream}", of.waiting)),
        ("dead letters", of.dead_letters.to_string()),
    ];
    lines(rows.into_iter().chain(timers(of.timers)))
}

fn timers(count: Option<u64>) -> Option<(&'static str, String)> {
    count.filter(|count| *count > 0).map(|count| ("timers", format!("{count} have not fired yet")))
}
