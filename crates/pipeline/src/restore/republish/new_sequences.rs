//! Maps the old sequences of events to those at which a repair has stored them.

/// Pairs of an old and a new sequence, both ascending. Consecutive pairs share an item, so the memory grows only with
/// the number of interruptions, such as another publisher's message between two events.
#[derive(Debug, Default)]
pub(super) struct NewSequences(Vec<Run>);

/// Events whose old sequences are consecutive, and whose new ones are, too.
#[derive(Clone, Copy, Debug)]
struct Run {
    first_old: u64,
    first_new: u64,
    len: u64,
}

impl NewSequences {
    pub(super) fn push(&mut self, old: u64, new: u64) {
        match self.0.last_mut() {
            Some(run) if run.first_old.checked_add(run.len) == Some(old) && run.first_new + run.len == new => {
                run.len += 1;
            }
            _ => self.0.push(Run { first_old: old, first_new: new, len: 1 }),
        }
    }

    /// Returns the highest new sequence, or 0.
    pub(super) fn last(&self) -> u64 {
        self.0.last().map_or(0, |run| run.first_new + run.len - 1)
    }

    /// Returns the new sequence of the last event whose old one is at most `old`.
    pub(super) fn at_or_before(&self, old: u64) -> Option<u64> {
        let run = self.0[..self.0.partition_point(|run| run.first_old <= old)].last()?;
        Some(run.first_new + (old - run.first_old).min(run.len - 1))
    }

    /// Counts the events whose new sequences are below `new`.
    pub(super) fn count_before(&self, new: u64) -> u64 {
        self.0.iter().map(|run| new.saturating_sub(run.first_new).min(run.len)).sum()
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
        }
        assert_eq!(sequences.0.len(), 5);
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
