//! One process as the owner: from the first message to the end of the ownership.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use waljet_fault::{Fault, Repeats};
use waljet_stream::{Event, EventKey, Message, Refused};

use super::database::{DUE_AT_ONCE, Takeover, WAKE};
use super::hints::Situation;
use super::keeper::{Job, Reply};
use super::outlet::{End, Outlet};
use super::ownership::Ownership;
use super::rules::gap::{Gap, Reading, Seen, same_stream};
use super::rules::{Arrived, Flow, Position, REMEMBERED, Read, Time};
use super::service::{Service, stopped};
use crate::ticks::ticks;

/// How often the position moves on.
const TICK: Duration = Duration::from_secs(1);
/// A pause that is over at the next tick. It begins just after one, and an idle owner wakes up only for ticks.
const UNTIL_TICK: Duration = Duration::from_millis(900);
/// How often the database hears of the owner while nothing happens: at every third tick.
const HEARTBEAT: Duration = Duration::from_secs(2).saturating_add(UNTIL_TICK);
/// How often the stream is looked at while nothing happens.
const IDLE: Duration = Duration::from_secs(5);
/// Messages between the reader and the rules.
const READ_AHEAD: usize = 500;

/// What the stream looked like, and what was read and finished before it was asked.
type Look = BoxFuture<'static, (u64, Position, Result<Seen, Refused>)>;

pub(crate) struct Session<O> {
    flow: Flow<Event>,
    outlet: O,
    reading: Reading,
    ownership: Arc<Ownership>,
    messages: mpsc::Receiver<Result<(Position, Event), Gap>>,
    created: i64,
    /// What the database has, and what it is to have.
    settled: (Position, Instant),
    position: Position,
    /// When stored events are looked for next, and when they were woken.
    due: (Instant, Instant),
    job: Option<(Time, BoxFuture<'static, Result<Reply, Fault>>)>,
    /// A command that found a row locked, and when it is tried again. The later ones wait for it.
    locked: Option<(Instant, Box<Job>)>,
    /// Whether the outlet has had the last job.
    has_served_outlet: bool,
    look: Option<Look>,
    /// When the stream was last looked at, and up to where everything was read and finished then.
    looked: (Instant, u64, Position),
    failed_looks: Repeats,
    stopping: bool,
    has_ignored: bool,
}

/// Waits for what is under way, if anything is.
pub(crate) async fn ready<T>(under_way: Option<&mut BoxFuture<'static, T>>) -> T {
    match under_way {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

impl<O: Outlet> Session<O> {
    pub(crate) fn new(
        service: &Service,
        ownership: Arc<Ownership>,
        takeover: &Takeover,
        (flow, outlet): (Flow<Event>, O),
    ) -> Self {
        let since = ownership.since;
        let (sender, messages) = mpsc::channel(READ_AHEAD);
        // A few messages before the position, whose ids are remembered. It ends when nobody takes its messages any
        // more.
        let (broker, after) = (service.broker.clone(), takeover.position.sequence.saturating_sub(REMEMBERED));
        let stream = broker.stream.clone();
        let convert = move |message: Message| (message.position, Event::new(message, &stream).detached());
        tokio::spawn(broker.read(takeover.created, takeover.position, after, sender, convert));
        Self {
            flow,
            outlet,
            reading: Reading::new(takeover.position),
            ownership,
            messages,
            created: takeover.created,
            settled: (takeover.position, since),
            position: takeover.position,
            due: (since, since),
            job: None,
            locked: None,
            has_served_outlet: false,
            look: None,
            looked: (since, 0, takeover.position),
            failed_looks: Repeats::default(),
            stopping: false,
            has_ignored: false,
        }
    }

    fn now(&self) -> Time {
        self.ownership.since.elapsed()
    }

    /// Runs until the service stops, another process takes over, or events may be missing.
    pub(crate) async fn run(mut self, service: &mut Service) -> Result<End, Fault> {
        let mut tick = ticks(TICK);
        loop {
            if self.stopping && self.flow.running() == 0 && self.job.is_none() {
                return Ok(self.finish(service).await);
            }
            let may_start = !self.stopping && self.ownership.holds();
            self.outlet.start(&mut self.flow, may_start);
            let can_read = self.can_read();
            self.next_job(service);
            tokio::select! {
                waited = self.outlet.wait(&mut self.flow, may_start) => {
                    if let Err(end) = waited {
                        return Ok(end);
                    }
                }
                Some(message) = self.messages.recv(), if can_read => {
                    if let Err(gap) = self.read_all(message, service) {
                        return Ok(End::Gap(gap));
                    }
                }
                reply = ready(self.job.as_mut().map(|(_, job)| job)) => {
                    if !self.answered(reply?) {
                        return Ok(End::TakenOver);
                    }
                }
                (read, position, seen) = ready(self.look.as_mut()) => {
                    self.look = None;
                    if let Err(end) = self.looked(service, read, position, seen) {
                        return Ok(end);
                    }
                }
                _ = tick.tick() => self.look_again(service),
                () = stopped(&mut service.stop), if !self.stopping => self.stopping = true,
            }
        }
    }

    /// Moves the position on once more, so that the next start has less to read.
    async fn finish(mut self, service: &Service) -> End {
        let (read, position) = (self.reading.read(), self.flow.done_to());
        let look = Box::pin(service.broker.inspect_ahead(position, self.reading.checked(), read));
        let Ok(seen) = timeout(TICK, look).await else { return End::Stopped };
        if let Err(end) = self.looked(service, read, position, seen) {
            return end;
        }
        let job = self.settle();
        // If it fails, the next owner skips what is finished.
        let _ = timeout(TICK, service.keeper.clone().perform(job)).await;
        End::Stopped
    }

    fn can_read(&mut self) -> bool {
        !self.stopping && self.flow.make_room(self.now()) && self.outlet.wants_message(&self.flow)
    }

    /// Takes a message and those that have arrived with it, so that they can share a batch.
    fn read_all(&mut self, first: Result<(Position, Event), Gap>, service: &Service) -> Result<(), Gap> {
        let mut next = Some(first);
        while let Some((position, event)) = next.transpose()? {
            self.read(position, event, service);
            next = self.can_read().then(|| self.messages.try_recv().ok()).flatten();
        }
        Ok(())
    }

    fn read(&mut self, position: Position, event: Event, service: &Service) {
        if position.sequence > self.reading.read() {
            self.reading.received(position.sequence);
        }
        let EventKey { full: key, without_type: short_key } = EventKey::of(&event);
        let is_copy = event.replay().is_some_and(|run| !service.replays.iter().any(|accepted| *accepted == *run));
        let ignored = is_copy || event.header(waljet_event::headers::MARKER_REASON).is_some();
        let (id, kind, size) = (event.shared_id(), event.full_type().into(), event.size());
        let arrived = Arrived { position, id, key, short_key, kind, ignored, size, message: Arc::new(event) };
        let read = self.outlet.read(&mut self.flow, arrived);
        if read == Read::Ignored && is_copy && !std::mem::replace(&mut self.has_ignored, true) {
            tracing::info!(
                consumer = service.name,
                sequence = position.sequence,
                hint = service.hint(Situation::CopiesAreIgnored),
                "ignoring the copies of a replay"
            );
        }
    }

    /// Gives the database something to do, if it does nothing.
    fn next_job(&mut self, service: &Service) {
        if self.job.is_some() {
            return;
        }
        let (settled, at) = self.settled;
        let moved = self.position.sequence > settled.sequence && at.elapsed() >= TICK / 2;
        let job = if moved || at.elapsed() >= HEARTBEAT || !self.ownership.holds() {
            Some(self.settle())
        } else if std::mem::take(&mut self.has_served_outlet) {
            // By turns, so that neither waits for ever.
            self.storage_job().or_else(|| self.outlet_job())
        } else {
            self.outlet_job().or_else(|| self.storage_job())
        };
        self.job = job.map(|job| (self.now(), Box::pin(service.keeper.clone().perform(job)) as _));
    }

    fn settle(&mut self) -> Job {
        let (from, to) = (self.settled.0, self.position);
        Job::Settle { owned: self.ownership.owned, from, to, keep: self.outlet.keep(to) }
    }

    fn outlet_job(&mut self) -> Option<Job> {
        self.outlet.job(&self.flow).inspect(|_| self.has_served_outlet = true)
    }

    fn storage_job(&mut self) -> Option<Job> {
        let (owned, now) = (self.ownership.owned, Instant::now());
        if self.stopping {
            None
        } else if self.locked.is_some() {
            self.locked.take_if(|(at, _)| *at <= now).map(|(_, job)| *job)
        } else if self.flow.has_stored() && self.due.0 <= now {
            let wake = self.due.1.elapsed() >= WAKE;
            self.due = (now + UNTIL_TICK, if wake { now } else { self.due.1 });
            Some(Job::Due(owned, wake))
        } else {
            self.flow.command().map(|command| Job::Command(owned, command))
        }
    }

    /// Takes the database's answer. Returns false if there is another owner.
    fn answered(&mut self, reply: Reply) -> bool {
        let sent = self.job.take().map(|(sent, _)| sent).unwrap_or_default();
        match reply {
            Reply::Settled(position) => {
                self.ownership.confirm(sent);
                self.settled = (position, Instant::now());
            }
            Reply::Stored => self.flow.stored(),
            Reply::Loaded(key, loaded) => self.flow.loaded(&key, loaded),
            Reply::Due(keys) => {
                if keys.len() >= DUE_AT_ONCE && !self.flow.is_full() {
                    self.due.0 = Instant::now() + TICK / 10;
                }
                keys.iter().for_each(|key| self.flow.due(key));
            }
            Reply::Locked(job) => self.locked = job.map(|job| (Instant::now() + UNTIL_TICK, job)),
            Reply::NotOwner => return false,
            reply => self.outlet.answered(&mut self.flow, reply),
        }
        true
    }

    /// Asks what the stream looks like, before the position moves on.
    fn look_again(&mut self, service: &Service) {
        let (read, position, broker) = (self.reading.read(), self.flow.done_to(), service.broker.clone());
        let (at, read_then, position_then) = self.looked;
        let is_idle = read == read_then && position == position_then;
        if self.look.is_none() && !self.stopping && (!is_idle || at.elapsed() >= IDLE) {
            self.looked = (Instant::now(), read, position);
            let checked = self.reading.checked();
            self.look =
                Some(Box::pin(async move { (read, position, broker.inspect_ahead(position, checked, read).await) }));
        }
    }

    fn looked(
        &mut self,
        service: &Service,
        read: u64,
        position: Position,
        seen: Result<Seen, Refused>,
    ) -> Result<(), End> {
        let seen = match seen {
            Ok(seen) => seen,
            Err(Refused::NotFound) => return Err(End::Gap(Gap::Recreated)),
            Err(refused) => {
                let fault = refused.fault("look at the stream");
                if self.failed_looks.should_log(fault.code, Instant::now().into_std()) {
                    tracing::warn!(code = %fault.code, error = fault.summary(), "the position does not move on");
                }
                return Ok(());
            }
        };
        same_stream(self.created, position, &seen).map_err(End::Gap)?;
        let end = self.reading.check(read, &seen).map_err(End::Gap)?;
        if let Some((from, to)) =
            self.reading.take_removed().filter(|(_, to)| !service.accepts_removed(self.created, *to))
        {
            // With those that are still ahead, so that an operator has to decide only once.
            return Err(End::Removed { from, to: seen.removed.iter().map(|(_, to)| *to).fold(to, u64::max) });
        }
        if let Some(last) = end {
            self.flow.skip_to(last);
        }
        self.position = position;
        Ok(())
    }
}
