//! Why a request to the JetStream API failed, and the fault for that.

use std::error::Error;
use std::time::Duration;

use async_nats::{RequestError, RequestErrorKind};
use waljet_fault::Fault;
use waljet_stream::answer::{AnswerError, NO_STREAM};
use waljet_stream::{Refused, Silence};

use crate::error;
use crate::options::DEFAULT_CONNECT_TIMEOUT;

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum ApiError {
    /// The broker answered with an error.
    Broker { err_code: u64, description: String },
    /// Any other reason.
    Other(Fault),
}

impl ApiError {
    /// Creates the fault for a failed operation on `stream`. `what` is a verb and its object: `read the bucket`.
    pub(crate) fn fault(self, what: &str, stream: &str) -> Fault {
        match self {
            Self::Broker { err_code: NO_STREAM, .. } => {
                Fault::new(error::STREAM_MISSING, format!("could not {what}: there is no stream {stream:?}"))
                    .hint(error::missing_stream_hint())
            }
            Self::Broker { err_code, description } => error::broker_fault(err_code, &description, what, stream),
            Self::Other(mut fault) => {
                fault.message = format!("could not {what}: {}", fault.message);
                fault
            }
        }
    }
}

impl From<AnswerError> for ApiError {
    fn from(error: AnswerError) -> Self {
        match error {
            AnswerError::Server { err_code, description } => Self::Broker { err_code, description },
            AnswerError::Unreadable(cause) => Self::Other(unreadable(cause)),
        }
    }
}

impl From<Refused> for ApiError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::NotFound => Self::Broker { err_code: NO_STREAM, description: String::new() },
            Refused::Answered(err_code, description) => Self::Broker { err_code, description },
            Refused::NotRefilled(_) => Self::Other(Fault::new(error::DISCONNECTED, "the stream is not refilled yet")),
            Refused::Failed(cause) => Self::Other(of_reader(cause)),
        }
    }
}

fn of_reader(cause: Box<dyn Error + Send + Sync>) -> Fault {
    if let Some(Silence(subject)) = cause.downcast_ref() {
        return silent(subject, DEFAULT_CONNECT_TIMEOUT);
    }
    match cause.downcast::<Fault>().map_err(|cause| cause.downcast::<RequestError>()) {
        Ok(of_archive) => *of_archive,
        Err(Ok(error)) => unanswered(*error, "JetStream", DEFAULT_CONNECT_TIMEOUT),
        Err(Err(cause)) if cause.is::<serde_json::Error>() => unreadable(cause),
        Err(Err(cause)) => Fault::new(error::DISCONNECTED, "no answer").cause(cause),
    }
}

fn unreadable(cause: Box<dyn Error + Send + Sync>) -> Fault {
    Fault::new(error::UNEXPECTED_ANSWER, "the answer is not a valid JetStream answer").cause(cause)
}

/// Creates the fault for a request that the client has given up.
pub(crate) fn unanswered(error: RequestError, subject: &str, limit: Duration) -> Fault {
    match error.kind() {
        RequestErrorKind::NoResponders => Fault::new(error::JETSTREAM_UNAVAILABLE, "nobody answers JetStream requests")
            .hint(error::remedy(error::JETSTREAM_UNAVAILABLE, "").unwrap_or_default()),
        RequestErrorKind::TimedOut => silent(subject, limit),
        RequestErrorKind::InvalidSubject | RequestErrorKind::MaxPayloadExceeded | RequestErrorKind::Other => {
            Fault::new(error::DISCONNECTED, format!("could not send a request to {subject:?}")).cause(error)
        }
    }
}

/// Creates the fault for a request without an answer.
pub(crate) fn silent(subject: &str, limit: Duration) -> Fault {
    Fault::new(error::TIMEOUT, format!("no answer on {subject:?} within {limit:?}")).hint(error::SILENCE_HINT)
}
