//! Counts the problems that `waljet status` finds by querying the servers, so that each can raise an alert without a
//! metric of its own.
//!
//! Some checks read the catalog, so they run in the background at a long interval, and a scrape never waits for them.
//! They begin with the first scrape: a relay that nobody scrapes sends no query for them.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use waljet_config::Config;
use waljet_fault::Fault;
use waljet_relay::assemble::StatusViews;
use waljet_relay::coverage;

use crate::cache::{Cache, RefreshSchedule, SampleReader};
use crate::metrics::{Families, Metric};
use crate::overview::{self, Problem};
use crate::status::{NOT_CLEANED_UP, NOT_COPIED, problems_of_outbox, recent_unsent_rows};

/// The pause between two checks. `WaljetProblem` waits for several of them.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

const METRICS: [Metric<u32>; 1] =
    [("waljet_problems", "Problems that waljet status reports.", |count| Some(f64::from(*count)))];

/// The number of problems, by part and state.
type Counts = BTreeMap<(String, &'static str), u32>;

/// Keeps the result of the latest check.
pub struct ProblemTracker {
    config: Arc<Config>,
    cache: OnceLock<Cache<Counts>>,
}

impl ProblemTracker {
    /// Creates a tracker that has not begun to check.
    pub fn new(config: &Arc<Config>) -> Self {
        Self { config: Arc::clone(config), cache: OnceLock::new() }
    }

    /// Appends the metric. A relay that is not ready leaves out the result of the checks: either it is a standby, or
    /// its own fault is the one to fix first.
    pub fn write_metrics(&self, relay: &StatusViews, text: &mut String) {
        let mut families = Families::new(&METRICS);
        families.add(&[("part", "outbox"), ("state", NOT_CLEANED_UP)], &u32::from(relay.has_cleanup_fault()));
        let status = relay.snapshot();
        if status.copy_fault.is_some() {
            families.add(&[("part", "outbox"), ("state", NOT_COPIED)], &1);
        }
        if status.pipeline.ready
            && let Some(last) = self.started().last()
            && let Ok(counts) = &last.result
        {
            for ((part, state), count) in counts {
                families.add(&[("part", part.as_str()), ("state", *state)], count);
            }
        }
        families.write(text);
    }

    fn started(&self) -> &Cache<Counts> {
        self.cache.get_or_init(|| {
            let config = Arc::clone(&self.config);
            Cache::start(RefreshSchedule::Every(CHECK_INTERVAL), move || ProblemReader(Arc::clone(&config)))
        })
    }
}

struct ProblemReader(Arc<Config>);

impl SampleReader for ProblemReader {
    type Value = Counts;

    /// Uses connections of its own, as the command does, and closes them afterwards.
    async fn read(&mut self) -> Result<Counts, Fault> {
        let mut problems = Vec::from_iter(Box::pin(recent_unsent_rows(&self.0.relay)).await);
        let mut config = Box::new(Config::clone(&self.0));
        config.use_for_reading();
        let narrowed = coverage::narrow(&config.relay).await.map(Box::new);
        if let Ok(relay) = narrowed {
            config.relay = *relay;
        }
        problems.extend(Box::pin(problems_of_outbox(&config.relay)).await);
        problems.extend(overview::problems(&config).await.map(|outcome| outcome.report).unwrap_or_default());
        Ok(count_by_state(&problems))
    }
}

fn count_by_state(problems: &[Problem]) -> Counts {
    let mut counts = Counts::new();
    for problem in problems {
        *counts.entry((problem.part.label(), problem.state)).or_default() += 1;
    }
    counts
}
