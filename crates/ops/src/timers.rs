//! What an operator sees of timers: problems, metrics, the check, and one timer in a trace.
//!
//! All of it is read from the database. So late timers are also seen if the relay hangs, is paused, or does not run.

mod list;
mod resume;

use std::time::Duration;

use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Finding, Hint, hint};
use waljet_job::units::format_duration;
use waljet_postgres::error::PRIVILEGE;
pub use waljet_postgres::timers::{Filter, Timer};
use waljet_postgres::timers::{Late, MOST_COUNTED, Plan, TimerOptions, Timers};
use waljet_relay::{RelayOptions, TimerMode};

pub use self::list::{Listed, Listing, list};
pub use self::resume::{Resumed, resume};
use crate::Redaction;
use crate::cache::{Cache, Reader, Schedule};
use crate::metrics::{Families, Metric};
use crate::problem::{Condition, Part, Problem};

/// A timer is overdue so many seconds after its time, and stuck after so many.
const OVERDUE: f64 = 5.0;
const STUCK: f64 = 60.0;

/// How long a scrape waits for a reading. The reading goes on, for the next one.
const SCRAPE_WAIT: Duration = Duration::from_millis(500);

/// The argument is `None` if the timers cannot be read.
const METRICS: [Metric<Option<Late>>; 3] = [
    ("waljet_timers_readable", "1 if the relay can read the timers.", |late| Some(late.is_some().into())),
    ("waljet_timers_overdue_seconds", "For how long the first timer that has not fired is due.", |late| {
        late.as_ref().map(|late| late.overdue_seconds)
    }),
    ("waljet_timers_refused", "Timers that the outbox has refused.", |late| {
        late.as_ref().map(|late| late.refused as f64)
    }),
];

/// Has the last reading of the timers.
pub(crate) struct TimerMonitor(Cache<Reading>);

#[derive(Clone, Debug, Default)]
struct Reading {
    /// `None` if the role may not read the timers.
    late: Option<Late>,
    /// Why the role cannot move timers, and what helps. It is only looked for if something is wrong.
    obstacle: Option<(String, Hint)>,
}

struct TimerReader {
    options: Option<TimerOptions>,
    session: Option<Timers>,
}

impl TimerMonitor {
    /// Reads only when somebody asks.
    pub(crate) fn start(config: &Config) -> Self {
        let options = config.relay.timers();
        Self(Cache::start(Schedule::OnDemand, move || TimerReader { options: options.clone(), session: None }))
    }

    /// Returns what needs attention.
    pub(crate) async fn problems(&self) -> Vec<Problem> {
        self.0.read().await.map_or_else(|why| vec![unread(why)], judge)
    }

    /// Appends the metrics. They have values only if the relay has seen a timer, so that a scrape opens no connection
    /// for a service without timers.
    pub(crate) async fn write_metrics(&self, are_used: bool, text: &mut String) {
        let mut families = Families::new(&METRICS);
        if are_used {
            // A slow reading counts at the next scrape.
            let _ = tokio::time::timeout(SCRAPE_WAIT, self.0.read()).await;
            if let Some(last) = self.0.last() {
                families.add(&[], &last.result.as_ref().ok().and_then(|reading| reading.late.clone()));
            }
        }
        families.write(text);
    }
}

impl Reader for TimerReader {
    type Value = Reading;

    async fn read(&mut self) -> Result<Reading, Fault> {
        let none = Reading { late: Some(Late::default()), obstacle: None };
        let Some(options) = &self.options else { return Ok(none) };
        let timers = match self.session.take() {
            Some(timers) => timers,
            None => Timers::connect(options).await?,
        };
        let reading = if timers.are_used().await? && !timers.yields().await? { read(&timers).await? } else { none };
        self.session = Some(timers);
        Ok(reading)
    }
}

async fn read(timers: &Timers) -> Result<Reading, Fault> {
    let late = match timers.late().await {
        Err(fault) if fault.code == PRIVILEGE && timers.has_role_of_relay().await? => None,
        late => Some(late?),
    };
    let mut reading = Reading { late, obstacle: None };
    if reading.late.as_ref().is_none_or(|late| late.overdue_seconds >= OVERDUE)
        && let Plan::Blocked(fault) = timers.plan().await?
        && (fault.code != PRIVILEGE || timers.has_role_of_relay().await?)
    {
        reading.obstacle = Some((fault.message, fault.advice.unwrap_or_default()));
    }
    Ok(reading)
}

/// The error of a refusal may quote a value of the event, so only `waljet trace` shows it.
fn judge(Reading { late, obstacle }: Reading) -> Vec<Problem> {
    let problem = |condition, state, what: String| Problem::new(Part::Timers, "", condition, state, what);
    let Some(Late { overdue, overdue_seconds, refused, refused_id, paused }) = late else {
        return vec![match obstacle {
            Some((why, hint)) => unread(why).hint(hint!("if the relay has this role, {}", hint)),
            None => unread("the role may not read waljet.timer"),
        }];
    };
    let overdue = (overdue_seconds >= OVERDUE).then(|| {
        let since = format_duration(Duration::from_secs(overdue_seconds.min(u32::MAX.into()) as u64));
        let what = format!("{} overdue, the first one for {since}", count(overdue));
        match obstacle {
            Some((why, hint)) => problem(Condition::Stuck, "overdue", format!("{what}: {why}")).hint(hint),
            None => {
                problem(if overdue_seconds < STUCK { Condition::Attention } else { Condition::Stuck }, "overdue", what)
                    .hint(
                        "a timer waits while no relay runs, while the relay is paused, or while a transaction holds it",
                    )
            }
        }
    });
    let refused = refused_id.map(|id| {
        let what = format!("{} refused by the outbox, and tried again", count(refused));
        problem(Condition::Stuck, "refused", what).hint(command(format!("trace {id}")))
    });
    let paused = (paused > 0).then(|| {
        let what = format!("{} paused, because this database is a copy", count(paused));
        problem(Condition::Attention, "paused", what).hint(command("timers resume [TYPE]"))
    });
    overdue.into_iter().chain(refused).chain(paused).collect()
}

fn unread(why: impl Into<Hint>) -> Problem {
    Problem::new(Part::Timers, "", Condition::Unknown, "not seen", hint!("cannot be read from here: {}", why.into()))
}

fn count(timers: u64) -> String {
    match timers {
        1 => "1 timer is".to_owned(),
        MOST_COUNTED.. => format!("{MOST_COUNTED} or more timers are"),
        _ => format!("{timers} timers are"),
    }
}

/// Checks that the relay can move timers. The other checks report a database that does not answer.
pub(crate) async fn check(config: &Config) -> Vec<Check> {
    let Some(options) = config.relay.timers() else { return Vec::new() };
    let Ok(timers) = Timers::connect(&options).await else { return Vec::new() };
    // A service without an outbox table needs to hear of timers only if it sets one.
    if options.outbox.is_none() && !timers.are_used().await.unwrap_or(false) {
        return Vec::new();
    }
    let mut check = timers.check().await.ok();
    if let Some(Check { name, finding: Finding::Warning { message, .. }, .. }) = &check
        && !are_wanted(&config.relay, &timers).await
    {
        check = Some(Check::good(name, format!("not in use, and not ready for use ({message})")));
    }
    // A role that can get around a policy is a risk before it does so.
    check.into_iter().chain(timers.check_policies().await.ok().flatten()).collect()
}

/// Returns whether the configuration asks for timers, or one may ever have been set. Only then do they get warnings.
pub(crate) async fn are_wanted(relay: &RelayOptions, timers: &Timers) -> bool {
    relay.timer_mode == TimerMode::On || timers.are_used().await.unwrap_or(true)
}

/// Finds the waiting timer with an id that `waljet.schedule` has returned, and the first `limit` of an aggregate.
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
    let of_aggregate = if aggregate.is_some() { timers.list(filter, limit).await? } else { Vec::new() };
    let redaction = Redaction::of(config);
    let shown =
        |timer: Timer| Timer { refusal: timer.refusal.map(|error| redaction.text(&error).into_owned()), ..timer };
    Ok((with_id.map(shown), of_aggregate.into_iter().map(shown).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_is_late_after_some_seconds_and_stuck_after_a_minute_or_if_nothing_can_move_it() {
        let conditions = |overdue_seconds, obstacle: Option<&str>| {
            let late = Some(Late { overdue: 1, overdue_seconds, ..Late::default() });
            let obstacle = obstacle.map(|why| (why.to_owned(), Hint::default()));
            judge(Reading { late, obstacle }).iter().map(|problem| problem.condition).collect::<Vec<_>>()
        };
        assert_eq!(conditions(0.2, None), []);
        assert_eq!(conditions(OVERDUE, None), [Condition::Attention]);
        assert_eq!(conditions(STUCK, None), [Condition::Stuck]);
        assert_eq!(conditions(OVERDUE, Some("no grant")), [Condition::Stuck]);
        assert_eq!(judge(Reading::default())[0].condition, Condition::Unknown);
    }
}
