//! The NATS transport between a consumer's owner (the dispatcher that serves it) and its workers: receives and parses
//! requests, and sends tasks and replies.
//!
//! Workers send requests to the consumer's *work subject*, and get *tasks* (events for one handler) at their reply
//! subjects. A request lists the tasks that the worker is running, and reports the finished ones. The second half of
//! this file translates between the wire protocol and the types of the dispatch rules, which do no I/O.
//!
//! A task can outlive the owner that sent it. So its id, `PREFIX-NUMBER-LABEL-TOPIC`, contains what the next owner
//! needs to know: the prefix identifies the sender, the *label* identifies the `max_running` limit that the task counts
//! against, and the *topic* identifies the aggregate or handler that it works on.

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
use waljet_engine::protocol::{self, AssignedTask, DispatcherResponse, EventHead, MAX_RETRY_DELAY, ReportedOutcome};
use waljet_engine::rules::{FailureKind, Retries, Work};
use waljet_engine::sql::{is_conflict_state, is_temporary_state};
use waljet_event::headers;
use waljet_fault::Fault;
use waljet_stream::Event;

use super::known_handlers::KnownHandlers;
use super::rules::{
    Assignment, HandlerSpec, Handlers, JobOutcome, ListedTask, Quota, RetryPolicy, TaskId, TaskResponse, WorkerAddress,
    WorkerOptions, WorkerRequest, WorkerResponse, stable_hash,
};
use super::size_limit::SizeLimit;

/// The size of a reply without its tasks.
const ENVELOPE_BYTES: usize = 64;
/// The last token of the subject on which the owner sends echoes to itself, to check that NATS delivers messages.
const ECHO: &str = "echo";
/// The prefix that NATS gives the reply subject of a request from another account. Such a subject is valid for one
/// reply only, and differs for each request. So the dispatcher could neither tell the workers apart nor send them
/// tasks.
const OTHER_ACCOUNT_PREFIX: &str = "_R_.";

/// A message received from NATS.
#[derive(Debug)]
pub(super) enum InboundMessage {
    /// A valid request from a worker.
    Request {
        address: WorkerAddress,
        names: RequestNames,
        request: WorkerRequest,
        /// Whether the request was sent to a former work subject of the consumer.
        has_former_subject: bool,
    },
    /// An invalid request, and the reason for rejecting it.
    Refused(WorkerAddress, String),
    /// NATS reported "no responders" for the message that began with this task.
    Undelivered(u64),
    /// The owner's own echo, which proves that NATS delivers messages.
    Echo,
}

/// The strings in a request that the rules do not need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RequestNames {
    pub(super) worker: String,
    /// The ids of the tasks in [`WorkerRequest::working`].
    pub(super) tasks: Vec<String>,
}

/// The owner's NATS subscriptions and publishing state. Dropping it unsubscribes.
pub(super) struct WorkerTransport {
    client: Client,
    /// Creates the ticket (fencing token) of each task.
    pub(super) issuer: Issuer,
    /// The beginning of the ids of this owner's tasks, including the hyphen. The label in an id can be empty.
    task_prefix: String,
    /// The consumer's current work subject. `requests` also receives on its former ones.
    subject: String,
    requests: SelectAll<Subscriber>,
    known_handlers: KnownHandlers,
    /// The inbox prefix of `signals`, which receives echoes and "no responders" notices.
    signal_prefix: String,
    signals: Subscriber,
    /// The NATS server's limit on the size of a message.
    max_payload: watch::Receiver<usize>,
    pub(super) size_limit: SizeLimit,
}

impl WorkerTransport {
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
        Ok(Self {
            client,
            issuer,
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
    pub(super) async fn next(&mut self) -> Option<InboundMessage> {
        loop {
            let inbound = tokio::select! {
                message = self.requests.next() => self.parse_request(&message?),
                message = self.signals.next() => parse_signal(&message?),
            };
            if inbound.is_some() {
                return inbound;
            }
        }
    }

    fn parse_request(&mut self, message: &Message) -> Option<InboundMessage> {
        let address = WorkerAddress::from(message.reply.as_deref()?);
        if address.starts_with(OTHER_ACCOUNT_PREFIX) {
            let error = "the worker is in another NATS account than the dispatcher, expected the same account";
            return Some(InboundMessage::Refused(address, error.to_owned()));
        }
        let has_former_subject = *message.subject != self.subject;
        Some(match read_request(&message.payload, &mut self.known_handlers, &self.task_prefix) {
            Ok((names, request)) => InboundMessage::Request { address, names, request, has_former_subject },
            Err(error) => InboundMessage::Refused(address, error),
        })
    }

    /// Treats the tasks sent so far like those of any former owner.
    pub(super) fn disown_tasks(&mut self) {
        // No task id begins with a hyphen, so none is recognized as this owner's any more.
        "-".clone_into(&mut self.task_prefix);
    }

    /// Sends an echo through NATS to the owner itself.
    pub(super) fn echo(&self) {
        try_publish(self.client.publish(format!("{}.{ECHO}", self.signal_prefix), Bytes::new()));
    }

    /// Sends a reply without tasks. `declare` asks the worker to declare its consumer again.
    pub(super) fn reply(&self, address: &str, declare: bool, error: Option<String>) {
        self.send_reply(address, &DispatcherResponse { declare, error, ..DispatcherResponse::new(Vec::new()) });
    }

    /// Tells a worker to return the tasks that it has not started.
    pub(super) fn recall(&self, address: &str) {
        self.send_reply(address, &DispatcherResponse { recall: true, ..DispatcherResponse::new(Vec::new()) });
    }

    /// Tells a worker which of its tasks have been fenced off and can no longer commit, if there are any.
    pub(super) fn revoke(&self, address: &str, revoked: Vec<String>) {
        if !revoked.is_empty() {
            self.send_reply(address, &DispatcherResponse { revoked, ..DispatcherResponse::new(Vec::new()) });
        }
    }

    fn send_reply(&self, address: &str, reply: &DispatcherResponse<()>) {
        try_publish(self.client.publish(address.to_owned(), reply.encode(std::iter::empty())));
    }

    /// Sends tasks in as few messages as possible. Returns the tasks that exceed `max_payload` alone, with their sizes.
    pub(super) fn send(&mut self, assignments: &[Assignment<Event>]) -> Vec<(u64, usize)> {
        let max_payload = self.max_payload();
        let packing_limit = self.size_limit.for_packing(max_payload);
        let mut messages = BTreeMap::<&str, TaskMessage<'_>>::new();
        let mut too_large = Vec::new();
        for assignment in assignments {
            let Ok(task) = to_raw_value(&self.to_wire_task(assignment)) else { continue };
            let payloads = assignment.events.iter().map(|work| work.message.payload());
            // The extra byte is the comma between two tasks in the JSON.
            let size = task.get().len() + 1 + payloads.clone().map(<[u8]>::len).sum::<usize>();
            if ENVELOPE_BYTES + size > max_payload {
                too_large.push((assignment.task, ENVELOPE_BYTES + size));
                continue;
            }
            let message = messages.entry(&assignment.address).or_default();
            if message.first.is_some() && ENVELOPE_BYTES + message.size + size > packing_limit {
                self.send_message(&assignment.address, std::mem::take(message));
            }
            message.first.get_or_insert(assignment.task);
            message.size += size;
            message.tasks.push(task);
            message.payloads.extend(payloads);
        }
        messages.into_iter().for_each(|(address, message)| self.send_message(address, message));
        too_large
    }

    fn send_message(&mut self, address: &str, message: TaskMessage<'_>) {
        let body = DispatcherResponse::new(message.tasks).encode(message.payloads.into_iter());
        self.size_limit.sent(message.first.unwrap_or_default(), body.len());
        // NATS sends "no responders" to this subject if the worker is gone.
        let reply = format!("{}.{}", self.signal_prefix, message.first.unwrap_or_default());
        try_publish(self.client.publish_with_reply(address.to_owned(), reply, body));
    }

    fn to_wire_task<'a>(&self, assignment: &'a Assignment<Event>) -> AssignedTask<'a> {
        let label = assignment.label.map(|label| format!("{label:x}")).unwrap_or_default();
        AssignedTask {
            id: format!("{}{}-{label}-{:x}", self.task_prefix, assignment.task, assignment.topic),
            ticket: self.issuer.ticket(assignment.task, assignment.timeout, &assignment.events),
            handler: assignment.handler,
            events: assignment.events.iter().map(event_head).collect(),
        }
    }
}

/// The tasks of one message.
#[derive(Default)]
struct TaskMessage<'a> {
    /// The number of the first task, which identifies the message.
    first: Option<u64>,
    tasks: Vec<Box<RawValue>>,
    payloads: Vec<&'a [u8]>,
    size: usize,
}

/// Publishes, unless the client's buffer is full. The owner must not block while NATS is down, and the rules tolerate
/// lost messages.
pub(super) fn try_publish<T>(publish: impl Future<Output = T>) {
    // Poll the future once. `unconstrained` keeps Tokio's cooperative scheduling from making that poll yield.
    tokio::task::unconstrained(publish).now_or_never();
}

/// Parses a worker's request, or returns the reason for rejecting it.
pub(super) fn read_request(
    body: &[u8],
    known: &mut KnownHandlers,
    task_prefix: &str,
) -> Result<(RequestNames, WorkerRequest), String> {
    // Fast path: a worker repeats its list of handlers in every request. If that list is in the cache, cut it out of
    // the body, and parse only the rest.
    if let Some((rest, handlers)) = known.take_out(body)
        && let Ok(request) = parse(&rest)
        && request.handlers.is_empty()
    {
        return Ok(translate(request, handlers, task_prefix));
    }
    let mut request = parse(body)?;
    let handlers = Handlers::from(request.handlers.drain(..).map(convert_handler).collect::<Vec<_>>());
    known.add(body, &handlers);
    Ok(translate(request, handlers, task_prefix))
}

fn parse(body: &[u8]) -> Result<protocol::WorkerRequest<'_>, String> {
    let request: protocol::WorkerRequest<'_> = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    request.check()?;
    Ok(request)
}

/// Returns the number in a task's id, if the id begins with this owner's prefix.
fn own_task_number(task: &str, task_prefix: &str) -> Option<u64> {
    task.strip_prefix(task_prefix)?.split('-').next()?.parse().ok()
}

/// Parses the prefix and the number in the id of any owner's task.
fn parse_task_id(task: &str) -> Option<TaskId> {
    Some(TaskId { owner: hex_part(task, 0)?.try_into().ok()?, number: task.split('-').nth(1)?.parse().ok()? })
}

/// Parses one hexadecimal part of a task's id, `PREFIX-NUMBER-LABEL-TOPIC`.
fn hex_part(task: &str, index: usize) -> Option<u64> {
    u64::from_str_radix(task.split('-').nth(index)?, 16).ok()
}

/// Parses the id of a running task. A task of this owner gets a `number`, and that of a former owner an `id`.
fn parse_listed_task(task: &str, task_prefix: &str) -> ListedTask {
    let number = own_task_number(task, task_prefix);
    let id = if number.is_none() { parse_task_id(task) } else { None };
    ListedTask { number, id, label: hex_part(task, 2), topic: hex_part(task, 3) }
}

/// Converts a request for the rules, and separates this owner's tasks from those of others.
fn translate(
    mut request: protocol::WorkerRequest<'_>,
    handlers: Handlers,
    task_prefix: &str,
) -> (RequestNames, WorkerRequest) {
    let (mut responses, mut former_responses) = (Vec::new(), Vec::new());
    for mut sent in std::mem::take(&mut request.answers) {
        let stack = sent.stack.take();
        if let Some(task) = own_task_number(&sent.task, task_prefix) {
            responses.push(WorkerResponse { task, event: sent.event, stack, response: convert_response(sent) });
        } else if let Some(id) = parse_task_id(&sent.task) {
            former_responses.push((id, JobOutcome { stack, response: convert_response(sent) }));
        }
    }
    let retry_policy = retry_policy(request.retry_for_ms, request.attempts);
    let max_silence = request.max_silence();
    let is_fair = request.fair;
    let translated = WorkerRequest {
        concurrency: request.concurrency,
        options: WorkerOptions { handlers, max_silence, is_fair, retry_policy },
        working: request.working.iter().map(|task| parse_listed_task(task, task_prefix)).collect(),
        responses,
        former_responses,
    };
    (RequestNames { worker: request.worker.into_owned(), tasks: request.working }, translated)
}

fn convert_handler(handler: protocol::HandlerSpec) -> HandlerSpec {
    let protocol::HandlerSpec { types, timeout_ms, batch, group, name, rate, burst, max_running, per, limit, .. } =
        handler;
    let timeout = timeout_ms.map_or(Retries::default().quick_for, Duration::from_millis);
    let plain = HandlerSpec::new(types, timeout, group.or(batch).unwrap_or(1));
    HandlerSpec {
        handler_id: name.map_or(plain.handler_id, |name| stable_hash(&name)),
        quota: Quota { rate, burst, max_running, is_per_tenant: per.is_some() },
        limit,
        retry_policy: retry_policy(handler.retry_for_ms, handler.attempts),
        backoff: handler.backoff_ms.map(Duration::from_millis),
        on_dead: handler.on_dead.unwrap_or_default(),
        has_groups: group.is_some(),
        ..plain
    }
}

/// Returns `None` if neither option is set. `u32::MAX` stands for an unset number of attempts.
fn retry_policy(retry_for_ms: Option<u64>, attempts: Option<u32>) -> Option<RetryPolicy> {
    let retry_for = retry_for_ms.map(Duration::from_millis);
    (retry_for.is_some() || attempts.is_some())
        .then(|| RetryPolicy { retry_for, attempts: attempts.unwrap_or(u32::MAX) })
}

/// Parses a message on the owner's own inbox. The last token of its subject is [`ECHO`] or the number of a task.
fn parse_signal(message: &Message) -> Option<InboundMessage> {
    match message.subject.rsplit('.').next()? {
        ECHO => Some(InboundMessage::Echo),
        task if message.status == Some(StatusCode::NO_RESPONDERS) => task.parse().ok().map(InboundMessage::Undelivered),
        _ => None,
    }
}

/// Returns the metadata of an event as a worker gets it.
fn event_head(work: &Work<Event>) -> EventHead<'_> {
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
        // If several headers have the same name, the first one wins.
        headers: event.sent_headers().rev().map(|(name, value)| (name.into(), headers::decoded(value))).collect(),
        size: event.payload().len(),
    }
}

fn convert_response(response: protocol::WorkerReply) -> TaskResponse {
    let failure = match response.outcome {
        ReportedOutcome::Done => return TaskResponse::Done,
        // Without a reason, the worker has merely not started the task. With one, the worker itself is at fault.
        ReportedOutcome::Returned if response.reason.is_none() => return TaskResponse::Returned,
        ReportedOutcome::Returned => FailureKind::Worker,
        ReportedOutcome::Rejected => FailureKind::Rejected,
        ReportedOutcome::TimedOut => FailureKind::TimedOut,
        ReportedOutcome::Interrupted => FailureKind::Server,
        ReportedOutcome::RetryLater => {
            let after = Duration::from_millis(response.retry_after_ms.unwrap_or_default()).min(MAX_RETRY_DELAY);
            FailureKind::RetryLater { after, pause: response.pause }
        }
        ReportedOutcome::Failed if response.sqlstate.as_deref().is_some_and(is_conflict_state) => FailureKind::Conflict,
        ReportedOutcome::Failed if response.sqlstate.as_deref().is_some_and(is_temporary_state) => FailureKind::Server,
        ReportedOutcome::Failed => FailureKind::Event,
    };
    let default_reason = match failure {
        FailureKind::TimedOut => "the handler did not finish in time",
        FailureKind::RetryLater { .. } => "the handler has asked for a later try",
        _ => "the handler failed",
    };
    TaskResponse::Failed(failure, response.reason.unwrap_or_else(|| default_reason.to_owned()))
}
