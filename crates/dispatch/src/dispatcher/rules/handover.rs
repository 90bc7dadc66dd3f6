//! The state that a dispatcher saves in the database for the next owner, so that a takeover does not reset rate limits
//! and circuit breakers and flood the services that handlers call.
//!
//! The handover is written just after each change, so a crash can lose the last change. That costs at most one extra
//! call, or a pause that the handler asks for again. No event depends on the handover.
//!
//! A *wait* is the time until a rate limit or a pause allows the next call, for one *counter* (a tenant, or all
//! tenants). With many tenants, their waits would make up most of the handover. They then go into an append-only log,
//! to which a call adds only the wait that it changed. The log is compacted when half of it is obsolete, so a call
//! costs the same with any number of tenants.
//!
//! The *owner* is the one dispatcher that serves a consumer. It reports each change to [`HandoverWriter`], and calls
//! `write` when `is_due` says so. A rate is *slow* if its interval is longer than the next owner's initial wait, so
//! that the next owner must know of every start.

use std::collections::BTreeSet;
use std::mem::take;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use waljet_engine::database::HandoverChange;
use waljet_engine::rules::Time;

use super::admission::{AdmissionController, CounterId, LimitId, NamedQuotas, SavedAdmission};
use super::clock::{Clock, Tick};
use super::crashes::InFlightEvent;
use super::failure_history::Silences;
use super::handler::stable_hash;
use super::workers::Workers;

/// After this many ticks, a worker that sends its first request counts as newly deployed.
const FORMER_WORKER_TICKS: Tick = 10;
/// After a handover is written, the next write is delayed by this much for each wait that it contained. So a large
/// handover is written less often.
const DELAY_PER_WAIT: Duration = Duration::from_micros(100);
/// The starts of a burst are written at most once in this interval, so that the database has time for other work.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// With at most this many counters, the waits are stored in the handover itself instead of the log.
const FEW_COUNTERS: usize = 10;

/// The value of `waljet.consumer_dispatch.handover`. It contains no free text, which the database's encoding might
/// reject.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Handover {
    /// The hashes of the workers' addresses.
    pub(super) workers: BTreeSet<u64>,
    /// The runs of `waljet consumers resume` that were acted on.
    pub(super) resumes: i32,
    /// Whether tenants are served round-robin. The backlog is sorted into queues before any worker can report that.
    pub(super) is_by_tenant: bool,
    #[serde(rename = "gates")]
    pub(super) admissions: Vec<SavedAdmission>,
    pub(super) named_quotas: NamedQuotas,
    /// The events that may have crashed workers, by the hashes of their keys.
    pub(super) suspects: Vec<(u64, Silences)>,
    /// The events that become suspects if their workers are gone.
    pub(super) in_flight: Vec<InFlightEvent>,
    /// Whether the owner had not been told to stop. If the next owner reads `true`, this owner has crashed.
    pub(super) is_active: bool,
    /// Whether only long jobs are left, so that the successor needs no roll call.
    pub(super) is_drained: bool,
}

/// Decides when the next handover is written, and which parts of it.
#[derive(Debug, Default)]
pub(super) struct HandoverWriter {
    /// Whether anything but the waits has changed.
    is_outdated: bool,
    /// The counters whose waits have become longer, and whether one of them has a slow rate.
    changed_waits: BTreeSet<(LimitId, CounterId)>,
    has_slow_start: bool,
    /// Whether any wait may have become shorter, or has moved to another limit.
    is_log_outdated: bool,
    /// Whether the log can be used, and how many waits it has.
    has_log: bool,
    logged_waits: usize,
    /// When the last write began.
    written_at: Time,
    /// The earliest time of the next write.
    not_before: Time,
    /// The workers of the previous dispatcher, for as long as they may still come.
    former_workers: BTreeSet<u64>,
}

impl HandoverWriter {
    pub(super) fn new(former_workers: BTreeSet<u64>) -> Self {
        // The first handover records that this owner is active.
        Self { is_outdated: true, former_workers, ..Self::default() }
    }

    pub(super) fn note_log(&mut self, has_log: bool) {
        self.has_log = has_log;
    }

    /// Returns whether the previous owner knew this worker, in which case it is not a new deployment.
    pub(super) fn is_former_worker(&self, address: &str) -> bool {
        self.former_workers.contains(&stable_hash(address))
    }

    /// Schedules a write, because something that the next owner needs has changed.
    pub(super) fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Schedules a write without delay, because tasks wait for it, or because the process may exit at any moment.
    pub(super) fn mark_urgent(&mut self) {
        self.is_outdated = true;
        self.not_before = Time::ZERO;
    }

    /// Schedules a rewrite of all waits, which a release or an operator may have changed.
    pub(super) fn mark_all_outdated(&mut self) {
        self.is_outdated = true;
        self.is_log_outdated = true;
    }

    /// Records that a call has used part of a burst, or has asked for a pause.
    pub(super) fn note_wait(&mut self, counter: (LimitId, CounterId)) {
        self.changed_waits.insert(counter);
    }

    /// Records the start of a call whose rate is so low that the wait is written at once.
    pub(super) fn note_slow_start(&mut self, counter: (LimitId, CounterId)) {
        self.note_wait(counter);
        self.has_slow_start = true;
    }

    /// Returns whether it is time for the next write.
    pub(super) fn is_due(&self, now: Time) -> bool {
        let are_waits_due = !self.changed_waits.is_empty() && now >= self.written_at + MIN_WRITE_INTERVAL;
        (self.is_outdated || self.has_slow_start || are_waits_due) && now >= self.not_before
    }

    /// Returns the next change to write. `rest` is the handover without the admission state and the workers.
    pub(super) fn write(
        &mut self,
        rest: Handover,
        clock: Clock,
        admissions: &AdmissionController,
        workers: &Workers,
    ) -> HandoverChange {
        let now = clock.now;
        let counters = admissions.counters();
        let uses_log = self.has_log && counters > FEW_COUNTERS;
        // Only the last entry of each counter is needed, so a log with twice as many entries is half obsolete.
        let is_log_empty_or_bloated = !(1..=2 * counters).contains(&self.logged_waits);
        // A full write has all waits, and not only the changed ones.
        let writes_all_waits = take(&mut self.is_log_outdated) || !uses_log || is_log_empty_or_bloated;
        // A full write replaces the log. It also clears a log that is no longer used.
        let clears_log = writes_all_waits && (self.logged_waits > 0 || uses_log);
        if writes_all_waits {
            self.logged_waits = 0;
        }
        let changed = take(&mut self.changed_waits);
        let waits = if writes_all_waits { admissions.all_waits(now) } else { admissions.waits_of(changed, now) };
        let (for_log, for_handover) = if uses_log { (waits, Vec::new()) } else { (Vec::new(), waits) };
        self.logged_waits += for_log.len();

        // If only some waits have changed, append them to the log and leave the handover itself as it is.
        let handover = (take(&mut self.is_outdated) || writes_all_waits).then(|| Handover {
            workers: self.known_workers(workers, clock.tick),
            resumes: admissions.resumes(),
            admissions: admissions.save(&for_handover, now),
            named_quotas: admissions.named_quotas.clone(),
            ..rest
        });
        let saved_waits: usize =
            handover.iter().flat_map(|handover| &handover.admissions).map(SavedAdmission::waits).sum();
        // A slow rate makes each start due at once, but many tenants together still start often. So space out the
        // writes to the log in proportion to the number of tenants.
        let log_delay = (DELAY_PER_WAIT * self.logged_waits.min(counters) as u32).min(MIN_WRITE_INTERVAL);
        self.has_slow_start = false;
        self.written_at = now;
        self.not_before = now + (DELAY_PER_WAIT * saved_waits as u32).max(log_delay);
        HandoverChange {
            handover: handover.map(|handover| json!(handover).to_string()),
            clears_log,
            waits: (!for_log.is_empty()).then(|| (self.logged_waits, json!(for_log).to_string())),
        }
    }

    /// Returns the address hashes of this owner's workers, and of the previous owner's while they may still return.
    fn known_workers(&mut self, workers: &Workers, tick: Tick) -> BTreeSet<u64> {
        if tick > FORMER_WORKER_TICKS {
            self.former_workers.clear();
        }
        let own_workers = workers.addresses().map(|address| stable_hash(address));
        own_workers.chain(self.former_workers.iter().copied()).collect()
    }
}
