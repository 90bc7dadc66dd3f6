//! The messages between a worker and the dispatcher, as `docs/contributing/worker-protocol.md` describes them.
//!
//! A worker sends a `WorkerRequest`, and gets a `DispatcherResponse` with new *tasks*: events for one of its handlers.
//! It reports each task's outcome in a later request.

#![allow(missing_docs, reason = "that page describes each member")]

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use waljet_event::Rate;

use crate::rules::OnDead;

/// The upper limit for a worker's concurrency, for its number of types, and for the events in one task.
pub const MAX_COUNT: usize = 1000;
/// The maximum timeout of a handler.
pub(crate) const MAX_TIMEOUT_MS: u64 = 86_400_000;
/// How long a worker may go without sending a request (its *silence*, a heartbeat timeout), unless it asks for more.
pub const DEFAULT_SILENCE_TIMEOUT: Duration = Duration::from_secs(6);
/// The longest silence that a worker can ask for.
pub const MAX_SILENCE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The highest `max_running`.
pub const MAX_RUNNING_LIMIT: usize = 1_000_000;
/// The longest `retry_for`.
pub const MAX_RETRY_PERIOD: Duration = Duration::from_secs(365 * 86_400);
/// The maximum delay that a handler can request with `retry_later`, and the maximum `backoff`.
pub const MAX_RETRY_DELAY: Duration = Duration::from_secs(30 * 86_400);
/// The revision of the protocol. A dispatcher with a lower one would silently ignore options, such as rate limits.
pub const REVISION: u32 = 6;
/// The highest `burst`.
pub(crate) const LARGEST_BURST: u32 = 1_000_000;
/// The longest name of a `limit`, in bytes.
pub(crate) const MAX_LIMIT_NAME_BYTES: usize = 200;

/// A worker's request: it lists the worker's handlers, reports finished tasks, and asks for new ones.
#[derive(Debug, Deserialize, Serialize)]
pub struct WorkerRequest<'a> {
    #[serde(default, borrow)]
    pub worker: Cow<'a, str>,
    pub concurrency: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_silence_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_for_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempts: Option<u32>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fair: bool,
    pub handlers: Vec<HandlerSpec>,
    /// The ids of the tasks that the worker still has.
    #[serde(default)]
    pub working: Vec<String>,
    #[serde(default)]
    pub answers: Vec<WorkerReply>,
}

/// One of a worker's handlers, with its options.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct HandlerSpec {
    pub types: Vec<String>,
    pub timeout_ms: Option<u64>,
    pub batch: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<Rate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_running: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub per: Option<Per>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub burst: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_for_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempts: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backoff_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_dead: Option<OnDead>,
}

/// The unit to which a handler's limits apply separately.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Per {
    Tenant,
}

/// A worker's reply to one task.
#[derive(Debug, Deserialize, Serialize)]
pub struct WorkerReply {
    pub task: String,
    pub outcome: ReportedOutcome,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stack: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sqlstate: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pause: bool,
    /// The index of the event at which a group has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event: Option<usize>,
}

impl WorkerReply {
    pub fn new(task: String, outcome: ReportedOutcome, reason: Option<String>) -> Self {
        Self { task, outcome, reason, stack: None, sqlstate: None, retry_after_ms: None, pause: false, event: None }
    }
}

/// How a task has ended, according to its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportedOutcome {
    Done,
    Rejected,
    TimedOut,
    Interrupted,
    Returned,
    RetryLater,
    /// The handler failed. Unknown outcomes from a later protocol revision also map to this.
    #[serde(other)]
    Failed,
}

/// The first line of the dispatcher's response. The event payloads follow that line.
#[derive(Debug, Deserialize, Serialize)]
#[serde(bound(deserialize = "T: Deserialize<'de>"))]
pub struct DispatcherResponse<T> {
    pub tasks: Vec<T>,
    /// The dispatcher's protocol revision. A dispatcher ignores unknown fields of a request, so this tells a worker
    /// which fields took effect.
    #[serde(default = "first_revision")]
    pub revision: u32,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declare: bool,
    /// The worker has to return the tasks that it has not started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recall: bool,
    /// The ids of the worker's tasks whose tickets are not valid any more.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

fn first_revision() -> u32 {
    1
}

/// A task for a worker: events for one handler, and the ticket (a fencing token) with which the worker claims them.
#[derive(Debug, Deserialize, Serialize)]
pub struct AssignedTask<'a> {
    pub id: String,
    pub ticket: String,
    pub handler: usize,
    pub events: Vec<EventHead<'a>>,
}

/// An event without its payload.
#[derive(Debug, Deserialize, Serialize)]
pub struct EventHead<'a> {
    pub id: Cow<'a, str>,
    #[serde(rename = "type")]
    pub kind: Cow<'a, str>,
    pub aggregate_type: Option<Cow<'a, str>>,
    pub aggregate_id: Option<Cow<'a, str>>,
    pub tenant_id: Option<Cow<'a, str>>,
    pub schema_version: Option<i32>,
    pub committed_at: Option<Cow<'a, str>>,
    pub attempt: u32,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_last_attempt: bool,
    pub subject: Cow<'a, str>,
    pub headers: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
    pub size: usize,
}

impl WorkerRequest<'_> {
    pub fn max_silence(&self) -> Duration {
        self.max_silence_ms.map_or(DEFAULT_SILENCE_TIMEOUT, Duration::from_millis)
    }

    /// Validates the request. The error names the limit that is exceeded.
    pub fn check(&self) -> Result<(), String> {
        if self.concurrency > MAX_COUNT {
            return Err(format!("concurrency is {}, expected at most {MAX_COUNT}", self.concurrency));
        }
        if !(DEFAULT_SILENCE_TIMEOUT..=MAX_SILENCE_TIMEOUT).contains(&self.max_silence()) {
            let [found, min, max] =
                [self.max_silence(), DEFAULT_SILENCE_TIMEOUT, MAX_SILENCE_TIMEOUT].map(|time| time.as_millis());
            return Err(format!("max_silence_ms is {found}, expected {min} to {max}"));
        }
        check_retries(self.retry_for_ms, self.attempts)?;
        let types: usize = self.handlers.iter().map(|handler| handler.types.len().max(1)).sum();
        if types > MAX_COUNT {
            return Err(format!("the handlers have {types} types, expected at most {MAX_COUNT}"));
        }
        for handler @ HandlerSpec { timeout_ms, batch, group, rate, max_running, .. } in &self.handlers {
            handler.check_rules()?;
            if let Some(calls) = max_running.filter(|calls| !(1..=MAX_RUNNING_LIMIT).contains(calls)) {
                return Err(format!("max_running is {calls}, expected 1 to {MAX_RUNNING_LIMIT}"));
            }
            if let Some(timeout) = timeout_ms.filter(|timeout| !(1..=MAX_TIMEOUT_MS).contains(timeout)) {
                return Err(format!("timeout_ms is {timeout}, expected 1 to {MAX_TIMEOUT_MS}"));
            }
            if let Some(batch) = batch.filter(|batch| !(1..=MAX_COUNT).contains(batch)) {
                return Err(format!("batch is {batch}, expected 1 to {MAX_COUNT}"));
            }
            if let Some(group) = group.filter(|group| !(1..=MAX_COUNT).contains(group)) {
                return Err(format!("group is {group}, expected 1 to {MAX_COUNT}"));
            }
            if group.is_some() && (*batch > Some(1) || rate.is_some() || max_running.is_some()) {
                return Err("a handler cannot combine group with batch, rate or max_running".to_owned());
            }
        }
        Ok(())
    }
}

impl HandlerSpec {
    /// Validates the handler's burst, the name of its limit, and its retry rules.
    pub fn check_rules(&self) -> Result<(), String> {
        if let Some(burst) = self.burst.filter(|burst| !(1..=LARGEST_BURST).contains(burst)) {
            return Err(format!("burst is {burst}, expected 1 to {LARGEST_BURST}"));
        }
        if self.burst.is_some() && self.rate.is_none() {
            return Err("a handler specifies burst without rate; add a rate, or remove burst".to_owned());
        }
        if let Some(name) = self.limit.as_ref().filter(|name| !(1..=MAX_LIMIT_NAME_BYTES).contains(&name.len())) {
            return Err(format!("limit has {} bytes, expected a name of 1 to {MAX_LIMIT_NAME_BYTES}", name.len()));
        }
        let max = MAX_RETRY_DELAY.as_millis() as u64;
        if let Some(time) = self.backoff_ms.filter(|time| !(1..=max).contains(time)) {
            return Err(format!("backoff_ms is {time}, expected 1 to {max}"));
        }
        check_retries(self.retry_for_ms, self.attempts)
    }
}

fn check_retries(retry_for_ms: Option<u64>, attempts: Option<u32>) -> Result<(), String> {
    let max = MAX_RETRY_PERIOD.as_millis() as u64;
    if let Some(time) = retry_for_ms.filter(|time| !(1..=max).contains(time)) {
        return Err(format!("retry_for_ms is {time}, expected 1 to {max}"));
    }
    if attempts == Some(0) {
        return Err("attempts is 0, expected at least 1".to_owned());
    }
    Ok(())
}

impl<T: Serialize> DispatcherResponse<T> {
    pub fn new(tasks: Vec<T>) -> Self {
        Self { tasks, revision: REVISION, declare: false, recall: false, revoked: Vec::new(), error: None }
    }

    /// Returns the body of the message.
    pub fn encode<'a>(&self, payloads: impl Iterator<Item = &'a [u8]>) -> Bytes {
        // Serializing strings and numbers cannot fail.
        let mut body = serde_json::to_vec(self).unwrap_or_default();
        body.push(b'\n');
        payloads.for_each(|payload| body.extend_from_slice(payload));
        body.into()
    }
}

impl DispatcherResponse<AssignedTask<'static>> {
    /// Reads the body of a message. Returns the payloads, too.
    pub fn decode(body: &Bytes) -> Option<(Self, Bytes)> {
        let end = body.iter().position(|byte| *byte == b'\n')?;
        let reply: Self = serde_json::from_slice(&body[..end]).ok()?;
        let payloads = body.slice(end + 1..);
        // A ticket is interpolated into SQL, so only digits, commas and minus signs are accepted.
        let is_ticket = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b',' | b'-'));
        if reply.tasks.iter().any(|task| task.events.is_empty() || !is_ticket(&task.ticket)) {
            return None;
        }
        let mut sizes = reply.tasks.iter().flat_map(|task| &task.events).map(|event| event.size);
        (sizes.try_fold(0, usize::checked_add)? == payloads.len()).then_some((reply, payloads))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(request: &str) -> Result<(), String> {
        serde_json::from_str::<WorkerRequest<'_>>(request).map_err(|error| error.to_string())?.check()
    }

    #[test]
    fn a_request_beyond_a_limit_is_refused() {
        let with =
            |handler: &str| check(&format!(r#"{{"concurrency": 1, "handlers": [{{"types": ["a"]{handler}}}]}}"#));
        assert_eq!(with(""), Ok(()));
        assert_eq!(with(r#", "batch": 1000, "timeout_ms": 86400000, "later": true"#), Ok(()));
        assert!(with(r#", "batch": 0"#).unwrap_err().contains("batch is 0"));
        assert!(with(r#", "timeout_ms": 86400001"#).unwrap_err().contains("timeout_ms"));
        assert_eq!(with(r#", "rate": "10/s", "max_running": 4, "per": "tenant", "name": "mail""#), Ok(()));
        assert_eq!(with(r#", "group": 1000, "batch": 1, "per": "tenant""#), Ok(()));
        assert!(with(r#", "group": 1001"#).unwrap_err().contains("group is 1001"));
        for other in [r#""batch": 2"#, r#""rate": "1/s""#, r#""max_running": 1"#] {
            assert!(
                with(&format!(r#", "group": 2, {other}"#)).unwrap_err().contains("cannot combine group"),
                "{other}"
            );
        }
        assert_eq!(with(r#", "rate": "500/d", "burst": 50, "limit": "mailer", "attempts": 3"#), Ok(()));
        assert_eq!(with(r#", "backoff_ms": 2592000000, "on_dead": "pass""#), Ok(()));
        assert!(with(r#", "backoff_ms": 0"#).unwrap_err().contains("backoff_ms is 0"));
        assert!(with(r#", "on_dead": "skip""#).unwrap_err().contains("expected `park` or `pass`"));
        assert!(with(r#", "burst": 50"#).unwrap_err().contains("burst without rate"));
        assert!(with(r#", "limit": """#).unwrap_err().contains("limit has 0 bytes"));
        assert!(with(r#", "attempts": 0"#).unwrap_err().contains("attempts is 0"));
        assert!(with(r#", "rate": "0/s""#).unwrap_err().contains("expected a rate such as"));
        assert!(with(r#", "max_running": 0"#).unwrap_err().contains("max_running is 0"));
        assert!(with(r#", "per": "customer""#).unwrap_err().contains("expected `tenant`"));
        assert!(
            check(r#"{"concurrency": 1, "handlers": [], "retry_for_ms": 0}"#).unwrap_err().contains("retry_for_ms")
        );
        assert!(check(r#"{"concurrency": 1001, "handlers": []}"#).unwrap_err().contains("at most 1000"));
    }

    #[test]
    fn a_worker_may_ask_for_a_silence_from_six_seconds_to_an_hour() {
        let with = |ms: u64| check(&format!(r#"{{"concurrency": 1, "handlers": [], "max_silence_ms": {ms}}}"#));
        assert_eq!((with(6000), with(3_600_000)), (Ok(()), Ok(())));
        assert_eq!(with(5999).unwrap_err(), "max_silence_ms is 5999, expected 6000 to 3600000");
        assert!(with(3_600_001).is_err() && with(u64::MAX).is_err());
    }

    #[test]
    fn a_reply_without_a_revision_has_the_first_one() {
        let revision = |body: Bytes| DispatcherResponse::decode(&body).unwrap().0.revision;
        assert_eq!(revision("{\"tasks\":[]}\n".into()), 1);
        assert_eq!(revision(DispatcherResponse::<()>::new(Vec::new()).encode(std::iter::empty())), REVISION);
    }

    #[test]
    fn a_reply_whose_payloads_have_another_size_is_not_read() {
        let line = r#"{"tasks":[{"id":"1","ticket":"1","handler":0,"events":[
            {"id":"e","type":"a","attempt":1,"subject":"s","headers":{},"size":3}]}]}"#;
        let decode =
            |payloads: &str| DispatcherResponse::decode(&format!("{}\n{payloads}", line.replace('\n', "")).into());
        assert_eq!(decode("a\nb").unwrap().1, "a\nb");
        assert!(decode("ab").is_none() && DispatcherResponse::decode(&Bytes::new()).is_none());
    }

    #[test]
    fn a_reply_with_a_task_that_cannot_be_claimed_is_not_read() {
        let event = r#"{"id":"e","type":"a","attempt":1,"subject":"s","headers":{},"size":0}"#;
        let is_read = |ticket: &str, events: &str| {
            let line = format!(r#"{{"tasks":[{{"id":"1","ticket":"{ticket}","handler":0,"events":[{events}]}}]}}"#);
            DispatcherResponse::decode(&(line + "\n").into()).is_some()
        };
        assert!(is_read("1,-20", event));
        assert!(!is_read("1'", event) && !is_read("1", ""));
    }
}
