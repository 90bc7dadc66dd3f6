//! Errors, which waljet calls faults: their description for operators, and the action that the program takes.
//!
//! Each crate has its own table of [`Code`]s, and each code has a section in `docs/reference/errors.md`. A [`Fault`] is
//! one occurrence of a code. A [`Check`] finds faults before they cause a failure. Text from users is escaped with
//! [`plain_text`] for printing, and with [`shell_word`] for a command in a [`Hint`].

#![forbid(unsafe_code)]

mod check;
mod fault;
pub mod hint;
mod process;
mod remedy;
mod repeats;
mod text;

pub use check::{Check, Finding};
pub use fault::{Action, Code, Fault};
pub use hint::Hint;
pub use process::process_name;
pub use remedy::{Invocation, Remedy, Runner, command};
pub use repeats::Repeats;
pub use text::{counted, plain_output, plain_text, shell_operand, shell_option, shell_word};

/// The SQLSTATE with which PostgreSQL reports a missing privilege. It is here because not all crates that give a hint
/// for it have the same driver.
pub const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// The SQLSTATE of a lock that was not granted in time.
pub const LOCK_NOT_AVAILABLE: &str = "55P03";

/// The SQLSTATE of a statement that was cancelled, also by `statement_timeout`.
pub const QUERY_CANCELED: &str = "57014";

/// The SQLSTATE of a transaction that cannot be serialized with another one.
pub const SERIALIZATION_FAILURE: &str = "40001";

/// The SQLSTATE of a transaction that the server has ended to resolve a deadlock.
pub const DEADLOCK_DETECTED: &str = "40P01";
