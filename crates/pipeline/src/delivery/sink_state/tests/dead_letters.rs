//! Rows that cannot be published, and dead letters that return to the window.

use super::*;
use crate::DeadLetterOutcome;

#[test]
fn refused_rows_and_dead_letters_take_space_and_wait_for_their_key() {
    let (mut state, size) = (queue_of(&[10]), message(at(10), "10").size());
    state.begin_generation(opened(Lanes)).unwrap();
    state.receive([refused_row(20, too_large())]);
    state.retry_dead_letter(at(20));
    assert_eq!(state.window.bytes(), 2 * size + "row".len() + "order".len() + "1".len());
    for number in 0..3 {
        assert_eq!(state.window.oldest_commit().is_some(), number < 2, "a dead letter is no lag");
        assert_eq!(state.send_all(), [number]);
        state.finish_entry(number);
    }
}

#[test]
fn a_new_generation_leaves_out_what_is_stored_or_becomes_a_dead_letter() {
    let mut state = queue_of(&[10, 20, 30, 40]);
    state.finish_entry(1);
    state.window.get_mut(2).unwrap().to_dead_letters = true;
    assert_eq!(state.reopen(opened(Chain)), [0, 3]);
    state.retry_dead_letter(at(40));
    assert_eq!(state.reopen(opened(Chain)), [0], "a message of the dead letter may still arrive");
}

#[test]
fn a_dead_letter_is_no_part_of_the_transaction_before_it() {
    let mut state = queue_of(&[10, 20]);
    state.begin_generation(opened(Atomic)).unwrap();
    state.retry_dead_letter(at(20));
    let alone = |whole| Readiness::Now(Placement { whole, ..Placement::ALONE });
    assert_eq!([0, 1, 2].map(|number| state.readiness(number)), [true, true, false].map(alone));
}

#[test]
fn a_dead_letter_is_published_from_its_place_even_before_the_checkpoint() {
    let mut state = queue_of(&[]);
    state.checkpoint = Some(Lsn(40));
    state.retry_dead_letter(at(20));
    assert_eq!(state.publish_from(), at(20));
}

#[test]
fn only_its_own_acknowledgement_shows_the_sequence_of_a_dead_letter() {
    // Token 0 is the dead letter, and token 1 the event after it, whose acknowledgement covers both.
    for (token, duplicate, is_shown) in [(0, false, true), (0, true, false), (1, false, false)] {
        let (mut state, sequence) = (queue_of(&[]), LAST + 1 + token);
        state.dead_letters.options.by_id = true;
        state.begin_generation(opened(Chain)).unwrap();
        state.retry_dead_letter(at(20));
        state.receive([event(30)]);
        state.send_all();
        state.handle_ack(Ack { token, sequence, duplicate });
        let in_transit = state.dead_letters.in_transit;
        assert!(matches!(in_transit.settled[..], [(1, DeadLetterOutcome::Stored(_))]));
        assert_eq!(in_transit.published.unwrap().event, is_shown.then_some(StoredEvent { sequence, position: at(5) }));
        assert_eq!(state.stream.unwrap().event.map(|event| event.position), (token == 1).then_some(at(30)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_must_have_the_published_dead_letters_unless_that_gap_is_accepted() {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::ZERO, 0);
    for (accept_gap, has_published) in [(false, true), (true, true), (true, false)] {
        let (mut state, (_sender, items)) = (queue_of(&[]), mpsc::channel(1));
        (state.items, state.accept_gap) = (items, accept_gap);
        state.dead_letters.in_transit.published =
            has_published.then(|| StreamMark { last_sequence: 3, ..broker.mark() });
        let opened = state.open_sink(&mut broker.sink(), &at(0)).await.unwrap().unwrap();
        assert_eq!(opened.and_then(|opened| state.begin_generation(opened)).is_ok(), accept_gap);
        assert_eq!(state.dead_letters.in_transit.mark_to_store, (accept_gap && has_published).then(|| broker.mark()));
    }
}
