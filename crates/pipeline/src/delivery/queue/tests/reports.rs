//! What the lane tells the log, the status and an observer.

use std::sync::Mutex;

use super::*;
use crate::log::tests::Log;
use crate::{Delivery, LabelOptions};

#[tokio::test(start_paused = true)]
async fn a_repeated_failure_is_logged_once_and_so_is_its_end() {
    let (mut queue, log) = (queue_of(&[]), Log::start());
    queue.reopen(opened(Chain));
    log.assert_new(&["stream open"]);
    for (code, lines) in [
        (Code::retry("away"), &["WARN publishing failed", "stream open"][..]),
        (Code::retry("away"), &[]),
        (error::MODE_CHANGE, &["INFO the cause"]),
        (Code::halt("denied"), &[]),
    ] {
        queue.failed(&Fault::new(code, "the cause"));
        assert_eq!(queue.monitor.status().sink.fault.unwrap().code, code.name());
        queue.reopen(opened(Chain));
        log.assert_new(lines);
    }
}

#[test]
fn a_catch_up_warns_of_a_known_id_unless_it_has_sent_the_event_before() {
    for (mode, attempts, duplicate, warning) in [
        (Chain, 1, true, Some("had the id of an event already")),
        (Fast, 1, true, Some("at or shortly before")),
        (Chain, 2, true, None),
        (Fast, 2, true, None),
        (Chain, 1, false, None),
    ] {
        let mut queue = queue_of(&[10]);
        queue.dead_letters.options.by_id = true;
        for _ in 0..attempts {
            queue.reopen(opened(mode));
        }
        let log = Log::start();
        queue.acknowledged(Ack { token: 0, sequence: LAST + 1, duplicate });
        log.assert_new(warning.as_slice());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lane_that_waits_stays_alive_and_shows_its_window() {
    let (mut queue, (sender, items)) = (queue_of(&[]), mpsc::channel(1));
    (queue.items, queue.identity) = (items, None);
    tokio::time::timeout(TICK * 60, queue.first_connection()).await.unwrap_err();
    assert!(queue.monitor.status().live);
    sender.try_send(vec![Item::Connected(Box::new(server()), None)]).unwrap();
    tokio::time::timeout(TICK, queue.first_connection()).await.unwrap().unwrap();
    sender.try_send(vec![event(10), event(20)]).unwrap();
    queue.meanwhile(tokio::time::sleep(TICK * 60)).await.unwrap().unwrap();
    let status = queue.monitor.status();
    assert_eq!((status.live, status.window.events), (true, 2));
}

#[test]
fn the_keeper_is_woken_only_for_a_later_position_and_a_new_connection_can_lower_it() {
    let mut queue = queue_of(&[]);
    queue.receive([Item::Mark(Lsn(50))]);
    let progress = queue.progress.subscribe();
    queue.receive([Item::Mark(Lsn(50))]);
    assert!(!progress.has_changed().unwrap());
    queue.connected(Identity { slot_confirmed: Lsn(30), ..server() }, None).unwrap();
    assert_eq!((queue.confirmed_lsn(), progress.borrow().connections), (Some(30), 2));
}

#[derive(Debug, Default)]
struct Ended(Mutex<Vec<Position>>);

impl Observer for Ended {
    fn ended(&self, delivery: &Delivery<'_>) {
        self.0.lock().unwrap().push(delivery.message.position);
    }
}

#[test]
fn an_observer_learns_of_each_sent_event_and_labels_count_only_the_stored_ones() {
    let (mut queue, ended, registry) =
        (queue_of(&[10, 20, 30, 40]), Arc::new(Ended::default()), prometheus::Registry::new());
    let mut labelled = Arc::into_inner(monitor(WindowOptions::default())).unwrap();
    let labels = LabelOptions { event_type: true, tenant: false, max_series: 9 };
    labelled.metrics = labelled.metrics.with_labels(&registry, labels).unwrap();
    (queue.times, queue.omits_refused) = (Times::new(&labelled), true);
    queue.observer = Some(Arc::<Ended>::clone(&ended));
    queue.reopen(opened(Chain));
    queue.report_duplicate(2, LAST);
    queue.found_stored(3);
    assert_eq!(*ended.0.lock().unwrap(), [10, 20, 30, 40].map(at));
    let metrics = prometheus::TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
    assert!(metrics.ends_with("} 2\n"), "{metrics}");
}
