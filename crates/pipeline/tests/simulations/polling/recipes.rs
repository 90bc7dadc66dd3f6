//! Three common polling strategies, for comparison. They run next to the relay, with a perfect broker and no crashes.

use super::server::{PgSnapshot, PostgresModel};

/// Each field has the position of a poller, and the ids that it has published.
#[derive(Debug, Default)]
pub(crate) struct Recipes {
    /// `WHERE seq > last ORDER BY seq`.
    pub(crate) after_last: (i64, Vec<String>),
    /// `WHERE xid >= last AND xid < pg_snapshot_xmin(…) ORDER BY xid, seq`.
    pub(crate) below_xmin: (u64, Vec<String>),
    /// The difference of two snapshots, without making them durable.
    pub(crate) not_durable: (PgSnapshot, Vec<String>),
}

impl Recipes {
    pub(crate) fn poll(&mut self, server: &PostgresModel) {
        let now = server.snapshot();

        let (last, ids) = &mut self.after_last;
        let mut rows: Vec<_> = server.committed.iter().filter(|row| row.seq > *last).collect();
        rows.sort_by_key(|row| row.seq);
        *last = rows.last().map_or(*last, |row| row.seq);
        ids.extend(rows.iter().map(|row| row.id.clone()));

        let (last, ids) = &mut self.below_xmin;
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
