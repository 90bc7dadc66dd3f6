//! The health rules of the status page and of `waljet status`: each `of_*` function turns the state of one component
//! into problems, with a hint for the operator. Does no I/O.
//!
//! The deliverer sends webhooks to targets (endpoints). A durable consumer is one of NATS's own consumers.

use std::time::Duration;

use waljet_config::Config;
use waljet_deliver::error::EXPIRED;
use waljet_deliver::{PauseCause, TargetStatus};
use waljet_event::Timestamp;
use waljet_fault::Remedy::StartDeliverer;
use waljet_fault::hint::command;
use waljet_fault::{Hint, Runner, counted, hint, shell_operand, shell_option};
use waljet_jetstream::DurableConsumer;
use waljet_job::now;
use waljet_job::units::format_duration;
use waljet_pipeline::journal::Holes;

use super::Condition::{Attention, Stuck, Unknown};
use super::caches::RelaySample;
use super::{Problem, SystemPart};
use crate::PartStatus;
use crate::consumers::ConsumerState;
use crate::problem::{dead_letters, events, late, late_after};
use crate::targets::exposure::{of_empty_list, of_missing_tenant};
use crate::targets::patterns::of_patterns;
use crate::targets::status_tracker::{IN_OVERVIEW, Webhooks};

/// A consumer stores its position only periodically, so a smaller lag is meaningless.
const NOTICEABLE_LAG_SECONDS: f64 = 5.0;
/// A durable consumer counts as abandoned if a message has waited this long without any client requesting it.
const ABANDONED_AFTER_SECONDS: f64 = 5.0;
/// The event of a target is late after this many seconds, even if no request has failed.
const WEBHOOK_LATE_SECONDS: f64 = 15.0;

/// Returns the problem for a component whose state could not be read.
pub(super) fn unread(part: SystemPart, name: &str, why: &Hint) -> Problem {
    Problem::new(part, name, Unknown, "not seen", hint!("cannot be read from here: {}", why))
}

pub(super) fn of_relay(relay: &RelaySample) -> Vec<Problem> {
    let problem = |condition, state, what: String| Problem::new(SystemPart::Relay, "", condition, state, what);
    let mut problems = Vec::new();
    if let Some(reason) = &relay.not_ready {
        problems.push(Problem { hint: relay.hint.clone(), ..problem(Stuck, "not publishing", reason.clone()) });
    } else if let Some(what) = late(relay.lag_seconds) {
        problems.push(problem(Attention, "late", what).hint(command("status")));
    }
    problems.extend(relay.holes.as_ref().map(of_holes));
    problems.extend(of_dead_letters(relay.dead_letters, relay.parked));
    problems
}

/// Returns the problem for holes: events that are missing from the stream for no known reason.
pub(crate) fn of_holes(holes: &Holes) -> Problem {
    Problem::new(SystemPart::Relay, "", Stuck, "missing events", holes.describe()).hint(holes.hint.clone())
}

/// Returns the problem for the relay's dead letters, if there are any.
pub(crate) fn of_dead_letters(dead: u64, parked: u64) -> Option<Problem> {
    (dead > 0)
        .then(|| Problem::new(SystemPart::Relay, "", Stuck, "dead letters", dead_letters(dead, parked)).with_events(""))
}

/// Returns the problem of a part started by `waljet run --with`. Starting or being a standby is not a problem.
pub(crate) fn of_colocated_part(status: &PartStatus) -> Option<Problem> {
    let reason = status.reason.as_ref().filter(|_| !status.standby && status.code.is_some())?;
    let (part, name) = if status.name == "deliver" {
        (SystemPart::Webhooks, "deliverer")
    } else {
        (SystemPart::Consumer, "dispatcher")
    };
    Some(Problem::new(part, "", Stuck, "stopped", hint!("the {name} beside the relay: {}", reason)))
}

pub(crate) fn of_durable(consumer: &DurableConsumer, last_sequence: u64) -> Option<Problem> {
    let DurableConsumer { name, delivered, waiting, lag_seconds, idle_seconds, .. } = consumer;
    let problem =
        |condition, state, what: String| Problem::new(SystemPart::DurableConsumer, name, condition, state, what);
    let seek = command(format!("seek --time TIME {} --yes", shell_option("--consumer", name)));
    if *delivered > last_sequence {
        let what =
            format!("it is at sequence {delivered}, and the stream ends at {last_sequence}: it skips the next events");
        return Some(problem(Stuck, "ahead of the stream", what).hint(seek));
    }
    if let Some(stuck) = consumer.stuck_on {
        let times = stuck.deliveries.map_or_else(|| "repeatedly".to_owned(), |times| counted(times, "time"));
        let what = format!(
            "the message at sequence {} was delivered {times}, and the consumer is behind by {}",
            stuck.sequence,
            events(*waiting)
        );
        return Some(problem(Stuck, "stuck", what).hint("check the log of its service"));
    }
    if idle_seconds.is_some_and(|idle| idle.min(*lag_seconds) >= ABANDONED_AFTER_SECONDS) {
        let what = format!("no client asks for its messages, and it is behind by {}", events(*waiting));
        return Some(problem(Stuck, "not running", what).hint("start its service"));
    }
    late(Some(*lag_seconds)).map(|what| problem(Attention, "late", what))
}

/// Returns the problems of webhooks. `unread_since` is when the active deliverer's first unread event was stored.
pub(super) fn of_webhooks(config: &Config, webhooks: &Webhooks, unread_since: Option<Timestamp>) -> Vec<Problem> {
    let stopped = (webhooks.owner.is_none() && webhooks.target_count > 0).then(|| no_deliverer(config, webhooks));
    let behind = unread_since.and_then(late_webhook).map(|what| {
        Problem::new(SystemPart::Webhooks, "", Attention, "late", format!("the deliverer is behind the stream: {what}"))
            .hint("check the log of the deliverer, or its /readyz endpoint")
    });
    let target_problems = webhooks.targets.iter().filter_map(|target| {
        let problem = of_target(&target.status)?;
        let Some(note) = &target.pause_note else { return Some(problem) };
        Some(Problem { what: hint!("{}; an operator has paused it ({note})", problem.what), ..problem })
    });
    let pattern_problems = webhooks.with_suspect_patterns.iter().take(IN_OVERVIEW).filter_map(of_patterns);
    let more_pattern_problems = (webhooks.with_suspect_patterns.len() > IN_OVERVIEW).then(|| {
        let what = format!("more than these {IN_OVERVIEW} targets have a wrong type");
        Problem::new(SystemPart::Webhooks, "", Attention, "wrong type", what).hint(command("targets list"))
    });
    // Failing targets are listed first, so unlisted targets can have problems only if the last listed one does.
    let ends_with_problem = webhooks.targets.last().is_some_and(|last| of_target(&last.status).is_some());
    let unlisted = webhooks.target_count.saturating_sub(webhooks.targets.len() as u64);
    let unlisted_problem = (ends_with_problem && unlisted > 0).then(|| {
        let what = format!("the list omits {}, which may have problems, too", counted(unlisted, "more target"));
        Problem::new(SystemPart::Webhooks, "", Attention, "not listed", what).hint(command("targets list"))
    });
    let deliverer_problems = stopped.into_iter().chain(behind).chain(webhooks.loss.as_deref().map(of_loss));
    let overflows = webhooks.overflowing.iter().map(|(name, count)| of_overflow(name, *count));
    deliverer_problems
        .chain(of_empty_list(webhooks.awaiting_public_types))
        .chain(webhooks.lacking_tenant.iter().map(|(id, name)| of_missing_tenant(*id, name)))
        .chain(target_problems)
        .chain(overflows)
        .chain(pattern_problems)
        .chain(more_pattern_problems)
        .chain(unlisted_problem)
        .collect()
}

/// Returns the problem for a target with more waiting events than the database may keep copies of.
fn of_overflow(name: &str, count: u64) -> Problem {
    let what = format!(
        "it has {} beyond the limit for copies in the database; these expire with the retention",
        events(count)
    );
    let [resume, remove] = ["resume", "remove"].map(|verb| command(format!("targets {verb} {}", shell_operand(name))));
    let hint = hint!("if its endpoint works again: {}; if nobody needs it: {}", resume, remove);
    Problem::new(SystemPart::Target, name, Attention, "events expire", what).hint(hint)
}

/// Returns the problem for events that were removed before delivery. `counts` has the known losses by target name. They
/// are lower bounds, because the targets of a message that was never read are unknown.
fn of_loss(counts: &[(String, u64)]) -> Problem {
    let known = counts.iter().map(|(name, count)| format!("; target {name} has lost {} so far", events(*count)));
    let what = format!("events were removed before they could be delivered{}", known.collect::<String>());
    let (how, accept) = (command(format!("docs errors {EXPIRED}")), command("targets accept-gap --yes"));
    Problem::new(SystemPart::Webhooks, "", Attention, "lost events", what).hint(hint!(
        "how to send them: {}; afterwards, or to do without them: {}",
        how,
        accept
    ))
}

fn no_deliverer(config: &Config, webhooks: &Webhooks) -> Problem {
    let problem = |what: &str| Problem::new(SystemPart::Webhooks, "", Stuck, "no deliverer", what);
    if config.deliver.is_used() || !matches!(config.relay.invocation.runner, Runner::Serve { .. }) {
        return problem("no deliverer runs").hint(StartDeliverer);
    }
    // The deliverer has a stored position, so it has run before, and a master key must exist.
    if webhooks.head.is_some() {
        let hint = hint!("{}; if that is already running, it lacks your WALJET_DELIVER__MASTER_KEY", StartDeliverer);
        return problem("no deliverer runs").hint(hint);
    }
    // This command cannot see whether the running process has a key. So advise creating one only if there is none.
    problem("no deliverer runs, and waljet serve starts one only with a master key").hint(hint!(
        "if you have no key yet, create one: openssl rand -hex 32; keep it in WALJET_DELIVER__MASTER_KEY, and start \
         the process again: {}",
        StartDeliverer
    ))
}

fn late_webhook(stored_at: Timestamp) -> Option<String> {
    late_after(WEBHOOK_LATE_SECONDS, (now().0 - stored_at.0) as f64 / 1e6)
}

/// Returns the most important problem of a target, if it has any.
pub(crate) fn of_target(target: &TargetStatus) -> Option<Problem> {
    let name = shell_operand(&target.name);
    let problem =
        |condition, state, what: String| Problem::new(SystemPart::Target, &target.name, condition, state, what);
    let (resume, behind) =
        (command(format!("targets resume {name}")), format!("it is behind by {}", events(target.waiting)));
    let failure = target.last_reason.map(|reason| reason.explain(target.last_status)).unwrap_or_default();
    let flag = shell_option("--target", &target.name);
    Some(match (&*target.state, target.pause_cause) {
        ("paused", Some(PauseCause::Gone)) => {
            problem(Stuck, "paused", format!("it responded with 410; {behind}")).hint(resume)
        }
        ("paused", Some(_)) => problem(Stuck, "paused", format!("it failed for too long; {behind}")).hint(resume),
        _ if target.dead_letters > 0 => {
            problem(Stuck, "dead letters", dead_letters(target.dead_letters, target.waiting)).with_events(&flag)
        }
        ("paused", None) if target.waiting == 0 => return None,
        ("paused", None) => problem(Attention, "paused", format!("it is paused; {behind}")).hint(resume),
        ("unhealthy" | "blocked", _) => {
            let what = format!("it is {}: {failure}; {behind}", target.state);
            problem(Stuck, "failing", what).hint(command(format!("targets show {name}")))
        }
        _ if target.is_retrying() => problem(Attention, "retrying", format!("{failure}; {behind}")).with_events(&flag),
        _ => {
            let what = late_webhook(Timestamp(target.waiting_since?.0))?;
            problem(Attention, "late", what).hint(command(format!("targets show {name}")))
        }
    })
}

/// Formats a lag in the same way as `duration` in the status page's `values.js`.
pub(super) fn lag(seconds: Option<f64>) -> Option<String> {
    let seconds = seconds?;
    let whole = format_duration(Duration::from_secs(seconds as u64));
    Some(if seconds < 10.0 { format!("lag {}s", (seconds * 10.0).floor() / 10.0) } else { format!("lag {whole}") })
}

pub(super) fn waiting(count: u64) -> Option<String> {
    Some(format!("{count} waiting"))
}

/// Describes a consumer's backlog: the number of waiting events, and their lag if it is noticeable.
pub(super) fn backlog(consumer: &ConsumerState) -> Option<String> {
    // Without an exact count, show the events in the database and the messages after the position separately. Their sum
    // would be wrong, because some of those messages are finished, or are also in the database.
    let behind = consumer.lag_messages.filter(|messages| *messages > 0);
    let count = match (consumer.unprocessed(), consumer.waiting, behind) {
        (Some(all), ..) => format!("{} waiting", all.text(all.events)),
        (None, stored, None) => waiting(stored)?,
        (None, 0, Some(messages)) => format!("{messages} behind"),
        (None, stored, Some(messages)) => format!("{stored} waiting, {messages} behind"),
    };
    let age = consumer.lag_seconds.filter(|seconds| *seconds >= NOTICEABLE_LAG_SECONDS);
    let age = lag(age).map(|lag| format!(", {lag}"));
    Some(count + &age.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use waljet_jetstream::StuckMessage;

    use super::*;

    #[test]
    fn webhooks_are_late_after_15_seconds_whether_the_deliverer_has_read_them_or_not() {
        for (seconds, expected) in
            [(5, vec![]), (16, vec![(SystemPart::Webhooks, "late"), (SystemPart::Target, "late")])]
        {
            let since = Timestamp(now().0 - seconds * 1_000_000);
            let target = serde_json::json!({
                "name": "acme", "state": "healthy", "delivered": 0, "failed_attempts": 0, "waiting": 1,
                "dead_letters": 0, "expired": 0, "waiting_since": waljet_deliver::Time(since.0),
            });
            let (owner, targets, totals) =
                (Some("host:1".to_owned()), Vec::new(), waljet_deliver::DeliveryTotals::default());
            let mut problems = of_webhooks(
                &waljet_config::parsed("[postgres]\nurl = \"postgres://a@b/c\"\n"),
                &Webhooks {
                    owner,
                    target_count: 1,
                    targets,
                    totals,
                    head: None,
                    with_suspect_patterns: Vec::new(),
                    loss: None,
                    overflowing: Vec::new(),
                    awaiting_public_types: 0,
                    lacking_tenant: Vec::new(),
                },
                Some(since),
            );
            problems.extend(serde_json::from_value(target).ok().as_ref().and_then(of_target));
            assert_eq!(problems.iter().map(|problem| (problem.part, problem.state)).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn a_durable_consumer_that_nobody_reads_is_a_problem_once_a_message_waits() {
        let state = |consumer: &DurableConsumer| of_durable(consumer, 7).map(|problem| problem.state);
        let idle = DurableConsumer {
            name: "billing".to_owned(),
            subjects: Vec::new(),
            position: 7,
            delivered: 7,
            waiting: 0,
            lag_seconds: 0.0,
            idle_seconds: Some(900.0),
            stuck_on: None,
        };
        assert_eq!(state(&idle), None);
        let behind = DurableConsumer { waiting: 1, lag_seconds: ABANDONED_AFTER_SECONDS, ..idle.clone() };
        assert_eq!(state(&behind), Some("not running"));
        assert_eq!(state(&DurableConsumer { idle_seconds: Some(0.1), ..behind.clone() }), None);
        let stuck_on = Some(StuckMessage { sequence: 7, deliveries: Some(3) });
        assert_eq!(state(&DurableConsumer { stuck_on, ..behind }), Some("stuck"));
        assert_eq!(state(&DurableConsumer { delivered: 8, ..idle }), Some("ahead of the stream"));
    }
}
