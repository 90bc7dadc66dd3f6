//! Decides whether a transaction from the replication stream is visible in an MVCC snapshot.

use waljet_event::Lsn;

use crate::source::replication::state::InvisibleTransaction;

/// A parsed `pg_snapshot`. In the default value, no transaction is visible.
#[derive(Debug, Default)]
pub(crate) struct VisibilitySnapshot {
    /// No transaction with this id or a later one had finished. These ids are not listed in `in_progress`.
    xmax: u64,
    /// The transactions before `xmax` that were in progress, in ascending order.
    in_progress: Vec<u64>,
    /// The end of the WAL just after the snapshot was taken.
    pub(super) wal_end: Lsn,
}

impl VisibilitySnapshot {
    /// Parses the text form `xmin:xmax:xip_list`.
    pub(super) fn parse(text: &str, wal_end: Lsn) -> Option<Self> {
        let (xmax, list) = text.split_once(':')?.1.split_once(':')?;
        let in_progress = list.split_terminator(',').map(|xid| xid.parse().ok()).collect::<Option<_>>()?;
        Some(Self { xmax: xmax.parse().ok()?, in_progress, wal_end })
    }

    /// Returns whether the transaction was visible when the snapshot was taken.
    ///
    /// The stream has only the low 32 bits of an id. For a commit before `wal_end`, the slot's `catalog_xmin` keeps the
    /// id within 2^31 of `xmax`, so their difference as a signed number gives the whole id. A later commit can be any
    /// number of transactions ahead, and is never visible.
    #[inline]
    pub(super) fn is_visible(&self, transaction: InvisibleTransaction) -> bool {
        let distance = transaction.xid.wrapping_sub(self.xmax as u32).cast_signed();
        let xid = self.xmax.wrapping_add_signed(distance.into());
        transaction.commit_lsn < self.wal_end && xid < self.xmax && self.in_progress.binary_search(&xid).is_err()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing value fails the test")]
mod tests {
    use super::*;

    fn is_visible(snapshot: &str, xid: u32, commit_lsn: u64) -> bool {
        VisibilitySnapshot::parse(snapshot, Lsn(100))
            .unwrap()
            .is_visible(InvisibleTransaction { xid, commit_lsn: Lsn(commit_lsn) })
    }

    #[test]
    fn a_transaction_is_visible_if_it_is_before_xmax_and_not_listed() {
        let visible: Vec<u32> = (723..730).filter(|xid| is_visible("724:728:724,726", *xid, 50)).collect();
        assert_eq!(visible, [723, 725, 727]);
        assert!(!is_visible("726:726:", 726, 50));
        assert!(!VisibilitySnapshot::default().is_visible(InvisibleTransaction { xid: u32::MAX, commit_lsn: Lsn(1) }));
    }

    #[test]
    fn ids_are_compared_across_a_wraparound() {
        // 2^32 is 4294967296.
        let after = "4294967294:4294967301:4294967294,4294967299";
        assert_eq!(
            [u32::MAX - 1, u32::MAX, 3, 4, 5].map(|xid| is_visible(after, xid, 50)),
            [false, true, false, true, false]
        );
        assert!(!is_visible("4294967295:4294967295:", 3, 50));
    }

    #[test]
    fn an_old_snapshot_does_not_show_a_later_transaction_with_the_same_low_bits() {
        assert!(is_visible("726:726:", 700, 99) && !is_visible("726:726:", 700, 100));
    }

    #[test]
    fn invalid_text_is_rejected() {
        for text in ["", "1:2", "1:x:", "1:3:2,x"] {
            assert!(VisibilitySnapshot::parse(text, Lsn(1)).is_none(), "{text}");
        }
    }
}
