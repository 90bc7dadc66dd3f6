//! Monitoring of timers: their problems, metrics and checks, and the lookup of a timer for `waljet trace`.
//! A timer is an event that waits in a table until it is due; the relay then moves it into the outbox.
//!
//! Everything is read from the database, so late timers are detected even if the relay hangs, is paused or is down.

mod list;
mod resume;

use std::time::Duration;

use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Finding, Hint, hint};
use waljet_job::units::format_duration;
use waljet_postgres::error::{PRIVILEGE, SCHEMA_OLDER};
pub use waljet_postgres::timers::{Filter, Timer};
use waljet_postgres::timers::{Late, MAX_COUNTED, TimerOptions, TimerPlan, Timers};
use waljet_relay::{RelayOptions, TimerMode};

pub use self::list::{TimerEntry, TimerListing, list};
pub use self::resume::resume;
use crate::Redaction;
use crate::cache::{Cache, RefreshSchedule, SampleReader};
use crate::metrics::{Families, Metric};
use crate::problem::{Condition, Problem, SystemPart};

/// How many seconds after its due time a timer counts as overdue, and as stuck.
const OVERDUE_SECONDS: f64 = 5.0;
const STUCK_SECONDS: f64 = 60.0;

/// How long a scrape waits for the timers. After a timeout, the read continues and serves the next scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_millis(500);

/// The metrics of timers. Each function gets `None` if the timers cannot be read.
const METRICS: [Metric<Option<Late>>; 3] = [
    ("waljet_timers_readable", "1 if the relay can read the timers.", |late| Some(late.is_some().into())),
    ("waljet_timers_overdue_seconds", "How long the oldest timer that has not fired has been due.", |late| {
        late.as_ref().map(|late| late.overdue_seconds)
    }),
    ("waljet_timers_refused", "Timers whose insert into the outbox was rejected.", |late| {
        late.as_ref().map(|late| late.refused as f64)
    }),
];

/// Caches the latest state of the timers.
pub(crate) struct TimerStatusTracker(Cache<TimerSample>);

#[derive(Clone, Debug, Default)]
struct TimerSample {
    /// `None` if the role may not read the timers.
    late: Option<Late>,
    /// Why the role cannot move due timers into the outbox, with a hint. Checked only if something is wrong.
    block_reason: Option<(String, Hint)>,
    /// Whether no role can move timers until the schema is upgraded.
    is_outdated: bool,
}

struct TimerReader {
    options: Option<TimerOptions>,
    session: Option<Timers>,
}

impl TimerStatusTracker {
    /// Creates a tracker that reads only on request.
    pub(crate) fn start(config: &Config) -> Self {
        let options = config.relay.timers();
        Self(Cache::start(RefreshSchedule::OnDemand, move || TimerReader { options: options.clone(), session: None }))
    }

    /// Returns what needs attention.
    pub(crate) async fn problems(&self) -> Vec<Problem> {
        self.0.read().await.map_or_else(|why| vec![unread(why)], problems_of)
    }

    /// Appends the metrics. They have values only if the relay has seen a timer, so that a scrape opens no connection
    /// for a service without timers.
    pub(crate) async fn write_metrics(&self, are_used: bool, text: &mut String) {
        let mut families = Families::new(&METRICS);
        if are_used {
            // The result of a slow read appears in the next scrape.
            let _ = tokio::time::timeout(SCRAPE_TIMEOUT, self.0.read()).await;
            if let Some(last) = self.0.last() {
                families.add(&[], &last.result.as_ref().ok().and_then(|sample| sample.late.clone()));
            }
        }
        families.write(text);
    }
}

impl SampleReader for TimerReader {
    type Value = TimerSample;

    async fn read(&mut self) -> Result<TimerSample, Fault> {
        let none = TimerSample { late: Some(Late::default()), ..TimerSample::default() };
        let Some(options) = &self.options else { return Ok(none) };
        let timers = match self.session.take() {
            Some(timers) => timers,
            None => Timers::connect(options).await?,
        };
        // A relay that "yields" leaves the timers to another relay.
        let sample = if timers.are_used().await? && !timers.yields().await? { read(&timers).await? } else { none };
        self.session = Some(timers);
        Ok(sample)
    }
}

/// Reads the late timers. If they are overdue or unreadable, also finds out what keeps this role from moving them.
async fn read(timers: &Timers) -> Result<TimerSample, Fault> {
    let late = match timers.late().await {
        // If the relay's own role lacks the privilege, continue: the check below explains which grant is missing.
        Err(fault) if fault.code == PRIVILEGE && timers.has_role_of_relay().await? => None,
        Err(fault) if fault.code == SCHEMA_OLDER => {
            let block_reason = Some((fault.message, fault.advice.unwrap_or_default()));
            return Ok(TimerSample { late: None, block_reason, is_outdated: true });
        }
        late => Some(late?),
    };
    let mut sample = TimerSample { late, ..TimerSample::default() };
    if sample.late.as_ref().is_none_or(|late| late.overdue_seconds >= OVERDUE_SECONDS)
        && let TimerPlan::Blocked(fault) = timers.plan().await?
        && (fault.code != PRIVILEGE || timers.has_role_of_relay().await?)
    {
        sample.block_reason = Some((fault.message, fault.advice.unwrap_or_default()));
    }
    Ok(sample)
}

/// Derives the problems. The error of a rejected insert may quote event data, so only `waljet trace` shows it.
fn problems_of(TimerSample { late, block_reason, is_outdated }: TimerSample) -> Vec<Problem> {
    let problem = |condition, state, what: String| Problem::new(SystemPart::Timers, "", condition, state, what);
    let Some(Late { overdue, overdue_seconds, refused, refused_id, paused }) = late else {
        return vec![match block_reason {
            Some((why, hint)) if is_outdated => problem(Condition::Stuck, "outdated", why).hint(hint),
            Some((why, hint)) => unread(why).hint(hint!("if the relay has this role, {}", hint)),
            None => unread("the role may not read waljet.timer"),
        }];
    };
    let overdue = (overdue_seconds >= OVERDUE_SECONDS).then(|| {
        let since = format_duration(Duration::from_secs(overdue_seconds.min(u32::MAX.into()) as u64));
        let what = format!("{} overdue, the first one for {since}", count(overdue));
        match block_reason {
            Some((why, hint)) => problem(Condition::Stuck, "overdue", format!("{what}: {why}")).hint(hint),
            None => problem(
                if overdue_seconds < STUCK_SECONDS { Condition::Attention } else { Condition::Stuck },
                "overdue",
                what,
            )
            .hint("a timer waits while no relay runs, while the relay is paused, or while a transaction holds it"),
        }
    });
    let refused = refused_id.map(|id| {
        let what = format!("{} rejected by the outbox, and being retried", count(refused));
        problem(Condition::Stuck, "refused", what).hint(command(format!("trace {id}")))
    });
    let paused = (paused > 0).then(|| {
        let what = format!("{} paused, because this database is a copy", count(paused));
        problem(Condition::Attention, "paused", what).hint(command("timers resume [TYPE]"))
    });
    overdue.into_iter().chain(refused).chain(paused).collect()
}

fn unread(why: impl Into<Hint>) -> Problem {
    Problem::new(
        SystemPart::Timers,
        "",
        Condition::Unknown,
        "not seen",
        hint!("cannot be read from here: {}", why.into()),
    )
}

fn count(timers: u64) -> String {
    match timers {
        1 => "1 timer is".to_owned(),
        MAX_COUNTED.. => format!("{MAX_COUNTED} or more timers are"),
        _ => format!("{timers} timers are"),
    }
}

/// Checks that the relay can move due timers into the outbox. Other checks report an unreachable database.
pub(crate) async fn check(config: &Config) -> Vec<Check> {
    let Some(options) = config.relay.timers() else { return Vec::new() };
    let Ok(timers) = Timers::connect(&options).await else { return Vec::new() };
    // A service without an outbox table needs this check only if it sets timers.
    if options.outbox.is_none() && !timers.are_used().await.unwrap_or(false) {
        return Vec::new();
    }
    let mut check = timers.check().await.ok();
    if let Some(Check { name, finding: Finding::Warning { message, .. }, .. }) = &check
        && !are_wanted(&config.relay, &timers).await
    {
        check = Some(Check::good(name, format!("not in use, and not ready for use ({message})")));
    }
    // Check the policies even if timers are unused: a role could use them to bypass row-level security at any time.
    check.into_iter().chain(timers.check_policies().await.ok().flatten()).collect()
}

/// Returns whether the configuration asks for timers, or one may ever have been set. Only then do they get warnings.
pub(crate) async fn are_wanted(relay: &RelayOptions, timers: &Timers) -> bool {
    relay.timer_mode == TimerMode::On || timers.are_used().await.unwrap_or(true)
}

/// Returns the waiting timer with this `id` (from `waljet.schedule`), and the first `limit` timers of `aggregate`.
pub(crate) async fn find(
    config: &Config,
    id: Option<&str>,
    aggregate: Option<&str>,
    limit: usize,
) -> Result<(Option<Timer>, Vec<Timer>), Fault> {
    let Some(options) = config.relay.timers() else { return Ok(Default::default()) };
    let timers = Timers::connect(&options).await?;
    if !timers.are_used().await? {
        return Ok(Default::default());
    }
    let with_id = if let Some(id) = id { timers.find(id).await? } else { None };
    let filter = Filter { aggregate, ..Filter::default() };
    let aggregate_timers = if aggregate.is_some() { timers.list(filter, limit).await? } else { Vec::new() };
    let redaction = Redaction::of(config);
    let redacted =
        |timer: Timer| Timer { refusal: timer.refusal.map(|error| redaction.text(&error).into_owned()), ..timer };
    Ok((with_id.map(redacted), aggregate_timers.into_iter().map(redacted).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_is_late_after_some_seconds_and_stuck_after_a_minute_or_if_nothing_can_move_it() {
        let conditions = |overdue_seconds, block_reason: Option<&str>| {
            let late = Some(Late { overdue: 1, overdue_seconds, ..Late::default() });
            let block_reason = block_reason.map(|why| (why.to_owned(), Hint::default()));
            problems_of(TimerSample { late, block_reason, is_outdated: false })
                .iter()
                .map(|problem| problem.condition)
                .collect::<Vec<_>>()
        };
        assert_eq!(conditions(0.2, None), []);
        assert_eq!(conditions(OVERDUE_SECONDS, None), [Condition::Attention]);
        assert_eq!(conditions(STUCK_SECONDS, None), [Condition::Stuck]);
        assert_eq!(conditions(OVERDUE_SECONDS, Some("no grant")), [Condition::Stuck]);
        assert_eq!(problems_of(TimerSample::default())[0].condition, Condition::Unknown);
    }
}
