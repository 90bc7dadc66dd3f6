//! `waljet consumers move` and `bind`: move a consumer of workers to another stream, or restrict its workers to a
//! database role. A consumer's position is the stream sequence up to which it has read.

use serde::Serialize;
use waljet_dispatch::store::{ConsumerRow, DeclarationRow, NewPosition};
use waljet_event::Timestamp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_operand};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_job::{Reporter, halt};
use waljet_stream::JournalEnd;

use super::location::{Location, locate};
use super::{Consumers, beyond_the_stream};
use crate::error::{CONSUMER, CONSUMER_IN_USE};
use crate::problem::events;
use crate::{Effect, Operation, OperationOutcome};

/// A request to move a consumer to another stream.
#[derive(Clone, Copy, Debug)]
pub struct MoveRequest<'a> {
    /// The consumer.
    pub name: &'a str,
    /// The new stream.
    pub stream: &'a str,
    /// The consumer starts with the messages stored since this time; `None` to start at the first message.
    pub since: Option<Timestamp>,
}

/// The result of moving a consumer.
#[derive(Debug, Serialize)]
pub struct Move {
    /// The consumer.
    pub name: String,
    /// The stream in which the consumer had a position, if any.
    pub from: Option<String>,
    /// The new stream.
    pub to: String,
    /// The number of unread messages in the old stream, including other subjects. `None` if that stream cannot be read.
    pub left_behind: Option<u64>,
    /// The number of messages to read in the new stream, including other subjects.
    pub messages: u64,
    /// `false` in a dry run.
    pub moved: bool,
}

/// The role to which a consumer's workers are restricted.
#[derive(Debug, Serialize)]
pub struct Binding {
    /// The consumer.
    pub name: String,
    /// The role whose members may run workers; `None` allows every worker role.
    pub role: Option<String>,
}

impl Consumers {
    /// Moves a consumer to another stream. If it already reads that stream, only records the stream's name.
    pub fn move_to<'a>(
        &'a self,
        request: MoveRequest<'a>,
        effect: Effect,
        reporter: &'a dyn Reporter,
    ) -> Operation<'a, Move> {
        Box::pin(async move {
            let MoveRequest { name, stream, since } = request;
            let at = locate(&self.databases, name).await?;
            let DeclarationRow { name, is_in_copy, .. } = at.declared()?;
            let (name, consumer) = (&*name, at.consumer.clone());
            let tables = &at.tables;
            let gets_position = effect.is_confirmed() && consumer.as_ref().is_some_and(|row| row.stream != stream);
            // Keeps the outbox cleanup from deleting events while the new position is set.
            let lock = if gets_position { Some(tables.lock_cleanup(stream, reporter).await?) } else { None };
            let new = self.streams.open(stream, ">").await.map_err(|fault| {
                if fault.code == STREAM_MISSING && !self.relay.has_own_broker {
                    fault.hint("specify a stream that exists on the server in nats.url")
                } else {
                    fault
                }
            })?;
            let moved = effect.is_confirmed();
            let from = consumer.as_ref().map(|row| row.stream.clone());
            // Builds the result for a consumer that continues after the sequence `after` of the new stream.
            let report = |left_behind, after: u64| {
                let messages = new.bounds.last.saturating_sub(after);
                Move { name: name.to_owned(), from: from.clone(), to: stream.to_owned(), left_behind, messages, moved }
            };
            // Without a position in another stream, there is nothing to move: only record the stream's name.
            let Some(consumer) = consumer.as_ref().filter(|row| row.stream != stream) else {
                if since.is_some() {
                    let what =
                        format!("consumer {name:?} has no position in another stream, so --since has no meaning");
                    return Err(halt(CONSUMER, what)
                        .hint(hint!(
                            "omit --since; to move the position within the same stream, use {}",
                            command("consumers rewind")
                        ))
                        .into());
                }
                if moved {
                    tables.name_stream(name, stream).await?;
                }
                let after = consumer.map_or(new.bounds.first - 1, |row| row.position);
                let what = format!("consumer {name:?} would be assigned to stream {stream:?}");
                return Ok(OperationOutcome::of(report(Some(0), after)).and(effect.confirm(&what)));
            };
            let old = self.streams.open(&consumer.stream, ">").await;
            let left_behind = old.ok().map(|old| old.bounds.last.saturating_sub(consumer.position));
            let sequence = match since {
                Some(time) => new.last_before(time).await?,
                None => new.bounds.first - 1,
            };
            if let Some(what) = since.and_then(|since| beyond_the_stream(since, sequence >= new.bounds.last)) {
                return Err(halt(CONSUMER, what)
                    .hint("specify a past time; to skip all stored events: --since 0s")
                    .into());
            }
            // The unread events of a copy belong to the original, whose own consumer processes them.
            if !is_in_copy {
                Box::pin(self.ensure_nothing_is_unread(&at, consumer)).await?;
            }
            // The lock is held exactly if this is not a dry run, so the move happens here.
            if let Some(lock) = lock {
                let (created, stored_at) = (new.bounds.created.unwrap_or(Timestamp(0)), new.stored_at(sequence).await?);
                // The relay's journal (its index of published events) must have reached the new position first.
                JournalEnd::wait_for(sequence, || tables.journal_end(stream)).await?;
                lock.during(at.tables.move_to(consumer, NewPosition { stream, created, sequence, stored_at })).await?;
            }
            let twice = "if the new stream has events that the consumer has processed in the old one, they take effect \
                again; --since TIME begins after them. Its waiting events and dead letters stay";
            let what = format!("consumer {name:?} would leave stream {:?}, and read {stream:?}", consumer.stream);
            Ok(OperationOutcome::of(report(left_behind, sequence)).remark(twice).and(effect.confirm(&what)))
        })
    }

    /// Lets only a role and its members declare a consumer and claim its events. `None` removes that limit.
    pub fn bind<'a>(&'a self, name: &'a str, role: Option<&'a str>) -> Operation<'a, Binding> {
        Box::pin(async move {
            let at = locate(&self.databases, name).await?;
            let (tables, name) = (&at.tables, at.declared()?.name);
            if let Some(role) = role
                && !tables.has_role(role).await?
            {
                let what = format!("the database of consumer {name:?} has no role {role:?}");
                return Err(halt(CONSUMER, what)
                    .hint("specify the role of the consumer's workers, or a role of which they are members")
                    .into());
            }
            tables.bind(&name, role).await?;
            Ok(OperationOutcome::of(Binding { name, role: role.map(str::to_owned) }))
        })
    }

    /// Fails if the consumer's stream has events for it that it has not read, since a move would lose them.
    async fn ensure_nothing_is_unread(&self, at: &Location, consumer: &ConsumerRow) -> Result<(), Fault> {
        let ConsumerRow { name, stream, .. } = consumer;
        let unread = match self.count_in_stream(at).await {
            Err(fault) if fault.code == STREAM_MISSING => 0,
            counted => counted?,
        };
        if unread == 0 {
            return Ok(());
        }
        let what = format!(
            "cannot move consumer {name:?}: it would lose {} that it has not read from stream {stream:?}",
            events(unread)
        );
        let hint = hint!(
            "stop publishing its types to that stream, and let its workers finish, which `{}` waits for; to give up \
             its pending events instead: {}",
            command("wait"),
            command(format!("consumers skip --reason moved --yes {} '*'", shell_operand(name)))
        );
        Err(halt(CONSUMER_IN_USE, what).hint(hint))
    }
}
