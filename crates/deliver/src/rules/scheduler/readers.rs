//! Decides which reader reads which part of the stream, and applies backpressure to the readers.
//!
//! The main reader serves all targets (webhook endpoints) that keep up. A target whose buffer is full falls behind, and
//! delays no other. When it has capacity again, a catch-up scan reads the stream for it, page by page. A page serves
//! every target whose position is on it, so targets that are close together share their scans.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use super::Scheduler;
use crate::rules::backlog::{Arrival, Matched};
use crate::rules::outcome::Notice;
use crate::rules::target::{SharedState, TargetState, Visits};
use crate::rules::{Sequence, TargetId, Time};

/// The maximum time for which backpressure stops a reader. So slow targets fall behind instead of blocking it, and
/// their events are still counted.
const MAX_READ_DELAY: Duration = Duration::from_millis(50);
/// How many pages are read for one target before the next one is served.
const PAGES_IN_A_ROW: u32 = 32;
/// A scan begins up to this many messages earlier, if other targets can then share it.
const MAX_SHARED_SCAN_DISTANCE: Sequence = 2000;
/// A reader's targets have plenty of events when their buffers together hold this many read-ahead windows.
const PLENTY_WINDOWS: usize = 3;

/// What a target needs from the stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Demand {
    /// The target follows the main reader, but cannot send.
    #[default]
    Nothing,
    /// The target follows the main reader, and could use more events.
    More,
    /// The target follows the main reader, and has enough events for now.
    Enough,
    /// The target is behind, and has enough events for now.
    Later,
    /// The target is behind, and needs the messages after this sequence.
    Scan(Sequence),
}

impl Demand {
    pub(super) fn of<B: Clone>(target: &TargetState<B>, shared: &SharedState) -> Self {
        match target.next_scan(shared) {
            Some(after) => Self::Scan(after),
            None if target.backlog.behind.is_some() => Self::Later,
            None if target.is_paused() || target.health.is_unhealthy() => Self::Nothing,
            None if target.is_low(&target.backlog, shared) => Self::More,
            None => Self::Enough,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ReaderState {
    /// The main reader has read everything up to this sequence.
    pub(super) head: Sequence,
    /// When the main reader last delivered a page, and when a scan was last considered.
    read_at: Time,
    scanned_at: Time,
    /// The number of buffered events, summed over the targets with `Demand::More`, and over those with `Demand::Scan`.
    from_main: usize,
    from_scans: usize,
    /// The number of targets with [`Demand::More`], and with [`Demand::Enough`].
    more: usize,
    enough: usize,
    /// The targets that are behind the main reader.
    behind: BTreeSet<TargetId>,
    /// The targets that need a scan, each with the sequence after which it must begin.
    scans: BTreeMap<TargetId, Sequence>,
    /// The target whose turn it is to be scanned for.
    current_target: TargetId,
    /// How many more pages are read for `current_target` before the next target is served.
    pages_left: u32,
}

impl ReaderState {
    pub(super) fn new(head: Sequence) -> Self {
        Self { head, ..Self::default() }
    }

    /// Returns the total of buffered events to which a target with this demand contributes.
    fn sum_for(&mut self, demand: Demand) -> Option<&mut usize> {
        match demand {
            Demand::More => Some(&mut self.from_main),
            Demand::Scan(_) => Some(&mut self.from_scans),
            Demand::Nothing | Demand::Enough | Demand::Later => None,
        }
    }

    /// Updates the totals after a change to a target. Each pair is its demand and its number of buffered events: first
    /// before the change, then after it. The stored demand is overwritten with the new one.
    pub(super) fn update(
        &mut self,
        id: TargetId,
        (old_demand, old_len): (&mut Demand, usize),
        (demand, new_len): (Demand, usize),
    ) {
        if let Some(sum) = self.sum_for(*old_demand) {
            *sum -= old_len;
        }
        if let Some(sum) = self.sum_for(demand) {
            *sum += new_len;
        }
        match std::mem::replace(old_demand, demand) {
            before if before == demand => return,
            Demand::Nothing => {}
            Demand::More => self.more -= 1,
            Demand::Enough => self.enough -= 1,
            Demand::Later | Demand::Scan(_) => {
                self.behind.remove(&id);
                self.scans.remove(&id);
            }
        }
        match demand {
            Demand::Nothing => {}
            Demand::More => self.more += 1,
            Demand::Enough => self.enough += 1,
            Demand::Later => drop(self.behind.insert(id)),
            Demand::Scan(after) => {
                self.behind.insert(id);
                self.scans.insert(id, after);
            }
        }
    }
}

impl<B: Clone> Scheduler<B> {
    /// Returns whether hundreds of targets are being sent to, and `events` buffered events are enough to keep them
    /// busy. Reading more would use up the memory for bodies, so most events would be buffered without one and be read
    /// again, one by one. With few targets, or only slow ones, this is never true.
    fn is_plenty(&self, events: usize) -> bool {
        let SharedState { busy, limits, .. } = &self.shared;
        *busy >= limits.requests.div_ceil(4) && events >= PLENTY_WINDOWS * limits.window
    }

    /// Returns whether the main reader should slow down (backpressure). Apart from waiting for a large save, it slows
    /// down only if more events would not be sent sooner. Reading on would then make fast targets fall behind, and
    /// their events would be read twice.
    pub(crate) fn has_read_enough(&self) -> bool {
        let ReaderState { more, enough, from_main, .. } = self.readers;
        let targets_have_enough = more == 0 && enough > 0;
        targets_have_enough || self.permits.are_all_used() || self.is_plenty(from_main) || self.has_large_save()
    }

    /// Returns until when the main reader should wait.
    pub(crate) fn reader_waits_until(&self) -> Option<Time> {
        Some(self.readers.read_at + MAX_READ_DELAY).filter(|until| self.has_read_enough() && *until > self.shared.now)
    }

    /// Returns until when scans should wait, because their targets have plenty of buffered events.
    pub(super) fn scans_wait_until(&self) -> Option<Time> {
        let ReaderState { scanned_at, from_scans, .. } = self.readers;
        Some(scanned_at + MAX_READ_DELAY).filter(|until| self.is_plenty(from_scans) && *until > self.shared.now)
    }

    /// Accepts the next page of the main reader, which has now read everything up to `to`.
    pub(crate) fn on_page<F: FnOnce() -> Arrival<B>>(
        &mut self,
        messages: impl Iterator<Item = Matched<B, F>>,
        to: Sequence,
    ) {
        for message in messages {
            for id in &message.targets {
                self.update(*id, |target, shared| {
                    if target.backlog.behind.is_none() && target.backlog.ahead.len() < target.capacity(shared) {
                        target.push(&message.arrival, message.memory, shared);
                    } else {
                        target.backlog.miss(message.sequence, message.stored_at);
                    }
                });
            }
        }
        self.readers.head = to;
        self.readers.read_at = self.shared.now;
    }

    /// Returns after which sequence the next page of a scan should begin, if a target needs one.
    pub(crate) fn next_scan(&mut self) -> Option<Sequence> {
        if self.has_large_save() || self.scans_wait_until().is_some() {
            return None;
        }
        let ReaderState { scans, current_target, pages_left, scanned_at, .. } = &mut self.readers;
        *scanned_at = self.shared.now;
        if *pages_left == 0 || !scans.contains_key(current_target) {
            // The targets after the current one, and then all targets from the beginning.
            let mut round_robin = scans.range((Bound::Excluded(*current_target), Bound::Unbounded)).chain(&*scans);
            let next_in_turn = round_robin.clone().next();
            // Prefer a target that is far from the current one, because those close to it have just shared its scan.
            let served = scans.get(current_target);
            let distant =
                round_robin.find(|(_, at)| served.is_none_or(|served| (*at - served).abs() > MAX_SHARED_SCAN_DISTANCE));
            let (next, _) = distant.or(next_in_turn)?;
            *current_target = *next;
            *pages_left = PAGES_IN_A_ROW;
        }
        *pages_left -= 1;
        let after = *scans.get(current_target)?;
        // Begin at the earliest nearby position, so that the page serves those targets too.
        scans.values().copied().filter(|other| (after - MAX_SHARED_SCAN_DISTANCE..=after).contains(other)).min()
    }

    /// Accepts a page of a scan, which has all messages in `after + 1..=to`.
    pub(crate) fn on_scan_page<F: FnOnce() -> Arrival<B>>(
        &mut self,
        after: Sequence,
        messages: impl Iterator<Item = Matched<B, F>>,
        to: Sequence,
    ) {
        // Messages beyond the head will come from the main reader.
        let to = to.min(self.readers.head);
        let mut visits = self.visits(after, to);
        for message in messages.take_while(|message| message.sequence <= to) {
            for id in &message.targets {
                let Some(visit) = visits.get_mut(id) else { continue };
                self.update(*id, |target, shared| target.offer_event(visit, &message, shared));
            }
        }
        self.end_visits(visits, to);
    }

    /// Moves the targets that are behind past `to`, after a scan has found that all messages up to there have expired.
    pub(crate) fn expired(&mut self, to: Sequence) {
        let to = to.min(self.readers.head);
        self.removed(Sequence::MIN, to);
        self.end_visits(self.visits(Sequence::MIN, to), to);
    }

    /// Handles a scan's finding that messages in `after + 1..=to` are gone. A target that had not counted its events in
    /// that range gets `MaybeExpired`. Events that were counted are reported later, when their target has caught up,
    /// because only then is it known how many are missing.
    pub(crate) fn removed(&mut self, after: Sequence, to: Sequence) {
        for id in self.visits(after, to).into_keys() {
            self.update(id, |target, shared| {
                if target.backlog.behind.and_then(|behind| behind.counted_to).is_some_and(|counted| counted < to) {
                    shared.notices.push((id, Notice::MaybeExpired));
                }
            });
        }
    }

    /// Begins a scan page for each target that is behind and can use it.
    fn visits(&self, after: Sequence, to: Sequence) -> BTreeMap<TargetId, Visits> {
        let visit = |id: &TargetId| Some((*id, self.targets.get(id)?.target.begin_page(after, to)?));
        self.readers.behind.iter().filter_map(visit).collect()
    }

    fn end_visits(&mut self, visits: BTreeMap<TargetId, Visits>, to: Sequence) {
        let head = self.readers.head;
        for (id, visit) in visits {
            self.update(id, |target, shared| target.end_page(visit, to, head, shared));
        }
    }
}
