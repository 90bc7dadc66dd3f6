//! Diagnoses why an acknowledgement did not arrive, by inspecting the stream's state.
//!
//! This runs after a publish has timed out or found no responders. It turns that into a specific fault with a hint,
//! such as a missing, sealed or leaderless stream.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use waljet_event::SubjectSpace;
use waljet_fault::{Action, Fault, Hint, shell_word};
use waljet_stream::response::NO_STREAM;

use crate::connect::api::JetStreamApi;
use crate::connect::api_error::ApiError;
use crate::error;

/// How the sink noticed that an acknowledgement is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MissingAck {
    /// No acknowledgement arrived within this timeout.
    Timeout(Duration),
    /// The server reported that nobody receives the subject.
    NoResponders,
}

/// A message without an acknowledgement.
pub(crate) struct UnackedMessage {
    /// A description of the event, for error messages.
    pub(crate) event: String,
    pub(crate) stream: String,
    /// The subjects that the stream has to store.
    pub(crate) space: SubjectSpace,
    /// How the missing acknowledgement was noticed.
    pub(crate) silence: MissingAck,
}

/// A diagnosis in progress. It owns its future, so that waiting for the result is cancel safe. The mutex is never
/// locked; it only makes the type `Sync`.
pub(crate) struct RunningDiagnosis(Mutex<Pin<Box<dyn Future<Output = Fault> + Send>>>);

impl RunningDiagnosis {
    /// Starts the diagnosis.
    pub(crate) fn begin(api: JetStreamApi, unacked: UnackedMessage) -> Self {
        Self(Mutex::new(Box::pin(async move { diagnose(&api, &unacked).await })))
    }

    /// Waits for the result. Must not be called again after it returned.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, the next one continues to wait.
    pub(crate) async fn result(&mut self) -> Fault {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut().await
    }
}

impl fmt::Debug for RunningDiagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningDiagnosis").finish_non_exhaustive()
    }
}

/// Reads the state of the stream, and returns the reason. All of these faults are retried.
async fn diagnose(api: &JetStreamApi, UnackedMessage { event, stream, space, silence }: &UnackedMessage) -> Fault {
    let what = match silence {
        MissingAck::Timeout(limit) => format!("publish {event} to {space:?}: no acknowledgement within {limit:?}"),
        MissingAck::NoResponders => format!("publish {event} to {space:?}: no stream stores the subject"),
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
            return fault(error::TIMEOUT, format!("a request for the state of stream {stream:?} also timed out"))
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
        MissingAck::Timeout(_) => fault(
            error::ACK_TIMEOUT,
            format!("stream {stream:?} exists; the relay will check whether the message is stored"),
        )
        .hint("if this persists, check the nats-server log: a full or failed disk stops all acknowledgements"),
        MissingAck::NoResponders => fault(
            error::JETSTREAM_UNAVAILABLE,
            format!("stream {stream:?} is available again, so the relay will retry"),
        ),
    }
}
