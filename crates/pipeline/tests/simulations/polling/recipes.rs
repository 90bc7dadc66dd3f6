//! The usual ways to poll. They run beside the relay, with a perfect broker and without crashes of their own.

use super::server::{Server, Snapshot};

/// Each field has the position of a poller, and the ids that it has published.
#[derive(Debug, Default)]
pub(crate) struct Recipes {
    /// `WHERE seq > last ORDER BY seq`.
    pub(crate) after_last: (i64, Vec<String>),
    /// `WHERE xid >= last AND xid < pg_snapshot_xmin(…) ORDER BY xid, seq`.
    pub(crate) horizon: (u64, Vec<String>),
    /// The difference of two snapshots, without making them durable.
    pub(crate) not_durable: (Snapshot, Vec<String>),
}

impl Recipes {
    pub(crate) fn poll(&mut self, server: &Server) {
        let now = server.snapshot();

        let (last, ids) = &mut self.after_last;
        let mut rows: Vec<_> = server.committed.iter().filter(|row| row.seq > *last).collect();
        rows.sort_by_key(|row| row.seq);
        *last = rows.last().map_or(*last, |row| row.seq);
        ids.extend(rows.iter().map(|row| row.id.clone()));

        let (last, ids) = &mut self.horizon;
        let ended = *last..now.xmin();
        let mut rows: Vec<_> = server.committed.iter().filter(|row| ended.contains(&row.xid)).collect();
        rows.sort_by_key(|row| (row.xid, row.seq));
        *last = rows.last().map_or(*last, |row| row.xid + 1);
        ids.extend(rows.iter().map(|row| row.id.clone()));

        let (last, ids) = &mut self.not_durable;
        ids.extend(server.between(last, &now).iter().map(|row| row.id.clone()));
        *last = now;
    }
}
