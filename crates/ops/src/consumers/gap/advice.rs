//! Builds the advice of `waljet consumers accept-gap`: how many events each option misses or repeats, and which
//! commands to run. Does no I/O.
//!
//! A gap means that the stream has lost events that the consumer has not read. The options are:
//!
//! - Continue without the events.
//! - Continue with copies, which a *replay* publishes from the outbox table. A *run* is one named replay.
//! - Let the relay restore the events, by a *catch-up* (it republishes what the stream lacks) or, for *holes* (messages
//!   lost in the middle of the stream), by a *refill* (it rebuilds the stream at the old sequences).
//!
//! The numbers come from the `loss` module, which compares the outbox rows with the stream. A row is "in doubt" if it
//! is unknown whether the consumer has received its event.

use waljet_event::Timestamp;
use waljet_event::headers::commit_time;
use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand, shell_option};
use waljet_job::now;
use waljet_pipeline::journal::Holes;

use super::loss::{Damage, GapLoss, OutboxComparison, OutboxFinding};
use crate::consumers::given_up::{Span, upper_bound_text};
use crate::problem::events;

/// The cost of one way to continue. Both numbers are upper bounds, because they count events of all types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GapCost {
    /// The events that never take effect, if their number is known.
    pub(super) missed: Option<u64>,
    /// The events that may take effect twice, if their number is known.
    pub(super) repeated: Option<u64>,
}

impl GapCost {
    pub(super) fn text(self) -> String {
        format!("misses {}, and may repeat {}", upper_bound_text(self.missed), upper_bound_text(self.repeated))
    }
}

/// Returns the advice to try a repair first, for when the holes of the stream could not be read.
pub(super) fn holes_unknown(fault: &Fault) -> Hint {
    hint!(
        "first run {} with the relay's role: it may restore the events in their original order, which this command \
         could not find out ({})",
        command("repair"),
        fault.summary()
    )
}

/// The advice for one consumer.
pub(super) struct GapAdvice<'a> {
    pub(super) name: &'a str,
    pub(super) position: u64,
    /// The number of finished events after the position. Like those before the position, they can be repeated.
    pub(super) finished_ahead: u64,
    /// A time earlier than the rows of all events that the consumer has not read.
    pub(super) start: Timestamp,
    pub(super) loss: GapLoss,
}

impl GapAdvice<'_> {
    fn comparison(&self) -> Option<&OutboxComparison> {
        match &self.loss.outbox {
            OutboxFinding::Compared(comparison) => Some(comparison),
            OutboxFinding::RelayHasGap | OutboxFinding::Unknown(_) => None,
        }
    }

    /// Returns the cost if the consumer simply continues.
    pub(super) fn cost_without_replay(&self) -> GapCost {
        match self.loss.damage {
            None => GapCost { missed: None, repeated: None },
            Some(Damage::Removed(messages)) => GapCost { missed: Some(messages), repeated: Some(0) },
            // The stream cannot tell how many messages it has lost, so only a complete outbox gives that number. The
            // consumer moves back with the stream, and repeats the events that are stored again.
            Some(Damage::WentBack { stored_again }) => {
                let missed =
                    self.comparison().filter(|rows| !rows.may_be_cleaned_up).map(|rows| rows.lost + rows.in_doubt);
                GapCost { missed, repeated: (!self.waits_for_relay()).then_some(stored_again + self.finished_ahead) }
            }
        }
    }

    /// Returns the cost if a replay publishes all rows whose events the stream lacks.
    pub(super) fn cost_with_replay(&self) -> GapCost {
        let Some(rows) = self.comparison() else { return GapCost { missed: None, repeated: None } };
        let GapCost { missed, repeated } = self.cost_without_replay();
        GapCost {
            // The replay restores the lost rows, but not those in doubt. It also republishes the other rows of that
            // time span, which the consumer then gets twice.
            missed: missed.map(|missed| missed.saturating_sub(rows.lost + rows.only_copied).max(rows.in_doubt)),
            repeated: repeated.map(|repeated| repeated + rows.needless + self.finished_ahead.min(rows.lost)),
        }
    }

    /// Returns whether the comparison shows that no replay brings all lost events back: even with one, the consumer may
    /// miss more events than those in doubt.
    pub(super) fn cannot_be_filled(&self) -> bool {
        self.comparison().is_some_and(|rows| self.cost_with_replay().missed != Some(rows.in_doubt))
    }

    /// Returns whether a catch-up may still bring the lost events back.
    fn waits_for_relay(&self) -> bool {
        matches!(self.loss.outbox, OutboxFinding::RelayHasGap)
    }

    /// Returns when the rows of the lost events were inserted, including those in doubt; `None` if the outbox has none
    /// of them. Without a comparison, any row from `start` until now may be affected.
    pub(super) fn lost_rows(&self) -> Option<Span> {
        let Some(rows) = self.comparison() else { return Some(Span { first: self.start, last: now() }) };
        let last = rows.span.map_or(self.start, |span| span.last);
        rows.doubt_since.map(|first| Span { first, last }).or(rows.span)
    }

    /// Lists the options for an operator who has not decided yet. Only recommended commands get a line of their own.
    pub(super) fn choices(&self) -> Vec<Hint> {
        let name = shell_operand(self.name);
        let run = format!("gap{}", self.position);
        let accept = command(format!("consumers accept-gap --yes {name}"));
        let replay = self.replay(&run);
        let accept_copies = command(format!("consumers accept-gap --replay {run} --yes {name}"));
        let choice = match (&self.loss.outbox, self.loss.damage) {
            (OutboxFinding::RelayHasGap, _) => hint!(
                "the relay has a gap of its own. First let it republish the lost events, with {}. Then \
                 repeat this command",
                CatchUp
            ),
            (OutboxFinding::Compared(OutboxComparison { lost: 0, in_doubt: 1.., .. }), _) => {
                hint!("if no transaction was open for so long, continue with:\n  {}", accept)
            }
            (OutboxFinding::Compared(OutboxComparison { lost: 0, .. }), _) => {
                let why = if self.cannot_be_filled() {
                    "the outbox has no row of an event that the stream lacks"
                } else {
                    "the stream has all events of the outbox again"
                };
                hint!("{why}, so a replay would only repeat events. To continue:\n  {}", accept)
            }
            (OutboxFinding::Compared(OutboxComparison { lost, .. }), _) => hint!(
                "the outbox has the rows of {} that the stream lacks. With their copies, the consumer {}. To fill the \
                 gap:\n  {}\n  {}",
                events(*lost),
                self.cost_with_replay().text(),
                replay,
                accept_copies
            ),
            (OutboxFinding::Unknown(_), Some(Damage::Removed(_))) => hint!(
                "to fill the gap with the rows that cleanup has left (choose an earlier time if the relay was over a \
                 minute behind):\n  {}\n  {}",
                replay,
                accept_copies
            ),
            (OutboxFinding::Unknown(_), _) => hint!(
                "if a catch-up has stored the lost events again, a replay would repeat them: continue with {}. \
                 Otherwise, fill the gap with {}, and then {}",
                accept,
                replay,
                accept_copies
            ),
        };
        let mut remarks = Vec::from_iter(self.why_unfilled().map(Hint::from));
        remarks.extend(self.long_transaction_warning(&run));
        remarks.push(choice);
        remarks
    }

    /// Lists the options if the stream has holes. A refill preserves the order of the lost events; a replay does not.
    pub(super) fn choices_with_holes(&self, holes: &Holes) -> Vec<Hint> {
        let run = format!("gap{}", self.position);
        let accept = command(format!("consumers accept-gap --replay {run} --yes {}", shell_operand(self.name)));
        vec![
            hint!("{}. To get the events back in their order, {}", holes.describe(), holes.hint),
            hint!("only if the stream must not be replaced: {}, and then {}", self.replay(&run), accept),
        ]
    }

    /// Reports whether the stream contains the copies from the replays that the operator has specified.
    pub(super) fn replay_remarks(&self, replays: &[String]) -> Vec<Hint> {
        let mut remarks = Vec::from_iter(self.why_unfilled().map(Hint::from));
        remarks.extend(replays.first().and_then(|run| self.long_transaction_warning(run)));
        match self.comparison() {
            Some(OutboxComparison { without_copy: 0, lost, only_copied, .. }) => {
                remarks.push(hint!("the stream has the copies of {} that it had lost", events(lost + only_copied)));
                return remarks;
            }
            Some(rows) => remarks.push(hint!("the gap is not filled yet: no copy of {}", events(rows.without_copy))),
            None => {}
        }
        let later =
            |run: &String| hint!("copies of run {run:?} also count if they are published later: {}", self.replay(run));
        remarks.extend(replays.iter().map(later));
        remarks
    }

    /// Warns that the gap may include events from long transactions, whose rows are older than the consumer's position.
    fn long_transaction_warning(&self, run: &str) -> Option<Hint> {
        let rows = self.comparison().filter(|rows| rows.in_doubt > 0)?;
        let accept =
            format!("consumers accept-gap {} --yes {}", shell_option("--replay", run), shell_operand(self.name));
        Some(hint!(
            "it is unknown whether the consumer has received {} with older rows: it has missed them if their \
             transaction was open for over a minute. To include all such rows, which repeats any that it has \
             received, run {}, and then {}",
            upper_bound_text(Some(rows.in_doubt)),
            self.replay_of(self.lost_rows(), run),
            command(accept)
        ))
    }

    /// Explains why a replay does not fill the gap, or why that is unknown.
    fn why_unfilled(&self) -> Option<String> {
        match (&self.loss.outbox, self.cost_with_replay().missed) {
            (OutboxFinding::Unknown(why), _) => {
                Some(format!("the outbox could not be compared with the stream: {why}"))
            }
            _ if !self.cannot_be_filled() => None,
            (_, Some(missed)) => Some(format!(
                "no replay brings back {}: cleanup (retention.keep) or somebody else has removed their rows, unless \
                 the lost messages were copies or came from another publisher",
                upper_bound_text(Some(missed))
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

    /// Returns the command that replays the rows of this time span, or else all rows since `start`.
    fn replay_of(&self, rows: Option<Span>, run: &str) -> Hint {
        let text = |time| commit_time(time).unwrap_or_default();
        let run = shell_option("--run", run);
        match rows {
            // `--from table` makes the replay select by insert time, as this span does. From the WAL, it would select
            // by commit time, which is later.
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

    fn advice(damage: Damage, outbox: OutboxFinding) -> GapAdvice<'static> {
        GapAdvice {
            name: "billing",
            position: 7,
            finished_ahead: 0,
            start: Timestamp(0),
            loss: GapLoss { damage: Some(damage), outbox },
        }
    }

    /// Counts the recommended commands, which are those on a line of their own.
    fn commands(advice: &GapAdvice<'_>) -> usize {
        advice.choices().iter().map(|choice| choice.plain().matches("\n  waljet ").count()).sum()
    }

    #[test]
    fn without_a_comparison_a_replay_is_only_recommended_for_removed_messages() {
        let unknown = || OutboxFinding::Unknown("no table".to_owned());
        assert_eq!(commands(&advice(Damage::Removed(3), unknown())), 2);
        assert_eq!(commands(&advice(WENT_BACK, unknown())), 0);
        assert!(!advice(Damage::Removed(3), unknown()).cannot_be_filled());
    }

    #[test]
    fn after_a_stream_went_back_the_events_without_rows_cannot_be_counted() {
        let rows = OutboxComparison { lost: 4, needless: 1, may_be_cleaned_up: true, ..OutboxComparison::default() };
        let advice = advice(WENT_BACK, OutboxFinding::Compared(rows));
        // Two messages are stored again, and the replay repeats one more.
        assert_eq!(advice.cost_with_replay(), GapCost { missed: None, repeated: Some(3) });
        assert!(advice.cannot_be_filled() && advice.choices()[0].plain().contains("cleanup"));
    }

    #[test]
    fn the_events_that_are_finished_after_the_position_may_repeat_too() {
        let rows = || OutboxFinding::Compared(OutboxComparison { lost: 3, ..OutboxComparison::default() });
        let ahead = |damage| GapAdvice { finished_ahead: 9, ..advice(damage, rows()) };
        // Two messages are stored again, and nine were finished after the position.
        assert_eq!(ahead(WENT_BACK).cost_without_replay().repeated, Some(11));
        assert_eq!(ahead(Damage::Removed(3)).cost_without_replay().repeated, Some(0));
        assert_eq!(ahead(Damage::Removed(3)).cost_with_replay().repeated, Some(3));
    }

    #[test]
    fn a_copy_fills_the_gap_even_if_its_row_was_removed_since() {
        let rows = OutboxComparison { lost: 1, only_copied: 2, may_be_cleaned_up: true, ..OutboxComparison::default() };
        assert!(!advice(Damage::Removed(3), OutboxFinding::Compared(rows)).cannot_be_filled());
    }
}
