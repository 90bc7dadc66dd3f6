//! Finds one event by its id, so that a target gets it again.
//!
//! The stream has no index of ids. So the target's unfinished events and its last attempts are asked first, and then
//! the stream is read backwards for a limited time.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;
use waljet_fault::Fault;
use waljet_pipeline::dead_letter::{Decision, HistoryEntry};
use waljet_stream::Event;
use waljet_stream::reader::{Gap, Position, Stream};

use crate::attempts::AttemptLog;
use crate::error::{EVENT, STREAM};
use crate::message::{Memory, Message, short};
use crate::registry::{Prepared, Registry};
use crate::rules::{Sequence, Summary, Time};
use crate::store::{TargetRow, Targets};
use crate::stream::{SCAN_AHEAD, Source, stream_fault};

/// For how long the stream is searched.
const SEARCH_TIME: Duration = Duration::from_secs(8);
/// How many messages are read first, and at most. Each further step is twice as long.
const STEPS: (u64, u64) = (1000, 32_000);
/// Each step has a consumer on the server and some pages in memory. So the searches of a process take turns, step by
/// step, and a long one does not keep a short one waiting.
static SEARCHING: Semaphore = Semaphore::const_new(4);
/// How soon a reader finds out that the last messages have other subjects.
const IDLE: Duration = Duration::from_millis(100);

/// The wish to send one event to one target again.
#[derive(Debug)]
pub struct EventResend<'a> {
    /// The target.
    pub target: &'a TargetRow,
    /// The id of the event, as it is or as the log of attempts has it.
    pub event_id: &'a str,
    /// The settings.
    pub prepared: &'a Arc<Prepared>,
    /// What is added to the history of a dead letter.
    pub entry: &'a HistoryEntry,
}

impl EventResend<'_> {
    /// Asks the deliverer for it. An event that was never sent keeps its place in the order.
    ///
    /// # Errors
    ///
    /// The target has no such event, or any fault of a server. An event of another tenant is like one that does not
    /// exist.
    pub async fn run(&self, targets: &Targets, source: &Source) -> Result<(), Fault> {
        let mut registry = Registry::new(self.prepared.clone());
        registry.set(self.target.clone());
        let mut search = Search { id: short(self.event_id), resend: self, registry, stream: source.open().await? };
        let found = match search.among_unfinished(targets).await? {
            Some(found) => found,
            None => search.in_stream(targets, source).await?,
        };
        if targets.decide_dead(self.target, Some(self.event_id), (Decision::Retry, self.entry)).await? == 0 {
            targets.resend_one(self.target, &found).await?;
        }
        Ok(())
    }
}

struct Search<'a> {
    resend: &'a EventResend<'a>,
    /// As the tables and the log have it.
    id: Box<str>,
    /// It has only this target, and applies its tenant, types and start.
    registry: Registry,
    stream: Stream,
}

impl Search<'_> {
    fn matched(&mut self, event: &Event, (sequence, stored_at): (Sequence, Time)) -> Option<Arc<Summary>> {
        let stored = short(event.original_id());
        let has_id = stored == self.id || *stored == *self.resend.event_id;
        let is_wanted = has_id && !self.registry.matching(event, stored_at).is_empty();
        is_wanted.then(|| Message::new(event, (sequence, stored_at), &Memory::default()).summary.clone())
    }

    /// These may have a copy, and so outlive the stream's message.
    async fn among_unfinished(&mut self, targets: &Targets) -> Result<Option<Arc<Summary>>, Fault> {
        let EventResend { target, event_id, .. } = self.resend;
        let Some((sequence, stored_at)) = targets.unfinished(target, event_id).await? else { return Ok(None) };
        let mut event = targets.database().copy(target.id, sequence).await?;
        if let (None, Ok(sequence)) = (&event, sequence.try_into()) {
            event = self.stream.event(Position { sequence, stored_at: stored_at.0 }).await.map_err(stream_fault)?;
        }
        Ok(event.and_then(|event| self.matched(&event, (sequence, stored_at))))
    }

    async fn in_stream(&mut self, targets: &Targets, source: &Source) -> Result<Arc<Summary>, Fault> {
        let EventResend { target, event_id, .. } = *self.resend;
        let all = source.sequences().await?;
        let logged = AttemptLog::of(targets, source, target).await.unwrap_or_default();
        let logged = logged.iter().rev().filter(|attempt| attempt.is_of(event_id)).find_map(|attempt| attempt.sequence);
        let (mut searched_from, mut step) = (all.end, STEPS.0);
        let search = async {
            if let Some(sequence) = logged.filter(|sequence| all.contains(sequence))
                && let Some(found) = self.among(sequence..sequence + 1).await?
            {
                return Ok(Some(found));
            }
            while searched_from > all.start {
                let _turn = SEARCHING.acquire().await;
                let from = searched_from.saturating_sub(step).max(all.start);
                if let Some(found) = self.among(from..searched_from).await? {
                    return Ok(Some(found));
                }
                (searched_from, step) = (from, STEPS.1.min(2 * step));
            }
            Ok::<_, Fault>(None)
        };
        let place = match timeout(SEARCH_TIME, search).await {
            Ok(found) => match found? {
                Some(found) => return Ok(found),
                None => "in the stream".to_owned(),
            },
            Err(_) => format!("among its last attempts and the last {} messages", all.end - searched_from),
        };
        Err(Fault::new(EVENT, format!("target {:?} has no event {event_id:?} {place}", target.name))
            .hint("check the id, and the target's types, tenant and age; or resend all events since a time"))
    }

    async fn among(&mut self, sequences: Range<u64>) -> Result<Option<Arc<Summary>>, Fault> {
        let mut read = sequences.start - 1;
        let mut pages = self.stream.pages(Position { sequence: read, stored_at: 0 }, SCAN_AHEAD, IDLE).await;
        while read + 1 < sequences.end {
            read = match pages.next().await {
                Ok(page) => {
                    for (Position { sequence, stored_at }, event) in &page.events {
                        if let Some(found) = self.matched(event, (sequence.cast_signed(), Time(*stored_at))) {
                            return Ok(Some(found));
                        }
                    }
                    page.to.sequence
                }
                Err(Gap::Expired { to, .. }) => to,
                Err(_) => return Err(Fault::new(STREAM, "the stream was replaced during the search").hint("try again")),
            };
        }
        Ok(None)
    }
}
