//! Avoids moving a backlog into the database when that would not help any handler.
//!
//! If a handler has no events in memory but has some further on in the stream, the dispatcher normally moves the events
//! ahead of those into the database, so that it can read on. But handlers are scheduled fairly, so the one with less
//! work always runs out of events in memory first. If its events are interleaved with the others, it gets more as those
//! start. Moving the backlog would then only change the order in which the same workers do the same work.
//!
//! This module measures that interleaving in the events that the *lookahead scan* (a second reader, ahead of the main
//! one) has seen. A handler whose events are interleaved, and are a fair part of the work, has a *share* in the
//! backlog.
//!
//! Shares do not count with tenant fairness (`fair`) or per-tenant limits (`per`), for a handler whose circuit breaker
//! is open, or while a moved backlog waits in the database.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::super::admission::{AdmissionController, LimitId};
use super::super::handler::HandlerId;
use super::super::workers::Workers;

/// The events of a type count as interleaved as long as each comes within this many events of the previous one.
const MAX_DISTANCE: u64 = 250;
/// A handler has a share unless another one has more than this many times its work. A handler with less work costs the
/// others little time if it goes first.
const MAX_WORK_RATIO: u32 = 20;
/// The assumed duration per event of a handler that has not finished any event yet.
const DEFAULT_CALL_DURATION: Duration = Duration::from_secs(1);

/// The events of one type from the current read position up to the first distance above [`MAX_DISTANCE`].
#[derive(Debug)]
struct Series {
    events: u32,
    /// The last of them: its sequence, and its number among the events that the lookahead scan has seen.
    last_sequence: u64,
    last_number: u64,
}

/// How the event types are interleaved in the unread events that the lookahead scan (a second reader) has seen.
#[derive(Debug, Default)]
pub(super) struct Mix {
    series: BTreeMap<Arc<str>, Series>,
    /// The last event that the scan has seen, and how many it has seen since it was level with the main reader.
    last_sequence: u64,
    last_number: u64,
}

impl Mix {
    /// Records the next unread event that the consumer wants. `last_read` is the position of the main reader.
    pub(super) fn add(&mut self, kind: &Arc<str>, sequence: u64, last_read: u64) {
        // The main reader has caught up with the scan, so all series are obsolete.
        if self.last_sequence <= last_read {
            *self = Self::default();
        }
        self.last_sequence = sequence;
        self.last_number += 1;
        // The distance is from the type's previous unread event, or else from the read position.
        let (events, distance) = match self.series.get(kind).filter(|series| series.last_sequence > last_read) {
            Some(series) => (series.events, self.last_number - series.last_number),
            None => (0, self.last_number.min(sequence - last_read)),
        };
        if distance <= MAX_DISTANCE {
            let events = events.saturating_add(1);
            self.series.insert(kind.clone(), Series { events, last_sequence: sequence, last_number: self.last_number });
        }
    }

    /// Returns the handlers that have a share, and could not run more calls anyway: their workers are all busy, or
    /// their limit is among the `exhausted` ones. Moving events into the database would not help them.
    pub(super) fn competitors(
        &mut self,
        last_read: u64,
        admissions: &AdmissionController,
        workers: &Workers,
        exhausted: &BTreeSet<LimitId>,
    ) -> BTreeSet<HandlerId> {
        self.series.retain(|_, series| series.last_sequence > last_read);
        // The estimated time that each handler needs for its interleaved events.
        let mut work = BTreeMap::<HandlerId, Duration>::new();
        let mut competitors = BTreeSet::new();
        for (kind, series) in &self.series {
            let Some(route) = workers.route(kind) else { continue };
            let Some(admission) = admissions.get(route.handler_id) else { continue };
            *work.entry(route.handler_id).or_default() +=
                admission.time_for_event().unwrap_or(DEFAULT_CALL_DURATION) * series.events;
            let has_capacity = workers.pools_of(&route).any(|(_, pool, _)| pool.free_capacity() > 0);
            // Per-tenant limits and half-open probes need specific events, and not just any.
            let takes_any_event = !admission.quota().is_per_tenant && !admission.is_down();
            if takes_any_event && (!has_capacity || exhausted.contains(&admission.limit())) {
                competitors.insert(route.handler_id);
            }
        }
        let min_work = work.values().max().map(|max| *max / MAX_WORK_RATIO);
        competitors.retain(|handler_id| work.get(handler_id).copied() >= min_work);
        competitors
    }
}
