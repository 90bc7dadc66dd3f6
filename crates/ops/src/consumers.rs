//! `waljet consumers`: lists and manages the consumers of workers, and those built with the `waljet-consumer` crate.
//!
//! A consumer is a named receiver of events. Its position (a stream sequence), its waiting events and its dead letters
//! are rows in its service's database. Workers also store a declaration there: the event types that they handle. A gap
//! means that the stream may have lost events that the consumer has not read.
//!
//! This file has `list`, `rewind` and `remove`; the other operations are in the submodules. An operation that takes an
//! `Effect` is a dry run unless that effect is confirmed.

mod backfill;
pub(crate) mod causes;
pub mod cleanup;
mod dry_run;
mod event_class;
pub(crate) mod failed_events;
mod gap;
pub mod gaps_at_start;
pub(crate) mod given_up;
mod handlers;
pub(crate) mod location;
mod pause;
mod polling;
pub(crate) mod problems;
pub(crate) mod reader;
mod rename;
mod settings;
mod silence;
mod skip;
mod state;
pub(crate) mod status_tracker;
mod timers;
mod type_index;
mod unprocessed;
pub(crate) mod unread;
mod workers;

use futures_util::future::join_all;
use serde::Serialize;
use waljet_config::Config;
use waljet_dispatch::backfill::backfill_command;
use waljet_dispatch::store::{Backlog, TypesAtRewind};
use waljet_event::Timestamp;
use waljet_event::headers::commit_time;
use waljet_fault::hint::command;
use waljet_fault::{hint, plain_text};
use waljet_job::{Reporter, halt, now};
use waljet_postgres::ConnectOptions;
use waljet_postgres::error::PRIVILEGE;
use waljet_relay::RelayOptions;

pub use self::backfill::{BackfillRequest, Backfilled};
pub(crate) use self::failed_events::FailedEvents;
pub use self::gap::GapDecision;
pub use self::given_up::GivenUp;
pub use self::handlers::HandlerSummary;
use self::location::{Location, find, locate_unless, succeed_unchanged};
pub use self::pause::{PauseChange, PauseRequest};
use self::problems::of_consumer;
pub use self::reader::database_name;
use self::reader::{ConsumerReader, gap, stream_of};
pub use self::settings::{Move, MoveRequest};
pub use self::skip::SkipRequest;
pub use self::state::ConsumerState;
pub(crate) use self::state::WaitCause;
pub use self::status_tracker::ConsumersStatus;
use crate::error::{CONSUMER, CONSUMER_IN_USE};
use crate::loss::LostEventCount;
use crate::problem::explain_read_failure;
use crate::streams::Streams;
use crate::{Effect, Operation, OperationOutcome, earlier};

/// The operations on the consumers in a set of databases.
#[derive(Debug)]
pub struct Consumers {
    /// The databases that are searched for consumers.
    pub databases: Vec<ConnectOptions>,
    streams: Streams,
    /// The relay whose outbox can fill a gap.
    relay: Box<RelayOptions>,
}

/// A request to move a consumer's position back.
#[derive(Clone, Copy, Debug)]
pub struct RewindRequest<'a> {
    /// The consumer.
    pub name: &'a str,
    /// The consumer reprocesses the events that the stream has stored since this time.
    pub since: Timestamp,
    /// Whether the consumer also gets events that are older than the declaration of their type.
    pub before_declaration: bool,
}

/// The result of a rewind.
#[derive(Debug, Serialize)]
pub struct Rewind {
    /// The consumer.
    pub name: String,
    /// The consumer's stream.
    pub stream: String,
    /// The position before the rewind.
    pub from: u64,
    /// The position after the rewind.
    pub to: u64,
    /// The number of messages between the two positions, including messages on other subjects.
    pub messages: u64,
    /// The types declared after the requested time. Their earlier events are delivered only with `before_declaration`.
    pub later_types: Vec<String>,
    /// `false` in a dry run.
    pub rewound: bool,
}

/// What is removed with a consumer.
#[derive(Debug, Default, Serialize)]
pub struct Removal {
    /// The consumer.
    pub name: String,
    /// The process that currently owns the consumer.
    pub owner: Option<String>,
    /// The number of events waiting in the database.
    pub waiting: u64,
    /// The number of events waiting in the stream, if a dry run could count them.
    pub in_stream: Option<u64>,
    /// The number of dead letters.
    pub dead_letters: u64,
    /// The number of pending timers for the consumer's types, if they can be read.
    pub timers: Option<u64>,
    /// `false` in a dry run.
    pub removed: bool,
}

impl Consumers {
    /// Uses `database` if given, and otherwise `consumers.databases` and the databases that the dispatcher serves.
    pub fn new(config: &Config, database: Option<ConnectOptions>) -> Self {
        let (watched, served) = (&config.consumer_databases, &config.dispatch.options.databases);
        let is_new = |database: &&_| watched.iter().all(|known| database_name(known) != database_name(database));
        // Add the relay's own database, unless `consumers.databases` has it. Compare only the database names, because
        // the list may reach it through another address, such as a pooler or a standby.
        let own =
            Some(&config.relay.source.connect).filter(|own| watched.iter().all(|known| known.dbname() != own.dbname()));
        let others =
            if config.dispatch.names_databases { served.iter().filter(is_new).collect() } else { Vec::from_iter(own) };
        let databases = database.map_or_else(|| watched.iter().chain(others).cloned().collect(), |named| vec![named]);
        Self { databases, streams: Streams::new(config), relay: Box::new(config.relay.clone()) }
    }

    /// Keeps only the database with this name, such as `db:5432/shop`.
    #[must_use]
    pub fn only(mut self, database: &str) -> Self {
        self.databases.retain(|known| database_name(known) == database);
        self
    }

    /// Lists the consumers. If a server is unreachable, still reports whatever can be read.
    pub fn list(&self) -> Operation<'_, Vec<ConsumerState>> {
        Box::pin(async move {
            let (mut all, mut remarks, mut faults) = (Vec::new(), Vec::new(), Vec::new());
            let read =
                |database| async move { ConsumerReader::new(database, self.streams.clone()).read_and_count().await };
            for (database, (found, fault)) in self.databases.iter().zip(join_all(self.databases.iter().map(read)).await)
            {
                if found.is_empty() && fault.is_none() {
                    let database = plain_text(&database_name(database));
                    remarks.push(hint!(
                        "{database} has no consumers of the crate waljet-consumer; use --database URL for another \
                         database"
                    ));
                }
                match fault {
                    // A monitoring role may have grants for only some columns. Report that as a remark, so that
                    // scripts which use such a role still get exit code 0.
                    Some(fault) if fault.code == PRIVILEGE && !found.is_empty() => {
                        remarks.push(explain_read_failure(&fault));
                    }
                    fault => faults.extend(fault),
                }
                all.extend(found);
            }
            remarks.extend(all.iter().flat_map(of_consumer).map(|problem| problem.line()));
            Ok(OperationOutcome::of(all).remarks(remarks).missing(faults))
        })
    }

    /// Moves a consumer back, so that it reprocesses the events that its stream has stored since a time.
    pub fn rewind<'a>(
        &'a self,
        request: RewindRequest<'a>,
        effect: Effect,
        reporter: &'a dyn Reporter,
    ) -> Operation<'a, Rewind> {
        Box::pin(async move {
            let RewindRequest { name, since, before_declaration } = request;
            let (tables, consumer) = find(&self.databases, name).await?;
            let name = &*consumer.name.clone();
            let is_declared = tables.declarations().await?.iter().any(|row| row.name == name);
            // The types that were declared after `since`.
            let mut later = tables.subscription(name, Some(&consumer)).await?.types;
            later.retain(|own| own.range.since > Some(since.0));
            let types = match (is_declared, before_declaration) {
                (false, _) => TypesAtRewind::Undeclared,
                (true, false) => TypesAtRewind::Unchanged,
                (true, true) => TypesAtRewind::From(since),
            };
            let rewound = effect.is_confirmed();
            let lock = if rewound { Some(tables.lock_cleanup(&consumer.stream, reporter).await?) } else { None };
            // Read the row again: the consumer may have advanced while this command waited for the lock.
            let consumer = tables.consumers().await?.into_iter().find(|row| row.name == name).unwrap_or(consumer);
            let stream = stream_of(&self.streams, &consumer, 0).await?;
            // Refuse to rewind a consumer that is at a gap: with a new position, the gap could no longer be detected.
            if let Some(code) = gap(&consumer, &stream, &self.streams).await? {
                let what = format!(
                    "cannot rewind consumer {name:?}: stream {:?} {}, so events may be missing ({code})",
                    consumer.stream,
                    reader::describe_gap(code)
                );
                let hint = hint!(
                    "check that nats.url points to the consumer's NATS server; if it does, run {} to see how to \
                     recover the events or continue without them",
                    command("consumers")
                );
                return Err(halt(CONSUMER, what).hint(hint).into());
            }
            // The new position: the last sequence that was stored before `since`.
            let after = stream.last_before(since).await?;
            let expiry_remark = (after > 0 && after < stream.bounds.first).then(|| {
                hint!(
                    "the stream has no messages before sequence {}; {} publishes older events. If more messages \
                     expire before the consumer has read them again, the consumer stops, and any of its waiting events \
                     and dead letters among those messages are lost",
                    stream.bounds.first.to_string(),
                    command("replay")
                )
            });
            // A role that may rewind a consumer need not be allowed to read the inbox, so ignore an error here.
            let inbox_remark = tables.has_inbox_ids_since(name, since).await.unwrap_or(false).then_some(
                "workers with the inbox option skip the events that they have already processed, as long as their ids \
                 are in waljet.inbox, and that table has ids from this period; to process those events again, follow \
                 \"Rebuild a read model\" in docs/workers/operations.md",
            );
            // If `since` is in the future, there is nothing to reprocess. Skip the rewind, which would interrupt the
            // running handlers.
            let future_time_remark = beyond_the_stream(since, after >= stream.bounds.last);
            if let Some(lock) = lock.filter(|_| future_time_remark.is_none()) {
                lock.during(tables.rewind(&consumer, after, stream.stored_at(after).await?, types)).await?;
            }
            let (from, to) = (consumer.position, after.min(consumer.position));
            let skipped = later.iter().filter(|_| !before_declaration).map(|own| {
                let pattern = &own.range.pattern;
                let declared_at = own.range.since.map(Timestamp).and_then(commit_time).unwrap_or_default();
                hint!(
                    "events of {pattern} from before {declared_at} are not delivered, because the type was declared at \
                     that time; to include them, add --before-declaration; to get only them, and repeat nothing: {}",
                    backfill_command(name, pattern, "")
                )
                .escaped()
            });
            let later_types = later.iter().map(|own| own.range.pattern.clone()).collect();
            let (stream, messages) = (consumer.stream, from - to);
            let report = Rewind { name: consumer.name, stream, from, to, messages, later_types, rewound };
            let what = format!("consumer {name:?} would repeat the effects of its events after sequence {after}");
            Ok(OperationOutcome::of(report)
                .remarks(future_time_remark)
                .remarks(expiry_remark)
                .remarks(inbox_remark)
                .remarks(skipped)
                .and(effect.confirm(&what)))
        })
    }

    /// Removes a consumer with its position, its waiting events and its dead letters.
    pub fn remove<'a>(&'a self, name: &'a str, effect: Effect) -> Operation<'a, Removal> {
        Box::pin(async move {
            let at = match locate_unless(&self.databases, name, |_| true).await? {
                Ok(location) => location,
                Err(why) => {
                    return succeed_unchanged(why, effect, Removal { name: name.to_owned(), ..Removal::default() });
                }
            };
            rename::refuse_removal_of_alias(name, &at.name)?;
            let declaration = match at.declaration.clone() {
                Some(row) if !row.has_workers() => Some(workers::with_known_workers(&at.tables, row).await?),
                known => known,
            };
            if declaration.as_ref().is_some_and(|declaration| declaration.has_workers()) {
                let what = format!("cannot remove the consumer: workers of consumer {name:?} are still running");
                let hint =
                    "stop them first: otherwise they would recreate the consumer, and process the whole stream again";
                return Err(halt(CONSUMER_IN_USE, what).hint(hint).into());
            }
            let types: Vec<&str> = declaration.iter().flat_map(|row| &row.types).map(String::as_str).collect();
            let timers = if types.is_empty() { None } else { self.waiting_timers(&types, None).await };
            let loss = LostEventCount::count(effect, Box::pin(self.count_in_stream(&at))).await;
            let Location { tables, consumer, .. } = at;
            let removed = effect.is_confirmed();
            match &consumer {
                Some(consumer) if removed => tables.remove(consumer, declaration.is_some()).await?,
                None if removed => tables.remove_declaration(name).await?,
                _ => {}
            }
            let (owner, Backlog { waiting, dead_letters, .. }) =
                consumer.map(|consumer| (consumer.owner, consumer.backlog)).unwrap_or_default();
            let report = Removal {
                name: name.to_owned(),
                owner,
                waiting,
                in_stream: loss.events(),
                dead_letters,
                timers,
                removed,
            };
            let again = "if the service starts after the removal, it is a new consumer and processes the events of the \
                stream again";
            let what = format!(
                "consumer {name:?} would be removed with {} unprocessed events in the database, and would not get \
                 {loss} from the stream",
                waiting + dead_letters
            );
            Ok(OperationOutcome::of(report).remarks(loss.remark()).remark(again).and(effect.confirm(&what)))
        })
    }
}

/// Returns a remark if `since` is in the future and maps to the end of the stream (`is_at_end`).
fn beyond_the_stream(since: Timestamp, is_at_end: bool) -> Option<String> {
    let time = commit_time(since).unwrap_or_default();
    (is_at_end && earlier(since) > now()).then(|| format!("{time} is in the future, so the consumer was not moved"))
}
