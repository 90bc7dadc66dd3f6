//! Errors of JetStream API requests, and their conversion into a [`Fault`].

use std::error::Error;
use std::time::Duration;

use async_nats::{RequestError, RequestErrorKind};
use waljet_fault::Fault;
use waljet_stream::response::{NO_STREAM, ResponseError};
use waljet_stream::{Refused, Silence};

use crate::error;
use crate::options::DEFAULT_CONNECT_TIMEOUT;

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum ApiError {
    /// The server responded with an error.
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

impl From<ResponseError> for ApiError {
    fn from(error: ResponseError) -> Self {
        match error {
            ResponseError::Server { err_code, description } => Self::Broker { err_code, description },
            ResponseError::Unreadable(cause) => Self::Other(unreadable(cause)),
        }
    }
}

impl From<Refused> for ApiError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::NotFound => Self::Broker { err_code: NO_STREAM, description: String::new() },
            Refused::Answered(err_code, description) => Self::Broker { err_code, description },
            Refused::NotRefilled(_) => Self::Other(Fault::new(
                error::DISCONNECTED,
                "NATS has lost messages, and the relay is still restoring them",
            )),
            Refused::Failed(cause) => Self::Other(reader_fault(cause)),
        }
    }
}

/// Converts a failure of the `waljet-stream` reader, by the type of its cause. `Silence` is a request that timed out.
fn reader_fault(cause: Box<dyn Error + Send + Sync>) -> Fault {
    if let Some(Silence(subject)) = cause.downcast_ref() {
        return timeout_fault(subject, DEFAULT_CONNECT_TIMEOUT);
    }
    // Try the possible types in turn: a `Fault` from the archive, an error of async-nats, then anything else.
    match cause.downcast::<Fault>().map_err(|cause| cause.downcast::<RequestError>()) {
        Ok(archive_fault) => *archive_fault,
        Err(Ok(error)) => request_fault(*error, "JetStream", DEFAULT_CONNECT_TIMEOUT),
        Err(Err(cause)) if cause.is::<serde_json::Error>() => unreadable(cause),
        Err(Err(cause)) => Fault::new(error::DISCONNECTED, "no response").cause(cause),
    }
}

fn unreadable(cause: Box<dyn Error + Send + Sync>) -> Fault {
    Fault::new(error::UNEXPECTED_RESPONSE, "NATS sent a response that is not a valid JetStream response").cause(cause)
}

/// Creates the fault for a request that async-nats reported as failed.
pub(crate) fn request_fault(error: RequestError, subject: &str, limit: Duration) -> Fault {
    match error.kind() {
        RequestErrorKind::NoResponders => {
            Fault::new(error::JETSTREAM_UNAVAILABLE, "JetStream is not available (no responders)")
                .hint(error::remedy(error::JETSTREAM_UNAVAILABLE, "").unwrap_or_default())
        }
        RequestErrorKind::TimedOut => timeout_fault(subject, limit),
        RequestErrorKind::InvalidSubject | RequestErrorKind::MaxPayloadExceeded | RequestErrorKind::Other => {
            Fault::new(error::DISCONNECTED, format!("could not send a request to {subject:?}")).cause(error)
        }
    }
}

/// Creates the fault for a request that timed out.
pub(crate) fn timeout_fault(subject: &str, limit: Duration) -> Fault {
    Fault::new(error::TIMEOUT, format!("no response on {subject:?} within {limit:?}")).hint(error::SILENCE_HINT)
}
