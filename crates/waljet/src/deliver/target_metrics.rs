//! The metrics of each target. They come from the database, so they do not begin at 0 after a takeover.
//!
//! They are written as text directly: a registry needs several hundred bytes for each series, and there may be 80,000.

use std::fmt::Write;
use std::time::{Duration, SystemTime};

use waljet_deliver::{TargetStatus, Targets, Time};
use waljet_fault::Fault;

/// Name, help text, and the value if there is one. The second argument is how long the stream keeps a message.
type Metric = (&'static str, &'static str, fn(&TargetStatus, Option<Duration>) -> Option<f64>);

const METRICS: [Metric; 9] = [
    ("waljet_target_healthy", "0 if the target is unhealthy, is blocked, or was paused by the deliverer.", |of, _| {
        Some((!matches!(&*of.state, "unhealthy" | "blocked") && of.pause_cause.is_none()).into())
    }),
    ("waljet_target_paused", "1 if the target is paused.", |of, _| Some((of.state == "paused").into())),
    ("waljet_target_delivered_total", "Events that the target has accepted.", |of, _| Some(of.delivered as f64)),
    ("waljet_target_failed_attempts_total", "Requests to the target that have failed.", |of, _| {
        Some(of.failed_attempts as f64)
    }),
    ("waljet_target_waiting_events", "Events that the target has not accepted yet.", |of, _| Some(of.waiting as f64)),
    ("waljet_target_dead_letters", "Events that are not tried any more.", |of, _| Some(of.dead_letters as f64)),
    ("waljet_target_expired_total", "Events that have left the stream before the target got them.", |of, _| {
        Some(of.expired as f64)
    }),
    ("waljet_target_lag_seconds", "The age of the oldest waiting event.", |of, _| lag(of)),
    ("waljet_target_expiry_seconds", "The time until the oldest waiting event leaves the stream.", |of, kept| {
        Some(kept?.as_secs_f64() - lag(of)?)
    }),
];

fn lag(of: &TargetStatus) -> Option<f64> {
    Some(Time::from(SystemTime::now()).since(of.waiting_since?).as_secs_f64())
}

/// Returns the metrics in Prometheus' text format.
pub(crate) async fn text(targets: &Targets, stream_keeps: Option<Duration>) -> Result<String, Fault> {
    let mut families = METRICS.map(|(name, help, _)| {
        format!("# HELP {name} {help}\n# TYPE {name} {}\n", if name.ends_with("_total") { "counter" } else { "gauge" })
    });
    let write = |_, status: TargetStatus| {
        let label = status.name.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        for ((name, _, value), family) in METRICS.iter().zip(&mut families) {
            if let Some(value) = value(&status, stream_keeps) {
                let _ = writeln!(family, "{name}{{target=\"{label}\"}} {value}");
            }
        }
    };
    targets.each(write).await?;
    Ok(families.concat())
}
