//! Which worker gets which events.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::workers::{Offer, Worker};
use super::{Beat, Dispatch, Run, Task, WorkerAddress};
use crate::owner::rules::{Flow, Item, Place, Time, Work};

/// An event that a worker may keep for longer is stored first. In the stream, it would hold back the position.
const SLOW: Duration = Duration::from_secs(30);
/// How long an event waits in memory for a worker with its type, as in a restart.
const RESTART: Beat = 3;
/// How long an event that has failed waits for the best worker, while another one could take it.
const PATIENCE: Beat = 10;

/// A task to send.
#[derive(Debug)]
pub(crate) struct Assignment<M> {
    pub(crate) address: WorkerAddress,
    pub(crate) task: u64,
    pub(crate) handler: usize,
    pub(crate) timeout: Duration,
    pub(crate) events: Vec<Work<M>>,
}

/// Who gets an event.
enum Choice<'a> {
    Worker(&'a Offer),
    /// None for this event, but maybe one for the next.
    Later,
    AllBusy,
}

impl<M> Dispatch<M> {
    /// Gives the events that can start to workers. The events of a task have at most so many bytes, or there is one.
    pub(crate) fn assign(&mut self, flow: &mut Flow<M>, now: Time, bytes: usize) -> Vec<Assignment<M>> {
        flow.resume(now);
        let mut kinds = flow.ready_kinds();
        while kinds.iter().filter(|kind| self.divert(flow, kind)).count() > 0 {
            kinds = flow.ready_kinds();
        }
        let mut assignments = Vec::new();
        for kind in &kinds {
            let (offers, mut index) = (self.workers.offers(kind), 0);
            while let Some((key, _)) = flow.ready_lane(kind, index) {
                let key = key.clone();
                match self.choose(&key, &offers, now) {
                    Choice::Worker(offer) => assignments.push(self.open_task(flow, &key, offer, (&kinds, bytes))),
                    Choice::Later => index += 1,
                    Choice::AllBusy => break,
                }
            }
        }
        self.note_demand(now);
        assignments
    }

    /// Takes out the events of a type that do not go to a worker from here. Returns whether there were any.
    fn divert(&mut self, flow: &mut Flow<M>, kind: &Arc<str>) -> bool {
        let offers = self.workers.offers(kind);
        let is_dropped = !self.intake.is_declared(kind);
        // Without any worker, the stream is the better place to wait.
        let has_waited = self.beat - self.last_departure >= RESTART || flow.is_full();
        let is_unserved = offers.is_empty() && has_waited && self.workers.running().next().is_some();
        if !is_dropped && !is_unserved && offers.iter().all(|offer| offer.timeout.max(offer.max_silence) <= SLOW) {
            return false;
        }
        let (mut index, mut has_any) = (0, false);
        while let Some((key, events)) = flow.ready_lane(kind, index) {
            let (key, is_stored) = (key.clone(), matches!(events.front(), Some(Item { place: Place::Stored(_), .. })));
            if is_dropped {
                flow.discard_first(&key);
            } else if is_unserved {
                flow.wait_for_handler(&key, kind);
            } else if is_stored {
                index += 1;
                continue;
            } else {
                flow.move_out_of_the_way(&key);
            }
            has_any = true;
        }
        has_any
    }

    /// Chooses the least busy worker, and for an event that has failed, one at which it has not.
    fn choose<'a>(&mut self, key: &str, offers: &'a [Offer], now: Time) -> Choice<'a> {
        let beat = self.beat;
        let all = || offers.iter().filter_map(|offer| Some((offer, self.workers.all.get(&offer.address)?)));
        let has_healthy = all().any(|(_, worker)| !worker.is_ailing());
        let is_trusted = |worker: &Worker| !has_healthy || !worker.is_ailing();
        let least_busy = |is_fit: &dyn Fn(&Offer, &Worker) -> bool| {
            let fit = all().filter(|(offer, worker)| is_fit(offer, worker));
            let loads = fit.filter_map(|(offer, worker)| Some((offer, (worker.load(beat, now)?, worker.served))));
            loads.min_by_key(|(_, load)| *load).map(|(offer, _)| offer)
        };
        // One event in each beat shows whether a worker has recovered.
        let Some(any) = least_busy(&|_, worker| is_trusted(worker) || worker.served != Some(beat)) else {
            return Choice::AllBusy;
        };
        let Some(history) = self.failure_histories.get_mut(key) else { return Choice::Worker(any) };
        let is_patient = beat - *history.first_offered.get_or_insert(beat) < PATIENCE;
        let is_untried = |offer: &Offer| !history.failed_at.contains(&offer.address);
        let has_untried = all().any(|(offer, worker)| is_trusted(worker) && is_untried(offer));
        // If a worker ends with only one suspect, that one is to blame.
        let is_best = |offer: &Offer, worker: &Worker| {
            (!has_untried || is_untried(offer)) && (!history.is_suspect || worker.suspects == 0)
        };
        least_busy(&|offer, worker| is_trusted(worker) && is_best(offer, worker))
            .or_else(|| least_busy(&|_, worker| is_trusted(worker) && !is_patient))
            .map_or(Choice::Later, Choice::Worker)
    }

    /// Starts the first event of a lane. For a batch, it adds those that follow, and those of other lanes.
    fn open_task(
        &mut self,
        flow: &mut Flow<M>,
        key: &Arc<str>,
        offer: &Offer,
        (kinds, bytes): (&[Arc<str>], usize),
    ) -> Assignment<M> {
        let worker = self.workers.all.entry(offer.address.clone()).or_default();
        let is_suspect = self.failure_histories.get(key).is_some_and(|history| history.is_suspect);
        let is_single = |key: &str, first: &Item<M>| first.is_single || self.failure_histories.contains_key(key);
        let mut runs = Vec::new();
        if offer.batch > 1 && flow.first(key).is_some_and(|first| !is_single(key, first)) {
            let is_handled = |kind: &str| worker.handler(kind) == Some(offer.handler);
            let mut room = Room { events: offer.batch, bytes };
            let own = flow.first(key).map(|first| first.kind.clone());
            for kind in own.iter().chain(kinds).filter(|kind| is_handled(kind)) {
                let mut index = 0;
                while let Some((key, events)) = flow.ready_lane(kind, index).filter(|_| room.events > 0) {
                    if events.front().is_some_and(|first| is_single(key, first)) {
                        index += 1;
                        continue;
                    }
                    let (key, run) = (key.clone(), room.take(events, is_handled));
                    if run == 0 {
                        break;
                    }
                    runs.push(flow.start_run(&key, run));
                }
                if runs.is_empty() {
                    break;
                }
            }
        }
        if runs.is_empty() {
            runs.push(flow.start_run(key, 1));
        }
        (worker.tasks, worker.served) = (worker.tasks + 1, Some(self.beat));
        worker.suspects += usize::from(is_suspect);
        self.last_task += 1;
        let run = |events: &Vec<Work<M>>| {
            Some(Run { key: events.first()?.key.clone(), places: events.iter().map(|work| work.place).collect() })
        };
        let Offer { address, handler, timeout, .. } = offer.clone();
        let (sent, listed) = (self.beat, self.beat);
        let task = Task { address, runs: runs.iter().filter_map(run).collect(), is_suspect, timeout, sent, listed };
        self.tasks.insert(self.last_task, task);
        let events = runs.into_iter().flatten().collect();
        Assignment { address: offer.address.clone(), task: self.last_task, handler, timeout, events }
    }
}

/// What still fits into a batch.
struct Room {
    events: usize,
    bytes: usize,
}

impl Room {
    /// Returns how many of the first events of a lane join the batch.
    fn take<M>(&mut self, events: &VecDeque<Item<M>>, is_handled: impl Fn(&str) -> bool) -> usize {
        let mut taken = 0;
        for item in events.iter().take(self.events) {
            if item.is_single || item.size > self.bytes || !is_handled(&item.kind) {
                break;
            }
            self.bytes -= item.size;
            taken += 1;
        }
        self.events -= taken;
        taken
    }
}
