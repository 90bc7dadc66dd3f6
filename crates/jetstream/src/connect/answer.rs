//! The answers of the JetStream API, and the errors in them.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use waljet_fault::Fault;

use crate::error;

/// No answer with an error is longer than this.
const MAX_ERROR_ANSWER: usize = 4096;

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum ApiError {
    /// The broker answered with an error.
    Broker { err_code: u64, description: String },
    /// Any other reason.
    Other(Fault),
}

impl ApiError {
    /// Creates the fault for an operation (`what`) on `stream` that failed.
    pub(crate) fn fault(self, what: &str, stream: &str) -> Fault {
        match self {
            Self::Broker { err_code: 10059, .. } => {
                Fault::new(error::STREAM_MISSING, format!("{what}: there is no stream {stream:?}")).hint("waljet init")
            }
            Self::Broker { err_code, description } => error::broker_fault(err_code, &description, what, stream),
            Self::Other(mut fault) => {
                fault.message = format!("{what}: {}", fault.message);
                fault
            }
        }
    }
}

/// The error in an answer.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reason {
    /// The class of the error, as in HTTP.
    pub(crate) code: u64,
    /// JetStream's own error code.
    pub(crate) err_code: u64,
    /// The description.
    pub(crate) description: String,
}

/// Parses an answer, or the error in it.
pub(crate) fn parse<T: DeserializeOwned>(answer: &[u8]) -> Result<T, ApiError> {
    #[derive(Deserialize)]
    struct Failed {
        error: Reason,
    }
    // An answer with an error is short and contains nothing else. A message may be large, so it is parsed only once.
    if answer.len() < MAX_ERROR_ANSWER
        && let Ok(Failed { error }) = serde_json::from_slice(answer)
    {
        let err_code = if error.err_code == 0 { error.code } else { error.err_code };
        return Err(ApiError::Broker { err_code, description: error.description });
    }
    serde_json::from_slice(answer).map_err(|cause| {
        let fault = Fault::new(error::UNEXPECTED_ANSWER, "the answer is not a valid JetStream answer");
        ApiError::Other(fault.cause(cause))
    })
}
