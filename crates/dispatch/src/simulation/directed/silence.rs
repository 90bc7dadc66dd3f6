//! Scenarios with workers that miss their heartbeats, because they have crashed or are blocked.
//!
//! A worker sends requests while it is in `scene.workers`, and lists its tasks in `scene.pending`. An event is written
//! as `(aggregate, number)`.

use std::mem::take;
use std::time::Duration;

use super::{Scene, events, handler};
use crate::dispatcher::rules::Assignment;
use crate::simulation::stream::SimMessage;

impl Scene {
    /// Starts a worker that may be silent for this many seconds, gives it a task, and lets it become silent.
    fn with_silent_worker(max_silence: u64) -> (Self, Assignment<SimMessage>) {
        let mut scene = Self::new(1, &[("blocked", 8, handler("*", 1, 5))]);
        scene.max_silence = Duration::from_secs(max_silence);
        scene.publish([0]);
        let task = scene.next_task();
        scene.workers.clear();
        (scene, task)
    }

    /// Starts a worker with this address, or lets the silent one (`"blocked"`) send requests again.
    fn start(&mut self, address: &'static str) {
        self.workers.push((address, 8, handler("*", 1, 5)));
    }
}

/// Another worker is idle, but gets the event only after `max_silence` seconds, still as its first attempt.
#[test]
fn a_silent_worker_keeps_its_task_for_the_time_that_it_has_asked_for() {
    for max_silence in [6, 7, 60] {
        let (mut scene, task) = Scene::with_silent_worker(max_silence);
        scene.start("other");
        scene.advance(max_silence as u32);
        assert!(scene.given.is_empty(), "{max_silence}");
        assert_eq!(scene.rules.open_tasks(&scene.lanes), None, "no transaction is ended");
        scene.advance(2);
        let again = scene.given.pop().unwrap();
        assert_eq!((&*again.address, events(&again), again.events[0].attempt), ("other", events(&task), 1));
    }
}

/// A worker with a `max_silence` of 60 s is silent for 44 s. It keeps its task, but a new event waits for its return.
#[test]
fn a_silent_worker_gets_no_tasks_and_does_not_count_until_it_is_back() {
    let (mut scene, task) = Scene::with_silent_worker(60);
    scene.workers.push(("other", 1, handler("other", 1, 5)));
    scene.advance(4);
    scene.publish([1]);
    scene.advance(40);
    let status = scene.rules.status();
    assert_eq!((scene.given.len(), status.workers, status.tasks), (0, 1, 1));
    assert_eq!(status.unserved_types, ["*"]);
    scene.start("blocked");
    assert_eq!(events(&scene.next_task()), [(1, 1)]);
    scene.succeed(&task);
}

/// A second task is sent just after the worker has blocked. The worker wakes up in time, but its requests of the first
/// two seconds do not list that task yet.
#[test]
fn tasks_that_lie_in_the_socket_of_a_blocked_worker_are_not_lost() {
    for max_silence in [6, 30] {
        let (mut scene, first) = Scene::with_silent_worker(max_silence);
        scene.publish([1]);
        let second = scene.next_task();
        scene.advance(max_silence as u32 - 2);
        let unread = scene.pending.split_off(1);
        scene.start("blocked");
        scene.advance(2);
        scene.pending.extend(unread);
        scene.advance(5);
        assert!(scene.given.is_empty(), "{max_silence}");
        [first, second].iter().for_each(|task| scene.succeed(task));
    }
}

/// The worker returns after 20 s without its task, so the task counts as lost long before `max_silence` is over.
#[test]
fn a_task_that_a_worker_does_not_list_after_its_silence_either_is_given_out_again() {
    let (mut scene, task) = Scene::with_silent_worker(60);
    scene.advance(20);
    scene.pending.clear();
    scene.start("blocked");
    scene.advance(6);
    assert_eq!(take(&mut scene.given).iter().map(events).collect::<Vec<_>>(), [events(&task)]);
}

/// NATS recovers from an outage every 10 s. That must not restart the dead worker's `max_silence` of 60 s each time.
#[test]
fn short_outages_of_the_broker_do_not_leave_a_task_with_a_dead_worker_for_ever() {
    let (mut scene, _) = Scene::with_silent_worker(60);
    scene.start("other");
    for _ in 0..7 {
        scene.advance(10);
        scene.rules.note_nats_recovered();
    }
    assert_eq!(scene.given.len(), 1);
    assert_eq!(scene.given[0].events[0].attempt, 1, "it was given up for its silence, and has not timed out");
}

/// With a `max_silence` of an hour, the event is stored before it starts, so the position does not wait for it.
#[test]
fn the_position_passes_an_event_whose_worker_may_be_silent_for_long() {
    let (mut scene, task) = Scene::with_silent_worker(3600);
    scene.advance(100);
    assert_eq!(scene.database.position.sequence, 1);
    scene.succeed(&task);
}
