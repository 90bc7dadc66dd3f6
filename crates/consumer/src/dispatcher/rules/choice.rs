//! Which worker gets an event.

use super::verdict::FailureHistory;
use super::workers::{Offer, Worker, Workers};
use super::{Beat, WorkerAddress};
use crate::owner::rules::Time;

/// How long an event that has failed waits for the best worker, while another one could take it.
const PATIENCE: Beat = 10;

/// Who gets an event.
pub(super) enum Choice<'a> {
    Worker(&'a Offer),
    /// None for this event, but maybe one for the next.
    Later,
    AllBusy,
}

/// The workers at one moment, as one handler can use them.
pub(super) struct Chooser<'a> {
    pub(super) workers: &'a Workers,
    pub(super) beat: Beat,
    pub(super) now: Time,
    /// Whether the task must not wait in a worker's queue.
    pub(super) needs_free_place: bool,
    /// The workers in whose queues no task may wait.
    pub(super) reserved: &'a [WorkerAddress],
}

impl Chooser<'_> {
    /// Chooses the least busy worker, and for an event that has failed, one at which it has not.
    pub(super) fn choose<'a>(&self, offers: &'a [Offer], history: Option<&mut FailureHistory>) -> Choice<'a> {
        let beat = self.beat;
        let all = || offers.iter().filter_map(|offer| Some((offer, self.workers.all.get(&offer.address)?)));
        let has_healthy = all().any(|(_, worker)| !worker.is_ailing());
        let is_trusted = |worker: &Worker| !has_healthy || !worker.is_ailing();
        let least_busy = |is_fit: &dyn Fn(&Offer, &Worker) -> bool| {
            let fit = all().filter(|(offer, worker)| is_fit(offer, worker));
            let loads = fit.filter_map(|(offer, worker)| Some((offer, (self.load(offer, worker)?, worker.served))));
            loads.min_by_key(|(_, load)| *load).map(|(offer, _)| offer)
        };
        // One event in each beat shows whether a worker has recovered.
        let Some(any) = least_busy(&|_, worker| is_trusted(worker) || worker.served != Some(beat)) else {
            return Choice::AllBusy;
        };
        let Some(history) = history else { return Choice::Worker(any) };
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

    /// Returns how busy a worker is. `None` if it cannot take the task.
    fn load(&self, offer: &Offer, worker: &Worker) -> Option<usize> {
        let may_queue = !self.needs_free_place && !self.reserved.contains(&offer.address);
        worker.load(self.beat, self.now).filter(|_| may_queue || worker.has_free_place(self.beat, self.now))
    }
}
