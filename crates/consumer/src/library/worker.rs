//! Runs this crate as a worker of `waljet dispatch`, following `docs/contributing/worker-protocol.md`. The dispatcher
//! makes all scheduling decisions.
//!
//! The worker *declares* its consumer in the database, which returns the NATS subject for its requests. It then sends a
//! request whenever a task has ended, and at least every two seconds. Each one has the worker's whole state, and serves
//! as its heartbeat. The replies bring tasks, which wait in a queue until a handler is free.
//!
//! A *task* is one or more events for one transaction. The worker *returns* a task that it will not start, so that
//! another worker can have it. The dispatcher *revokes* a started task that may no longer commit, as after a failover.
//! Each reply also has the dispatcher's protocol *revision*, and the worker stops at one that is too low.

pub(super) mod declaration;
pub(super) mod team;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::{Client, Subscriber};
use bytes::Bytes;
use futures_util::future::{BoxFuture, select_all};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use waljet_engine::protocol::{
    DEFAULT_SILENCE_TIMEOUT, DispatcherResponse, REVISION, ReportedOutcome, WorkerReply, WorkerRequest,
};
use waljet_engine::ready;
use waljet_engine::service::stopped;
use waljet_engine::sql::SqlError;
use waljet_engine::ticks;
use waljet_fault::{Fault, process_name};

use self::declaration::Declarer;
use self::team::Member;
use super::claim::CLAIM_TIMEOUT;
use super::delivery::Delivery;
use super::revocation::Revocation;
use super::task::Task;
use crate::error::{BROKER, SETTINGS};

/// The maximum interval between two requests to the dispatcher.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The dispatcher asks for a declaration after a failover, when an idle connection is probably dead. So the first
/// attempt gets this short timeout.
const FIRST_DECLARATION_TIMEOUT: Duration = Duration::from_secs(3);
/// If the dispatcher has not replied for this long, the consumer is declared again.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// A task that has been queued for longer is returned to the dispatcher.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// Only this many results in a request keep their stack traces, so that it fits the default `max_payload` of NATS.
const MAX_STACKS_PER_REQUEST: usize = 16;
/// For how long a failing event is tried, unless the service sets that or the number of attempts.
const DEFAULT_RETRY_PERIOD: Duration = Duration::from_secs(3 * 86_400);

/// How a worker runs its tasks.
pub(crate) struct WorkerOptions {
    /// The worker's handlers.
    pub(crate) members: Vec<Member>,
    /// How many tasks run at once; 0 while the worker stops. Each member's queue has this capacity.
    pub(crate) concurrency: usize,
    pub(crate) has_inbox: bool,
    /// How long the dispatcher waits for a request before it gives this worker's tasks to others.
    pub(crate) max_silence: Option<Duration>,
    pub(crate) attempts: Option<u32>,
    pub(crate) retry_for: Option<Duration>,
    /// Whether tenants take turns, so that the backlog of one does not delay the others.
    pub(crate) is_fair: bool,
}

impl WorkerOptions {
    fn retry_for_or_default(&self) -> Option<Duration> {
        self.retry_for.or(self.attempts.is_none().then_some(DEFAULT_RETRY_PERIOD))
    }
}

/// Asks for tasks, and gives them to the handlers of this process.
pub(crate) struct Worker {
    client: Client,
    /// Where the dispatcher sends its replies and tasks.
    reply_subject: String,
    replies: Subscriber,
    declarer: Declarer,
    /// Where the requests go.
    subject: String,
    options: WorkerOptions,
    name: String,
    /// The consumer's name, if it keeps the ids of its events in the database: see `Consumer::inbox`.
    inbox_name: Option<Arc<str>>,
    /// The tasks that have not started, and when they came.
    queue: VecDeque<(Task, Instant)>,
    /// The tasks that have started, by their ids.
    running: BTreeMap<String, Running>,
    /// The error in the last reply, so that a repeated one is logged once.
    refusal: Option<String>,
    /// The results for the next request.
    answers: Vec<WorkerReply>,
    /// When the last request was sent.
    last_request: Instant,
    /// When the last reply came; `None` if that reply asked the worker to declare its consumer again.
    last_reply: Option<Instant>,
    /// Whether the worker has logged that no dispatcher replies.
    is_alone: bool,
    /// Why the worker stops by itself.
    fault: Option<Fault>,
}

/// A task that has started.
struct Running {
    /// The index of its handler.
    handler: usize,
    /// What [`Event::is_stopping`](crate::Event::is_stopping) returns for its events.
    stopping: Arc<AtomicBool>,
    revocation: Revocation,
}

impl Running {
    fn ask_to_stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    fn revoke(&self) {
        self.ask_to_stop();
        self.revocation.announce();
    }

    /// Ends the task, and returns the index of its handler. A handler that was cancelled may have left a thread
    /// running. It is asked to stop now, because a later shutdown reaches only the tasks in `running`.
    fn end(self, outcome: ReportedOutcome) -> usize {
        if matches!(outcome, ReportedOutcome::TimedOut | ReportedOutcome::Interrupted) {
            self.ask_to_stop();
        }
        self.handler
    }
}

impl Worker {
    /// Declares the consumer, and waits for the database if that is necessary.
    pub(crate) async fn declare(client: Client, declarer: Declarer, options: WorkerOptions) -> Result<Self, Fault> {
        let subject = declarer.declare_first().await?;
        let reply_subject = client.new_inbox();
        let replies = client.subscribe(reply_subject.clone()).await;
        Ok(Self {
            replies: replies.map_err(|cause| {
                Fault::new(BROKER, "could not subscribe to the replies of the dispatcher").cause(cause)
            })?,
            inbox_name: options.has_inbox.then(|| declarer.name.as_str().into()),
            client,
            reply_subject,
            declarer,
            subject,
            options,
            name: process_name(),
            queue: VecDeque::new(),
            running: BTreeMap::new(),
            refusal: None,
            answers: Vec::new(),
            last_request: Instant::now(),
            last_reply: Some(Instant::now()),
            is_alone: false,
            fault: None,
        })
    }

    /// Runs tasks until the service stops, or drops one of the handlers.
    pub(crate) async fn run(mut self, stop: watch::Receiver<bool>) -> Result<(), Fault> {
        let max_results = self.options.concurrency;
        let (result_sender, mut answers) = mpsc::channel(max_results);
        let mut stop = self.stop_or_dropped_handler(stop);
        let mut declaring: Option<BoxFuture<'static, Result<String, SqlError>>> = None;
        // Whether a declaration has failed since the last successful one.
        let mut has_warned = false;
        let mut heartbeat = ticks(HEARTBEAT_INTERVAL);
        // To stop, the worker sets its concurrency to 0, and then waits for the running tasks.
        while self.options.concurrency > 0 || !self.running.is_empty() {
            let concurrency_before = self.options.concurrency;
            let mut is_heartbeat_due = false;
            tokio::select! {
                Some(reply) = self.replies.next() => self.receive(&reply.payload),
                // At least one task has ended.
                1.. = answers.recv_many(&mut self.answers, max_results) => self.record_results(),
                _ = heartbeat.tick() => {
                    self.return_older_than(QUEUE_TIMEOUT);
                    // Declare again if the dispatcher has asked for that, or has not replied for a while.
                    if declaring.is_none() && self.last_reply.is_none_or(|at| at.elapsed() >= REPLY_TIMEOUT) {
                        let is_first_requested = self.last_reply.is_none() && !has_warned;
                        let time_limit = if is_first_requested { FIRST_DECLARATION_TIMEOUT } else { CLAIM_TIMEOUT };
                        declaring = Some(self.declarer.clone().declare(time_limit).boxed());
                    }
                    self.warn_if_alone();
                    is_heartbeat_due = true;
                }
                declared = ready(declaring.as_mut()) => {
                    declaring = None;
                    match declared {
                        Ok(subject) => {
                            self.subject = subject;
                            self.last_reply = self.last_reply.or_else(|| Some(Instant::now()));
                            has_warned = false;
                        }
                        Err(error) => {
                            self.declarer.warn_once(&error, &mut has_warned);
                            self.free_full_pool();
                        }
                    }
                }
                () = &mut stop, if concurrency_before > 0 => self.options.concurrency = 0,
            }
            self.start_tasks(&result_sender);
            if is_heartbeat_due || concurrency_before != self.options.concurrency || !self.answers.is_empty() {
                self.request().await;
            }
        }
        let _ = timeout(HEARTBEAT_INTERVAL, self.client.flush()).await;
        self.fault.map_or(Ok(()), Err)
    }

    /// Breaks a deadlock after a failover. The running tasks may hold all connections while they wait for a vanished
    /// server. The dispatcher would revoke them, but only after a declaration, which needs a connection. So if a
    /// declaration was requested and the pool is exhausted, the worker revokes them itself.
    fn free_full_pool(&self) {
        if self.last_reply.is_none() && self.declarer.pool.is_exhausted() {
            self.running.values().for_each(Running::revoke);
        }
    }

    /// Logs once that no dispatcher replies, until one has replied again.
    fn warn_if_alone(&mut self) {
        let is_alone = self.last_reply.is_some_and(|at| at.elapsed() >= REPLY_TIMEOUT);
        let was_alone = std::mem::replace(&mut self.is_alone, is_alone);
        if is_alone && !was_alone {
            match &self.declarer.stream {
                Some(stream) => tracing::warn!(
                    "no dispatcher answers for stream {stream:?}; the stream has to exist, and to be in nats.stream or \
                     dispatch.streams of a running dispatcher; see `waljet status`"
                ),
                None => tracing::warn!("no dispatcher answers; `waljet status` shows why, and what to start"),
            }
        }
    }

    /// Returns a future that completes when the service stops, or drops one of its handlers.
    fn stop_or_dropped_handler(&self, mut stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        let queues = self.options.members.iter().map(|member| member.deliveries.clone());
        let dropped = queues.map(|queue| async move { queue.closed().await }.boxed());
        select_all(dropped.chain([async move { stopped(&mut stop).await }.boxed()])).map(drop).boxed()
    }

    /// Applies a reply from the dispatcher: checks its revision, revokes or returns tasks, and queues new ones.
    fn receive(&mut self, body: &Bytes) {
        let Some((reply, mut payloads)) = DispatcherResponse::decode(body) else { return };
        self.last_reply = (!reply.declare).then(Instant::now);
        if let Some(error) = reply.error.as_ref().filter(|_| reply.error != self.refusal) {
            tracing::error!(code = %SETTINGS, error, "the dispatcher has refused a request");
        }
        self.refusal = reply.error;
        if reply.revision < REVISION {
            let message =
                format!("the dispatcher has revision {} of the protocol, expected {REVISION} or later", reply.revision);
            let hint = "run `waljet init` for this database, and upgrade the dispatcher";
            self.fault = Some(Fault::new(SETTINGS, message).hint(hint));
            self.options.concurrency = 0;
        }
        reply.revoked.iter().filter_map(|id| self.running.get(id)).for_each(Running::revoke);
        if reply.recall {
            self.return_older_than(Duration::ZERO);
        }
        let now = Instant::now();
        for task in reply.tasks {
            self.queue.push_back((Task::new(task, &mut payloads, self.inbox_name.clone()), now));
        }
    }

    /// Takes note of the tasks that have just ended.
    fn record_results(&mut self) {
        let mut pausing_handlers = Vec::new();
        for result in &self.answers {
            let handler = self.running.remove(&result.task).map(|task| task.end(result.outcome));
            pausing_handlers.extend(handler.filter(|_| result.pause));
        }
        // If a handler asks for a pause, return its queued tasks now. They would start before the dispatcher recalls
        // them.
        if !pausing_handlers.is_empty() {
            let (paused, others): (VecDeque<_>, _) =
                self.queue.drain(..).partition(|(task, _)| pausing_handlers.contains(&task.handler));
            self.answers.extend(paused.into_iter().map(returned));
            self.queue = others;
        }
    }

    /// Starts queued tasks up to the concurrency. While stopping, returns them instead.
    fn start_tasks(&mut self, result_sender: &mpsc::Sender<WorkerReply>) {
        if self.options.concurrency == 0 {
            self.running.values().for_each(Running::ask_to_stop);
            self.return_older_than(Duration::ZERO);
        }
        while self.running.len() < self.options.concurrency
            && let Some((task, _)) = self.queue.pop_front()
        {
            let stopping = Arc::default();
            task.new_events().iter().for_each(|event| event.follow(&stopping));
            self.running.insert(
                task.id.clone(),
                Running { handler: task.handler, stopping, revocation: task.revocation.clone() },
            );
            let member = self.options.members.get(task.handler);
            // The queue has capacity. If no handler takes the delivery, dropping it reports an outcome.
            let delivery = Delivery::of_worker(task, result_sender.clone());
            if let Some(member) = member {
                let _ = member.deliveries.try_send(delivery);
            }
        }
    }

    /// Returns the tasks that have been queued for at least `age` to the dispatcher, with the next request.
    fn return_older_than(&mut self, age: Duration) {
        let old = self.queue.iter().take_while(|(_, since)| since.elapsed() >= age).count();
        self.answers.extend(self.queue.drain(..old).map(returned));
    }

    /// Sends the worker's state and its results to the dispatcher.
    async fn request(&mut self) {
        let silence = std::mem::replace(&mut self.last_request, Instant::now()).elapsed();
        if silence > self.options.max_silence.unwrap_or(DEFAULT_SILENCE_TIMEOUT) {
            let hint = "the process was frozen, or a handler has blocked the runtime; move such code into \
                `spawn_blocking`, or allow a longer silence with `.max_silence(…)`";
            tracing::warn!(
                ?silence,
                hint,
                "the worker has missed its heartbeats, so the dispatcher reassigns its tasks"
            );
        }
        let with_stacks = self.answers.iter_mut().filter(|result| result.stack.is_some());
        with_stacks.skip(MAX_STACKS_PER_REQUEST).for_each(|result| result.stack = None);
        let request = WorkerRequest {
            worker: self.name.as_str().into(),
            concurrency: self.options.concurrency,
            max_silence_ms: self.options.max_silence.map(|silence| silence.as_millis() as u64),
            retry_for_ms: self.options.retry_for_or_default().map(|time| time.as_millis() as u64),
            attempts: self.options.attempts,
            fair: self.options.is_fair,
            handlers: self.options.members.iter().map(|member| member.handler.clone()).collect(),
            working: self.running.keys().chain(self.queue.iter().map(|(task, _)| &task.id)).cloned().collect(),
            answers: std::mem::take(&mut self.answers),
        };
        // Texts and numbers have no values that JSON cannot hold.
        let body = serde_json::to_vec(&request).unwrap_or_default().into();
        // If the request is lost, the dispatcher learns the results from the database.
        let _ = timeout(
            HEARTBEAT_INTERVAL,
            self.client.publish_with_reply(self.subject.clone(), self.reply_subject.clone(), body),
        )
        .await;
    }
}

fn returned((task, _): (Task, Instant)) -> WorkerReply {
    WorkerReply::new(task.id, ReportedOutcome::Returned, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_is_cut_off_is_asked_to_stop() {
        for (outcome, stops) in [
            (ReportedOutcome::TimedOut, true),
            (ReportedOutcome::Interrupted, true),
            (ReportedOutcome::Rejected, false),
        ] {
            let stopping = Arc::new(AtomicBool::new(false));
            let task = Running { handler: 3, stopping: Arc::clone(&stopping), revocation: Revocation::default() };
            assert_eq!(task.end(outcome), 3);
            assert_eq!(stopping.load(Ordering::Relaxed), stops);
        }
    }
}
