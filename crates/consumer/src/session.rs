//! One process as the owner: from the first message to the end of the ownership.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use waljet_fault::Fault;
use waljet_stream::Refused;

use crate::database::{Taken, WAKE};
use crate::delivery::{Delivery, Outcome, Ownership};
use crate::event::Event;
use crate::keeper::{Job, Reply};
use crate::rules::gap::{Gap, Reading, Seen, same_stream};
use crate::rules::{Arrived, Flow, Lease, Opened, Position, REMEMBERED, Read, Ticket, Time};
use crate::service::{Service, stopped};

/// How often the position moves on.
const TICK: Duration = Duration::from_secs(1);
/// How often the database hears of the owner while nothing happens.
const HEARTBEAT: Duration = Duration::from_secs(3);
/// How often the stream is looked at while nothing happens.
const IDLE: Duration = Duration::from_secs(5);
/// Messages between the reader and the rules.
const READ_AHEAD: usize = 256;

/// Why an ownership ended.
#[derive(Debug)]
pub(crate) enum End {
    Stopped,
    TakenOver,
    Gap(Gap),
    /// Messages in this range were removed behind an older one, and not all of them were read.
    Removed {
        from: u64,
        to: u64,
    },
}

/// What the stream looked like, and what was read and finished before it was asked.
type Look = BoxFuture<'static, (u64, Position, Result<Seen, Refused>)>;

pub(crate) struct Session {
    flow: Flow<Event>,
    reading: Reading,
    ownership: Arc<Ownership>,
    outcomes: mpsc::Receiver<(Ticket, Outcome)>,
    messages: mpsc::Receiver<Result<(Position, Event), Gap>>,
    created: i64,
    /// What the database has, and what it is to have.
    settled: (Position, Instant),
    position: Position,
    /// When stored events were last looked for, and when they were woken.
    due: (Instant, Instant),
    job: Option<(Time, BoxFuture<'static, Result<Reply, Fault>>)>,
    look: Option<Look>,
    /// When the stream was last looked at, and up to where everything was read and finished then.
    looked: (Instant, u64, Position),
    stopping: bool,
    has_ignored: bool,
}

/// Waits for what is under way, if anything is.
async fn ready<T>(under_way: Option<&mut BoxFuture<'static, T>>) -> T {
    match under_way {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

impl Session {
    pub(crate) fn new(service: &Service, since: Instant, taken: &Taken, opened: Opened) -> Self {
        // Each event that is processed has one outcome.
        let (sender, outcomes) = mpsc::channel(service.limits.lanes + 1);
        let lease = Mutex::new(Lease::default());
        let ownership = Arc::new(Ownership { owned: taken.owned, since, lease, outcomes: sender });
        let (sender, messages) = mpsc::channel(READ_AHEAD);
        // A few messages before the position, whose ids are remembered. It ends when nobody takes its messages any more.
        let (broker, after) = (service.broker.clone(), taken.position.sequence.saturating_sub(REMEMBERED));
        let convert = Event::of_stream(&broker.stream);
        tokio::spawn(broker.read(taken.created, taken.position, after, sender, convert));
        Self {
            flow: Flow::new(opened, service.limits),
            reading: Reading::new(taken.position),
            ownership,
            outcomes,
            messages,
            created: taken.created,
            settled: (taken.position, since),
            position: taken.position,
            due: (since, since),
            job: None,
            look: None,
            looked: (since, 0, taken.position),
            stopping: false,
            has_ignored: false,
        }
    }

    fn now(&self) -> Time {
        self.ownership.since.elapsed()
    }

    /// Runs until the service stops, another process takes over, or events may be missing.
    pub(crate) async fn run(mut self, service: &mut Service) -> Result<End, Fault> {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if self.stopping && self.flow.running() == 0 && self.job.is_none() {
                return Ok(self.finish(service).await);
            }
            self.next_job(service);
            let now = self.now();
            let can_read = !self.stopping && self.flow.make_room(now);
            let start = self.flow.next_start().filter(|_| !self.stopping && self.ownership.holds());
            let can_start = start.is_some_and(|at| at <= now);
            let wake = self.ownership.since + start.unwrap_or_default();
            tokio::select! {
                Some((ticket, outcome)) = self.outcomes.recv() => {
                    if !self.ended(ticket, outcome) {
                        return Ok(End::TakenOver);
                    }
                }
                permit = service.deliveries.reserve(), if can_start => {
                    let Ok(permit) = permit else { return Ok(End::Stopped) };
                    if let Some(work) = self.flow.start(self.ownership.since.elapsed()) {
                        permit.send(Delivery::new(work.message, work.ticket, self.ownership.clone()));
                    }
                }
                Some(message) = self.messages.recv(), if can_read => match message {
                    Ok((position, event)) => self.read(position, event, service),
                    Err(gap) => return Ok(End::Gap(gap)),
                },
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
                () = sleep_until(wake), if start.is_some() && !can_start => {}
                () = service.deliveries.closed() => return Ok(End::Stopped),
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
        let job = Job::Settle { owned: self.ownership.owned, from: self.settled.0, to: self.position };
        // If it fails, the next owner skips what is finished.
        let _ = timeout(TICK, service.keeper.clone().perform(job)).await;
        End::Stopped
    }

    fn read(&mut self, position: Position, event: Event, service: &Service) {
        if position.sequence > self.reading.read() {
            self.reading.received(position.sequence);
        }
        let (key, short_key) = event.keys();
        let is_copy = event.replay().is_some_and(|run| !service.replays.iter().any(|accepted| *accepted == *run));
        let ignored = is_copy || event.header(waljet_event::headers::MARKER_REASON).is_some();
        let (id, size) = (event.shared_id(), event.size());
        let read = self.flow.read(Arrived { position, id, key, short_key, ignored, size, message: Arc::new(event) });
        if read == Read::Ignored && is_copy && !std::mem::replace(&mut self.has_ignored, true) {
            tracing::info!(
                consumer = service.name,
                sequence = position.sequence,
                "ignoring the copies of a replay; `.replay(\"RUN\")` processes them"
            );
        }
    }

    /// Records what a handler did. Returns false if there is another owner.
    fn ended(&mut self, ticket: Ticket, outcome: Outcome) -> bool {
        match outcome {
            Outcome::Succeeded => self.flow.succeeded(ticket),
            Outcome::Failed(failure, reason) => self.flow.failed(ticket, failure, reason, self.now()),
            Outcome::TakenOver => return false,
        }
        true
    }

    /// Gives the database something to do, if it does nothing.
    fn next_job(&mut self, service: &Service) {
        if self.job.is_some() || self.stopping {
            return;
        }
        let owned = self.ownership.owned;
        let (settled, at) = self.settled;
        let moved = self.position.sequence > settled.sequence && at.elapsed() >= TICK / 2;
        let job = if moved || at.elapsed() >= HEARTBEAT || !self.ownership.holds() {
            Job::Settle { owned, from: settled, to: self.position }
        } else if self.flow.has_stored() && self.due.0.elapsed() >= TICK {
            let wake = self.due.1.elapsed() >= WAKE;
            self.due = (Instant::now(), if wake { Instant::now() } else { self.due.1 });
            Job::Due(owned, wake)
        } else if let Some(command) = self.flow.command() {
            Job::Command(owned, command)
        } else {
            return;
        };
        self.job = Some((self.now(), Box::pin(service.keeper.clone().perform(job))));
    }

    /// Takes the database's answer. Returns false if there is another owner.
    fn answered(&mut self, reply: Reply) -> bool {
        let sent = self.job.take().map(|(sent, _)| sent).unwrap_or_default();
        match reply {
            Reply::Settled(position) => {
                self.ownership.lease.lock().unwrap_or_else(PoisonError::into_inner).confirm(sent);
                self.settled = (position, Instant::now());
            }
            Reply::Stored => self.flow.stored(),
            Reply::Loaded(key, loaded) => self.flow.loaded(&key, loaded),
            Reply::Due(keys) => keys.iter().for_each(|key| self.flow.due(key)),
            Reply::NotOwner => return false,
            Reply::Looked(_) | Reply::Taken(_) | Reply::Opened(_) | Reply::Done | Reply::Refused(_) => {}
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
                tracing::warn!(error = refused.fault("look at the stream").summary(), "the position does not move on");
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
