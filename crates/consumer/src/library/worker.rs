//! This crate as one of the workers of `waljet dispatch`: it follows `docs/worker-protocol.md`, and has no rules.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Client, Subscriber};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use waljet_fault::{Fault, process_name};

use super::delivery::Delivery;
use super::task::Task;
use crate::error::{BROKER, DATABASE};
use crate::owner::service::stopped;
use crate::owner::session::ready;
use crate::protocol::{Answer, Handler, Outcome, Reply, Request};
use crate::sql::{Pool, SqlError, error_text};
use crate::ticks::ticks;

/// The longest pause between two requests.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// Without a reply for so long, the consumer is declared again. Also the limit for doing so.
const UNANSWERED: Duration = Duration::from_secs(5);
/// A task that has waited for longer is returned.
const QUEUED: Duration = Duration::from_secs(1);

/// What a worker tells its database.
#[derive(Clone)]
pub(crate) struct Declarer {
    pub(crate) pool: Arc<dyn Pool>,
    pub(crate) name: String,
    pub(crate) types: Vec<String>,
    pub(crate) only_new: bool,
    pub(crate) attempts: u32,
}

impl Declarer {
    /// Returns the subject for requests.
    async fn declare(self) -> Result<String, SqlError> {
        let statement =
            "SELECT waljet.add_consumer($1, ARRAY(SELECT json_array_elements_text($2::json)), $3, $4::integer)";
        let (start, attempts) = (if self.only_new { "new" } else { "first" }, self.attempts.min(i32::MAX as u32));
        let parameters = [self.name, json!(self.types).to_string(), start.to_owned(), attempts.to_string()];
        let declared = async { self.pool.dedicated().await?.rows(statement, &parameters).await };
        let rows = timeout(UNANSWERED, declared).await.map_err(|_| SqlError::no_answer())??;
        rows.first().ok_or_else(SqlError::unexpected)?.get(0)
    }
}

/// How a worker runs its tasks.
#[derive(Clone, Copy)]
pub(crate) struct TaskOptions {
    /// How long a handler may take.
    pub(crate) limit: Duration,
    /// The most events of a task.
    pub(crate) batch: usize,
    pub(crate) has_inbox: bool,
}

/// Asks for tasks, and gives them to the handlers of this process.
pub(crate) struct Worker {
    client: Client,
    /// Where the dispatcher sends its replies and tasks.
    reply_subject: String,
    replies: Subscriber,
    declarer: Declarer,
    subject: String,
    handler: Handler,
    name: String,
    /// The consumer's name, if it keeps the ids of its events in the database: see `Consumer::inbox`.
    inbox_name: Option<Arc<str>>,
    /// The tasks that have not started, and when they came.
    queue: VecDeque<(Task, Instant)>,
    running: BTreeSet<String>,
    answers: Vec<Answer>,
    /// When the last reply has come; `None` if it has asked to declare again.
    heard: Option<Instant>,
}

impl Worker {
    /// Declares the consumer. Tries only once, so that a service learns at its start what is wrong.
    pub(crate) async fn declare(client: Client, declarer: Declarer, options: TaskOptions) -> Result<Self, Fault> {
        let subject = declarer.clone().declare().await.map_err(|cause| {
            Fault::new(DATABASE, format!("could not declare consumer {:?}", declarer.name))
                .hint("check the database's URL, and prepare it with: waljet init --consumer --grant-to ROLE")
                .cause(cause)
        })?;
        let reply_subject = client.new_inbox();
        let replies = client.subscribe(reply_subject.clone()).await;
        let timeout_ms = Some((options.limit.as_millis() as u64).max(1));
        Ok(Self {
            replies: replies.map_err(|cause| {
                Fault::new(BROKER, "could not subscribe to the replies of the dispatcher").cause(cause)
            })?,
            handler: Handler { types: declarer.types.clone(), timeout_ms, batch: Some(options.batch) },
            inbox_name: options.has_inbox.then(|| declarer.name.as_str().into()),
            client,
            reply_subject,
            declarer,
            subject,
            name: process_name(),
            queue: VecDeque::new(),
            running: BTreeSet::new(),
            answers: Vec::new(),
            heard: Some(Instant::now()),
        })
    }

    /// Runs as many tasks at once as `deliveries` has room for, until the service stops.
    pub(crate) async fn run(mut self, deliveries: mpsc::Sender<Delivery>, mut stop: watch::Receiver<bool>) {
        let mut concurrency = deliveries.max_capacity();
        let (answering, mut answers) = mpsc::channel(concurrency);
        let mut declaring: Option<BoxFuture<'static, Result<String, SqlError>>> = None;
        let mut heartbeat = ticks(HEARTBEAT);
        while concurrency > 0 || !self.running.is_empty() {
            let mut is_due = false;
            tokio::select! {
                Some(reply) = self.replies.next() => self.receive(&reply.payload),
                1.. = answers.recv_many(&mut self.answers, deliveries.max_capacity()) => {
                    self.answers.iter().for_each(|answer| _ = self.running.remove(&answer.task));
                }
                _ = heartbeat.tick() => {
                    self.return_older_than(QUEUED);
                    if declaring.is_none() && self.heard.is_none_or(|heard| heard.elapsed() >= UNANSWERED) {
                        declaring = Some(self.declarer.clone().declare().boxed());
                    }
                    is_due = true;
                }
                declared = ready(declaring.as_mut()) => {
                    declaring = None;
                    match declared {
                        Ok(subject) => self.subject = subject,
                        Err(error) => tracing::warn!(error = error_text(&error), "could not declare the consumer"),
                    }
                }
                () = stopped(&mut stop), if concurrency > 0 => (concurrency, is_due) = (0, true),
                () = deliveries.closed(), if concurrency > 0 => (concurrency, is_due) = (0, true),
            }
            if concurrency == 0 {
                self.return_older_than(Duration::ZERO);
            }
            while self.running.len() < concurrency
                && let Some((task, _)) = self.queue.pop_front()
            {
                self.running.insert(task.id.clone());
                // There is room. If nobody takes it any more, dropping it answers.
                let _ = deliveries.try_send(Delivery::of_worker(task, answering.clone()));
            }
            if is_due || !self.answers.is_empty() {
                self.request(concurrency).await;
            }
        }
        let _ = timeout(HEARTBEAT, self.client.flush()).await;
    }

    fn receive(&mut self, body: &Bytes) {
        let Some((reply, mut payloads)) = Reply::decode(body) else { return };
        self.heard = (!reply.declare).then(Instant::now);
        if let Some(error) = reply.error {
            tracing::error!(code = %crate::error::SETTINGS, error, "the dispatcher has refused a request");
        }
        let now = Instant::now();
        for task in reply.tasks {
            self.queue.push_back((Task::new(task, &mut payloads, self.inbox_name.clone()), now));
        }
    }

    fn return_older_than(&mut self, age: Duration) {
        let old = self.queue.iter().take_while(|(_, since)| since.elapsed() >= age).count();
        let answer =
            |(task, _): (Task, _)| Answer { task: task.id, outcome: Outcome::Returned, reason: None, sqlstate: None };
        self.answers.extend(self.queue.drain(..old).map(answer));
    }

    async fn request(&mut self, concurrency: usize) {
        let request = Request {
            worker: self.name.as_str().into(),
            concurrency,
            max_silence_ms: None,
            handlers: vec![self.handler.clone()],
            working: self.running.iter().chain(self.queue.iter().map(|(task, _)| &task.id)).cloned().collect(),
            answers: std::mem::take(&mut self.answers),
        };
        // Texts and numbers have no values that JSON cannot hold.
        let body = serde_json::to_vec(&request).unwrap_or_default().into();
        // If it is lost, the dispatcher asks the database.
        let _ =
            timeout(HEARTBEAT, self.client.publish_with_reply(self.subject.clone(), self.reply_subject.clone(), body))
                .await;
    }
}
