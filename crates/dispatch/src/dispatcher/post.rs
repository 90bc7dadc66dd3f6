//! The owner's messages to and from workers.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::{Client, Message, StatusCode, Subscriber};
use bytes::Bytes;
use futures_util::stream::SelectAll;
use futures_util::{FutureExt, StreamExt};
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::watch;
use waljet_engine::database::Issuer;
use waljet_engine::error::BROKER;
use waljet_engine::protocol::{
    self, EventHead, LONGEST_RETRY_AFTER, Outcome, REVISION_WITH_JOBS, REVISION_WITH_LIMITS, REVISION_WITH_SILENCE,
    Reply, Task,
};
use waljet_engine::rules::{Failure, Retries, Work};
use waljet_engine::sql::{is_conflict_state, is_temporary_state};
use waljet_event::headers;
use waljet_fault::Fault;
use waljet_stream::Event;

use super::known_handlers::KnownHandlers;
use super::rules::{
    Answer, Answered, Assignment, Handler, Handlers, JobOutcome, Listed, Quota, Request, RetryPolicy, TaskId,
    WorkerAddress, WorkerOptions, stable_hash,
};
use super::size_limit::SizeLimit;

/// The bytes of a reply around its tasks.
const ENVELOPE: usize = 64;
/// The end of the subject at which the owner hears itself.
const ECHO: &str = "echo";
/// How a server marks the reply subject of a request that comes from another account. It is good for one reply only,
/// and each request has another one. So the dispatcher could neither tell the workers apart nor send them tasks.
const OTHER_ACCOUNT: &str = "_R_.";

/// What has arrived.
#[derive(Debug)]
pub(super) enum Mail {
    /// A request.
    Request {
        address: WorkerAddress,
        names: Names,
        request: Request,
        /// Whether it was sent to a subject that the consumer had earlier.
        has_former_subject: bool,
    },
    /// A request that cannot be used, and why.
    Refused(WorkerAddress, String),
    /// Nobody listens where this task was sent.
    Undelivered(u64),
    /// The owner's own message: the broker works.
    Echo,
}

/// The texts of a request, which the rules do not need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Names {
    pub(super) worker: String,
    /// The ids of the tasks in [`Request::working`].
    pub(super) tasks: Vec<String>,
}

/// The subscriptions, which end when this is dropped.
pub(super) struct Post {
    client: Client,
    pub(super) issuer: Issuer,
    /// The revision of the protocol that the consumer's tables allow.
    revision: u32,
    /// Tells this owner's tasks from those of others. The id of a task is `PREFIX-NUMBER-LABEL-TOPIC`, and its label
    /// can be empty. Programs before 0.4.0 have left out the topic, and an empty label.
    task_prefix: String,
    subject: String,
    requests: SelectAll<Subscriber>,
    known_handlers: KnownHandlers,
    /// The beginning of the subjects of `signals`.
    signal_prefix: String,
    signals: Subscriber,
    /// The broker's limit for a message.
    max_payload: watch::Receiver<usize>,
    pub(super) size_limit: SizeLimit,
}

impl Post {
    pub(super) async fn open(
        client: Client,
        (subject, former_subjects): (String, Vec<String>),
        issuer: Issuer,
        max_payload: watch::Receiver<usize>,
    ) -> Result<Self, Fault> {
        let failed = |cause| Fault::new(BROKER, "could not subscribe to the requests of workers").cause(cause);
        let signal_prefix = client.new_inbox();
        let signals = client.subscribe(format!("{signal_prefix}.*")).await.map_err(failed)?;
        let mut requests = SelectAll::new();
        for subject in former_subjects.into_iter().chain([subject.clone()]) {
            requests.push(client.subscribe(subject).await.map_err(failed)?);
        }
        let task_prefix = format!("{:x}-", issuer.token as u32);
        let size_limit = SizeLimit::default();
        let revision = if issuer.owned.has_limits { REVISION_WITH_JOBS } else { REVISION_WITH_SILENCE };
        Ok(Self {
            client,
            issuer,
            revision,
            task_prefix,
            subject,
            requests,
            known_handlers: KnownHandlers::default(),
            signal_prefix,
            signals,
            max_payload,
            size_limit,
        })
    }

    /// Returns the size of the largest message that can be sent.
    pub(super) fn max_payload(&self) -> usize {
        self.client.max_payload().min(*self.max_payload.borrow())
    }

    /// Waits for the next message. Cancel safe. `None` if the connection is closed for good.
    pub(super) async fn next(&mut self) -> Option<Mail> {
        loop {
            let mail = tokio::select! {
                message = self.requests.next() => self.request(&message?),
                message = self.signals.next() => signal(&message?),
            };
            if mail.is_some() {
                return mail;
            }
        }
    }

    fn request(&mut self, message: &Message) -> Option<Mail> {
        let address = WorkerAddress::from(message.reply.as_deref()?);
        if address.starts_with(OTHER_ACCOUNT) {
            let error = "the worker is in another NATS account than the dispatcher, expected the same account";
            return Some(Mail::Refused(address, error.to_owned()));
        }
        let has_former_subject = *message.subject != self.subject;
        Some(match read_request(&message.payload, &mut self.known_handlers, &self.task_prefix, self.revision) {
            Ok((names, request)) => Mail::Request { address, names, request, has_former_subject },
            Err(error) => Mail::Refused(address, error),
        })
    }

    /// Treats the tasks that it has sent like those of any former owner.
    pub(super) fn disown_tasks(&mut self) {
        // No id begins with this.
        "-".clone_into(&mut self.task_prefix);
    }

    /// Sends a message to the owner itself.
    pub(super) fn echo(&self) {
        at_once(self.client.publish(format!("{}.{ECHO}", self.signal_prefix), Bytes::new()));
    }

    /// Sends a reply without tasks.
    pub(super) fn reply(&self, address: &str, declare: bool, error: Option<String>) {
        self.tell(address, &Reply { declare, error, ..Reply::new(Vec::new(), self.revision) });
    }

    /// Tells a worker to return the tasks that it has not started.
    pub(super) fn recall(&self, address: &str) {
        self.tell(address, &Reply { recall: true, ..Reply::new(Vec::new(), self.revision) });
    }

    /// Tells a worker which of its tasks run in vain, if there are any.
    pub(super) fn revoke(&self, address: &str, revoked: Vec<String>) {
        if !revoked.is_empty() {
            self.tell(address, &Reply { revoked, ..Reply::new(Vec::new(), self.revision) });
        }
    }

    fn tell(&self, address: &str, reply: &Reply<()>) {
        at_once(self.client.publish(address.to_owned(), reply.encode(std::iter::empty())));
    }

    /// Sends tasks, in as few messages as possible. Returns those that fit into none, with their sizes.
    pub(super) fn send(&mut self, assignments: &[Assignment<Event>]) -> Vec<(u64, usize)> {
        let max_payload = self.max_payload();
        let packed = self.size_limit.for_packing(max_payload);
        let mut letters = BTreeMap::<&str, Letter<'_>>::new();
        let mut too_large = Vec::new();
        for assignment in assignments {
            let Ok(task) = to_raw_value(&self.task(assignment)) else { continue };
            let payloads = assignment.events.iter().map(|work| work.message.payload());
            let size = task.get().len() + 1 + payloads.clone().map(<[u8]>::len).sum::<usize>();
            if ENVELOPE + size > max_payload {
                too_large.push((assignment.task, ENVELOPE + size));
                continue;
            }
            let letter = letters.entry(&assignment.address).or_default();
            if letter.first.is_some() && ENVELOPE + letter.size + size > packed {
                self.send_letter(&assignment.address, std::mem::take(letter));
            }
            letter.first.get_or_insert(assignment.task);
            letter.size += size;
            letter.tasks.push(task);
            letter.payloads.extend(payloads);
        }
        letters.into_iter().for_each(|(address, letter)| self.send_letter(address, letter));
        too_large
    }

    fn send_letter(&mut self, address: &str, letter: Letter<'_>) {
        let body = Reply::new(letter.tasks, self.revision).encode(letter.payloads.into_iter());
        self.size_limit.sent(letter.first.unwrap_or_default(), body.len());
        // The server says there if the worker is gone.
        let reply = format!("{}.{}", self.signal_prefix, letter.first.unwrap_or_default());
        at_once(self.client.publish_with_reply(address.to_owned(), reply, body));
    }

    fn task<'a>(&self, assignment: &'a Assignment<Event>) -> Task<'a> {
        let label = assignment.label.map(|label| format!("{label:x}")).unwrap_or_default();
        Task {
            id: format!("{}{}-{label}-{:x}", self.task_prefix, assignment.task, assignment.topic),
            ticket: self.issuer.ticket(assignment.task, assignment.timeout, &assignment.events),
            handler: assignment.handler,
            events: assignment.events.iter().map(head).collect(),
        }
    }
}

/// The tasks of one message.
#[derive(Default)]
struct Letter<'a> {
    first: Option<u64>,
    tasks: Vec<Box<RawValue>>,
    payloads: Vec<&'a [u8]>,
    size: usize,
}

/// Publishes, unless the client's buffer is full. The owner must not wait for a broker that is away, and the rules
/// expect messages to get lost.
fn at_once<T>(publish: impl Future<Output = T>) {
    tokio::task::unconstrained(publish).now_or_never();
}

/// Returns what a worker says, or why its request is refused.
pub(super) fn read_request(
    body: &[u8],
    known: &mut KnownHandlers,
    task_prefix: &str,
    revision: u32,
) -> Result<(Names, Request), String> {
    if let Some((rest, handlers)) = known.take_out(body)
        && let Ok(request) = parse(&rest, revision)
        && request.handlers.is_empty()
    {
        return Ok(translate(request, handlers, task_prefix));
    }
    let mut request = parse(body, revision)?;
    let handlers = Handlers::from(request.handlers.drain(..).map(handler).collect::<Vec<_>>());
    known.add(body, &handlers);
    Ok(translate(request, handlers, task_prefix))
}

fn parse(body: &[u8], revision: u32) -> Result<protocol::Request<'_>, String> {
    let mut request: protocol::Request<'_> = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    request.check()?;
    if revision < REVISION_WITH_LIMITS {
        request.remove_limits();
    }
    Ok(request)
}

fn translate(mut request: protocol::Request<'_>, handlers: Handlers, task_prefix: &str) -> (Names, Request) {
    let number = |task: &str| task.strip_prefix(task_prefix)?.split('-').next()?.parse().ok();
    let part = |task: &str, index| u64::from_str_radix(task.split('-').nth(index)?, 16).ok();
    let id = |task: &str| {
        Some(TaskId { owner: part(task, 0)?.try_into().ok()?, number: task.split('-').nth(1)?.parse().ok()? })
    };
    let listed = |task: &String| {
        let number: Option<u64> = number(task);
        Listed { number, id: number.is_none().then(|| id(task)).flatten(), label: part(task, 2), topic: part(task, 3) }
    };
    let (mut answers, mut former_answers) = (Vec::new(), Vec::new());
    for mut sent in std::mem::take(&mut request.answers) {
        let stack = sent.stack.take();
        if let Some(task) = number(&sent.task) {
            answers.push(Answered { task, event: sent.event, stack, answer: answer(sent) });
        } else if let Some(id) = id(&sent.task) {
            former_answers.push((id, JobOutcome { stack, answer: answer(sent) }));
        }
    }
    let retry_policy = retry_policy(request.retry_for_ms, request.attempts);
    let max_silence = request.max_silence();
    let is_fair = request.fair;
    let heard = Request {
        concurrency: request.concurrency,
        options: WorkerOptions { handlers, max_silence, is_fair, retry_policy },
        working: request.working.iter().map(listed).collect(),
        answers,
        former_answers,
    };
    (Names { worker: request.worker.into_owned(), tasks: request.working }, heard)
}

fn handler(handler: protocol::Handler) -> Handler {
    let protocol::Handler { types, timeout_ms, batch, group, name, rate, burst, max_running, per, limit, .. } = handler;
    let timeout = timeout_ms.map_or(Retries::default().quick_for, Duration::from_millis);
    let plain = Handler::new(types, timeout, group.or(batch).unwrap_or(1));
    Handler {
        gate: name.map_or(plain.gate, |name| stable_hash(&name)),
        quota: Quota { rate, burst, max_running, is_per_tenant: per.is_some() },
        limit,
        retry_policy: retry_policy(handler.retry_for_ms, handler.attempts),
        backoff: handler.backoff_ms.map(Duration::from_millis),
        on_dead: handler.on_dead.unwrap_or_default(),
        has_groups: group.is_some(),
        ..plain
    }
}

fn retry_policy(retry_for_ms: Option<u64>, attempts: Option<u32>) -> Option<RetryPolicy> {
    let retry_for = retry_for_ms.map(Duration::from_millis);
    (retry_for.is_some() || attempts.is_some())
        .then(|| RetryPolicy { retry_for, attempts: attempts.unwrap_or(u32::MAX) })
}

fn signal(message: &Message) -> Option<Mail> {
    match message.subject.rsplit('.').next()? {
        ECHO => Some(Mail::Echo),
        task if message.status == Some(StatusCode::NO_RESPONDERS) => task.parse().ok().map(Mail::Undelivered),
        _ => None,
    }
}

fn head(work: &Work<Event>) -> EventHead<'_> {
    let event = &*work.message;
    EventHead {
        id: event.original_id().into(),
        kind: (&*work.kind).into(),
        aggregate_type: event.aggregate_type(),
        aggregate_id: event.aggregate_id(),
        tenant_id: event.tenant_id(),
        schema_version: event.header(headers::SCHEMA_VERSION).and_then(|version| version.parse().ok()),
        committed_at: event.header(headers::COMMIT_TIME),
        attempt: work.attempt,
        is_last_attempt: work.is_last_attempt,
        subject: event.subject().into(),
        // Of several with one name, the first one counts.
        headers: event.sent_headers().rev().map(|(name, value)| (name.into(), headers::decoded(value))).collect(),
        size: event.payload().len(),
    }
}

fn answer(answer: protocol::Answer) -> Answer {
    let failure = match answer.outcome {
        Outcome::Done => return Answer::Done,
        Outcome::Returned if answer.reason.is_none() => return Answer::Returned,
        Outcome::Returned => Failure::Worker,
        Outcome::Rejected => Failure::Rejected,
        Outcome::TimedOut => Failure::TimedOut,
        Outcome::Interrupted => Failure::Server,
        Outcome::RetryLater => {
            let after = Duration::from_millis(answer.retry_after_ms.unwrap_or_default()).min(LONGEST_RETRY_AFTER);
            Failure::RetryLater { after, pause: answer.pause }
        }
        Outcome::Failed if answer.sqlstate.as_deref().is_some_and(is_conflict_state) => Failure::Conflict,
        Outcome::Failed if answer.sqlstate.as_deref().is_some_and(is_temporary_state) => Failure::Server,
        Outcome::Failed => Failure::Event,
    };
    let unsaid = match failure {
        Failure::TimedOut => "the handler did not finish in time",
        Failure::RetryLater { .. } => "the handler has asked for a later try",
        _ => "the handler failed",
    };
    Answer::Failed(failure, answer.reason.unwrap_or_else(|| unsaid.to_owned()))
}
