//! Which lane shows whether a handler that is down works again.

use waljet_engine::rules::{Queue, QueuePosition, Schedule, Tenant, Time};

use super::super::gates::{Gate, Trial};
use super::super::handler::GateId;

/// Chooses the lane for the next trial of a handler. `served` has the queues with waiting events, and their handlers.
///
/// Returns how many tenants it has visited.
pub(super) fn choose_lane<M>(
    schedule: &Schedule<'_, M>,
    gate: &mut Gate,
    served: &[(&Queue, GateId)],
    now: Time,
) -> usize {
    let Some((trial, trial_time)) = gate.next_trial() else { return 0 };
    let queues: Vec<_> = served.iter().filter(|(_, id)| *id == gate.id()).map(|(queue, _)| *queue).collect();
    let chosen = gate.trial_lane().cloned();
    let mut visited_tenants = 0;
    let mut is_open = |tenant: &Tenant| {
        visited_tenants += 1;
        gate.earliest_start(Some(tenant), now) <= now.max(trial_time)
    };
    // A choice stays. Its event may need a while to be loaded, and newer ones can keep coming.
    let stays = chosen.is_some_and(|(queue, position)| {
        queues.contains(&&queue) && schedule.is_waiting_at(&queue, &position) && is_open(&position.tenant)
    });
    if !stays {
        let lane = find_lane(schedule, trial, &queues, is_open);
        gate.set_trial_lane(lane);
    }
    visited_tenants
}

/// Returns the lane that a trial takes from the queues of its handler.
fn find_lane<M>(
    schedule: &Schedule<'_, M>,
    trial: Trial,
    queues: &[&Queue],
    mut is_open: impl FnMut(&Tenant) -> bool,
) -> Option<(Queue, QueuePosition)> {
    let mut find = |wanted: Trial| {
        let mut ends = Vec::new();
        for queue in queues.iter().filter(|queue| queue.is_retry == (wanted == Trial::Repeated)) {
            ends.extend(schedule.ends(queue, &mut is_open).map(|position| (*queue, position)));
        }
        let by_turn = |(_, position): &(&Queue, &QueuePosition)| position.turn;
        let ends = ends.into_iter();
        let (queue, position) =
            if wanted == Trial::Newest { ends.max_by_key(by_turn) } else { ends.min_by_key(by_turn) }?;
        Some((queue.clone(), position.clone()))
    };
    let second_choice = if trial == Trial::Repeated { Trial::Oldest } else { Trial::Repeated };
    find(trial).or_else(|| find(second_choice))
}
