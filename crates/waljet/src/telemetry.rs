//! Sets up the log on standard error: text for a person or JSON for a machine, filtered by `log.level` or `RUST_LOG`.
//! Also installs a panic hook that ends the process.

mod hints;

use std::io::{self, IsTerminal, Write};
use std::panic::PanicHookInfo;

use tracing_subscriber::field::{RecordFields, VisitOutput};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultVisitor, FormatFields, Writer};
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};
use waljet_config::error::CONFIG_VALUE;
use waljet_config::{Config, LogConfig};
use waljet_fault::{Fault, plain_output, plain_text};
use waljet_job::error::START;
use waljet_job::{Exit, halt};
use waljet_ops::Redaction;

use self::hints::{QuotedHint, WithHints};
use crate::error::PANIC;
use crate::render::Style;
use crate::stderr::Stderr;

/// Starts the log and lets a panic end the process.
///
/// # Errors
///
/// `RUST_LOG` is not a filter, or a log has been started already.
pub(crate) fn start(config: &Config) -> Result<(), Fault> {
    install(log_layer(config)?)
}

/// Where the results of workers and webhooks are printed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Results {
    /// Among the events.
    ToStdout,
    /// Standard output belongs to the user's program.
    ToStderr,
}

/// Starts the log of `waljet dev`, and prints the results of workers and webhooks.
pub(crate) fn start_with_results(config: &Config, destination: Results) -> Result<(), Fault> {
    let writer = match destination {
        Results::ToStdout => BoxMakeWriter::new(io::stdout),
        Results::ToStderr => BoxMakeWriter::new(Stderr::default),
    };
    let results = tracing_subscriber::fmt::layer().without_time().with_level(false).with_target(false);
    let results = results.with_writer(writer);
    let results = results.with_ansi(false).fmt_fields(PlainFields(Redaction::of(config))).log_internal_errors(false);
    let results = results.with_filter(Targets::new().with_target(waljet_ops::RESULTS, LevelFilter::DEBUG));
    install(log_layer(config)?.and_then(results))
}

/// Builds the layer that writes the log, as JSON or as text, with its filter.
fn log_layer(config: &Config) -> Result<impl Layer<Registry> + Send + Sync + use<>, Fault> {
    let (log, invocation) = (&config.log, config.relay.invocation.clone());
    let layer = tracing_subscriber::fmt::layer().with_timer(Utc);
    let layer = if is_for_machines(log) {
        layer
            .with_writer(|| JsonLines)
            .json()
            .flatten_event(true)
            .with_span_list(false)
            .map_event_format(|format| WithHints(format, invocation))
            .boxed()
    } else {
        let layer = layer.with_writer(Stderr::default).fmt_fields(PlainFields::default());
        layer
            .with_target(false)
            .with_ansi(Style::of(&io::stderr()) == Style::Colour)
            .map_event_format(|format| WithHints(format, invocation))
            .boxed()
    };
    Ok(layer.with_filter(filter(log, std::env::var("RUST_LOG").ok())?))
}

fn install(layer: impl Layer<Registry> + Send + Sync) -> Result<(), Fault> {
    tracing_subscriber::registry()
        .with(layer)
        .try_init()
        .map_err(|error| halt(START, "could not start the log").cause(error))?;
    std::panic::set_hook(Box::new(end_on_panic));
    Ok(())
}

/// Returns whether a program reads the log.
pub(crate) fn is_for_machines(log: &LogConfig) -> bool {
    is_json(&log.format, io::stderr().is_terminal())
}

/// Returns whether lines are written as JSON: always, never, or unless a terminal shows them.
fn is_json(format: &str, terminal: bool) -> bool {
    match format {
        "json" => true,
        "text" => false,
        _ => !terminal,
    }
}

/// Added if only a level is given. The NATS client logs each connection in detail, and logs an error when it gives up.
/// The relay handles reconnects itself, and our crates already log them.
const QUIET_NATS_CLIENT: &str = "async_nats=warn,async_nats::connector=off";

/// Reads the filter. `RUST_LOG` has priority over the setting, as in other programs.
fn filter(log: &LogConfig, variable: Option<String>) -> Result<EnvFilter, Fault> {
    let variable = variable.filter(|text| !text.trim().is_empty());
    let (name, text) = variable.as_ref().map_or(("log.level", &log.level), |text| ("RUST_LOG", text));
    let is_verbose_level = matches!(text.parse(), Ok(LevelFilter::INFO | LevelFilter::DEBUG | LevelFilter::TRACE));
    let full_filter = if is_verbose_level { format!("{text},{QUIET_NATS_CLIENT}") } else { text.clone() };
    EnvFilter::try_new(full_filter).map_err(|error| {
        halt(CONFIG_VALUE, format!("{name}: expected a level or a filter, found {text:?}"))
            .cause(error)
            .hint("write a level such as info, or a filter such as info,waljet_postgres=debug")
    })
}

#[expect(clippy::disallowed_methods, reason = "a panic may be on any thread, and cannot be reported to main")]
/// Logs where the panic was and ends the process: a task that is gone would leave a relay that looks alive.
fn end_on_panic(info: &PanicHookInfo<'_>) {
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
    tracing::error!(code = %PANIC, location, thread, error = panic_reason(info), "panicked, which is a bug in waljet");
    std::process::exit(Exit::Failed as i32);
}

/// Returns the panic's message if it is a literal. A formatted message may contain row data, so it is shown only with
/// `RUST_BACKTRACE`.
fn panic_reason<'a>(info: &'a PanicHookInfo<'_>) -> &'a str {
    let payload = info.payload();
    let formatted = || payload.downcast_ref::<String>().filter(|_| std::env::var_os("RUST_BACKTRACE").is_some());
    let literal = payload.downcast_ref::<&'static str>().copied();
    literal
        .or_else(|| formatted().map(String::as_str))
        .unwrap_or("hidden, because it may contain data; set RUST_BACKTRACE to see it")
}

/// Writes the message and the fields of a line of text. Any of them may contain user data, so the text is redacted and
/// its control characters are escaped.
#[derive(Default)]
struct PlainFields(Redaction);

impl<'writer> FormatFields<'writer> for PlainFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        let mut visitor = QuotedHint(DefaultVisitor::new(Writer::new(&mut text), true));
        fields.record(&mut visitor);
        visitor.0.finish()?;
        writer.write_str(&plain_text(&self.0.text(&text)))
    }
}

/// Writes whole lines of JSON, and escapes the control characters that JSON leaves alone, since people read these lines
/// on a terminal too.
struct JsonLines;

impl Write for JsonLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        Stderr.write_all(plain_output(&String::from_utf8_lossy(line)).as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Stderr.flush()
    }
}

/// Milliseconds in UTC: as readable as needed, and comparable between machines.
struct Utc;

impl FormatTime for Utc {
    fn format_time(&self, w: &mut Writer<'_>) -> std::fmt::Result {
        write!(w, "{:.3}", jiff::Timestamp::now())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    fn log(level: &str) -> LogConfig {
        LogConfig { format: "auto".into(), level: level.into() }
    }

    #[test]
    fn json_is_for_whoever_is_no_terminal_unless_the_setting_says_otherwise() {
        assert_eq!([is_json("auto", true), is_json("auto", false)], [false, true]);
        assert_eq!([is_json("json", true), is_json("text", false)], [true, false]);
    }

    #[test]
    fn rust_log_overrides_the_setting() {
        let read =
            |level: &str, variable: Option<&str>| filter(&log(level), variable.map(Into::into)).unwrap().to_string();
        assert_eq!(read("warn", None), "warn");
        assert_eq!(read("warn", Some("error")), "error");
        assert_eq!(read("warn", Some(" ")), "warn");
        assert!(filter(&log("info"), Some("a=b=c".into())).unwrap_err().message.starts_with("RUST_LOG: "));
    }

    #[test]
    fn a_level_alone_leaves_the_clients_chatter_out() {
        let read = |level: &str| filter(&log(level), None).unwrap().to_string();
        assert_eq!(read("info"), "async_nats::connector=off,async_nats=warn,info");
        assert_eq!(read("info,async_nats=info"), "async_nats=info,info");
    }

    #[test]
    fn times_are_utc_with_milliseconds() {
        let mut text = String::new();
        Utc.format_time(&mut Writer::new(&mut text)).unwrap();
        assert_eq!(text.len(), "2026-11-30T12:00:00.000Z".len(), "{text}");
        assert!(text.ends_with('Z'));
    }
}
