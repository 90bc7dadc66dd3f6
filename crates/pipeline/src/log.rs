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

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::RefCell;
    use std::sync::Once;

    use tracing::field::Field;
    use tracing::{Event, Level, Metadata, Subscriber, span};

    thread_local! {
        static LINES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    }

    /// The lines of this thread that are printed by default, each with its level and its message.
    pub(crate) struct TestLog;

    impl TestLog {
        pub(crate) fn start() -> Self {
            // It is global, because a thread without a subscriber would turn a line off for the other tests, too.
            static INSTALL: Once = Once::new();
            INSTALL.call_once(|| tracing::subscriber::set_global_default(Self).unwrap());
            tracing::callsite::rebuild_interest_cache();
            LINES.take();
            Self
        }

        /// Asserts that there is exactly one new line for each of these texts.
        #[track_caller]
        pub(crate) fn assert_new(&self, texts: &[&str]) {
            let lines = LINES.take();
            let is_each_found = lines.iter().zip(texts).all(|(line, text)| line.contains(text));
            assert!(is_each_found && lines.len() == texts.len(), "expected {texts:?}, found {lines:?}");
        }
    }

    impl Subscriber for TestLog {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            *metadata.level() <= Level::INFO
        }

        fn event(&self, event: &Event<'_>) {
            event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
                if field.name() == "message" {
                    LINES.with_borrow_mut(|lines| lines.push(format!("{} {value:?}", event.metadata().level())));
                }
            });
        }

        fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
            span::Id::from_u64(1)
        }

        fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

        fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

        fn enter(&self, _: &span::Id) {}

        fn exit(&self, _: &span::Id) {}
    }
}
