//! `waljet test-consumer`: a consumer is killed and stopped while it works, and its effects are compared with the events.
//!
//! ```text
//! events ─▶ stream of the test ─▶ proxy ─▶ consumer ─▶ database
//!                                   │          ▲           │
//!                                   ▼          │           ▼
//!                      Injector, Schedule ── kill, stop   Differences ─▶ findings
//! ```

mod effects;
pub mod error;
mod events;
mod findings;
mod injector;
mod processes;
mod run;
mod schedule;

use std::ffi::OsString;
use std::time::Duration;

use waljet_jetstream::trial::TrialStream;
use waljet_job::Reporter;
use waljet_pipeline::OutboundMessage;
use waljet_postgres::SqlSession;

pub use self::effects::{Differences, Given};
pub use self::events::{Events, Kind};
pub use self::findings::{Finding, findings};

/// What is tested.
#[derive(Debug)]
pub struct Test<'a> {
    /// The command of the consumer.
    pub command: &'a [OsString],
    /// The environment variables with which it finds its database.
    pub environment: Vec<(String, String)>,
    /// The stream, which exists for this test.
    pub stream: &'a TrialStream,
    /// The events in order.
    pub messages: &'a [OutboundMessage],
    /// What the effects are compared with.
    pub given: &'a [Given],
    /// The consumer's database.
    pub database: &'a SqlSession,
    /// A query that returns the id of the event of each effect, in order.
    pub effects: &'a str,
    /// How often it is killed in each way.
    pub kills: u32,
    /// The same seed makes the same schedule.
    pub seed: u64,
    /// Who is told how far the test is.
    pub reporter: &'a dyn Reporter,
}

/// The result of a test.
#[derive(Debug)]
pub struct Report {
    /// What is wrong.
    pub differences: Differences,
    /// The rules that the consumer breaks.
    pub findings: Vec<Finding>,
    /// How many messages were delivered.
    pub delivered: u64,
    /// How often it was killed.
    pub killed: u64,
    /// For how long it was stopped.
    pub stopped: Option<Duration>,
    /// How many messages it did not process before it stopped working; 0 if it processed all.
    pub left: u64,
}
