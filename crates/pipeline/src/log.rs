//! How a fault appears in the log.

/// Logs a fault with the fields `code`, `error` and `hint`, and with a message that says what follows from it.
///
/// For example: `log_fault!(warn, fault, "the outbox is not cleaned up")`.
#[macro_export]
macro_rules! log_fault {
    ($level:ident, $fault:ident, $($message:tt)+) => {
        ::tracing::$level!(
            code = %$fault.code,
            error = $fault.summary(),
            hint = $fault.printed_hint().map(::tracing::field::display),
            $($message)+
        )
    };
}
