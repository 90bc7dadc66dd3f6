//! Why a request to NATS has failed.

use std::error::Error as StdError;
use std::fmt;

use waljet_fault::hint::command;
use waljet_fault::{Code, Fault, hint};

use crate::answer::{AnswerError, NO_STREAM};

/// The NATS server could not be reached at the start, or gave an unexpected answer.
pub const BROKER: Code = Code::halt("consumer-nats");

/// Why the broker gave no answer that helps.
#[derive(Debug)]
pub enum Refused {
    /// There is no such stream.
    NotFound,
    /// The stream lacks messages up to this sequence, and a relay can store them again. The reader has to wait.
    NotRefilled(u64),
    /// The server has answered with this code and text.
    Answered(u64, String),
    /// Anything else. It may be better the next time.
    Failed(Box<dyn StdError + Send + Sync>),
}

impl Refused {
    /// Creates the fault.
    #[must_use]
    pub fn fault(self, doing: &str) -> Fault {
        let fault = Fault::new(BROKER, format!("could not {doing}"));
        match self {
            Self::NotFound => fault.cause("the server has found no such stream"),
            Self::NotRefilled(sequence) => fault
                .cause(format!(
                    "NATS has lost messages, and the relay has not yet refilled the stream up to message {sequence}"
                ))
                .hint(hint!("{} shows the progress of the refill, or what the relay needs for it", command("status"))),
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

    pub(crate) fn of_archive(fault: Fault) -> Self {
        let what = format!("could not read kept events from PostgreSQL: {}", fault.summary());
        Self::failed(Fault::acting(fault.code, fault.action, what).with_advice(fault.advice))
    }
}

/// The cause of a [`Refused::Failed`] if a request to this subject has had no answer in time.
#[derive(Debug)]
pub struct Silence(pub String);

impl fmt::Display for Silence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no answer on {:?}; the user may lack the permission", self.0)
    }
}

impl StdError for Silence {}

impl From<AnswerError> for Refused {
    fn from(error: AnswerError) -> Self {
        match error {
            AnswerError::Server { err_code: NO_STREAM, .. } => Self::NotFound,
            AnswerError::Server { err_code, description } => Self::Answered(err_code, description),
            AnswerError::Unreadable(cause) => Self::Failed(cause),
        }
    }
}
