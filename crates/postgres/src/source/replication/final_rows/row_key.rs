//! Finds the row that an update has changed, by the table's replica identity.

use std::hash::{DefaultHasher, Hash, Hasher};

use waljet_pgoutput::{ColumnValue, Oid, OldTuple, Relation, ReplicaIdentity, Tuple, Update};

/// `xid8` in `pg_type`.
const XID8: Oid = Oid(5069);

/// The columns that identify a row of an outbox table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RowKey {
    table: Oid,
    /// The names and types of all columns. Two keys are equal only if the rows have the same layout.
    layout: Vec<RowColumn>,
    columns: Vec<usize>,
    /// The column that probably has the transaction that wrote the row.
    xid: Option<usize>,
    /// In a partitioned table, the columns with the event id and with a value from a sequence.
    serial: Option<(usize, usize)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct RowColumn {
    pub(super) name: Vec<u8>,
    type_oid: Oid,
    /// Whether the message of a row depends on it.
    is_used: bool,
}

impl RowColumn {
    /// Returns whether PostgreSQL never stores this value out of line, however large the rest of its row is.
    pub(super) fn is_always_inline(&self, value: &[u8]) -> bool {
        match self.type_oid.0 {
            // The integers, `timestamp`, `timestamptz` and `uuid` have a fixed length.
            20 | 21 | 23 | 1114 | 1184 | 2950 => true,
            // With its header, such a `text` or `varchar` is no larger than the aligned pointer that would replace it.
            25 | 1043 => value.len() <= 20,
            _ => false,
        }
    }
}

impl RowKey {
    /// `id` is the index of the column with the event id. `is_used` says whether messages use the column with an index.
    pub(crate) fn new(
        relation: &Relation,
        id: Option<usize>,
        is_partitioned: bool,
        is_used: impl Fn(usize) -> bool,
    ) -> Self {
        let all = relation.columns.iter().enumerate();
        let mut columns: Vec<usize> = all.filter(|(_, column)| column.key).map(|(index, _)| index).collect();
        // The server describes the partitioned table, but each partition has a replica identity of its own. Only a
        // primary key is the same for all.
        if columns.is_empty() || (is_partitioned && relation.replica_identity == ReplicaIdentity::Full) {
            columns = id.into_iter().collect();
        }
        let xid = relation.columns.iter().position(|column| column.type_oid == XID8);
        let layout = relation.columns.iter().enumerate().map(|(index, column)| RowColumn {
            name: column.name.to_vec(),
            type_oid: column.type_oid,
            is_used: is_used(index),
        });
        Self { table: relation.oid, layout: layout.collect(), columns, xid, serial: None }
    }

    /// Sets the columns with the event id and with a value from a sequence.
    pub(crate) fn with_serial(self, serial: Option<(usize, usize)>) -> Self {
        Self { serial, ..self }
    }

    /// Returns the row's value from the sequence. Within one transaction, each new row has a higher one.
    #[inline]
    pub(super) fn serial(&self, row: &Tuple) -> Option<i64> {
        std::str::from_utf8(row.get(self.serial?.1)?.as_text()?).ok()?.parse().ok()
    }

    /// Returns whether two inserted rows are one that has moved to another partition. The id alone does not show that,
    /// because two events may have the same by mistake.
    pub(super) fn has_moved(&self, one: &Tuple, other: &Tuple) -> bool {
        self.serial.is_some_and(|(id, serial)| one.get(serial) == other.get(serial) && one.get(id) == other.get(id))
    }

    /// Returns the tuple that has the key from before an update. The server sends an old one only if the key may have
    /// changed.
    pub(super) fn before<'a>(&self, update: &'a Update) -> &'a Tuple {
        match &update.old {
            Some(OldTuple::Full(old)) => old,
            Some(OldTuple::Key(old)) if self.values(old).all(|value| value.is_some()) => old,
            _ => &update.new,
        }
    }

    pub(super) fn is_same(&self, one: &Tuple, other: &Tuple) -> bool {
        !self.columns.is_empty() && self.values(one).eq(self.values(other))
    }

    /// Returns a hash of the table and the key. It is the same in each run.
    pub(super) fn hash(&self, row: &Tuple) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.table.0.hash(&mut hasher);
        self.values(row).for_each(|value| value.hash(&mut hasher));
        hasher.finish()
    }

    /// Returns whether a row says that this transaction wrote it. The stream has only the low 32 bits of an id.
    pub(super) fn is_written_by(&self, row: &Tuple, xid: u32) -> bool {
        let written = || std::str::from_utf8(row.get(self.xid?)?.as_text()?).ok()?.parse::<u64>().ok();
        written().is_some_and(|written| written & u64::from(u32::MAX) == u64::from(xid))
    }

    /// Returns the values that the row's message depends on.
    pub(super) fn used_values<'a>(&'a self, row: &'a Tuple) -> impl Iterator<Item = (&'a RowColumn, ColumnValue<'a>)> {
        self.layout.iter().zip(row.iter()).filter(|(column, _)| column.is_used)
    }

    fn values<'a>(&'a self, row: &'a Tuple) -> impl Iterator<Item = Option<&'a [u8]>> {
        self.columns.iter().map(|index| row.get(*index).and_then(ColumnValue::as_bytes))
    }
}
