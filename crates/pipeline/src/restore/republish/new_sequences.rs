//! Maps the old sequences of events to those at which a repair has stored them.

use crate::IdDigest;
use crate::id_map::IdMap;

/// Pairs of an old and a new sequence, both ascending.
///
/// Consecutive pairs share a run, so there are usually only a few. On a shared stream, another publisher's messages can
/// end a run at each event, and the finished runs then move to temporary files.
#[derive(Debug, Default)]
pub(super) struct NewSequences {
    /// In place of an id, each has its first new sequence, so the map returns them in order.
    finished: IdMap<3>,
    current: Option<Run>,
}

/// Events whose old sequences are consecutive, and whose new ones are, too.
#[derive(Clone, Copy, Debug)]
struct Run {
    first_old: u64,
    first_new: u64,
    len: u64,
}

impl NewSequences {
    pub(super) fn push(&mut self, old: u64, new: u64) {
        if let Some(run) = &mut self.current {
            if run.first_old.checked_add(run.len) == Some(old) && run.first_new + run.len == new {
                run.len += 1;
                return;
            }
            let key = IdDigest::from_bytes(u128::from(run.first_new).to_be_bytes());
            self.finished.insert(key, [run.first_old, run.first_new, run.len]);
        }
        self.current = Some(Run { first_old: old, first_new: new, len: 1 });
    }

    /// Returns the highest new sequence, or 0.
    pub(super) fn last(&self) -> u64 {
        self.current.map_or(0, |run| run.first_new + run.len - 1)
    }

    /// Returns the new sequence of the last event whose old one is at most `old`.
    pub(super) fn at_or_before(&self, old: u64) -> Option<u64> {
        let run = self.runs().take_while(|run| run.first_old <= old).last()?;
        Some(run.first_new + (old - run.first_old).min(run.len - 1))
    }

    /// Counts the events whose new sequences are below `new`.
    pub(super) fn count_before(&self, new: u64) -> u64 {
        self.runs().map(|run| new.saturating_sub(run.first_new).min(run.len)).sum()
    }

    fn runs(&self) -> impl Iterator<Item = Run> {
        let finished = self.finished.iter().map(|(_, [first_old, first_new, len])| Run { first_old, first_new, len });
        finished.chain(self.current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_give_the_same_answers_as_a_list_of_all_pairs() {
        let pairs = [(3, 10), (4, 11), (5, 12), (7, 13), (8, 15), (9, 16), (u64::MAX, 17), (u64::MAX, 18)];
        let mut sequences = NewSequences::default();
        assert_eq!((sequences.last(), sequences.at_or_before(5)), (0, None));
        for (old, new) in pairs {
            sequences.push(old, new);
            assert_eq!(sequences.last(), new);
            if new == 15 {
                sequences.finished.move_to_file().unwrap();
            }
        }
        assert_eq!(sequences.runs().count(), 5);
        for sequence in 0..20 {
            let expected = pairs.iter().rfind(|(old, _)| *old <= sequence).map(|(_, new)| *new);
            assert_eq!(sequences.at_or_before(sequence), expected);
            assert_eq!(
                sequences.count_before(sequence),
                pairs.iter().filter(|(_, new)| *new < sequence).count() as u64
            );
        }
    }
}
