//! Decides which stream a consumer reads, and whether this dispatcher serves it. These rules do no I/O.
//!
//! A consumer reads the stream in which it already has a position, or else the one that its workers specify, or else
//! this dispatcher's default stream.

use waljet_engine::error::SETTINGS;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand, shell_option};

use crate::DispatcherOptions;
use crate::database::ListedConsumer;
use crate::error::STREAM_NOT_SERVED;

/// What this dispatcher does with a consumer.
#[derive(Debug)]
pub(crate) enum StreamDecision {
    /// This dispatcher reads the stream for the consumer.
    Reads(StreamSelection),
    /// Another dispatcher may serve the stream. If none does, this error is reported.
    LeavesToOthers(Fault),
    /// This dispatcher cannot serve the consumer, and an operator has to decide.
    Rejects(Fault),
}

/// A stream, and the subjects that are read in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamSelection {
    pub(crate) stream: String,
    pub(crate) subjects: Vec<String>,
}

impl ListedConsumer {
    /// Decides whether a dispatcher with these options serves the consumer, and from which stream.
    pub(crate) fn decision(&self, options: &DispatcherOptions) -> StreamDecision {
        let name = &self.declared.name;
        let stream = self.read_stream.as_ref().or(self.named_stream.as_ref()).unwrap_or(&options.stream);
        let move_to =
            |stream| command(format!("consumers move {} {}", shell_option("--stream", stream), shell_operand(name)));
        if let Some(named) = self.named_stream.as_ref().filter(|named| *named != stream) {
            let what = format!("consumer {name:?} reads stream {stream:?}, but its workers specify {named:?}");
            StreamDecision::Rejects(
                Fault::new(SETTINGS, what)
                    .hint(hint!("correct the stream in the workers, or move the consumer: {}", move_to(named))),
            )
        } else if *stream == options.stream {
            StreamDecision::Reads(StreamSelection { stream: stream.clone(), subjects: options.subjects.clone() })
        } else if options.streams.contains(stream) {
            StreamDecision::Reads(StreamSelection { stream: stream.clone(), subjects: vec![">".to_owned()] })
        } else if self.named_stream.is_some() {
            StreamDecision::LeavesToOthers(not_served(name, stream, self.is_in_copy))
        } else {
            // The workers specify no stream, and a dispatcher with another default stream has served the consumer
            // first.
            let own = &options.stream;
            let what = format!(
                "consumer {name:?} names no stream; it reads {stream:?}, the nats.stream of the dispatcher that first \
                 served it, but this dispatcher has nats.stream {own:?}"
            );
            let hint = hint!(
                "specify the right stream in the workers, and assign it to the consumer with: {}; or: {}",
                move_to(stream),
                move_to(own)
            );
            StreamDecision::Rejects(Fault::new(SETTINGS, what).hint(hint))
        }
    }
}

/// Creates the fault of a consumer whose stream no dispatcher serves.
#[must_use]
pub fn not_served(consumer: &str, stream: &str, is_in_copy: bool) -> Fault {
    let what = format!("consumer {consumer:?} needs stream {stream:?}, and no dispatcher serves that stream");
    Fault::new(STREAM_NOT_SERVED, what).hint(not_served_hint(consumer, is_in_copy))
}

/// Returns the hint for a consumer whose stream no dispatcher serves. In a copy of the database, the consumer still
/// names the production stream.
#[must_use]
pub fn not_served_hint(consumer: &str, is_in_copy: bool) -> Hint {
    let command = command(format!("consumers move --stream STREAM {}", shell_operand(consumer)));
    if is_in_copy {
        hint!(
            "this database is a copy, so move the consumer to the stream of a copy: {}; add a stream to \
             dispatch.streams only if it is not a production stream",
            command
        )
    } else {
        hint!(
            "add the stream to dispatch.streams; if it is the wrong one, correct it in the workers, and run: {}",
            command
        )
    }
}

/// Returns the hint for a copy of a database that still reads a stream of the original.
#[must_use]
pub fn original_stream_hint() -> Hint {
    let command = command("consumers move --stream STREAM NAME");
    hint!(
        "to stop processing the original's events, specify a copy's stream in dispatch.streams and in the workers, and \
         move each consumer there: {}",
        command
    )
}
