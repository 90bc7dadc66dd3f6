//! `waljet status --watch`: refreshes the status. A terminal is redrawn, any other output gets one line for each
//! refresh.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::json;
use waljet_config::Config;
use waljet_job::units::{format_duration, human_bytes};
use waljet_job::{Exit, Failure, Shutdown};
use waljet_ops::OperationOutcome;
use waljet_ops::consumers::GivenUp;
use waljet_ops::overview::{Problem, SystemPart};
use waljet_ops::running_relay::RunningRelay;
use waljet_ops::status::{StatusReport, StatusResponse, relay_status, status};

use super::text;
use crate::render::{Style, fault_text, print_data, value_text};

/// The minimum interval between refreshes that query PostgreSQL and NATS directly, since each opens new connections.
const SERVER_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How each refresh is shown.
enum Screen {
    /// One JSON object per line.
    Json,
    /// The whole status, redrawn.
    Terminal(ProgressBar),
    /// A summary of one line.
    Lines,
}

/// What the last refresh that queried the servers has found, and when.
struct FullRefresh {
    at: Instant,
    problems: Vec<Problem>,
    given_up: Vec<GivenUp>,
}

impl Screen {
    fn new(json: bool) -> Self {
        if json {
            return Self::Json;
        }
        if !io::stdout().is_terminal() {
            return Self::Lines;
        }
        let screen = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout());
        if let Ok(style) = ProgressStyle::with_template("{msg}") {
            screen.set_style(style);
        }
        Self::Terminal(screen)
    }
}

/// Refreshes until Ctrl-C, which counts as success.
pub(super) async fn watch(config: &Config, args: &super::StatusArgs, mut shutdown: Shutdown) -> Result<Exit, Failure> {
    let (screen, interval) = (Screen::new(args.json), args.interval);
    // The relay's count of settled events at the previous refresh, and the time of that refresh, for the rate.
    let mut before = None;
    let mut last_full_refresh: Option<FullRefresh> = None;
    loop {
        let refresh = async {
            // The state of consumers and webhooks needs new server connections, so it is refreshed less often.
            let is_full_refresh =
                last_full_refresh.as_ref().is_none_or(|last| last.at.elapsed() >= SERVER_POLL_INTERVAL);
            let read = if is_full_refresh { status(config) } else { relay_status(config) };
            let OperationOutcome { report: mut status, faults, .. } = read.await?;
            match &last_full_refresh {
                // A quick refresh asks only the relay, so keep the other components' problems from the last full one.
                Some(FullRefresh { problems, given_up, .. }) if !is_full_refresh => {
                    status.problems.retain(|problem| problem.part == SystemPart::Relay);
                    status
                        .problems
                        .extend(problems.iter().filter(|problem| problem.part != SystemPart::Relay).cloned());
                    status.given_up.clone_from(given_up);
                }
                _ => {
                    last_full_refresh = Some(FullRefresh {
                        at: Instant::now(),
                        problems: status.problems.clone(),
                        given_up: status.given_up.clone(),
                    });
                }
            }
            let settled = settled(&status).map(|settled| (settled, Instant::now()));
            let rate = rate(before, settled);
            config.relay.invocation.printing(|| match &screen {
                Screen::Json => print_data(&format!("{}\n", json!(status))),
                Screen::Lines => print_data(&format!("{:.0} {}\n", jiff::Timestamp::now(), line(&status, rate))),
                Screen::Terminal(screen) => {
                    let style = Style::of(&io::stdout());
                    let faults: String = faults.iter().map(|fault| fault_text(fault, style)).collect();
                    let rate = rate.map_or(String::new(), |rate| format!("{rate:.0} events a second; "));
                    let every = format_duration(interval);
                    screen.set_message(format!(
                        "{}{faults}{rate}every {every}, press Ctrl-C to stop",
                        text(&status, style)
                    ));
                    Ok(())
                }
            })?;
            before = settled;
            // Without a running relay, each refresh queries the servers, so it waits longer.
            tokio::time::sleep(if settled.is_some() { interval } else { interval.max(SERVER_POLL_INTERVAL) }).await;
            Ok::<_, Failure>(())
        };
        tokio::select! {
            biased;
            () = shutdown.draining() => break,
            refreshed = refresh => refreshed?,
        }
    }
    if let Screen::Terminal(screen) = screen {
        // Leave the last status on screen without redrawing it: the terminal's ^C may have moved the cursor.
        screen.set_draw_target(ProgressDrawTarget::hidden());
        print_data("\n")?;
    }
    Ok(Exit::Done)
}

/// Returns how many events the running relay has published or found already in the stream; `None` if no relay runs.
fn settled(status: &StatusReport) -> Option<u64> {
    let StatusResponse::Relay(relay) = &status.answer else { return None };
    Some(relay.details.events.settled())
}

/// Returns the events per second between two samples, each a count of settled events and its time. Returns `None` if a
/// sample is missing because no relay ran, or if the count has fallen because the relay was restarted.
fn rate(before: Option<(u64, Instant)>, now: Option<(u64, Instant)>) -> Option<f64> {
    let ((before, since), (now, at)) = (before?, now?);
    Some(now.checked_sub(before)? as f64 / at.duration_since(since).as_secs_f64().max(0.001))
}

/// Formats a summary of one line.
fn line(status: &StatusReport, rate: Option<f64>) -> String {
    let (StatusResponse::Relay(relay), Some(settled)) = (&status.answer, settled(status)) else {
        let gap = status.problems.iter().find(|problem| problem.part == SystemPart::Relay);
        return format!(
            "no relay: from {}{}",
            status.from,
            gap.map(|gap| format!("; {}", gap.line().printed())).unwrap_or_default()
        );
    };
    let RunningRelay { ready, details, .. } = &**relay;
    let ready = if *ready { "ready" } else { "not ready" };
    let lag = value_text(&details.lag_bytes.map(human_bytes));
    let behind = value_text(&details.lag_seconds.map(|lag| format!("{lag:.1} s")));
    let rate = rate.map(|rate| format!(", {rate:.0} a second")).unwrap_or_default();
    let problems: String = status.problems.iter().map(|problem| format!("; {}", problem.line().printed())).collect();
    let why = details.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    format!(
        "{ready}, lag {lag} and {behind}, in flight {}, settled {settled}{rate}{why}{problems}",
        details.window.events
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn a_refresh_fits_into_a_line() {
        let status = json!({
            "ready": false, "reason": "sink: no stream [stream-missing]", "lag_bytes": 2048, "lag_seconds": 3.25,
            "window": { "events": 7 }, "events": { "stored": 5, "duplicate": 1, "skipped": 0 },
        });
        let expected =
            "not ready, lag 2.0 KiB and 3.2 s, in flight 7, settled 6, 2 a second: sink: no stream [stream-missing]";
        let from = |answer| StatusReport::of_relay("the servers".to_owned(), answer, Vec::new());
        let status = from(StatusResponse::Relay(Box::new(RunningRelay::parse(&status.to_string()).unwrap())));
        assert_eq!(line(&status, Some(2.0)), expected);
        assert_eq!(
            line(&from(StatusResponse::Replicated { slot: None, stream: None }), None),
            "no relay: from the servers"
        );
    }

    #[test]
    fn a_relay_that_was_started_again_has_no_rate_yet() {
        let now = Instant::now();
        let later = now + Duration::from_secs(2);
        assert_eq!(rate(Some((10, now)), Some((30, later))), Some(10.0));
        assert_eq!(rate(Some((10, now)), Some((0, later))), None);
        assert_eq!(rate(None, Some((30, later))), None);
    }
}
