//! Finds out why the broker sends no acknowledgements, from the state of the stream.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use waljet_event::SubjectSpace;
use waljet_fault::{Action, Fault, Hint, shell_word};
use waljet_stream::answer::NO_STREAM;

use crate::connect::api::Api;
use crate::connect::api_error::ApiError;
use crate::error;

/// How the acknowledgements are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Silence {
    /// There was none within this time.
    Timeout(Duration),
    /// The server reported that nobody receives the subject.
    NoResponders,
}

/// A message without an acknowledgement.
pub(crate) struct Unanswered {
    /// Its event, for people.
    pub(crate) event: String,
    pub(crate) stream: String,
    /// The subjects that the stream has to store.
    pub(crate) space: SubjectSpace,
    pub(crate) silence: Silence,
}

/// A search for the reason, which continues even if the wait for it is cancelled.
pub(crate) struct Explaining(Mutex<Pin<Box<dyn Future<Output = Fault> + Send>>>);

impl Explaining {
    /// Starts the search.
    pub(crate) fn begin(api: Api, unanswered: Unanswered) -> Self {
        Self(Mutex::new(Box::pin(async move { explain(&api, &unanswered).await })))
    }

    /// Waits for the result. Must not be called again after it returned.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, the next one continues to wait.
    pub(crate) async fn done(&mut self) -> Fault {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut().await
    }
}

impl fmt::Debug for Explaining {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Explaining").finish_non_exhaustive()
    }
}

/// Reads the state of the stream, and returns the reason. All of these faults are retried.
async fn explain(api: &Api, Unanswered { event, stream, space, silence }: &Unanswered) -> Fault {
    let what = match silence {
        Silence::Timeout(limit) => format!("publish {event} to {space:?}: no acknowledgement within {limit:?}"),
        Silence::NoResponders => format!("publish {event} to {space:?}: no stream stores the subject"),
    };
    let fault = |code, why: String| {
        let hint = error::remedy(code, stream);
        Fault::acting(code, Action::Retry, format!("could not {what}; {why}")).with_advice(hint.map(Hint::from))
    };
    let info = match api.stream_info(stream).await {
        Ok(info) => info,
        Err(ApiError::Broker { err_code: NO_STREAM, .. }) => {
            return fault(error::STREAM_MISSING, format!("there is no stream {stream:?}"))
                .hint(error::missing_stream_hint());
        }
        Err(ApiError::Other(cause)) if cause.code == error::TIMEOUT => {
            return fault(error::TIMEOUT, format!("the broker does not report the state of stream {stream:?} either"))
                .hint("check that the servers are running, and that the stream has a leader: nats stream info");
        }
        Err(error) => return error.fault(&what, stream),
    };
    let config = &info.config;
    if config.sealed {
        return fault(error::STREAM_SEALED, format!("stream {stream:?} is sealed"));
    }
    if config.no_ack {
        return fault(error::STREAM_NO_ACK, format!("stream {stream:?} sends no acknowledgements (no_ack)"))
            .hint(format!("nats stream edit {} --ack", shell_word(stream)));
    }
    if !space.is_within(&config.subjects) {
        let subjects = config.subjects.join(", ");
        return fault(error::STREAM_SUBJECTS, format!("stream {stream:?} stores only {subjects}"));
    }
    if info.cluster.as_ref().is_some_and(|cluster| cluster.leader.as_deref().unwrap_or_default().is_empty()) {
        return fault(error::STREAM_LEADERLESS, format!("stream {stream:?} has no leader"));
    }
    match silence {
        Silence::Timeout(_) => fault(
            error::ACK_TIMEOUT,
            format!("stream {stream:?} exists; the relay will check whether the message is stored"),
        )
        .hint("if this goes on, read the log of nats-server: with a full or broken disk, it answers no message"),
        Silence::NoResponders => fault(error::JETSTREAM_UNAVAILABLE, format!("stream {stream:?} exists again")),
    }
}
