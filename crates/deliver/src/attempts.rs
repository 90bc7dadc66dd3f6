//! The log of attempts, in a stream of its own. Nothing waits for it, and losing it changes no delivery.
//!
//! Each target has a subject. A message is a JSON array with its attempts of about a second.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use async_nats::jetstream::Context;
use async_nats::jetstream::stream::{Config, RawMessageErrorKind};
use serde::{Deserialize, Serialize};
use waljet_fault::Fault;

use crate::error::ATTEMPTS;
use crate::rules::{Reason, TargetId, Time};
use crate::stream::Source;

/// The name of the stream.
pub const ATTEMPTS_STREAM: &str = "WALJET_ATTEMPTS";
const SUBJECTS: &str = "_WALJET_ATTEMPTS";
const MESSAGES_OF_A_TARGET: i64 = 100;
/// The most attempts in one message, and in all that are not published yet.
const IN_A_MESSAGE: usize = 20;
const UNPUBLISHED: usize = 10_000;

/// One request and its result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// When it began.
    pub at: Time,
    /// The id of the event.
    pub event_id: Box<str>,
    /// Its type.
    pub event_type: Box<str>,
    /// The number of the try, from 1.
    pub attempt: u32,
    /// The status of the answer, if there was one.
    pub status: Option<u16>,
    /// Why it has failed; `None` for a success.
    pub reason: Option<Reason>,
    /// How long it took.
    pub latency_ms: f64,
    /// The beginning of the answer to a failed request.
    pub response: Option<Box<str>>,
}

/// Attempts that are not published yet.
#[derive(Debug, Default)]
pub(crate) struct Unpublished {
    by_target: HashMap<TargetId, VecDeque<Attempt>>,
    count: usize,
}

impl Unpublished {
    /// Adds an attempt. If there are too many, old successes are dropped first: people look for failures.
    pub(crate) fn push(&mut self, target: TargetId, attempt: Attempt) {
        let attempts = self.by_target.entry(target).or_insert_with(|| VecDeque::with_capacity(1));
        let is_full = attempts.len() >= IN_A_MESSAGE || self.count >= UNPUBLISHED;
        let dropped = is_full.then(|| attempts.iter().position(|attempt| attempt.reason.is_none()).unwrap_or(0));
        self.count += usize::from(dropped.and_then(|index| attempts.remove(index)).is_none());
        attempts.push_back(attempt);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// The attempts of one installation. Several can share a NATS account.
#[derive(Clone, Debug)]
pub struct AttemptLog {
    context: Context,
    installation: String,
}

impl AttemptLog {
    /// Names the log.
    #[must_use]
    pub fn new(source: &Source, installation: &str) -> Self {
        Self { context: source.context.clone(), installation: installation.to_owned() }
    }

    fn subject(&self, target: TargetId) -> String {
        format!("{SUBJECTS}.{}.{target}", self.installation)
    }

    /// Creates the stream, unless it exists.
    pub(crate) async fn create(&self) -> Result<(), Fault> {
        let config = Config {
            name: ATTEMPTS_STREAM.to_owned(),
            subjects: vec![format!("{SUBJECTS}.>")],
            max_messages_per_subject: MESSAGES_OF_A_TARGET,
            max_age: Duration::from_secs(7 * 24 * 3600),
            max_bytes: 256 << 20,
            ..Config::default()
        };
        self.context.get_or_create_stream(config).await.map(drop).map_err(|error| failed("create").cause(error))
    }

    pub(crate) async fn publish(&self, attempts: Unpublished) {
        let client = self.context.client();
        for (target, attempts) in attempts.by_target {
            // It fails if the message is too large for the server. Then these attempts are not logged.
            let _ =
                client.publish(self.subject(target), serde_json::to_vec(&attempts).unwrap_or_default().into()).await;
        }
        let _ = client.flush().await;
    }

    /// Reads the last attempts of a target, the oldest one first.
    ///
    /// # Errors
    ///
    /// Any fault of a request.
    pub async fn read(&self, target: i64) -> Result<Vec<Attempt>, Fault> {
        let stream = self.context.get_stream(ATTEMPTS_STREAM).await.map_err(|error| failed("read").cause(error))?;
        let (mut attempts, mut next) = (Vec::new(), 1);
        while next <= stream.cached_info().state.last_sequence {
            let message = match stream.get_first_raw_message_by_subject(self.subject(target), next).await {
                Ok(message) => message,
                Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => break,
                Err(error) => return Err(failed("read").cause(error)),
            };
            attempts.extend(serde_json::from_slice::<Vec<Attempt>>(&message.payload).unwrap_or_default());
            next = message.sequence + 1;
        }
        Ok(attempts)
    }
}

fn failed(verb: &str) -> Fault {
    Fault::new(ATTEMPTS, format!("could not {verb} stream {ATTEMPTS_STREAM:?}, the log of attempts"))
}
