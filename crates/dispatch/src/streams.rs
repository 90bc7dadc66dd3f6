//! Which stream a consumer reads, and whether this dispatcher serves it. These rules read nothing.

use waljet_engine::error::SETTINGS;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand, shell_option};

use crate::Options;
use crate::database::Listed;
use crate::error::STREAM_NOT_SERVED;

/// What this dispatcher does with a consumer.
#[derive(Debug)]
pub(crate) enum Service {
    /// It reads the stream for the consumer.
    Reads(Source),
    /// Another dispatcher may serve the stream. If none does, the fault applies.
    Leaves(Fault),
    /// It cannot serve the consumer, and a person has to decide.
    Refuses(Fault),
}

/// A stream, and the subjects that are read in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    pub(crate) stream: String,
    pub(crate) subjects: Vec<String>,
}

impl Listed {
    pub(crate) fn service(&self, options: &Options) -> Service {
        let name = &self.declared.name;
        let stream = self.read_stream.as_ref().or(self.named_stream.as_ref()).unwrap_or(&options.stream);
        let move_to =
            |stream| command(format!("consumers move {} {}", shell_option("--stream", stream), shell_operand(name)));
        if let Some(named) = self.named_stream.as_ref().filter(|named| *named != stream) {
            let what = format!("consumer {name:?} reads stream {stream:?}, but its workers name {named:?}");
            Service::Refuses(Fault::new(SETTINGS, what).hint(move_to(named)))
        } else if *stream == options.stream {
            Service::Reads(Source { stream: stream.clone(), subjects: options.subjects.clone() })
        } else if options.streams.contains(stream) {
            Service::Reads(Source { stream: stream.clone(), subjects: vec![">".to_owned()] })
        } else if self.named_stream.is_some() {
            Service::Leaves(not_served(name, stream, self.is_in_copy))
        } else {
            let own = &options.stream;
            let what = format!(
                "consumer {name:?} names no stream; it reads {stream:?}, because a dispatcher with that nats.stream \
                 saw it first, but this one has {own:?}"
            );
            let hint = hint!("name the right one in its workers, and with: {}; or: {}", move_to(stream), move_to(own));
            Service::Refuses(Fault::new(SETTINGS, what).hint(hint))
        }
    }
}

/// Creates the fault of a consumer whose stream no dispatcher serves.
#[must_use]
pub fn not_served(consumer: &str, stream: &str, is_in_copy: bool) -> Fault {
    let what = format!("consumer {consumer:?} needs stream {stream:?}, and no dispatcher serves that stream");
    Fault::new(STREAM_NOT_SERVED, what).hint(not_served_hint(consumer, is_in_copy))
}

/// Says what helps a consumer whose stream no dispatcher serves. In a copy, it still names the stream of production.
#[must_use]
pub fn not_served_hint(consumer: &str, is_in_copy: bool) -> Hint {
    let command = command(format!("consumers move --stream STREAM {}", shell_operand(consumer)));
    if is_in_copy {
        hint!(
            "this database is a copy, so move the consumer to the stream of a copy: {}; add a stream to \
             dispatch.streams only if it is not that of production",
            command
        )
    } else {
        hint!(
            "add the stream to dispatch.streams; if it is the wrong one, correct it in the workers, and run: {}",
            command
        )
    }
}

/// Says what helps a copy that reads a stream of its original.
#[must_use]
pub fn original_stream_hint() -> Hint {
    let command = command("consumers move --stream STREAM NAME");
    hint!("name the stream of a copy in dispatch.streams and in the workers, and move each consumer there: {}", command)
}
