//! Tests of the collected ids, without a server.

use super::*;

fn position(commit_lsn: u64) -> Position {
    let history = History { system_id: 1, timeline: 1 };
    Position { history, commit_lsn: waljet_event::Lsn(commit_lsn), ordinal: 0 }
}

fn collector(from: u64) -> IdCollector {
    IdCollector::new(position(from), Matching::Position, ReadLimits { max_ids: 100, max_reordering: 100 })
}

fn id_at(lsn: u64) -> IdDigest {
    IdDigest::of(&lsn.to_string()).at(waljet_event::Lsn(lsn))
}

/// Feeds events with these LSNs to a collector that resumes at `from`, until it is full. Returns the LSNs of the
/// collected events, and the LSN up to which the result is complete (`None` if it is entirely complete).
fn collect(from: u64, max_ids: usize, max_reordering: usize, lsns: &[u64]) -> (Vec<u64>, Option<u64>) {
    let mut collected = IdCollector { max_ids, max_reordering, ..collector(from) };
    for lsn in lsns {
        if collected.is_full() {
            break;
        }
        let id = Some(IdDigest::of(&lsn.to_string()));
        collected.add_message(&StoredHeaders { id, position: Some(position(*lsn)), ..StoredHeaders::default() });
    }
    let stored = collected.finish();
    let held = lsns.iter().copied().filter(|lsn| stored.ids.contains(&id_at(*lsn))).collect();
    (held, stored.through.map(|through| through.commit_lsn.0))
}

#[test]
fn events_before_the_resume_position_take_no_memory() {
    assert_eq!(collect(100, 3, 1, &[1, 2, 3, 4, 5, 100, 101, 102, 103]), (vec![100, 101, 102], Some(102)));
    assert_eq!(collect(100, 3, 1, &[1, 2, 3, 100, 101]), (vec![100, 101], None));
}

#[test]
fn a_partial_result_is_complete_only_up_to_events_that_may_be_out_of_order() {
    // The collector is full before it reaches 808, which is stored out of order. So it can vouch only for 800.
    let (held, through) = collect(800, 4, 4, &[800, 816, 824, 832, 808]);
    assert_eq!((held, through), (vec![800, 816, 824, 832], Some(800)));
}

#[test]
fn an_event_from_the_table_is_identified_by_its_id_alone() {
    let mut collected = collector(800);
    let id = IdDigest::of("1");
    // An LSN with the remainder 7 modulo 8, such as 807, marks an event that was published from the table.
    collected.add_message(&StoredHeaders { id: Some(id), position: Some(position(807)), ..StoredHeaders::default() });
    assert!(collected.finish().ids.contains(&id));
}

#[test]
fn ids_without_a_position_count_within_the_limit() {
    let mut collected = IdCollector { max_ids: 2, max_without_position: 2, ..collector(100) };
    let id = |text: &str| Some(IdDigest::of(text));
    for text in ["a", "b"] {
        collected.add_message(&StoredHeaders { id: id(text), unreadable: true, ..StoredHeaders::default() });
    }
    assert!(!collected.dropped_relay_ids && !collected.is_full());
    collected.add_message(&StoredHeaders { id: id("c"), ..StoredHeaders::default() });
    assert!(collected.dropped_relay_ids);
    let held = collected.finish().ids;
    assert!(["b", "c"].iter().all(|text| held.contains(&IdDigest::of(text))) && held.len() == 2);
}

#[test]
fn the_same_id_in_another_transaction_is_another_event() {
    let mut collected = collector(100);
    let id = IdDigest::of("1");
    collected.add_message(&StoredHeaders { id: Some(id), position: Some(position(101)), ..StoredHeaders::default() });
    let held = collected.finish().ids;
    let at = |lsn| held.contains(&id.at(waljet_event::Lsn(lsn)));
    assert!(at(101) && !at(102) && !held.contains(&id));
}

#[test]
fn with_matching_by_id_all_ids_are_kept() {
    let mut collected = IdCollector { matching: Matching::Id, max_ids: 1, max_reordering: 1, ..collector(100) };
    for lsn in [99, 101, 102, 103] {
        let id = Some(IdDigest::of(&lsn.to_string()));
        collected.add_message(&StoredHeaders { id, position: Some(position(lsn)), ..StoredHeaders::default() });
    }
    assert!(!collected.is_full());
    let held = collected.finish().ids;
    assert!((101..104_u64).all(|lsn| held.contains(&IdDigest::of(&lsn.to_string()))) && held.len() == 3);
}

#[test]
fn the_events_around_the_resume_position_are_noted() {
    let mut collected = collector(100);
    for (sequence, lsn) in [(1, 98), (2, 99), (3, 101), (4, 102)] {
        collected.add_message(&StoredHeaders { sequence, position: Some(position(lsn)), ..StoredHeaders::default() });
    }
    assert_eq!((collected.before, collected.first), (Some(2), Some(position(101))));
    // If the event itself is found, nothing before it matters.
    let mut collected = collector(100);
    collected.add_message(&StoredHeaders { sequence: 7, position: Some(position(100)), ..StoredHeaders::default() });
    assert_eq!((collected.before, collected.first), (Some(7), None));
}

#[test]
fn a_catch_up_keeps_each_published_dead_letter_beyond_the_limit() {
    for (matching, is_late, kept) in [(Matching::Id, true, 1), (Matching::Id, false, 0), (Matching::Position, true, 0)]
    {
        let mut collected = IdCollector { matching, max_without_position: 0, ..collector(100) };
        let (id, late) = (Some(id_at(1)), is_late.then(|| position(1)));
        collected.add_message(&StoredHeaders { id, late, ..StoredHeaders::default() });
        assert_eq!(collected.finish().ids.len(), kept);
    }
}

#[test]
fn reading_goes_on_until_enough_positions_are_known_and_the_earliest_of_them_counts() {
    assert_eq!(collect(800, 1, 3, &[824, 808, 816, 832]), (vec![824, 808, 816], Some(808)));
}
