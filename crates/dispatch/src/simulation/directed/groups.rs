//! Scenarios with groups: events that share a transaction, while their handler is called once per event.
//!
//! Tests publish events by listing their aggregates. An event is written as `(aggregate, number)`, with numbers from 1.

use std::time::Duration;

use waljet_engine::rules::FailureKind;

use super::{Scene, events, failure, handler};
use crate::dispatcher::rules::{
    Assignment, HandlerSpec, Quota, TaskResponse, WorkerOptions, WorkerRequest, WorkerResponse,
};
use crate::simulation::stream::SimMessage;

/// Returns a handler with groups of up to `size` events, and a timeout of 30 s per event.
fn grouping(size: usize) -> HandlerSpec {
    HandlerSpec { has_groups: true, ..handler("*", size, 30) }
}

/// Returns a scene with one worker, whose groups have up to `size` events. Each event has two attempts.
fn scene(concurrency: usize, size: usize) -> Scene {
    Scene::new(2, &[("a", concurrency, grouping(size))])
}

impl Scene {
    fn publish_for_one_tenant(&mut self, aggregates: impl IntoIterator<Item = usize>) {
        aggregates.into_iter().for_each(|aggregate| self.stream.publish_as(aggregate, "order.paid", None));
    }

    /// The first worker says that a task has failed at the event with this index.
    fn fail_at(&mut self, task: &Assignment<SimMessage>, event: usize, response: TaskResponse) {
        self.pending.retain(|(_, number)| *number != task.task);
        let (address, concurrency, handler) = self.workers[0].clone();
        let options = WorkerOptions { handlers: vec![handler].into(), ..WorkerOptions::default() };
        let responses = vec![WorkerResponse { task: task.task, response, event: Some(event), stack: None }];
        let request = WorkerRequest { concurrency, options, responses, ..WorkerRequest::default() };
        self.rules.handle_request(&mut self.lanes, &address.into(), request, self.now);
    }

    /// Lets this many tasks succeed, and returns their events. Checks that each event is at its first attempt.
    fn work(&mut self, tasks: usize) -> Vec<Vec<(usize, u32)>> {
        let next = |_| {
            let task = self.next_task();
            assert!(task.events.iter().all(|work| work.attempt == 1));
            self.succeed(&task);
            events(&task)
        };
        (0..tasks).map(next).collect()
    }
}

/// A group of five fails at its third event, `(1, 2)`. That event runs alone, and `(1, 3)` has to wait for it.
#[test]
fn only_the_event_that_has_failed_comes_singly_and_that_was_no_attempt() {
    for response in [failure(), TaskResponse::Failed(FailureKind::Rejected, "no".to_owned())] {
        let mut scene = scene(1, 20);
        scene.publish_for_one_tenant([0, 1, 1, 1, 2]);
        let group = scene.next_task();
        assert_eq!(events(&group), [(0, 1), (1, 1), (1, 2), (1, 3), (2, 1)]);
        scene.fail_at(&group, 2, response);
        let mut tasks = scene.work(3);
        tasks[0].sort_unstable();
        assert_eq!(tasks, [vec![(0, 1), (1, 1), (2, 1)], vec![(1, 2)], vec![(1, 3)]]);
    }
}

/// The worker says that a group of three has failed at index 3, which does not exist.
#[test]
fn all_events_come_singly_if_the_answer_names_none_of_them() {
    let mut scene = scene(1, 20);
    scene.publish_for_one_tenant(0..3);
    let group = scene.next_task();
    scene.fail_at(&group, 3, failure());
    assert!(scene.work(3).iter().all(|task| task.len() == 1));
}

/// Each group fails at its second event. After three such rollbacks, the first event runs alone.
#[test]
fn an_event_that_makes_the_next_one_fail_comes_singly_in_the_end() {
    let mut scene = scene(1, 20);
    scene.publish_for_one_tenant(0..10);
    let mut sizes = Vec::new();
    for _ in 0..4 {
        let task = scene.next_task();
        assert_eq!(events(&task)[0], (0, 1));
        sizes.push(task.events.len());
        scene.fail_at(&task, 1, failure());
    }
    assert_eq!(sizes, [10, 9, 8, 1]);
}

/// The first or the second event of aggregate 0 asks for a retry in 30 s. `before` events of that aggregate precede it.
#[test]
fn a_wish_for_a_later_try_holds_back_only_its_event_and_those_behind_it() {
    for before in [0, 1] {
        let mut scene = scene(1, 20);
        scene.publish_for_one_tenant([0, 0, 0, 1]);
        let group = scene.next_task();
        let wish = FailureKind::RetryLater { after: Duration::from_secs(30), pause: false };
        scene.fail_at(&group, before, TaskResponse::Failed(wish, "later".to_owned()));
        let mut others = scene.work(1).concat();
        others.sort_unstable();
        assert_eq!(others, [(0, 1), (1, 1)][1 - before..]);
        scene.advance(28);
        assert!(scene.given.is_empty(), "{:?}", scene.given);
        assert_eq!(scene.work(1)[0][0], (0, before as u32 + 1));
    }
}

/// Six events belong to two tenants or to none, and form one group for each of the three.
#[test]
fn a_group_has_one_tenant() {
    let mut scene = scene(1, 20);
    for (aggregate, tenant) in [(0, Some(1)), (1, None), (2, Some(2)), (3, Some(1)), (4, None), (0, Some(2))] {
        scene.stream.publish_as(aggregate, "order.paid", tenant);
    }
    assert_eq!(scene.work(3), [[(0, 1), (3, 1)], [(1, 1), (4, 1)], [(2, 1), (0, 2)]]);
}

/// A worker has four slots, and groups of up to five events. Each case is the number of aggregates, and the expected
/// sizes of the first four tasks.
#[test]
fn aggregates_share_a_transaction_only_if_there_is_no_free_capacity_for_each() {
    for (aggregates, sizes) in [(4, [1, 1, 1, 1]), (10, [3, 3, 2, 2]), (40, [5, 5, 5, 5])] {
        let mut scene = scene(4, 5);
        scene.publish_for_one_tenant(0..aggregates);
        scene.advance(1);
        assert_eq!(scene.given.iter().map(|task| task.events.len()).collect::<Vec<_>>(), sizes);
    }
}

/// A group of ten gets no response. It is given up only after ten timeouts of 30 s and a margin.
#[test]
fn each_event_of_a_group_has_the_whole_time_of_its_handler() {
    let mut scene = scene(1, 20);
    scene.publish_for_one_tenant(0..10);
    let group = scene.next_task();
    scene.advance(10 * 30);
    assert!(scene.given.is_empty(), "the group was given up");
    scene.advance(2 * 30);
    // The worker has free capacity again.
    scene.pending.clear();
    assert_eq!((group.events.len(), scene.next_task().events.len()), (10, 1));
}

/// During a deployment, the old worker asks for groups, and the new one sets `max_running` for the same handler.
#[test]
fn there_are_no_groups_while_another_worker_limits_the_handler() {
    let limited = HandlerSpec { quota: Quota { max_running: Some(2), ..Quota::default() }, ..handler("*", 1, 30) };
    let mut scene = Scene::new(2, &[("old", 1, grouping(20)), ("new", 1, limited)]);
    scene.publish_for_one_tenant(0..10);
    assert!(scene.work(10).iter().all(|task| task.len() == 1));
}
