//! The situations in which the engine needs a hint for its error or log message.
//!
//! The engine does not know how it is operated: a Rust service changes its code, and the operator of a dispatcher runs
//! a command. So the engine says only what has happened, and its caller supplies the hint.

use waljet_fault::Hint;

/// A function that returns what a person can do about a situation of the named consumer.
pub type Hints = fn(consumer: &str, Situation<'_>) -> Hint;

/// What has happened.
#[derive(Clone, Copy, Debug)]
pub enum Situation<'a> {
    /// Events may be missing, so the consumer has stopped.
    Gap {
        /// The id with which an operator can accept this gap. A gap that is found while reading gets its id only at the
        /// next start.
        id: Option<&'a str>,
    },
    /// The stream does not exist any more.
    StreamIsMissing,
    /// The consumer's stored position belongs to another stream than the configured one.
    StreamIsAnother,
    /// Somebody has removed the consumer from the database.
    Removed,
    /// The stream has copies from a run of `waljet replay` that the consumer did not ask for. It continues without
    /// them.
    CopiesAreIgnored,
}
