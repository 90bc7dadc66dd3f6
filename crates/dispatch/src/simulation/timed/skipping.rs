//! Tests `waljet consumers skip` with a large backlog.

use waljet_engine::database::Skip;

use super::{STEPS_IN_A_SECOND, TimedService, handler, limited, ms, options, seconds};

/// Tenant 1 has 100,000 newsletters waiting for a rate of 1/h, in the database and in the stream. An operator skips
/// them.
#[test]
fn a_skip_gives_up_a_backlog_wherever_it_waits_and_no_other_type_tenant_or_later_event() {
    let handlers = [limited("news", Some("1/h"), None, true), handler("other")];
    let mut service = TimedService::new(&options(&handlers), |_| (ms(10), None));
    // Of the two `other` events, that of aggregate 200,000 could start, and so moves the newsletters into the database.
    // That of aggregate 7 has to wait behind a newsletter.
    service.publish("news", Some(1), 0..5000);
    service.publish("other", None, [7, 200_000]);
    service.until(|service| service.database.effects.len() == 2);
    service.publish("news", Some(1), 5000..100_001);
    service.advance(seconds(3));
    let stored = service.database.stored();
    assert!((1000..10_000).contains(&stored), "{stored}");

    // The event of tenant 2 makes the dispatcher move more of the backlog, until the next tick finds the skip. Publish
    // it 30 steps before that tick, since a whole second would be enough to move everything.
    service.until(|service| (service.steps + 30).is_multiple_of(STEPS_IN_A_SECOND));
    service.publish("news", Some(2), [300_000]);
    let (pattern, tenant, to) = ("news".to_owned(), Some("1".to_owned()), service.stream.messages.len() as u64);
    let history = "somebody".to_owned();
    service.database.skips.push(Skip {
        skip_id: 1,
        pattern,
        tenant,
        to,
        committed_by: service.stream.clock,
        history,
        is_finished: false,
    });
    service.publish("news", Some(1), [400_000]);
    service.until(|service| service.status().report.last_skip == Some(1));
    let stored = service.max_stored;
    assert!(stored < 50_000, "{stored}");
    service.database.finish_skip();
    service.until(|service| service.database.skipped.len() == 100_000 && service.database.effects.len() == 4);
    assert_eq!(service.max_stored, stored, "skipped events have waited in the database");

    service.kill_dispatcher();
    service.workers.iter_mut().for_each(|worker| worker.options = options(&[handler("news"), handler("other")]));
    service.advance(seconds(10));
    service.database.effects.sort_unstable();
    // The newsletter from before the rate was used up, both `other` events, that of tenant 2, and the one after the
    // skip.
    assert_eq!(service.database.effects, [(0, 1), (7, 2), (200_000, 1), (300_000, 1), (400_000, 1)]);
}
