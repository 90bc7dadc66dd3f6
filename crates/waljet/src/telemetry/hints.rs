//! Formats the `hint` field of log lines, which says how to fix a problem and often contains a command.
//!
//! A suggested command has to repeat the global flags of this process, or it would address another installation. A hint
//! takes those flags from the `Invocation` that is current while it is formatted. The two wrappers here plug into
//! `tracing_subscriber`: one sets the invocation for each log line, and the other quotes the field.

use std::fmt;

use tracing::Event;
use tracing::field::{Field, Visit};
use tracing_subscriber::Registry;
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use waljet_fault::Invocation;

/// A log format that adds this process's global flags, such as `--config`, to the commands in hints.
pub(super) struct WithHints<F>(pub(super) F, pub(super) Invocation);

impl<F: FormatEvent<Registry, N>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<Registry, N> for WithHints<F> {
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, N>,
        writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let Self(format, invocation) = self;
        invocation.printing(|| format.format_event(context, writer, event))
    }
}

/// Quotes the field `hint` like a string, so that a reader sees where its command ends and the next field begins.
pub(super) struct QuotedHint<'a>(pub(super) DefaultVisitor<'a>);

impl Visit for QuotedHint<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.record_str(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "hint" => self.0.record_str(field, &format!("{value:?}")),
            _ => self.0.record_debug(field, value),
        }
    }
}
