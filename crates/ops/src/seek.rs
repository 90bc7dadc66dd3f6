//! `waljet seek`: finds the stream sequence for an LSN, a time or an event, and lets a durable consumer (one of NATS's
//! own) start there. Moving an existing consumer repeats or skips messages, so that needs confirmation.

use serde::Serialize;
use waljet_event::{Lsn, Timestamp};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, counted, hint};
use waljet_jetstream::{SeekTarget, find_commit, find_event, find_time};
use waljet_pipeline::error::POSITION_UNCLEAR;
use waljet_relay::journal::kept_events;
use waljet_relay::{RelayOptions, durables};

use crate::{Effect, Operation, OperationOutcome};

/// Identifies a position in the stream.
#[derive(Debug)]
pub enum Landmark {
    /// The first event at or after this LSN or time.
    Commit(SeekTarget),
    /// The event with this id.
    Event(String),
}

/// A request to find a position, and optionally to move a durable consumer there.
#[derive(Debug)]
pub struct SeekRequest {
    /// The position to find.
    pub target: Landmark,
    /// The durable consumer that begins there. It is created if it does not exist.
    pub consumer: Option<String>,
    /// The subjects that a new consumer reads; `None` for all of the relay's.
    pub subject: Option<String>,
    /// Whether a consumer that exists is moved.
    pub effect: Effect,
}

/// The position that a seek has found.
#[derive(Debug, Serialize)]
pub struct SeekPosition {
    /// The stream.
    pub stream: String,
    /// The sequence.
    pub sequence: u64,
    /// The position of the event there; `None` after the last event, and at another publisher's message.
    pub position: Option<String>,
    /// The time of its commit.
    pub commit_time: Option<Timestamp>,
    /// How many messages there are from there on.
    pub messages: u64,
    /// The first sequence that a NATS client gets, if the built-in server of `waljet serve` has evicted the event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evicted_before: Option<u64>,
    /// Set if expired events may also have been at or after the requested LSN or time: the first sequence still kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expired_before: Option<u64>,
    /// The consumer that was named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer: Option<Placement>,
}

/// What happened to a durable consumer.
#[derive(Debug, Serialize)]
pub struct Placement {
    /// The name of the durable consumer.
    pub name: String,
    /// The sequence that it had acknowledged; `None` if it is new.
    pub stood_at: Option<u64>,
    /// Whether the consumer now starts at the position.
    pub placed: bool,
}

/// Finds the position, and moves the consumer if one is specified.
pub fn seek(relay: &RelayOptions, request: SeekRequest) -> Operation<'_, SeekPosition> {
    Box::pin(async move {
        let nats = &relay.nats;
        let stream = relay.stream.stream.as_str();
        let relay_subjects = &relay.stream.subject_space;
        let client = waljet_jetstream::connect(nats).await?;
        let events = kept_events(relay, &client, 0).await?;
        let found = match &request.target {
            Landmark::Commit(SeekTarget::Time(time)) => Box::pin(find_time(&events, *time)).await?,
            Landmark::Commit(target) => find_commit(&events, *target).await?,
            Landmark::Event(id) => find_event(&events, id).await?,
        };
        let mut start = SeekPosition {
            stream: stream.to_owned(),
            sequence: found.sequence,
            position: found.position.map(|position| position.to_string()),
            commit_time: found.commit_time,
            messages: (found.last_sequence + 1).saturating_sub(found.sequence),
            evicted_before: Some(events.bounds.first_in_store).filter(|first| found.sequence < *first),
            expired_before: found.may_lack_earlier.then_some(found.first_sequence),
            consumer: None,
        };
        let Some(name) = request.consumer else { return Ok(OperationOutcome::of(start)) };

        let warning = match request.target {
            Landmark::Commit(SeekTarget::Lsn(bound)) if found.is_beyond_stream => check_wal(relay, bound.lsn()).await?,
            _ => None,
        };
        let before = waljet_jetstream::consumer(&client, nats, stream, &name).await?;
        let stood_at = before.as_ref().map(|before| before.acknowledged);
        let to = found.sequence;
        // A new consumer needs no confirmation. For an existing one, `confirmed` is an error unless `--yes` was given.
        let confirmed = stood_at.map_or(Ok(()), |at| {
            let what = if to <= at {
                format!("would get the messages from sequence {to} to {at} again")
            } else {
                format!("would never get up to {} between sequence {at} and {to}", counted(to - at - 1, "message"))
            };
            request.effect.confirm(&format!("consumer {name:?} {what}, and its clients would have to bind again"))
        });
        let filter_warning = if confirmed.is_ok() {
            let subjects = request.subject.as_deref().map_or_else(|| relay_subjects.clone(), Into::into);
            waljet_jetstream::seek_consumer(&client, nats, (stream, &subjects), &name, before.as_ref(), to).await?
        } else {
            None
        };
        let record_warning = if confirmed.is_ok() { update_record(relay).await } else { None };
        start.consumer = Some(Placement { name, stood_at, placed: confirmed.is_ok() });
        let warnings = [warning, filter_warning, record_warning];
        Ok(OperationOutcome::of(start).remarks(warnings.into_iter().flatten()).and(confirmed))
    })
}

/// Records the new position, so that the repair of a lost stream does not restore the old one. Returns a warning if the
/// old one may stay recorded.
async fn update_record(relay: &RelayOptions) -> Option<Hint> {
    let fault = durables::record_once(relay).await.err()?;
    // Without the tables or the privileges, there may be no record at all.
    (fault.action != Action::Halt).then(|| {
        hint!("warning: a repair restores the consumer's new position only after a relay has run: {}", fault.summary())
    })
}

/// Rejects an LSN that the database has not reached. It is mistyped or from another database, and a consumer would skip
/// all its events. The command does not otherwise need the database, so an unreachable one only causes a warning.
async fn check_wal(relay: &RelayOptions, lsn: Lsn) -> Result<Option<Hint>, Fault> {
    match waljet_postgres::last_position(&relay.source.connect).await {
        Ok((_, end)) if lsn > end => {
            let what = format!("no consumer was changed: LSN {lsn} is beyond the stream, and the WAL ends at {end}");
            let to_end = command("seek --time 0s --consumer NAME");
            Err(Fault::new(POSITION_UNCLEAR, what)
                .hint(hint!("check the LSN; to begin after the last event: {}", to_end)))
        }
        Ok(_) => Ok(None),
        Err(fault) => {
            Ok(Some(hint!("warning: it is not known whether the WAL has reached {lsn}: {}", fault.summary())))
        }
    }
}
