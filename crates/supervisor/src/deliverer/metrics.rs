//! The metrics of each target (a webhook endpoint). They are read from the database, so the counters do not reset to 0
//! when another process takes over.

use std::time::{Duration, SystemTime};

use waljet_deliver::{TargetStatus, TargetStore, Time};
use waljet_fault::Fault;
use waljet_ops::metrics::{Families, Metric};

/// A target, and how long the stream keeps a message.
type TargetSample = (TargetStatus, Option<Duration>);

const METRICS: [Metric<TargetSample>; 9] = [
    (
        "waljet_target_healthy",
        "0 if the target is unhealthy, is blocked, or was paused by the deliverer.",
        |(target, _)| Some((!matches!(&*target.state, "unhealthy" | "blocked") && target.pause_cause.is_none()).into()),
    ),
    ("waljet_target_paused", "1 if the target is paused.", |(target, _)| Some((target.state == "paused").into())),
    ("waljet_target_delivered_total", "Events that the target has accepted.", |(target, _)| {
        Some(target.delivered as f64)
    }),
    ("waljet_target_failed_attempts_total", "Requests to the target that have failed.", |(target, _)| {
        Some(target.failed_attempts as f64)
    }),
    ("waljet_target_waiting_events", "Events that the target has not accepted yet.", |(target, _)| {
        Some(target.waiting as f64)
    }),
    ("waljet_target_dead_letters", "Events that are no longer retried.", |(target, _)| {
        Some(target.dead_letters as f64)
    }),
    (
        "waljet_target_expired_total",
        "Events that expired from the stream before the target received them.",
        |(target, _)| Some(target.expired as f64),
    ),
    ("waljet_target_lag_seconds", "The age of the oldest waiting event.", |(target, _)| lag_seconds(target)),
    (
        "waljet_target_expiry_seconds",
        "The time until the oldest waiting event leaves the stream.",
        |(target, stream_max_age)| Some((*stream_max_age)?.as_secs_f64() - lag_seconds(target)?),
    ),
];

/// Returns the age of the target's oldest waiting event, in seconds.
fn lag_seconds(target: &TargetStatus) -> Option<f64> {
    Some(Time::from(SystemTime::now()).since(target.waiting_since?).as_secs_f64())
}

/// Appends the metrics of all targets to `text`. `stream_max_age` is how long the stream keeps a message.
pub(super) async fn write(
    targets: &TargetStore,
    stream_max_age: Option<Duration>,
    text: &mut String,
) -> Result<(), Fault> {
    let mut families = Families::new(&METRICS);
    targets.each(|row, status| families.add(&[("target", &row.name)], &(status, stream_max_age))).await?;
    families.write(text);
    Ok(())
}
