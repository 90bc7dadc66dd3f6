//! What each way to continue after a gap costs, and which commands to print. These rules read nothing.

use waljet_event::Timestamp;
use waljet_event::headers::commit_time;
use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand, shell_option};
use waljet_job::now;
use waljet_pipeline::journal::Holes;

use super::loss::{Comparison, Damage, Loss, Outbox};
use crate::consumers::given_up::{Span, at_most};
use crate::problem::events;

/// What a way to continue costs. Both numbers are upper limits, because they count the events of all types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cost {
    /// The events that never take effect, if their number is known.
    pub(super) missed: Option<u64>,
    /// The events that may take effect twice, if their number is known.
    pub(super) repeated: Option<u64>,
}

impl Cost {
    pub(super) fn text(self) -> String {
        format!("misses {}, and may repeat {}", at_most(self.missed), at_most(self.repeated))
    }
}

/// Says that a repair may be better than all other choices.
pub(super) fn holes_unknown(fault: &Fault) -> Hint {
    hint!(
        "first run {} as the relay's role: it may bring the events back in their order, which this command could not \
         find out ({})",
        command("repair"),
        fault.summary()
    )
}

/// The advice for one consumer.
pub(super) struct Advice<'a> {
    pub(super) name: &'a str,
    pub(super) position: u64,
    /// The events after the position that it has finished. They can come again like those before it.
    pub(super) finished_ahead: u64,
    /// A time before the rows of all events that the consumer has not read.
    pub(super) start: Timestamp,
    pub(super) loss: Loss,
}

impl Advice<'_> {
    fn comparison(&self) -> Option<&Comparison> {
        match &self.loss.outbox {
            Outbox::Compared(comparison) => Some(comparison),
            Outbox::RelayHasGap | Outbox::Unknown(_) => None,
        }
    }

    pub(super) fn cost_without_replay(&self) -> Cost {
        match self.loss.damage {
            None => Cost { missed: None, repeated: None },
            Some(Damage::Removed(messages)) => Cost { missed: Some(messages), repeated: Some(0) },
            Some(Damage::WentBack { stored_again }) => {
                let missed =
                    self.comparison().filter(|rows| !rows.may_be_cleaned_up).map(|rows| rows.lost + rows.in_doubt);
                Cost { missed, repeated: (!self.waits_for_relay()).then_some(stored_again + self.finished_ahead) }
            }
        }
    }

    /// Returns the cost if a replay publishes all rows whose events the stream lacks.
    pub(super) fn cost_with_replay(&self) -> Cost {
        let Some(rows) = self.comparison() else { return Cost { missed: None, repeated: None } };
        let Cost { missed, repeated } = self.cost_without_replay();
        Cost {
            missed: missed.map(|missed| missed.saturating_sub(rows.lost + rows.only_copied).max(rows.in_doubt)),
            repeated: repeated.map(|repeated| repeated + rows.needless + self.finished_ahead.min(rows.lost)),
        }
    }

    /// Returns whether the comparison shows that no replay brings all lost events back.
    pub(super) fn cannot_be_filled(&self) -> bool {
        self.comparison().is_some_and(|rows| self.cost_with_replay().missed != Some(rows.in_doubt))
    }

    /// Returns whether a catch-up may still bring the lost events back.
    fn waits_for_relay(&self) -> bool {
        matches!(self.loss.outbox, Outbox::RelayHasGap)
    }

    /// Returns when the rows of the lost events were inserted; `None` if the outbox has none of them.
    pub(super) fn lost_rows(&self) -> Option<Span> {
        let Some(rows) = self.comparison() else { return Some(Span { first: self.start, last: now() }) };
        let last = rows.span.map_or(self.start, |span| span.last);
        rows.doubt_since.map(|first| Span { first, last }).or(rows.span)
    }

    /// Says what an operator can do who has not decided yet. Only commands that are right have lines of their own.
    pub(super) fn choices(&self) -> Vec<Hint> {
        let name = shell_operand(self.name);
        let run = format!("gap{}", self.position);
        let accept = command(format!("consumers accept-gap --yes {name}"));
        let [replay, accept_copies] =
            [self.replay(&run), command(format!("consumers accept-gap --replay {run} --yes {name}"))];
        let choice = match (&self.loss.outbox, self.loss.damage) {
            (Outbox::RelayHasGap, _) => hint!(
                "the relay has a gap of its own. First let it store the lost events again, with {}. Then \
                 repeat this command",
                CatchUp
            ),
            (Outbox::Compared(Comparison { lost: 0, in_doubt: 1.., .. }), _) => {
                hint!("if no transaction was open for so long, continue with:\n  {}", accept)
            }
            (Outbox::Compared(Comparison { lost: 0, .. }), _) => {
                let why = if self.cannot_be_filled() {
                    "the outbox has no row of an event that the stream lacks"
                } else {
                    "the stream has all events of the outbox again"
                };
                hint!("{why}, so a replay would only repeat events. To continue:\n  {}", accept)
            }
            (Outbox::Compared(Comparison { lost, .. }), _) => hint!(
                "the outbox has the rows of {} that the stream lacks. With their copies, the consumer {}. To fill the \
                 gap:\n  {}\n  {}",
                events(*lost),
                self.cost_with_replay().text(),
                replay,
                accept_copies
            ),
            (Outbox::Unknown(_), Some(Damage::Removed(_))) => hint!(
                "to fill the gap with the rows that cleanup has left (choose an earlier time if the relay was over a \
                 minute behind):\n  {}\n  {}",
                replay,
                accept_copies
            ),
            (Outbox::Unknown(_), _) => hint!(
                "if a catch-up has stored the lost events again, a replay would repeat them: continue with {}. \
                 Otherwise, fill the gap with {}, and then {}",
                accept,
                replay,
                accept_copies
            ),
        };
        self.doubt().map(Hint::from).into_iter().chain(self.long_transactions(&run)).chain([choice]).collect()
    }

    /// Says the same if the stream has holes. A refill keeps the order of their events, and a replay does not.
    pub(super) fn choices_at(&self, holes: &Holes) -> Vec<Hint> {
        let run = format!("gap{}", self.position);
        let accept = command(format!("consumers accept-gap --replay {run} --yes {}", shell_operand(self.name)));
        vec![
            hint!("{}. To get the events back in their order, {}", holes.describe(), holes.hint),
            hint!("only if the stream must not be replaced: {}, and then {}", self.replay(&run), accept),
        ]
    }

    /// Says whether the stream has the copies that an operator has named.
    pub(super) fn check_of(&self, replays: &[String]) -> Vec<Hint> {
        let mut remarks = Vec::from_iter(self.doubt().map(Hint::from));
        remarks.extend(replays.first().and_then(|run| self.long_transactions(run)));
        match self.comparison() {
            Some(Comparison { without_copy: 0, lost, only_copied, .. }) => {
                remarks.push(hint!("the stream has the copies of {} that it had lost", events(lost + only_copied)));
                return remarks;
            }
            Some(rows) => remarks.push(hint!("the gap is not filled yet: no copy of {}", events(rows.without_copy))),
            None => {}
        }
        let later = |run: &String| hint!("copies of run {run:?} also count if they come later: {}", self.replay(run));
        remarks.extend(replays.iter().map(later));
        remarks
    }

    /// Says that the gap may also have events whose rows are older than the consumer's position.
    fn long_transactions(&self, run: &str) -> Option<Hint> {
        let rows = self.comparison().filter(|rows| rows.in_doubt > 0)?;
        let accept =
            format!("consumers accept-gap {} --yes {}", shell_option("--replay", run), shell_operand(self.name));
        Some(hint!(
            "it is unknown whether the consumer has had {} with older rows: it has not if their transaction was open \
             for over a minute. To include all such rows, which repeats those that it has had, run {}, and then {}",
            at_most(Some(rows.in_doubt)),
            self.replay_of(self.lost_rows(), run),
            command(accept)
        ))
    }

    /// Says why a replay does not fill the gap, or why that is not known.
    fn doubt(&self) -> Option<String> {
        match (&self.loss.outbox, self.cost_with_replay().missed) {
            (Outbox::Unknown(why), _) => Some(format!("the outbox could not be compared with the stream: {why}")),
            _ if !self.cannot_be_filled() => None,
            (_, Some(missed)) => Some(format!(
                "no replay brings back {}: cleanup (retention.keep) or somebody else has removed their rows, unless \
                 the lost messages were copies or came from another publisher",
                at_most(Some(missed))
            )),
            (_, None) => Some(
                "cleanup (retention.keep) may have removed rows of lost events, because the outbox has no row from \
                 the time of the consumer's position. No replay brings such events back"
                    .to_owned(),
            ),
        }
    }

    /// Returns the command that publishes the lost events, and as few others as possible.
    fn replay(&self, run: &str) -> Hint {
        self.replay_of(self.comparison().and_then(|rows| rows.span), run)
    }

    fn replay_of(&self, rows: Option<Span>, run: &str) -> Hint {
        let text = |time| commit_time(time).unwrap_or_default();
        let run = shell_option("--run", run);
        match rows {
            // In the WAL, the times would mean commits, which are later than the inserts.
            Some(Span { first, last }) => {
                let until = Timestamp(last.0 + 1);
                command(format!("replay --since {} {run} --until {} --from table --yes", text(first), text(until)))
            }
            None => command(format!("replay --since {} {run} --yes", text(self.start))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WENT_BACK: Damage = Damage::WentBack { stored_again: 2 };

    fn advice(damage: Damage, outbox: Outbox) -> Advice<'static> {
        Advice {
            name: "billing",
            position: 7,
            finished_ahead: 0,
            start: Timestamp(0),
            loss: Loss { damage: Some(damage), outbox },
        }
    }

    fn commands(advice: &Advice<'_>) -> usize {
        advice.choices().iter().map(|choice| choice.plain().matches("\n  waljet ").count()).sum()
    }

    #[test]
    fn without_a_comparison_a_replay_is_only_recommended_for_removed_messages() {
        let unknown = || Outbox::Unknown("no table".to_owned());
        assert_eq!(commands(&advice(Damage::Removed(3), unknown())), 2);
        assert_eq!(commands(&advice(WENT_BACK, unknown())), 0);
        assert!(!advice(Damage::Removed(3), unknown()).cannot_be_filled());
    }

    #[test]
    fn after_a_stream_went_back_the_events_without_rows_cannot_be_counted() {
        let rows = Comparison { lost: 4, needless: 1, may_be_cleaned_up: true, ..Comparison::default() };
        let advice = advice(WENT_BACK, Outbox::Compared(rows));
        assert_eq!(advice.cost_with_replay(), Cost { missed: None, repeated: Some(3) });
        assert!(advice.cannot_be_filled() && advice.choices()[0].plain().contains("cleanup"));
    }

    #[test]
    fn the_events_that_are_finished_after_the_position_may_repeat_too() {
        let rows = || Outbox::Compared(Comparison { lost: 3, ..Comparison::default() });
        let ahead = |damage| Advice { finished_ahead: 9, ..advice(damage, rows()) };
        assert_eq!(ahead(WENT_BACK).cost_without_replay().repeated, Some(11));
        assert_eq!(ahead(Damage::Removed(3)).cost_without_replay().repeated, Some(0));
        assert_eq!(ahead(Damage::Removed(3)).cost_with_replay().repeated, Some(3));
    }

    #[test]
    fn a_copy_fills_the_gap_even_if_its_row_was_removed_since() {
        let rows = Comparison { lost: 1, only_copied: 2, may_be_cleaned_up: true, ..Comparison::default() };
        assert!(!advice(Damage::Removed(3), Outbox::Compared(rows)).cannot_be_filled());
    }
}
