//! Builds the status that a dispatcher reports to operators. It only reads the state of the other components.

use waljet_engine::database::{HandlerResults, OwnerReport, OwnerStatus};

use super::Dispatch;
use super::clock::{Clock, Tick};

/// By this tick (about a second each), every running worker has sent a request to a dispatcher that has taken over.
const WORKER_DISCOVERY_TICKS: Tick = 4;

impl<M> Dispatch<M> {
    /// Returns the workers and their results, and why the events of each handler wait.
    pub(crate) fn status(&self) -> OwnerStatus {
        let Self { clock: Clock { now, tick }, tasks, declared, admissions, workers, counts, .. } = self;
        // A declared pattern counts as served if a handler's pattern matches its text, as `order.*` matches
        // `order.paid`.
        let is_served =
            |declared: &str| workers.options().any(|options| options.handlers.position_for(declared).is_some());
        // Report only declared patterns. The report is stored in the database, whose encoding is known to accept those.
        let is_declared = |pattern: &str| declared.has_pattern(pattern);
        let unserved_types: Vec<_> = declared.patterns().filter(|pattern| !is_served(pattern)).cloned().collect();
        // Just after a takeover, a type may only seem unserved, because its workers have not reported yet.
        let awaits_workers =
            !unserved_types.is_empty() && (*tick < WORKER_DISCOVERY_TICKS || self.roll_call.end(*now).is_some());
        // The results are counted per handler, and reported under each of the handler's patterns.
        let mut results = Vec::new();
        for handler in workers.options().flat_map(|options| options.handlers.iter()) {
            let Some(admission) = admissions.get(handler.handler_id) else { continue };
            let Some(counted) = counts.results.get(&handler.handler_id) else { continue };
            let microseconds = admission.time_for_event().map(|time| time.as_micros() as u64);
            let handler_results = HandlerResults { microseconds, ..*counted };
            results.extend(handler.types.iter().map(|pattern| (pattern.clone(), handler_results)));
        }
        OwnerStatus {
            workers: workers.running().count(),
            idle_workers: workers.running().filter(|worker| worker.is_idle()).count(),
            tasks: tasks.open_count() + self.jobs.len(),
            unserved_types,
            succeeded: counts.succeeded(),
            failed: counts.failed_tasks(),
            failures: counts.failures().clone(),
            results: results.into_iter().collect(),
            report: OwnerReport {
                handlers: admissions.report(is_declared, *now),
                awaits_workers,
                fair: declared.is_fair(),
                paused_types: admissions.paused_types().to_vec(),
                resumes: admissions.resumes(),
                last_skip: Some(declared.last_skip()),
                runs_backfills: true,
                returning: counts.returning(*tick).map(str::to_owned),
                is_move_limit_reached: counts.has_met_move_limit(*tick),
                ..OwnerReport::default()
            },
            ..OwnerStatus::default()
        }
    }
}
