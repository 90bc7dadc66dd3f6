//! `waljet consumers`: lists and changes the consumers that use workers or the `waljet-consumer` crate.
//!
//! A consumer is a named receiver of events with its own position in the stream. This file has only the flags and the
//! text output. The operations are in `waljet_ops::consumers`.

use std::time::Duration;

use clap::{Args, Subcommand};
use waljet_config::{Config, typed_database};
use waljet_event::Timestamp;
use waljet_fault::counted;
use waljet_job::{Exit, Failure};
use waljet_ops::Caller;
use waljet_ops::consumers::{
    self, BackfillRequest, ConsumerState, GapDecision, HandlerSummary, MoveRequest, PauseChange, PauseRequest,
    RewindRequest, SkipRequest,
};
use waljet_ops::servers::ServerAccess;

use super::{Global, block_on, caller, effect, read_quietly, time};
use crate::render::{labelled_lines, list_of, value_text};

/// How long `pause` and `resume` wait for the dispatcher to confirm the change, which usually takes about a second.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Lists consumers, unless a subcommand follows.
#[derive(Debug, Args)]
pub(crate) struct Consumers {
    /// The URL of the consumers' database. Without this flag, the command searches `consumers.databases` and
    /// `dispatch.databases`, using `postgres.url` if `dispatch.databases` is not set [default: from the configuration]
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
    /// List the consumers (the default)
    List,
    /// Stop sending a consumer's workers all events, or events of one type; the pause persists across restarts
    Pause(PauseArgs),
    /// Resume a paused consumer or event type, and retry its failed events immediately
    Resume(PauseArgs),
    /// Process past events of a type that the consumer skipped because it had no handler for them; no event is
    /// processed twice
    Backfill {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// The event type, or a pattern such as 'order.*'
        #[arg(value_name = "TYPE")]
        pattern: String,
        /// Only events committed since this time: RFC 3339, or how long ago, such as 10m. For events from before an
        /// upgrade, it may be unknown whether they were processed; those events are included only with this flag
        #[arg(long, value_name = "TIME", value_parser = time)]
        since: Option<Timestamp>,
    },
    /// Make a consumer reprocess past events, which repeats their effects; the service can keep running
    Rewind {
        /// Reprocess all events that the stream has stored since this time: RFC 3339, or how long ago, such as 10m
        #[arg(long, value_name = "TIME", value_parser = time)]
        since: Timestamp,
        /// Include events from before the workers first declared a handler for their type, for example to build a read
        /// model
        #[arg(long)]
        before_declaration: bool,
        #[command(flatten)]
        consumer: ConsumerArgs,
    },
    /// Switch a consumer's workers to another stream; the service can keep running
    Move {
        /// The stream that the consumer reads after the move
        #[arg(long, value_name = "STREAM")]
        stream: String,
        /// Start with the events that the new stream has stored since this time: RFC 3339, or how long ago, such as
        /// 10m. Without this flag, the consumer starts at the stream's first event
        #[arg(long, value_name = "TIME", value_parser = time)]
        since: Option<Timestamp>,
        #[command(flatten)]
        consumer: ConsumerArgs,
    },
    /// Restrict a consumer so that only one PostgreSQL role and its members can run its workers
    Bind {
        /// The name of the consumer
        #[arg(value_name = "NAME")]
        name: String,
        /// The role in the consumer's database
        #[arg(value_name = "ROLE", required_unless_present = "none")]
        role: Option<String>,
        /// Remove the restriction, so that any role with worker privileges can run this consumer
        #[arg(long, conflicts_with = "role")]
        none: bool,
    },
    /// Rename a consumer, before you deploy workers that use the new name; the old name remains as an alias
    Rename {
        /// The consumer's current name
        #[arg(value_name = "OLD")]
        old: String,
        /// The new name, which must not be in use by another consumer
        #[arg(value_name = "NEW")]
        new: String,
        /// Make the change; without this flag, the command is a dry run
        #[arg(long)]
        yes: bool,
    },
    /// Remove a consumer, including its position, pending events and dead letters
    Remove(ConsumerArgs),
    /// Resume a consumer that stopped because the stream lost events before the consumer read them (a gap)
    AcceptGap {
        /// Process the events of the `waljet replay` run with this name; workers ignore other replays. May be repeated
        #[arg(long, value_name = "RUN")]
        replay: Vec<String>,
        /// Use this if the consumer stopped with `consumer-type-unsure` and its database was restored from a backup.
        /// The error means that workers declared an unknown event type right after a database restart, so the type is
        /// either new or was lost in a restore. With this flag, the consumer processes the earlier events of the type
        /// that are in the stream. If the type is new, omit the flag, and the consumer skips those events
        #[arg(long)]
        restored: bool,
        #[command(flatten)]
        consumer: ConsumerArgs,
    },
    /// Skip a consumer's currently pending events of one type, in both the stream and the database; later events and
    /// dead letters are not affected
    Skip {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// The event type, or a pattern such as 'newsletter.*'
        #[arg(value_name = "TYPE")]
        pattern: String,
        /// Only the events of this tenant
        #[arg(long, value_name = "TENANT")]
        tenant: Option<String>,
        /// Why the events are skipped; shown by `waljet trace`. Required with --yes
        #[arg(long, value_name = "TEXT", required_if_eq("yes", "true"))]
        reason: Option<String>,
    },
    /// Unsubscribe a consumer from an event type, and skip its pending events of that type
    DropType {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// The event type or pattern, exactly as the workers declared it
        #[arg(value_name = "TYPE")]
        pattern: String,
    },
}

#[derive(Debug, Args)]
struct ConsumerArgs {
    /// The name of the consumer
    #[arg(value_name = "NAME")]
    name: String,
    /// Make the change; without this flag, the command is a dry run
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Args)]
struct PauseArgs {
    /// The name of the consumer
    #[arg(value_name = "NAME")]
    name: String,
    /// Only this event type, or the types that match a pattern such as 'order.*'
    #[arg(value_name = "TYPE")]
    pattern: Option<String>,
}

impl PauseArgs {
    fn request(&self) -> PauseRequest<'_> {
        PauseRequest { name: &self.name, pattern: self.pattern.as_deref(), patience: CONFIRMATION_TIMEOUT }
    }
}

impl Consumers {
    /// Returns whether the subcommand reads, writes or deletes data.
    pub(super) fn access(&self) -> ServerAccess {
        match &self.command {
            None | Some(Command::List) => ServerAccess::Reads,
            Some(
                Command::Remove(consumer)
                | Command::Skip { consumer, .. }
                | Command::DropType { consumer, .. }
                | Command::AcceptGap { consumer, .. }
                | Command::Move { consumer, .. },
            ) if consumer.yes => ServerAccess::Deletes,
            _ => ServerAccess::Writes,
        }
    }
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Consumers) -> Result<Exit, Failure> {
    let (config, consumers) = load(global, args.database.as_deref())?;
    match &args.command {
        // Without `--database`, the list also has the durable consumers of JetStream.
        None | Some(Command::List) if args.database.is_none() => global.print(
            block_on(waljet_ops::durable::add_to(block_on(consumers.list())?, &config))?,
            args.json,
            |all| format_list(all),
        ),
        None | Some(Command::List) => global.print(block_on(consumers.list())?, args.json, |all| format_list(all)),
        Some(Command::Pause(types)) => {
            global.print(block_on(consumers.pause(types.request(), None))?, args.json, pause_text)
        }
        Some(Command::Resume(types)) => {
            global.print(block_on(consumers.resume(types.request()))?, args.json, pause_text)
        }
        Some(Command::Backfill { consumer: ConsumerArgs { name, yes }, pattern, since }) => {
            let request = BackfillRequest { name, pattern, since: *since };
            global.print(
                block_on(consumers.backfill(request, effect(*yes), &global.terminal()))?,
                args.json,
                format_backfill,
            )
        }
        Some(Command::Rewind { since, before_declaration, consumer: ConsumerArgs { name, yes } }) => {
            let request = RewindRequest { name, since: *since, before_declaration: *before_declaration };
            global.print(
                block_on(consumers.rewind(request, effect(*yes), &global.terminal()))?,
                args.json,
                format_rewind,
            )
        }
        Some(Command::Move { stream, since, consumer: ConsumerArgs { name, yes } }) => {
            let request = MoveRequest { name, stream, since: *since };
            global.print(
                block_on(consumers.move_to(request, effect(*yes), &global.terminal()))?,
                args.json,
                format_move,
            )
        }
        Some(Command::Bind { name, role, .. }) => {
            global.print(block_on(consumers.bind(name, role.as_deref()))?, args.json, |binding| {
                let role = binding
                    .role
                    .as_ref()
                    .map_or("every role of a worker".to_owned(), |role| format!("{role}, and its members"));
                labelled_lines([("consumer", binding.name.clone()), ("may work", role)])
            })
        }
        Some(Command::Rename { old, new, yes }) => {
            global.print(block_on(consumers.rename(old, new, effect(*yes)))?, args.json, |rename| {
                labelled_lines([
                    (if rename.renamed { "renamed to" } else { "new name" }, rename.to.clone()),
                    ("alias", rename.from.clone()),
                ])
            })
        }
        Some(Command::Remove(ConsumerArgs { name, yes })) => {
            global.print(block_on(consumers.remove(name, effect(*yes)))?, args.json, removal_text)
        }
        Some(Command::AcceptGap { replay, restored, consumer: ConsumerArgs { name, yes } }) => {
            let decision = GapDecision { name, replays: replay, was_restored: *restored };
            global.print(block_on(consumers.accept_gap(decision, effect(*yes)))?, args.json, |acceptance| {
                labelled_lines([
                    ("consumer", acceptance.name.clone()),
                    (if acceptance.accepted { "accepted" } else { "gap" }, acceptance.gap.clone()),
                ])
            })
        }
        Some(Command::Skip { consumer: ConsumerArgs { name, yes }, pattern, tenant, reason }) => {
            let caller = Caller { reason: reason.clone(), ..caller() };
            let request = SkipRequest { name, pattern, tenant: tenant.as_deref(), caller };
            global.print(block_on(consumers.skip(request, effect(*yes)))?, args.json, |skip| {
                let events = (if skip.skipped { "skipped" } else { "waiting" }, counted(skip.events, "event"));
                let rows = [("consumer", skip.name.clone()), ("type", skip.pattern.clone())].into_iter();
                labelled_lines(
                    rows.chain(skip.tenant.clone().map(|id| ("tenant", id)))
                        .chain([events])
                        .chain(timers_line(skip.timers)),
                )
            })
        }
        Some(Command::DropType { consumer: ConsumerArgs { name, yes }, pattern }) => {
            global.print(block_on(consumers.drop_type(name, pattern, effect(*yes)))?, args.json, |type_drop| {
                let dropped = (if type_drop.dropped { "dropped" } else { "type" }, type_drop.pattern.clone());
                let rows = [("consumer", type_drop.name.clone()), dropped, ("other types", type_drop.types.join(", "))];
                let waiting = type_drop.events.map(|events| ("waiting", counted(events, "event")));
                labelled_lines(rows.into_iter().chain(waiting).chain(timers_line(type_drop.timers)))
            })
        }
    }
}

/// Returns the configuration and the consumers. With `--database`, the configuration needs no database of its own.
pub(super) fn load(global: &Global, url: Option<&str>) -> Result<(Config, consumers::Consumers), Failure> {
    let mut database = url.map(typed_database).transpose().map_err(|fault| Failure::usage([fault]))?;
    database.iter_mut().filter(|_| global.only_reads).for_each(|database| database.use_for_reading());
    let mut inputs = global.inputs();
    // The configuration may be invalid only because it has no database. So retry with `--database` as `postgres.url`.
    let choice = read_quietly(inputs.clone()).or_else(|failure| {
        inputs.flags.push(("postgres.url", "--database", url.ok_or(failure)?.to_owned()));
        read_quietly(inputs)
    })?;
    let config = block_on(global.resolve_servers(choice))?.config;
    let consumers = consumers::Consumers::new(&config, database);
    Ok((config, consumers))
}

const NOT_RUNNING: &str = "not running";

/// Formats the table of consumers, followed by that of their handlers.
fn format_list(all: &[ConsumerState]) -> String {
    let handlers = handler_table(all);
    consumer_table(all) + if handlers.is_empty() { "" } else { "\n" } + &handlers
}

fn consumer_table(all: &[ConsumerState]) -> String {
    list_of(
        ["consumer", "database", "stream", "owner", "position", "lag", "waiting", "dead letters"],
        all,
        |consumer| {
            let lag = match (consumer.gap, consumer.lag_messages, consumer.lag_seconds) {
                (Some(code), ..) => format!("events may be missing [{code}]"),
                (None, _, None) => "-".to_owned(),
                (None, Some(0), _) if consumer.waiting == 0 => "0".to_owned(),
                (None, None | Some(0), Some(seconds)) => format!("{seconds:.0} s"),
                (None, Some(messages), Some(seconds)) => format!("{}, {seconds:.0} s", counted(messages, "message")),
            };
            // NATS does not report which client reads a durable consumer.
            let (database, nobody) =
                if consumer.durable.is_some() { ("(durable)", "-") } else { (&*consumer.database, NOT_RUNNING) };
            let mut owner = consumer.owner.as_deref().unwrap_or(nobody).to_owned();
            if let Some(workers) = consumer.of_workers.as_ref().and_then(|status| status.workers) {
                owner += &format!(", {workers} worker{}", if workers == 1 { "" } else { "s" });
            }
            let [position, waiting, dead] =
                [consumer.position, consumer.waiting, consumer.dead_letters].map(|number| number.to_string());
            let waiting = consumer.unprocessed().map_or(waiting, |all| all.text(all.events));
            [consumer.name.clone(), database.to_owned(), consumer.stream.clone(), owner, position, lag, waiting, dead]
        },
    )
}

fn handler_table(all: &[ConsumerState]) -> String {
    let mut handlers: Vec<(&ConsumerState, &HandlerSummary)> = Vec::new();
    for consumer in all {
        let own = consumer.of_workers.iter().flat_map(|workers| &workers.handlers);
        handlers.extend(own.map(|handler| (consumer, handler)));
    }
    list_of(["consumer", "handler", "limits", "waiting", "state"], &handlers, |(consumer, handler)| {
        let waiting = consumer.unprocessed().zip(handler.waiting).map(|(all, events)| all.text(events));
        let state = value_text(&handler.state) + &handler.until();
        [consumer.name.clone(), handler.name(), value_text(&handler.limits), value_text(&waiting), state]
    })
}

fn pause_text(PauseChange { name, paused_types, .. }: &PauseChange) -> String {
    let paused = match paused_types.join(", ") {
        types if types.is_empty() => "nothing".to_owned(),
        types if types == "*" => "all types".to_owned(),
        types => types,
    };
    labelled_lines([("consumer", name.clone()), ("paused", paused)])
}

fn format_backfill(report: &consumers::Backfilled) -> String {
    let events = (if report.requested { "requested" } else { "passed over" }, counted(report.events, "event"));
    let in_doubt = (report.in_doubt > 0).then(|| ("in doubt", counted(report.in_doubt, "event")));
    labelled_lines(
        [("consumer", report.name.clone()), ("type", report.pattern.clone()), events].into_iter().chain(in_doubt),
    )
}

fn format_rewind(consumers::Rewind { name, stream, from, to, messages, rewound, .. }: &consumers::Rewind) -> String {
    let verb = if *rewound { "moved" } else { "would move" };
    labelled_lines([
        ("consumer", name.clone()),
        ("stream", stream.clone()),
        ("position", format!("{verb} from {from} to {to}")),
        ("messages", format!("{messages} to read again, including those of other subjects")),
    ])
}

fn format_move(consumers::Move { name, from, to, left_behind, messages, moved }: &consumers::Move) -> String {
    let verb = if *moved { "moved" } else { "would move" };
    let stream = match from.as_ref().filter(|from| *from != to) {
        Some(from) => format!("{verb} from {from} to {to}"),
        None => to.clone(),
    };
    labelled_lines([
        ("consumer", name.clone()),
        ("stream", stream),
        ("left behind", left_behind.map_or("unknown".to_owned(), |messages| counted(messages, "unread message"))),
        ("messages", format!("{messages} to read, including those of other subjects")),
    ])
}

fn removal_text(removal: &consumers::Removal) -> String {
    let in_stream = removal.in_stream.map(|events| format!(", {events} in the stream")).unwrap_or_default();
    let rows = [
        (if removal.removed { "removed" } else { "consumer" }, removal.name.clone()),
        ("owner", removal.owner.as_deref().unwrap_or(NOT_RUNNING).to_owned()),
        ("waiting", format!("{} in the database{in_stream}", removal.waiting)),
        ("dead letters", removal.dead_letters.to_string()),
    ];
    labelled_lines(rows.into_iter().chain(timers_line(removal.timers)))
}

/// Returns the line about pending timers, if there are any.
fn timers_line(count: Option<u64>) -> Option<(&'static str, String)> {
    count.filter(|count| *count > 0).map(|count| ("timers", format!("{count} have not fired yet")))
}
