//! Decides what the *journal* (the index of which event has which stream sequence) records about the messages that a
//! stream no longer has. Nothing here does I/O.
//!
//! A *refill* restores lost messages, but must not bring back those that expired or were deleted on purpose. So each
//! absent message becomes a *hole* (a lost message), is recorded as deleted, or falls below the *floor*, the journal's
//! first sequence. [`removals`](super::removals) has the rules of evidence. `StreamState::servers` identifies the
//! current *run* of NATS, so a new value means a restart.

use tokio::time::Instant;

use super::removals::Absences;
use super::{Head, Holes, JournalChange, StreamState, sequences};

/// The result of the last search for holes. It is kept so that the database need not be queried while the stream is
/// unchanged.
#[derive(Clone, Debug, Default)]
pub(super) enum Checked {
    #[default]
    Unchecked,
    Clean(Search),
    Holes(Search, Box<Holes>),
}

/// A search for holes.
#[derive(Clone, Debug)]
pub(super) struct Search {
    /// The stream at that time, with the run of NATS.
    pub(super) stream: StreamState,
    /// Before this time, a shared stream is not scanned for deleted messages again.
    pub(super) next_scan: Instant,
}

/// The messages that a cache has evicted, or was never filled with. The journal keeps their events until they expire.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evicted {
    /// They are before this sequence.
    pub(super) before: u64,
    /// The first one that has not expired.
    pub(super) first_unexpired: u64,
}

impl Checked {
    pub(super) fn search(&self) -> Option<&Search> {
        match self {
            Self::Unchecked => None,
            Self::Clean(search) | Self::Holes(search, _) => Some(search),
        }
    }

    pub(super) fn holes(&self) -> Option<&Holes> {
        if let Self::Holes(_, holes) = self { Some(holes) } else { None }
    }
}

/// Returns the changes that make a journal agree with its stream, and the holes that the stream has.
pub(super) fn reconcile(
    head: &Head,
    stream: &StreamState,
    absences: &Absences,
    evicted: Option<Evicted>,
) -> (Vec<JournalChange>, Option<Holes>) {
    let mut changes = Vec::new();
    let holes = absences.holes(head, stream);
    if head.servers.as_ref() != Some(&stream.servers) || head.holes != holes {
        changes.push(JournalChange::Holes(stream.servers.clone(), holes.clone()));
    }
    // The floor follows the stream's first sequence, but stays at the first hole, which a refill must restore.
    let limits = holes.first().map(|hole| *hole.start()).into_iter().chain(evicted.map(|cache| cache.first_unexpired));
    let floor = limits.fold(stream.first, u64::min);
    if floor > head.floor {
        changes.push(JournalChange::RaiseFloor(floor, None));
    }
    // The other absent messages above the floor were deleted on purpose.
    let first_present = evicted.map_or(floor, |cache| floor.max(cache.before));
    let deleted = sequences::after(&sequences::without(&absences.all, &holes), first_present - 1);
    if !deleted.is_empty() {
        changes.push(JournalChange::Deleted(deleted));
    }
    (changes, Holes::of(stream, &holes))
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::JournalChange::{Deleted, RaiseFloor};
    use super::*;
    use crate::Sharing;

    #[test]
    fn each_absent_message_is_a_hole_was_deleted_or_has_expired() {
        type Set<'a> = &'a [RangeInclusive<u64>];
        // The journal has the sequences 1 to 10, and the stream ends at 12. It was last searched in the run "1".
        let head = Head { floor: 1, end: 10, servers: Some("1".into()), ..Head::default() };
        let (with_hole, unsearched) =
            (Head { holes: vec![5..=6], ..head.clone() }, Head { servers: None, ..head.clone() });
        let run = |servers: &str, first| StreamState { servers: servers.into(), first, last: 12, ..Default::default() };
        let shared =
            StreamState { sharing: Sharing { stores_foreign_messages: true, ..Sharing::default() }, ..run("2", 1) };
        let absent = |all: Set<'_>, beyond_limits: Set<'_>, own: Set<'_>| Absences {
            all: all.to_vec(),
            beyond_limits: beyond_limits.to_vec(),
            with_own_events: own.to_vec(),
        };
        let lost = |all: Set<'_>, own: Set<'_>| absent(all, all, own);
        let holes = |servers: &str, holes: Set<'_>| JournalChange::Holes(servers.into(), holes.to_vec());
        let evicted = |first_unexpired| Some(Evicted { before: 7, first_unexpired });
        let table = [
            ("nothing", &head, run("1", 1), lost(&[], &[]), None, vec![]),
            ("a restart", &head, run("2", 1), lost(&[], &[]), None, vec![holes("2", &[])]),
            ("a purge", &head, run("1", 4), lost(&[1..=3], &[]), None, vec![RaiseFloor(4, None)]),
            ("a deletion", &head, run("1", 1), lost(&[5..=6], &[]), None, vec![Deleted(vec![5..=6])]),
            (
                "a power cut",
                &head,
                run("2", 1),
                lost(&[5..=7], &[5..=6]),
                None,
                vec![holes("2", &[5..=6]), Deleted(vec![7..=7])],
            ),
            (
                "expired, then lost",
                &head,
                run("2", 6),
                absent(&[1..=5], &[3..=5], &[3..=5]),
                None,
                vec![holes("2", &[3..=5]), RaiseFloor(3, None)],
            ),
            ("lost after the end", &head, run("2", 1), lost(&[11..=11], &[]), None, vec![holes("2", &[11..=11])]),
            ("anybody's", &head, shared, lost(&[11..=11], &[]), None, vec![holes("2", &[]), Deleted(vec![11..=11])]),
            (
                "the first search",
                &unsearched,
                run("2", 1),
                lost(&[11..=11], &[]),
                None,
                vec![holes("2", &[]), Deleted(vec![11..=11])],
            ),
            ("a known hole", &with_hole, run("1", 1), lost(&[5..=8], &[]), None, vec![Deleted(vec![7..=8])]),
            (
                "an expired hole",
                &with_hole,
                run("1", 7),
                absent(&[1..=6], &[], &[]),
                None,
                vec![holes("1", &[]), RaiseFloor(7, None)],
            ),
            ("an eviction", &head, run("1", 7), absent(&[1..=6], &[], &[]), evicted(1), vec![]),
            (
                "evicted, expired, purged",
                &head,
                run("1", 9),
                absent(&[1..=8], &[], &[]),
                evicted(3),
                vec![RaiseFloor(3, None), Deleted(vec![7..=8])],
            ),
        ];
        for (case, head, stream, absences, evicted, expected) in table {
            assert_eq!(reconcile(head, &stream, &absences, evicted).0, expected, "{case}");
        }
    }
}
