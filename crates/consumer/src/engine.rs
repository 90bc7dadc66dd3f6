//! Stands by until it is the owner, then connects stream, rules and handlers.

use std::future::Future;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_fault::Fault;
use waljet_stream::Refused;

use crate::database::{STAND_BY, Taken};
use crate::error::{EVENTS_EXPIRED, REMOVED, SETTINGS, STREAM, STREAM_RECREATED, STREAM_WENT_BACK};
use crate::keeper::{Job, Reply};
use crate::rules::Position;
use crate::rules::gap::{Gap, Seen, can_begin};
use crate::service::{Service, stopped};
use crate::session::{End, Session};

/// The pause after the broker gave no answer.
const AGAIN: Duration = Duration::from_secs(1);

impl Service {
    /// Runs until the service stops, or the consumer cannot continue.
    pub(crate) async fn run(mut self) -> Result<(), Fault> {
        let mut may_add = true;
        loop {
            let (since, taken) = {
                let mut stop = self.stop.clone();
                tokio::select! {
                    taken = self.stand_by(may_add) => taken?,
                    () = stopped(&mut stop) => return Ok(()),
                    () = self.deliveries.closed() => return Ok(()),
                }
            };
            may_add = false;
            let owned = taken.owned;
            tracing::info!(
                consumer = self.name,
                stream = self.broker.stream,
                after = taken.position.sequence,
                "owner of the consumer"
            );
            let guard = Box::pin(self.keeper.guard(owned));
            let end = tokio::select! {
                end = self.own(since, taken) => end,
                () = guard => Ok(End::TakenOver),
            };
            if let Ok(End::TakenOver) = end {
                tracing::warn!(
                    consumer = self.name,
                    "not the owner any more: disconnected, taken over, rewound or removed"
                );
                continue;
            }
            // If it fails, the next owner only waits a little longer.
            let release = self.keeper.clone().perform(Job::Release(owned));
            let _ = tokio::time::timeout(AGAIN, release).await;
            return end.map(drop);
        }
    }

    async fn perform(&self, job: Job) -> Result<Reply, Fault> {
        self.keeper.clone().perform(job).await
    }

    /// Waits until nobody owns the consumer, and takes it.
    async fn stand_by(&self, mut may_add: bool) -> Result<(Instant, Taken), Fault> {
        let mut is_logged = false;
        loop {
            let since = Instant::now();
            match self.perform(Job::Look(self.name.clone())).await? {
                Reply::Looked(Some(looked)) if looked.free => {
                    let (owner, subjects) = (self.owner.clone(), self.broker.subjects.clone());
                    let job = Job::TakeOver { consumer: looked.consumer, owner, subjects };
                    if let Reply::Taken(Some(taken)) = self.perform(job).await? {
                        return Ok((since, taken));
                    }
                }
                Reply::Looked(None) if may_add => {
                    self.add().await?;
                    may_add = false;
                    continue;
                }
                Reply::Looked(None) => {
                    let what = format!("consumer {:?} was removed from the database", self.name);
                    return Err(Fault::new(REMOVED, what).hint(
                        "if you start it again, it is a new consumer and processes the events of the stream again",
                    ));
                }
                _ if !is_logged => {
                    is_logged = true;
                    tracing::info!(consumer = self.name, "another process is the owner, standing by");
                }
                _ => {}
            }
            // It exists. If it is removed now, adding it again would repeat all effects.
            may_add = false;
            sleep(STAND_BY).await;
        }
    }

    async fn add(&self) -> Result<(), Fault> {
        let seen = self.look(Position::default()).await?;
        let beginning = Position { sequence: seen.first - 1, stored_at: 0 };
        let position = if self.only_new { seen.last } else { beginning };
        let (name, stream) = (self.name.clone(), self.broker.stream.clone());
        self.perform(Job::Add { name, stream, created: seen.created, position }).await.map(drop)
    }

    /// Asks the stream until it answers.
    async fn look(&self, position: Position) -> Result<Seen, Fault> {
        until_answered(&self.broker.stream, || self.broker.inspect(position)).await
    }

    async fn own(&mut self, since: Instant, mut taken: Taken) -> Result<End, Fault> {
        if taken.stream != self.broker.stream {
            let (name, stream) = (&self.name, &taken.stream);
            let what =
                format!("consumer {name:?} reads stream {stream:?}, but its service names {:?}", self.broker.stream);
            return Err(Fault::new(SETTINGS, what).hint("give the consumer of the other stream another name"));
        }
        let seen = self.look(taken.position).await?;
        if let Err(gap) = can_begin(taken.created, taken.position, &seen) {
            let id = gap_id(gap, taken.position, seen.created);
            if !self.accepted.contains(&id) {
                return Err(self.fault(gap, Some(&id)));
            }
            let position = until_answered(&self.broker.stream, || self.broker.position_at(taken.position)).await?;
            tracing::warn!(
                consumer = self.name,
                gap = id,
                after = position.sequence,
                "the gap was accepted, continuing after it"
            );
            (taken.created, taken.position) = (seen.created, position);
            if let Reply::NotOwner = self.perform(Job::MoveTo(taken.owned, taken.created, position)).await? {
                return Ok(End::TakenOver);
            }
        }
        let Reply::Opened(opened) = self.perform(Job::Open(taken.owned, taken.position)).await? else {
            return Ok(End::TakenOver);
        };
        match Session::new(self, since, &taken, opened).run(self).await? {
            End::Gap(gap) => Err(self.fault(gap, None)),
            End::Removed { from, to } => {
                Err(self.fault(Gap::Expired { from, to }, Some(&removed_id(taken.created, to))))
            }
            end => Ok(end),
        }
    }

    /// Returns whether the loss of removed messages up to this sequence was accepted.
    pub(crate) fn accepts_removed(&self, created: i64, sequence: u64) -> bool {
        let end = |id: &String| id.rsplit('-').next()?.parse().ok().filter(|end| *id == removed_id(created, *end));
        self.accepted.iter().filter_map(end).any(|end: u64| end >= sequence)
    }

    /// Reports a gap. It has an id only if the consumer's position is known to be affected.
    fn fault(&self, gap: Gap, id: Option<&str>) -> Fault {
        let stream = &self.broker.stream;
        let (code, what) = match gap {
            Gap::Recreated => (STREAM_RECREATED, format!("stream {stream:?} was deleted and created again")),
            Gap::WentBack => (STREAM_WENT_BACK, format!("stream {stream:?} has lost its newest messages")),
            Gap::Expired { from, to } => (
                EVENTS_EXPIRED,
                format!(
                    "stream {stream:?} has lost messages {from} to {to}, which consumer {:?} had not read",
                    self.name
                ),
            ),
        };
        let hint = match id {
            Some(id) => format!(
                "publish them again with `waljet replay`, and continue with `.accept_gap({id:?}).replay(\"RUN\")`"
            ),
            None => "publish them again with `waljet replay`, and start the consumer again".to_owned(),
        };
        let hint = format!(
            "{hint}; an event that a replay or a catch-up publishes again has its effect again, after later events"
        );
        Fault::new(code, format!("events may be missing: {what}")).hint(hint)
    }
}

/// Names the messages that were removed from the middle of a stream, up to a sequence.
fn removed_id(created: i64, to: u64) -> String {
    format!("removed-{created}-{to}")
}

/// Names a gap, so that accepting it accepts no other one.
fn gap_id(gap: Gap, position: Position, created: i64) -> String {
    match gap {
        Gap::Recreated => format!("recreated-{created}"),
        Gap::WentBack => format!("went-back-{}", position.sequence),
        Gap::Expired { .. } => format!("expired-{}", position.sequence),
    }
}

async fn until_answered<T, F: Future<Output = Result<T, Refused>>>(
    stream: &str,
    ask: impl Fn() -> F,
) -> Result<T, Fault> {
    loop {
        match ask().await {
            Ok(answer) => return Ok(answer),
            Err(Refused::NotFound) => {
                let hint = "create it with `waljet init`, and start the consumer again: it then reports the gap";
                return Err(Fault::new(STREAM, format!("there is no stream {stream:?} any more")).hint(hint));
            }
            Err(refused) => {
                tracing::warn!(error = refused.fault("look at the stream").summary(), stream, "trying again");
                sleep(AGAIN).await;
            }
        }
    }
}
