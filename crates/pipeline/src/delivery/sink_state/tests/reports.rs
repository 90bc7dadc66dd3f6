//! Tests of what the sink task reports to the log, the status and an observer.

use std::sync::Mutex;

use super::*;
use crate::log::tests::TestLog;
use crate::{DeliveryReport, LabelOptions};

#[tokio::test(start_paused = true)]
async fn a_repeated_failure_is_logged_once_and_so_is_its_end() {
    let (mut state, log) = (queue_of(&[]), TestLog::start());
    state.reopen(opened(Chain));
    log.assert_new(&["stream open"]);
    for (code, lines) in [
        (Code::retry("away"), &["WARN publishing failed", "stream open"][..]),
        (Code::retry("away"), &[]),
        (error::MODE_CHANGE, &["INFO the cause"]),
        (Code::halt("denied"), &[]),
    ] {
        state.report_failure(&Fault::new(code, "the cause"));
        assert_eq!(state.status_tracker.status().sink.fault.unwrap().code, code);
        state.reopen(opened(Chain));
        log.assert_new(lines);
    }
}

#[test]
fn a_catch_up_warns_of_a_known_id_unless_it_has_sent_the_event_before() {
    for (mode, attempts, duplicate, warning) in [
        (Chain, 1, true, Some("reported an event as a duplicate")),
        (Fast, 1, true, Some("at or shortly before")),
        (Chain, 2, true, None),
        (Fast, 2, true, None),
        (Chain, 1, false, None),
    ] {
        let mut state = queue_of(&[10]);
        state.dead_letters.options.by_id = true;
        for _ in 0..attempts {
            state.reopen(opened(mode));
        }
        let log = TestLog::start();
        state.handle_ack(Ack { token: 0, sequence: LAST + 1, duplicate });
        log.assert_new(warning.as_slice());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lane_that_waits_stays_alive_and_shows_its_window() {
    let (mut state, (sender, items)) = (queue_of(&[]), mpsc::channel(1));
    (state.items, state.identity) = (items, None);
    tokio::time::timeout(TICK_INTERVAL * 60, state.wait_for_first_connection()).await.unwrap_err();
    assert!(state.status_tracker.status().live);
    sender.try_send(vec![SourceItem::Connected(Box::new(server()), None)]).unwrap();
    tokio::time::timeout(TICK_INTERVAL, state.wait_for_first_connection()).await.unwrap().unwrap();
    sender.try_send(vec![event(10), event(20)]).unwrap();
    state.run_while_receiving(tokio::time::sleep(TICK_INTERVAL * 60)).await.unwrap().unwrap();
    let status = state.status_tracker.status();
    assert_eq!((status.live, status.window.events), (true, 2));
}

#[test]
fn the_keeper_is_woken_only_for_a_later_position_and_a_new_connection_can_lower_it() {
    let mut state = queue_of(&[]);
    state.receive([SourceItem::Mark(Lsn(50))]);
    let progress = state.progress.subscribe();
    state.receive([SourceItem::Mark(Lsn(50))]);
    assert!(!progress.has_changed().unwrap());
    state.handle_connection(Identity { slot_confirmed: Lsn(30), ..server() }, None).unwrap();
    assert_eq!((state.confirmed_lsn(), progress.borrow().connections), (Some(30), 2));
}

#[derive(Debug, Default)]
struct RecordingObserver(Mutex<Vec<Position>>);

impl Observer for RecordingObserver {
    fn ended(&self, delivery: &DeliveryReport<'_>) {
        self.0.lock().unwrap().push(delivery.message.position);
    }
}

#[test]
fn an_observer_learns_of_each_sent_event_and_labels_count_only_the_stored_ones() {
    let (mut state, ended, registry) =
        (queue_of(&[10, 20, 30, 40]), Arc::new(RecordingObserver::default()), prometheus::Registry::new());
    let mut labelled = Arc::into_inner(status_tracker(WindowOptions::default())).unwrap();
    let labels = LabelOptions { event_type: true, tenant: false, max_series: 9 };
    labelled.metrics = labelled.metrics.with_labels(&registry, labels).unwrap();
    (state.latencies, state.omits_refused) = (LatencyBuffer::new(&labelled), true);
    state.observer = Some(Arc::<RecordingObserver>::clone(&ended));
    state.reopen(opened(Chain));
    state.report_duplicate(2, LAST);
    state.skip_stored_entry(3);
    assert_eq!(*ended.0.lock().unwrap(), [10, 20, 30, 40].map(at));
    let metrics = prometheus::TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
    assert!(metrics.ends_with("} 2\n"), "{metrics}");
}
