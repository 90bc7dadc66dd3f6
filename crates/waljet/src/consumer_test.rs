//! `waljet test-consumer`: a consumer is killed and stopped while it works, and its effects are compared with the events.
//!
//! ```text
//! events ─▶ stream of the test ─▶ proxy ─▶ consumer ─▶ database
//!                                   │          ▲           │
//!                                   ▼          │           ▼
//!                      Injector, Schedule ── kill, stop   Differences ─▶ findings
//! ```

mod effects;
mod events;
mod findings;
mod injector;
mod processes;
mod run;
mod schedule;

use std::ffi::OsString;
use std::time::Duration;

use waljet_jetstream::trial::TrialStream;
use waljet_pipeline::OutboundMessage;
use waljet_postgres::SqlSession;

pub(crate) use self::effects::{Differences, Given};
pub(crate) use self::events::{Events, Kind};
pub(crate) use self::findings::{Finding, findings};

/// What is tested.
#[derive(Debug)]
pub(crate) struct Test<'a> {
    /// The command of the consumer.
    pub(crate) command: &'a [OsString],
    /// The environment variables with which it finds its database.
    pub(crate) environment: Vec<(String, String)>,
    /// The stream, which exists for this test.
    pub(crate) stream: &'a TrialStream,
    /// The events in order.
    pub(crate) messages: &'a [OutboundMessage],
    /// What the effects are compared with.
    pub(crate) given: &'a [Given],
    /// The consumer's database.
    pub(crate) database: &'a SqlSession,
    /// A query that returns the id of the event of each effect, in order.
    pub(crate) effects: &'a str,
    /// How often it is killed in each way.
    pub(crate) kills: u32,
    /// The same seed makes the same schedule.
    pub(crate) seed: u64,
}

/// The result of a test.
#[derive(Debug)]
pub(crate) struct Report {
    /// What is wrong.
    pub(crate) differences: Differences,
    /// The rules that the consumer breaks.
    pub(crate) findings: Vec<Finding>,
    /// How many messages were delivered.
    pub(crate) delivered: u64,
    /// How often it was killed.
    pub(crate) killed: u64,
    /// For how long it was stopped.
    pub(crate) stopped: Option<Duration>,
    /// How many messages it did not process before it stopped working; 0 if it processed all.
    pub(crate) left: u64,
}
