//! The errors of a consumer, each with a stable code and a hint.

use std::fmt;

pub use waljet_engine::error::{
    BROKER, CODES, DATABASE, DATABASE_UNAVAILABLE, EVENTS_EXPIRED, REMOVED, SETTINGS, STREAM, STREAM_RECREATED,
    STREAM_WENT_BACK, TAKEN_OVER, TYPE_UNSURE,
};
pub use waljet_fault::{Code, Fault};

/// Why a consumer ended.
///
/// The error's text includes the code and the hint. The causes are in [`std::error::Error::source`].
#[derive(Debug)]
pub struct Error(Box<Fault>);

impl Error {
    /// Returns the code, which stays the same in later versions.
    #[must_use]
    pub fn code(&self) -> Code {
        self.0.code
    }

    /// Returns the underlying fault, with its message, hint and cause.
    #[must_use]
    pub fn fault(&self) -> &Fault {
        &self.0
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        Self(Box::new(fault))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]", self.0.message, self.0.code)?;
        match &self.0.hint {
            Some(hint) => write!(f, "; {hint}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        std::error::Error::source(&*self.0)
    }
}
