//! Rows that cannot be published, and dead letters that return to the lane.

use super::*;
use crate::Outcome;

#[test]
fn refused_rows_and_dead_letters_take_space_and_wait_for_their_key() {
    let (mut queue, size) = (queue_of(&[10]), message(at(10), "10").size());
    queue.begin(opened(Lanes)).unwrap();
    queue.receive([refused_row(20, too_large())]);
    queue.retry_dead_letter(at(20));
    assert_eq!(queue.window.bytes(), 2 * size + "row".len() + "order".len() + "1".len());
    for number in 0..3 {
        assert_eq!(queue.window.oldest_commit().is_some(), number < 2, "a dead letter is no lag");
        assert_eq!(queue.send_all(), [number]);
        queue.done(number);
    }
}

#[test]
fn a_new_generation_leaves_out_what_is_stored_or_becomes_a_dead_letter() {
    let mut queue = queue_of(&[10, 20, 30, 40]);
    queue.done(1);
    queue.window.get_mut(2).unwrap().to_dead_letters = true;
    assert_eq!(queue.reopen(opened(Chain)), [0, 3]);
    queue.retry_dead_letter(at(40));
    assert_eq!(queue.reopen(opened(Chain)), [0], "a message of the dead letter may still arrive");
}

#[test]
fn a_dead_letter_is_no_part_of_the_transaction_before_it() {
    let mut queue = queue_of(&[10, 20]);
    queue.begin(opened(Atomic)).unwrap();
    queue.retry_dead_letter(at(20));
    let alone = |whole| Readiness::Now(Placement { whole, ..Placement::ALONE });
    assert_eq!([0, 1, 2].map(|number| queue.place(number)), [true, true, false].map(alone));
}

#[test]
fn a_dead_letter_is_published_from_its_place_even_before_the_checkpoint() {
    let mut queue = queue_of(&[]);
    queue.checkpoint = Some(Lsn(40));
    queue.retry_dead_letter(at(20));
    assert_eq!(queue.publish_from(), at(20));
}

#[test]
fn only_its_own_acknowledgement_shows_the_sequence_of_a_dead_letter() {
    for (token, duplicate, is_shown) in [(0, false, true), (0, true, false), (1, false, false)] {
        let (mut queue, sequence) = (queue_of(&[]), LAST + 1 + token);
        queue.dead_letters.options.by_id = true;
        queue.begin(opened(Chain)).unwrap();
        queue.retry_dead_letter(at(20));
        queue.receive([event(30)]);
        queue.send_all();
        queue.acknowledged(Ack { token, sequence, duplicate });
        let in_transit = queue.dead_letters.in_transit;
        assert!(matches!(in_transit.settled[..], [(1, Outcome::Stored(_))]));
        assert_eq!(in_transit.published.unwrap().event, is_shown.then_some(StoredEvent { sequence, position: at(5) }));
        assert_eq!(queue.stream.unwrap().event.map(|event| event.position), (token == 1).then_some(at(30)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_must_have_the_published_dead_letters_unless_that_gap_is_accepted() {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::ZERO, 0);
    for (accept_gap, has_published) in [(false, true), (true, true), (true, false)] {
        let (mut queue, (_sender, items)) = (queue_of(&[]), mpsc::channel(1));
        (queue.items, queue.accept_gap) = (items, accept_gap);
        queue.dead_letters.in_transit.published =
            has_published.then(|| StreamMark { last_sequence: 3, ..broker.mark() });
        let opened = queue.open(&mut broker.sink(), &at(0)).await.unwrap().unwrap();
        assert_eq!(opened.and_then(|opened| queue.begin(opened)).is_ok(), accept_gap);
        assert_eq!(queue.dead_letters.in_transit.mark_to_store, (accept_gap && has_published).then(|| broker.mark()));
    }
}
