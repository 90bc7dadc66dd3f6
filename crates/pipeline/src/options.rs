//! The options of the pipeline, with their defaults and the reasons for these.

use std::time::Duration;

use waljet_event::Timestamp;

use crate::{
    DeadLetterOptions, HeaderOptions, OutboxOptions, Pause, ReplayWindow, Republish, RetryOptions, Route, WindowOptions,
};

/// How long a stop waits for acknowledgements. Process managers kill a process after 10 s.
pub const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(4);

/// The options of the pipeline.
#[derive(Clone, Debug)]
pub struct PipelineOptions {
    /// The tables and messages that contain the events.
    pub outbox: OutboxOptions,
    /// How subjects are made.
    pub route: Route,
    /// Which headers are sent in addition to the standard ones.
    pub headers: HeaderOptions,
    /// The maximum of unacknowledged events.
    pub window: WindowOptions,
    /// The shortest time between two saves of the checkpoint, the position up to which all events are stored.
    pub checkpoint_interval: Duration,
    /// How far the slot stays behind the confirmed position.
    pub replay_window: ReplayWindow,
    /// How failures are retried.
    pub retry: RetryOptions,
    /// What happens to events that can never be stored.
    pub dead_letters: DeadLetterOptions,
    /// How long a stop may wait for acknowledgements.
    pub drain_timeout: Duration,
    /// Whether to start despite a detected gap (events may be missing from the stream), because the operator has
    /// accepted it.
    pub accept_gap: bool,
    /// Whether the source is endless. If so, it waits until any fault is fixed. Otherwise, a fault that an operator has
    /// to fix ends the pipeline.
    pub endless: bool,
    /// Which events are published again; only set for a replay.
    pub republish: Option<Republish>,
    /// The switch to pause the pipeline.
    pub pause: Pause,
    /// Reads the wall clock, to measure the time from commit to acknowledgement.
    pub clock: fn() -> Timestamp,
}
