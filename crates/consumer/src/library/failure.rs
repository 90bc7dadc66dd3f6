//! The errors with which a handler controls retries (`Rejected`, `RetryLater`), and the classification of all other
//! errors: is the event at fault, which uses up an attempt, or the database?

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use waljet_engine::protocol::MAX_RETRY_DELAY;
use waljet_engine::rules::FailureKind;
use waljet_engine::sql::{causes, error_text, first_state, is_conflict_state, is_temporary};

use super::backtrace::backtrace;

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
pub struct Rejected(RejectionReason);

/// The source of a [`Rejected`] error, so that the rejection is found however the error is wrapped.
#[derive(Debug)]
struct RejectionReason(String);

impl Rejected {
    /// Gives the reason, for whoever looks at the dead letter.
    pub fn new(reason: impl Into<String>) -> Self {
        Self(RejectionReason(reason.into()))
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

impl fmt::Display for RejectionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for RejectionReason {}

/// Asks for the event again after a delay, for example when a provider responds with status 429.
///
/// Return it from a handler, alone or as the cause of another error. The transaction is rolled back, and later events
/// of the aggregate wait. This does not count as an attempt, but [`retry_for`](crate::Consumer::retry_for) keeps running.
///
/// ```
/// use std::time::Duration;
/// use waljet_consumer::RetryLater;
///
/// fn check(status: u16, retry_after: Duration) -> anyhow::Result<()> {
///     if status == 429 {
///         anyhow::bail!(RetryLater::after(retry_after).pause());
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct RetryLater(Delay);

/// The source of a [`RetryLater`] error, so that the delay is found however the error is wrapped.
#[derive(Clone, Copy, Debug)]
struct Delay {
    after: Duration,
    pause: bool,
}

impl RetryLater {
    /// The event comes again after this time, and not earlier. More than 30 days count as 30 days.
    #[must_use]
    pub fn after(time: Duration) -> Self {
        Self(Delay { after: time.min(MAX_RETRY_DELAY), pause: false })
    }

    /// The handler of a [worker](crate::Consumer::worker_for) gets no other event until then, in any process. With
    /// [`per_tenant`](crate::Consumer::per_tenant), it gets none of this event's tenant.
    ///
    /// In a consumer without a dispatcher, only the event's aggregate waits.
    #[must_use]
    pub fn pause(self) -> Self {
        Self(Delay { pause: true, ..self.0 })
    }
}

impl fmt::Display for RetryLater {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the handler has asked for a later try")
    }
}

impl Error for RetryLater {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "after {:?}", self.after)
    }
}

impl Error for Delay {}

/// Why an attempt had no effect.
#[derive(Debug)]
pub(crate) struct Failed {
    /// What is at fault, which decides how the event is retried.
    pub(super) failure: FailureKind,
    pub(super) reason: String,
    /// The backtrace, if the error has captured one.
    pub(super) stack: Option<String>,
    /// The SQLSTATE, if the database has responded.
    pub(super) state: Option<String>,
    /// Whether a time limit has passed. A statement may then still run, so the connection is of no further use.
    pub(super) has_hung: bool,
    /// Which call of the handler has failed, if one has. Only a group has more than one.
    pub(super) call: Option<usize>,
}

impl Failed {
    pub(super) fn new(failure: FailureKind, reason: impl Into<String>) -> Self {
        Self { failure, reason: reason.into(), stack: None, state: None, has_hung: false, call: None }
    }

    pub(super) fn hung(failure: FailureKind, reason: impl Into<String>) -> Self {
        Self { has_hung: true, ..Self::new(failure, reason) }
    }

    /// Classifies any error. Converting, printing and dropping it runs code of the service, whose panic must not end
    /// the work on other events.
    pub(super) fn of(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let examined = catch_unwind(AssertUnwindSafe(|| {
            let error = error.into();
            let reason = catch_unwind(AssertUnwindSafe(|| error_text(&*error)));
            let reason = reason.unwrap_or_else(|_| "the handler's error panicked when it was printed".to_owned());
            let stack = catch_unwind(AssertUnwindSafe(|| backtrace(&*error))).unwrap_or_default();
            Self { state: first_state(&*error), stack, ..Self::new(classify(&*error), reason) }
        }));
        examined.unwrap_or_else(Self::panicked)
    }

    /// Converts the payload of a handler's panic.
    pub(super) fn panicked(value: Box<dyn Any + Send>) -> Self {
        let text = value.downcast_ref::<String>().map(String::as_str).or_else(|| value.downcast_ref().copied());
        let text = text.unwrap_or("the panic value is not a string");
        // `unwrap` prints all fields of a server's error, which can have the values of a row.
        let fields = ["PgDatabaseError {", "DbError {"].iter().filter_map(|name| text.find(name)).min();
        let reason = format!("the handler panicked: {}", &text[..fields.unwrap_or(text.len())]);
        // Even dropping the value may panic.
        drop(catch_unwind(AssertUnwindSafe(|| drop(value))));
        Self::new(FailureKind::Event, reason)
    }

    pub(super) fn has_state(&self, state: &str) -> bool {
        self.state.as_deref() == Some(state)
    }
}

/// Classifies a handler's error by its cause.
fn classify(error: &(dyn Error + 'static)) -> FailureKind {
    if causes(error).any(|cause| cause.is::<RejectionReason>()) {
        FailureKind::Rejected
    } else if let Some(&Delay { after, pause }) = causes(error).find_map(|cause| cause.downcast_ref()) {
        FailureKind::RetryLater { after, pause }
    } else if first_state(error).as_deref().is_some_and(is_conflict_state) {
        FailureKind::Conflict
    } else if is_temporary(error) {
        FailureKind::Server
    } else {
        FailureKind::Event
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn a_rejected_event_is_recognized_however_the_error_is_wrapped() {
        let rejected = || anyhow::Error::from(Rejected::new("no currency"));
        for error in [rejected(), Err::<(), _>(rejected()).context("bill").unwrap_err()] {
            let Failed { failure, reason, .. } = Failed::of(error);
            assert_eq!(failure, FailureKind::Rejected);
            assert!(reason.ends_with("the event can never be processed: no currency"), "{reason}");
        }
        assert_eq!(Failed::of(std::io::Error::other("the provider is unavailable")).failure, FailureKind::Event);
    }

    #[test]
    fn so_is_the_wish_for_a_later_try() {
        let later = anyhow::Error::from(RetryLater::after(Duration::MAX).pause()).context("send the mail");
        assert_eq!(Failed::of(later).failure, FailureKind::RetryLater { after: MAX_RETRY_DELAY, pause: true });
    }

    #[test]
    fn a_backtrace_is_taken_without_the_messages_before_it() {
        /// Prints itself as `anyhow` does, whatever the variables of this process are.
        struct Traced;
        impl fmt::Debug for Traced {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bill\n\nCaused by:\n    no currency\n\nStack backtrace:\n   0: shop::bill")
            }
        }
        impl fmt::Display for Traced {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bill")
            }
        }
        impl Error for Traced {}
        assert_eq!(Failed::of(Traced).stack.as_deref(), Some("   0: shop::bill"));
        assert_eq!(Failed::of(std::io::Error::other("no currency")).stack, None);
    }

    #[derive(Debug, PartialEq)]
    enum Odd {
        PanicsInDisplay,
        PanicsInDrop,
        IsItsOwnCause,
    }

    impl fmt::Display for Odd {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            assert_ne!(*self, Self::PanicsInDisplay);
            f.write_str("odd")
        }
    }

    impl Error for Odd {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            matches!(self, Self::IsItsOwnCause).then_some(self)
        }
    }

    impl Drop for Odd {
        fn drop(&mut self) {
            assert!(!matches!(self, Self::PanicsInDrop), "odd");
        }
    }

    #[test]
    fn no_error_and_no_panic_of_a_handler_can_stop_its_report() {
        let reason = |failed: Failed| (failed.failure == FailureKind::Event).then_some(failed.reason).unwrap();
        assert_eq!(reason(Failed::of(Odd::PanicsInDisplay)), "the handler's error panicked when it was printed");
        assert_eq!(reason(Failed::of(Odd::PanicsInDrop)), "the handler panicked: odd");
        assert_eq!(reason(Failed::of(Odd::IsItsOwnCause)), "odd");
        assert_eq!(
            reason(Failed::panicked(Box::new(Odd::PanicsInDrop))),
            "the handler panicked: the panic value is not a string"
        );
    }

    #[test]
    fn a_copy_of_the_servers_message_has_no_value_of_a_row() {
        let failed = Failed::of("could not bill: invalid input syntax for type integer: \"zq\"");
        assert_eq!(failed.reason, "could not bill: invalid input syntax for type integer: \"…\"");
    }
}
