//! Why a request to the JetStream API failed, and the fault for that.

use waljet_fault::Fault;
use waljet_fault::Remedy::Init;
use waljet_stream::Refused;
use waljet_stream::answer::{AnswerError, NO_STREAM};

use crate::error;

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
                Fault::new(error::STREAM_MISSING, format!("could not {what}: there is no stream {stream:?}")).hint(Init)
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
            AnswerError::Unreadable(cause) => Self::Other(
                Fault::new(error::UNEXPECTED_ANSWER, "the answer is not a valid JetStream answer").cause(cause),
            ),
        }
    }
}

impl From<Refused> for ApiError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::NotFound => Self::Broker { err_code: NO_STREAM, description: String::new() },
            Refused::Answered(err_code, description) => Self::Broker { err_code, description },
            Refused::NotRefilled(_) => Self::Other(Fault::new(error::DISCONNECTED, "the stream is not refilled yet")),
            Refused::Failed(cause) => Self::Other(Fault::new(error::DISCONNECTED, "no answer").cause(cause)),
        }
    }
}
