//! [`Refused`], the error type of all requests to NATS in this crate, and its conversion into a fault for operators.

use std::error::Error as StdError;
use std::fmt;

use waljet_fault::hint::command;
use waljet_fault::{Code, Fault, hint};

use crate::response::{NO_STREAM, ResponseError};

/// The NATS server could not be reached at the start, or gave an unexpected response.
pub const BROKER: Code = Code::halt("consumer-nats");

/// Why a request to NATS did not return the requested data.
#[derive(Debug)]
pub enum Refused {
    /// There is no such stream.
    NotFound,
    /// The stream lacks messages up to this sequence, and a relay can store them again. The reader has to wait.
    NotRefilled(u64),
    /// The server has responded with this code and text.
    Answered(u64, String),
    /// Any other failure. A retry may succeed.
    Failed(Box<dyn StdError + Send + Sync>),
}

impl Refused {
    /// Converts the error into a fault. `doing` names the failed operation, such as `read a message`.
    #[must_use]
    pub fn fault(self, doing: &str) -> Fault {
        let fault = Fault::new(BROKER, format!("could not {doing}"));
        match self {
            Self::NotFound => fault.cause("the server has found no such stream"),
            Self::NotRefilled(sequence) => fault
                .cause(format!(
                    "NATS has lost messages, and the relay has not yet restored the stream up to message {sequence}"
                ))
                .hint(hint!("{} shows the progress, or what the relay needs to continue", command("status"))),
            Self::Answered(code, text) => fault.cause(format!("{text} (error code {code})")),
            Self::Failed(cause) => {
                let advice = cause.downcast_ref::<Fault>().and_then(|cause| cause.advice.clone());
                fault.with_advice(advice).cause(cause)
            }
        }
    }

    pub(crate) fn failed(cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self::Failed(cause.into())
    }

    /// Wraps a failure of the archive, which reads evicted messages from PostgreSQL.
    pub(crate) fn of_archive(fault: Fault) -> Self {
        let what = format!("could not read retained events from PostgreSQL: {}", fault.summary());
        Self::failed(Fault::acting(fault.code, fault.action, what).with_advice(fault.advice))
    }
}

/// The cause of a [`Refused::Failed`] if a request to this subject timed out.
#[derive(Debug)]
pub struct Silence(pub String);

impl fmt::Display for Silence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no response on {:?}; the NATS user may lack the permission", self.0)
    }
}

impl StdError for Silence {}

impl From<ResponseError> for Refused {
    fn from(error: ResponseError) -> Self {
        match error {
            ResponseError::Server { err_code: NO_STREAM, .. } => Self::NotFound,
            ResponseError::Server { err_code, description } => Self::Answered(err_code, description),
            ResponseError::Unreadable(cause) => Self::Failed(cause),
        }
    }
}
