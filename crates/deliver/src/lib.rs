//! The deliverer sends the events of the stream to HTTP endpoints (*targets*) as signed webhooks, in order.
//!
//! This is a separate crate because the relay must not depend on anything that a customer's endpoint does. The path of
//! an event:
//!
//! 1. `stream` reads it, with the reader of `waljet-stream`.
//! 2. `registry` finds the targets that want it, and `message` makes the body of the request, once for all of them.
//! 3. `rules` decides when it is sent to each target, with retries, a circuit breaker, rate limits and backpressure.
//!    This module has no I/O, and also runs in a simulation.
//! 4. `endpoint` makes the request, `signing` signs it, and `http` sends it to an address that is allowed.
//! 5. `store` saves what is unfinished, five times a second. `attempts` keeps a log in JetStream.
//!
//! [`Deliverer`] connects these parts. [`TargetStore`] has the operations for operators and customers.

#![forbid(unsafe_code)]

mod attempt;
mod attempts;
mod credentials;
mod endpoint;
pub mod error;
mod http;
mod mask;
mod message;
mod mismatch;
mod options;
mod registry;
mod resend;
mod rules;
mod service;
mod signing;
mod store;
mod stream;

pub use attempt::Attempt;
pub use attempts::{ATTEMPTS_AGE, ATTEMPTS_PREFIX, ATTEMPTS_STREAM, AttemptLog, AttemptQuery, Cursor, KEPT_ATTEMPTS};
pub use credentials::{CredentialStatus, NewCredentials};
pub use ipnet::IpNet;
pub use mismatch::Mismatch;
pub use options::{BodyForm, ConfiguredTarget, DelivererOptions, HeaderSource, NetworkAccess, Rate, TargetOptions};
pub use registry::PreparedSettings;
pub use resend::EventResend;
pub use rules::{AfterDeadLetter, DeliveryLimits, FailureReason, Ordering, PauseCause, Time};
pub use service::{ColocatedComponents, Deliverer, DelivererState, EndedRequest, Observer, OnGap, WebhookRepair};
pub use signing::{KeySource, Signature};
pub use store::{DeliveryTotals, ExemptTarget, Overview, TargetRow, TargetStatus, TargetStore};
pub use stream::EventSource;

pub use crate::http::{check_header, check_proxy, check_url, header_in_message};
