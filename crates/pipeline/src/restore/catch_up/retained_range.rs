//! Decides which rows a catch-up compares with a stream that has lost its end, and has also removed its beginning.
//!
//! A catch-up publishes the rows of the outbox whose events the stream lacks. But a stream with limits, such as a
//! maximum age, lacks events for two reasons. It has *removed* its oldest messages: consumers have had those, and they
//! must not be published again. And it has *lost* its newest messages, for example by a restore: those must be
//! published again. A row does not show which of the two happened to its event. It only has the id of its transaction.
//!
//! The events that *remain* in the stream lie between the two groups. So we look up their rows, and choose one of their
//! transactions as the *line* (`Cutoff`). Rows of earlier transactions count as published. The other rows are compared
//! with the stream by their event ids, and are published if it lacks them. Here, each transaction wrote one event:
//!
//! ```text
//!   in the stream:     removed     │ older half │ newer half │   lost
//!   transaction:    100  101  103  │  102  104  │  105  107  │  106  108
//!                   ───── count as published ───┴─── compared by id ────
//!                                           line = 105
//! ```
//!
//! The line is the lowest transaction of the newer half. It is in the middle because the stream has the order of the
//! commits, while a transaction gets its id when it begins to write. A line at the first remaining event, 102, would
//! publish 103 twice. A line at the last one, 107, would miss 106. The middle still misses a lost event whose
//! transaction was open for longer than half of the time that the stream covers.
//!
//! [`Transactions::line`] has all cases in which events remain. Where one lowers the line, more rows are compared: that
//! cannot lose an event, but may publish a removed one again.

use tracing::warn;
use waljet_event::Lsn;
use waljet_fault::Fault;

use super::{RetainedRange, Rows};
use crate::{BrokerView, Visible};

/// The first transaction id that PostgreSQL gives out. No row is before it.
const FIRST_TRANSACTION: u64 = 3;

/// Returns a snapshot that shows exactly the rows before the line, which count as published.
///
/// `None` means that there is no line. If the stream has removed nothing, the caller then compares all rows. Otherwise
/// it rejects the catch-up, with `catch-up-blind`.
///
/// `checkpoint` is the snapshot of the stored checkpoint. `dead_letter_store_went_back` says that the store of dead
/// letters has lost records, too.
pub(super) async fn rows_that_count_as_published(
    servers: &impl Rows,
    checkpoint: Option<&Visible>,
    dead_letter_store_went_back: bool,
) -> Result<Option<Visible>, Fault> {
    let has_removed_nothing = servers.broker().is_whole().await?;
    if has_removed_nothing {
        return Ok(None);
    }
    let retained = servers.remains().await?;
    if retained.events.count() == 0 {
        return Ok(None);
    }
    let transactions = Transactions::find(servers, &retained).await?;
    match transactions.line(dead_letter_store_went_back, checkpoint.and_then(oldest_open_transaction)) {
        Cutoff::Unknown => Ok(None),
        Cutoff::BeforeAllRows => Ok(Some(snapshot_before(FIRST_TRANSACTION))),
        Cutoff::At(transaction) => {
            if dead_letter_store_went_back {
                warn!("dead letters that were lost, and are older than the stream's first message, are not restored");
            }
            warn!(transaction, "the stream has removed old messages: rows of earlier transactions count as published");
            Ok(Some(snapshot_before(transaction)))
        }
    }
}

/// Where the rows begin that are compared with the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cutoff {
    /// At the rows of this transaction.
    At(u64),
    /// The tables have no row of a removed message, so all rows are compared.
    BeforeAllRows,
    /// No line separates the removed events from the lost ones.
    Unknown,
}

/// The transactions that wrote the rows of [`RetainedRange`]. A field is `None` if the tables have no such row.
#[derive(Clone, Copy, Debug, Default)]
struct Transactions {
    of_first_event: Option<u64>,
    /// If only one event remains, the older half is empty, and the newer half has that event.
    lowest_of_older_half: Option<u64>,
    lowest_of_newer_half: Option<u64>,
    lowest_of_lost_dead_letters: Option<u64>,
}

impl Transactions {
    /// Reads all rows once.
    async fn find(servers: &impl Rows, retained: &RetainedRange) -> Result<Self, Fault> {
        let middle = retained.events.count() / 2;
        let mut found = Self::default();
        servers
            .transactions_of_rows(|event, transaction| {
                let lower = |lowest: &mut Option<u64>| *lowest = Some(lowest.unwrap_or(transaction).min(transaction));
                if let Some([first, last]) = retained.events.places(&event) {
                    if first == 0 {
                        found.of_first_event = Some(transaction);
                    }
                    if first < middle {
                        lower(&mut found.lowest_of_older_half);
                    }
                    if last >= middle {
                        lower(&mut found.lowest_of_newer_half);
                    }
                }
                if retained.lost_dead_letters.contains(&event) {
                    lower(&mut found.lowest_of_lost_dead_letters);
                }
            })
            .await?;
        Ok(found)
    }

    /// Chooses the line. `open_at_checkpoint` is the oldest transaction that had not ended at the checkpoint.
    fn line(self, dead_letter_store_went_back: bool, open_at_checkpoint: Option<u64>) -> Cutoff {
        // 1. Cleanup deletes the oldest rows first. If it has deleted those of the whole older half, then it has
        //    deleted those of the removed messages, too. If the dead-letter store went back, step 4 would put the
        //    line just after the first event, so it is enough that the row of that event is gone.
        if self.of_first_event.is_none() && (self.lowest_of_older_half.is_none() || dead_letter_store_went_back) {
            return Cutoff::BeforeAllRows;
        }

        // 2. The usual line. It cannot be found if the older half has rows and the newer half has none.
        let Some(mut line) = self.lowest_of_newer_half else { return Cutoff::Unknown };

        // 3. A dead letter is published late, when an operator retries it. So the stream can have lost one whose row is
        //    old, and the line has to include that row. There is no line if its transaction is not above the lowest
        //    remaining one: the row may be days old, and all removed events since then would be published again.
        if let Some(lost_dead_letter) = self.lowest_of_lost_dead_letters {
            let lowest_of_remaining_events = self.lowest_of_older_half.unwrap_or(line).min(line);
            if lost_dead_letter <= lowest_of_remaining_events {
                return Cutoff::Unknown;
            }
            line = line.min(lost_dead_letter);
        }

        // 4. The store has forgotten dead letters that were never published, and their rows can be anywhere. So as many
        //    rows as possible are compared: all after the first event's transaction. That transaction is left out,
        //    because the stream may have removed some of its events.
        if dead_letter_store_went_back && let Some(first) = self.of_first_event {
            line = line.min(first + 1);
        }

        // 5. A transaction that was open at the checkpoint has committed late, however low its id is. So its events may
        //    be among the lost ones. Unlike in step 3, the line may go below the remaining events: removed events are
        //    published again only if the transaction was open for longer than the time that the stream covers.
        if let Some(open) = open_at_checkpoint {
            line = line.min(open);
        }
        Cutoff::At(line)
    }
}

/// Returns the first number of a snapshot. PostgreSQL writes one as `OLDEST_OPEN:FIRST_NOT_BEGUN:LIST_OF_OPEN`.
fn oldest_open_transaction(visible: &Visible) -> Option<u64> {
    visible.snapshot.split(':').next()?.parse().ok()
}

/// Returns a snapshot that shows all transactions before this one, and no others.
fn snapshot_before(transaction: u64) -> Visible {
    // Where in the WAL the later transactions have committed is unknown, so a search for them starts at its beginning.
    Visible { snapshot: format!("{transaction}:{transaction}:"), after: Lsn::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example at the top of this file.
    const EXAMPLE: Transactions = Transactions {
        of_first_event: Some(102),
        lowest_of_older_half: Some(102),
        lowest_of_newer_half: Some(105),
        lowest_of_lost_dead_letters: None,
    };

    #[test]
    fn the_line_is_at_the_newer_half_and_needs_a_row_of_it() {
        assert_eq!(EXAMPLE.line(false, None), Cutoff::At(105));
        assert_eq!(Transactions { lowest_of_newer_half: None, ..EXAMPLE }.line(false, None), Cutoff::Unknown);
    }

    #[test]
    fn all_rows_are_compared_once_clean_up_has_passed_the_removed_messages() {
        let without_first = Transactions { of_first_event: None, lowest_of_older_half: Some(104), ..EXAMPLE };
        assert_eq!(without_first.line(false, None), Cutoff::At(105));
        assert_eq!(without_first.line(true, None), Cutoff::BeforeAllRows);
        assert_eq!(
            Transactions { lowest_of_older_half: None, ..without_first }.line(false, None),
            Cutoff::BeforeAllRows
        );
        assert_eq!(Transactions::default().line(false, None), Cutoff::BeforeAllRows);
    }

    #[test]
    fn a_lost_dead_letter_lowers_the_line_but_not_to_the_lowest_remaining_transaction() {
        let line = |lost| Transactions { lowest_of_lost_dead_letters: Some(lost), ..EXAMPLE }.line(false, None);
        assert_eq!([line(108), line(104), line(102)], [Cutoff::At(105), Cutoff::At(104), Cutoff::Unknown]);
    }

    #[test]
    fn forgotten_dead_letters_and_an_open_transaction_lower_the_line() {
        assert_eq!(EXAMPLE.line(true, None), Cutoff::At(103));
        assert_eq!([EXAMPLE.line(false, Some(99)), EXAMPLE.line(false, Some(106))], [Cutoff::At(99), Cutoff::At(105)]);
    }
}
