//! Tests releases with a backfill that are rolled back, and then deployed again.

use super::{TimedService, handler, ms, options, seconds};

const AGGREGATES: usize = 500;
const PAYMENTS: usize = 5 * AGGREGATES;

/// A release backfills five payments per aggregate, and loses its only worker after 50 of them. New orders must not
/// wait for the rest. Before the release returns, an operator may drop the type, and the dispatcher may crash.
#[test]
fn a_withdrawn_backfill_holds_nothing_back_and_later_gives_the_rest_in_order() {
    for (is_dropped, has_new_owner) in [(false, false), (false, true), (true, false), (true, true)] {
        let (old, new) = (options(&[handler("order")]), options(&[handler("order"), handler("paid")]));
        let mut service = TimedService::new(&old, |_| (ms(10), None));
        service.database.types.clear();
        service.database.declare("order", None, false);
        service.advance(seconds(2));
        service.publish("paid", None, (0..AGGREGATES).cycle().take(PAYMENTS));
        // An owner filters events out only after it has begun to reread the declaration. This simulation does not do
        // that by itself.
        for _ in 0..10 {
            let owner = service.owner.as_mut().unwrap();
            owner.rules.needs_declaration(&owner.lanes, 1, true);
            service.advance(seconds(1));
        }
        assert_eq!(service.database.position.sequence, PAYMENTS as u64);
        let deploy = |service: &mut TimedService| {
            service.stream.clock += 1;
            service.database.declare("paid", Some(service.stream.clock), true);
            service.start_worker(8, &new);
        };

        deploy(&mut service);
        service.until(|service| service.database.effects.len() >= 50);
        // Roll the release back: the worker at index 2 is the only one with the new handler.
        service.kill_worker(2);
        let paid = service.database.effects.len();
        service.publish("order", None, 0..AGGREGATES);
        service.until(|service| service.database.effects.len() == paid + AGGREGATES);
        service.advance(seconds(10));
        assert!((1..PAYMENTS - 1000).contains(&service.database.stored()), "{}", service.database.stored());
        if is_dropped {
            service.database.drop_type("paid", &service.stream);
            assert_eq!(service.database.stored(), 0);
        }
        if has_new_owner {
            service.kill_dispatcher();
        }

        deploy(&mut service);
        service.until(|service| service.database.effects.len() >= PAYMENTS + AGGREGATES);
        service.advance(seconds(5));
        for aggregate in 0..AGGREGATES {
            let payments = service.database.effects.iter().filter(|(of, number)| *of == aggregate && *number <= 5);
            assert_eq!(payments.map(|(_, number)| *number).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
        }
    }
}

/// A payment waits for its handler. A release replaces its type with a wider pattern and is rolled back, and the type
/// is dropped. The payment was never backfilled, so the next order still has to wait for it.
#[test]
fn an_event_that_waited_under_a_dropped_type_blocks_its_aggregate_while_a_pattern_covers_it() {
    let mut service = TimedService::new(&options(&[handler("order")]), |_| (ms(10), None));
    service.database.types.clear();
    ["order", "paid"].iter().for_each(|pattern| service.database.declare(pattern, None, false));
    service.advance(seconds(2));
    service.publish("paid", None, 0..1);
    service.until(|service| service.database.stored() == 1);
    service.stream.clock += 1;
    service.database.declare("p*", Some(service.stream.clock), true);
    service.advance(seconds(10));
    service.database.drop_type("paid", &service.stream);
    service.advance(seconds(10));
    service.publish("order", None, 0..1);
    service.advance(seconds(20));

    service.start_worker(8, &options(&[handler("order"), handler("p*")]));
    service.until(|service| service.database.effects.len() == 2);
    assert_eq!(service.database.effects, [(0, 1), (0, 2)]);
}
