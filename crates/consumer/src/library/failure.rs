//! Whose fault an error is: the event's, or the database's.

use std::error::Error;
use std::fmt;

use crate::owner::rules::Failure;
use crate::sql::{causes, is_temporary};

/// Says that an event can never be processed: it becomes a dead letter at once.
///
/// Return it from a handler, alone or as the cause of another error. After any other error the event is tried again.
///
/// ```
/// use waljet_consumer::{Event, Rejected};
///
/// fn currency(event: &Event) -> anyhow::Result<String> {
///     let order: std::collections::HashMap<String, String> = event.json()?;
///     Ok(order.get("currency").ok_or_else(|| Rejected::new("the order has no currency"))?.clone())
/// }
/// ```
#[derive(Debug)]
pub struct Rejected(Reason);

/// The cause, so that it is found however the error is wrapped.
#[derive(Debug)]
struct Reason(String);

impl Rejected {
    /// Gives the reason, for whoever looks at the dead letter.
    pub fn new(reason: impl Into<String>) -> Self {
        Self(Reason(reason.into()))
    }
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the event can never be processed")
    }
}

impl Error for Rejected {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for Reason {}

/// Returns whose fault a handler's error is.
pub(crate) fn of(error: &(dyn Error + 'static)) -> Failure {
    if causes(error).any(|cause| cause.is::<Reason>()) {
        Failure::Rejected
    } else if is_temporary(error) {
        Failure::Server
    } else {
        Failure::Event
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;
    use crate::sql::error_text;

    #[test]
    fn a_rejected_event_is_recognized_however_the_error_is_wrapped() {
        let rejected = || anyhow::Error::from(Rejected::new("no currency"));
        for error in [rejected(), Err::<(), _>(rejected()).context("bill").unwrap_err()] {
            let error: Box<dyn Error + Send + Sync> = error.into();
            assert_eq!(of(&*error), Failure::Rejected);
            assert!(
                error_text(&*error).ends_with("the event can never be processed: no currency"),
                "{}",
                error_text(&*error)
            );
        }
        assert_eq!(of(&std::io::Error::other("the provider is unavailable")), Failure::Event);
    }
}
