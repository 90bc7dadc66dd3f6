//! The assembler: turns the decoded changes of a source (begin, row, commit) into *steps*, which tell the source task
//! what to publish and which LSN may be confirmed after that.
//!
//! Each event gets a position, which consists of its transaction's commit LSN and its *ordinal*, the number of the
//! change within that transaction. Positions increase, so events that the server resends after a reconnect are
//! recognized and skipped. An *origin* is where events come from: a configured outbox table, or the logical messages of
//! `pg_logical_emit_message`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tracing::warn;
use waljet_event::{History, Lsn, Position, Timestamp};
use waljet_fault::Fault;
use waljet_pgoutput::{ColumnValue, Oid, Tuple, Xid};

use crate::delivery::history::KnownHistory;
use crate::message::compose::{ComposeOutcome, Composer, SubjectBy};
use crate::message::logical_message;
use crate::message::outbox::{EventOrigin, Mapping, Writer};
use crate::{
    EventError, HeaderOptions, Moves, OutboundMessage, OutboxOptions, PackedRow, RawEvent, Route, SourceChange,
    TableLayout, error,
};

/// The result of one change.
#[derive(Debug)]
pub enum AssemblerStep {
    /// Nothing to do.
    Nothing,
    /// A change that is not an event: an update, delete or truncate of an outbox table.
    Ignored(Operation),
    /// An event that a rule of the route drops, with its id.
    Dropped(String),
    /// An event that was already received over an earlier connection.
    Seen,
    /// An event to publish.
    Event(Arc<OutboundMessage>),
    /// An event that cannot be published.
    Refused(Box<RefusedEvent>),
    /// The end of a transaction with events. Once everything before it is stored, this position may be confirmed.
    Commit(Lsn),
}

/// An event that can never be published as it is.
#[derive(Debug)]
pub struct RefusedEvent {
    /// The position of the event.
    pub position: Position,
    /// When its transaction was committed.
    pub commit_time: Timestamp,
    /// The columns of the row; only the id if the table lacks a mapped column.
    pub raw: RawEvent,
    /// Why the event cannot be published.
    pub fault: Fault,
}

/// A change that is not an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A row was changed.
    Update,
    /// A row was removed.
    Delete,
    /// The table was emptied.
    Truncate,
    /// A logical message with the prefix of events outside a transaction: it exists even if nothing was committed.
    Message,
}

impl Operation {
    /// All operations.
    pub const ALL: [Self; 4] = [Self::Update, Self::Delete, Self::Truncate, Self::Message];

    /// Returns the value of the metric label.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Update => "update",
            Self::Delete => "delete",
            Self::Truncate => "truncate",
            Self::Message => "message",
        }
    }
}

/// Turns a source's changes into events with positions, and skips events that are resent after a reconnect.
///
/// Transactions are not buffered: the source sends only committed ones, and `Begin` contains the commit LSN.
#[derive(Debug)]
pub struct Assembler {
    composer: Composer,
    /// The prefix of logical messages that are events. Such events use the last of the composer's origins.
    prefix: Option<Bytes>,
    /// The cluster and timeline of the current connection.
    history: History,
    /// The layout of each table; `None` for one that is not an outbox table.
    tables: BTreeMap<Oid, Option<OutboxRelation>>,
    /// Whether a warning was logged that an inserted row may only have moved between partitions.
    warned_of_moves: bool,
    open: Option<OpenTransaction>,
    /// The commit LSN and ordinal of the last event that was returned, over all connections. Events up to it are
    /// skipped when the server resends them.
    last_returned: Option<(Lsn, u64)>,
    /// Verifies that the server still has the history that was read before.
    pub(crate) known: KnownHistory,
    /// The commit LSN of the last transaction of the connection.
    last_commit_lsn: Lsn,
    /// The bytes received since the last event. They are charged to the next event in the window.
    received: usize,
}

/// The column mapping of an outbox table, built from its last `Relation` message.
#[derive(Debug)]
struct OutboxRelation {
    /// The index of its origin.
    origin: usize,
    mapping: Result<Mapping, EventError>,
    /// The index of the id column, for rows that cannot be mapped.
    id_column: Option<usize>,
    /// How to recognize a row that an UPDATE has moved to another partition.
    moves: Moves,
}

#[derive(Debug)]
struct OpenTransaction {
    commit_lsn: Lsn,
    commit_time: Timestamp,
    xid: Xid,
    /// The ordinal of the next change.
    ordinal: u64,
    /// The last row that was deleted from a partitioned table, with the index of its origin. An UPDATE that moves a row
    /// to another partition deletes it and then inserts it again.
    removed: Option<(usize, Tuple)>,
    /// Whether the transaction has an outbox row, which proves that the publication still contained the table. A
    /// logical message counts only if no tables are configured.
    has_events: bool,
}

impl Assembler {
    /// Starts without a connection.
    #[must_use]
    pub fn new(outbox: &OutboxOptions, route: Route, headers: HeaderOptions) -> Self {
        Self {
            prefix: outbox.message_prefix.clone().map(Bytes::from),
            composer: Composer::new(outbox, route, headers),
            history: History { system_id: 0, timeline: 0 },
            tables: BTreeMap::new(),
            warned_of_moves: false,
            open: None,
            last_returned: None,
            known: KnownHistory::default(),
            last_commit_lsn: Lsn::ZERO,
            received: 0,
        }
    }

    /// Forgets the state of the last connection: table layouts, and a transaction without its end.
    pub fn begin_connection(&mut self, history: History) {
        self.history = history;
        self.tables.clear();
        self.open = None;
        self.last_commit_lsn = Lsn::ZERO;
    }

    /// Makes the messages of further rows with the settings of these tables. The known layouts stay valid.
    pub(crate) fn follow_tables(&mut self, outbox: &OutboxOptions) {
        let composer = self.composer.for_tables(outbox);
        let before = std::mem::replace(&mut self.composer, composer).origins;
        let Composer { origins, index, .. } = &mut self.composer;
        let mut renumber = |place: usize| {
            let new = index.named(&before[place].name, origins)?;
            origins[new].has_tenant = before[place].has_tenant;
            Some(new)
        };
        for table in self.tables.values_mut() {
            *table = table.take().and_then(|known| Some(OutboxRelation { origin: renumber(known.origin)?, ..known }));
        }
        if let Some(open) = &mut self.open {
            open.removed = open.removed.take().and_then(|(origin, key)| Some((renumber(origin)?, key)));
        }
    }

    /// Forgets which changes were returned. Another reader had the slot, and events that it did not confirm come again.
    pub fn forget_returned_changes(&mut self) {
        self.last_returned = None;
    }

    /// Returns whether a transaction has begun and not ended. During that time, no keepalive position may be confirmed.
    #[must_use]
    pub fn in_transaction(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the commit LSN of the current transaction.
    #[must_use]
    pub fn current_commit_lsn(&self) -> Option<Lsn> {
        self.open.as_ref().map(|open| open.commit_lsn)
    }

    /// Handles one change, for which `size` bytes were received.
    ///
    /// # Errors
    ///
    /// The change is not allowed here; nothing after it may be confirmed.
    pub fn handle_change(&mut self, change: SourceChange, size: usize) -> Result<AssemblerStep, Fault> {
        self.received = self.received.min(MAX_BUFFER_OVERHEAD) + size;
        match change {
            SourceChange::Insert { table, row } => self.handle_insert(table, &row),
            SourceChange::Begin { commit_lsn, commit_time, xid } => self.handle_begin(commit_lsn, commit_time, xid),
            SourceChange::Commit { commit_lsn, end_lsn } => self.handle_commit(commit_lsn, end_lsn),
            SourceChange::Layout(layout) => {
                self.handle_layout(&layout);
                Ok(AssemblerStep::Nothing)
            }
            SourceChange::Update { table } => self.handle_non_event(&[table], Operation::Update),
            SourceChange::LateUpdate { table, row } => self.handle_late_update(table, &row),
            SourceChange::Delete { table, key } => {
                if let Some(Some(known)) = self.tables.get(&table)
                    && known.has_partitions()
                    && let Some(open) = &mut self.open
                {
                    open.removed = Some((known.origin, key));
                }
                self.handle_non_event(&[table], Operation::Delete)
            }
            SourceChange::Truncate { tables } => self.handle_non_event(&tables, Operation::Truncate),
            SourceChange::Unrelated { count } => {
                self.open.as_mut().ok_or_else(|| protocol_violation("changes outside a transaction"))?.ordinal += count;
                Ok(AssemblerStep::Nothing)
            }
            SourceChange::Message { transactional, prefix, content } => {
                self.handle_logical_message(transactional, &prefix, &content)
            }
        }
    }

    fn handle_layout(&mut self, layout: &TableLayout) {
        let Composer { origins, index, .. } = &mut self.composer;
        let found = layout.outbox.as_ref().and_then(|name| index.named(name, origins));
        let known = found.map(|index| (index, &origins[index])).map(|(index, origin)| OutboxRelation {
            origin: index,
            mapping: Mapping::new(origin, layout),
            id_column: layout.columns.iter().position(|column| column.name == origin.columns.id),
            moves: layout.moves,
        });
        if let Some(OutboxRelation { origin, mapping: Ok(mapping), .. }) = &known {
            self.composer.origins[*origin].has_tenant = mapping.has_tenant();
        }
        self.tables.insert(layout.table, known);
    }

    fn handle_begin(&mut self, commit_lsn: Lsn, commit_time: Timestamp, xid: Xid) -> Result<AssemblerStep, Fault> {
        if self.open.is_some() {
            return Err(protocol_violation("a Begin inside a transaction"));
        }
        if commit_lsn <= self.last_commit_lsn {
            let last = self.last_commit_lsn;
            return Err(protocol_violation(&format!("a transaction of commit LSN {commit_lsn} after one of {last}")));
        }
        self.known.check_begin(commit_lsn, commit_time)?;
        self.open =
            Some(OpenTransaction { commit_lsn, commit_time, xid, ordinal: 0, removed: None, has_events: false });
        Ok(AssemblerStep::Nothing)
    }

    fn handle_commit(&mut self, commit_lsn: Lsn, end_lsn: Lsn) -> Result<AssemblerStep, Fault> {
        let Some(open) = self.open.take() else { return Err(protocol_violation("a Commit without a Begin")) };
        if commit_lsn != open.commit_lsn {
            let begin = open.commit_lsn;
            return Err(protocol_violation(&format!("a Commit of commit LSN {commit_lsn} for a Begin of {begin}")));
        }
        self.last_commit_lsn = open.commit_lsn;
        // Do not confirm a transaction without events: it may be empty only because the table was removed from the
        // publication. A later keepalive advances the position instead.
        if !open.has_events {
            return Ok(AssemblerStep::Nothing);
        }
        Ok(if self.known.is_verified() { AssemblerStep::Commit(end_lsn) } else { AssemblerStep::Nothing })
    }

    fn handle_non_event(&mut self, tables: &[Oid], operation: Operation) -> Result<AssemblerStep, Fault> {
        self.next_ordinal("a change")?;
        let is_outbox = |oid| matches!(self.tables.get(oid), Some(Some(_)));
        Ok(if tables.iter().any(is_outbox) { AssemblerStep::Ignored(operation) } else { AssemblerStep::Nothing })
    }

    fn handle_insert(&mut self, table: Oid, row: &Tuple) -> Result<AssemblerStep, Fault> {
        let (position, commit_time) = self.next_ordinal("an Insert")?;
        let known = match self.tables.get(&table) {
            None => return Err(protocol_violation(&format!("an Insert into relation {table} before its Relation"))),
            Some(None) => return Ok(AssemblerStep::Nothing),
            Some(Some(known)) => known,
        };
        let (index, origin) = (known.origin, &self.composer.origins[known.origin]);
        if let Some(open) = &mut self.open {
            open.has_events = true;
            if known.has_partitions() && known.was_moved(row, open, origin, &mut self.warned_of_moves) {
                return Ok(AssemblerStep::Ignored(Operation::Update));
            }
        }
        if !record_if_new(&mut self.last_returned, position) {
            return Ok(AssemblerStep::Seen);
        }
        // No server can send such a transaction again.
        if !position.is_from_table() {
            self.known.record_commit(position.commit_lsn, commit_time);
        }
        let due_later = known.mapping.as_ref().ok().and_then(|mapping| mapping.check_due(row, commit_time));
        let row = match &known.mapping {
            // The position and commit time come from a catch-up or a copy, so only the row can tell the event's age.
            Ok(mapping) if position.is_from_table() => {
                let (mut packed, error) = mapping.pack(origin, row);
                packed.age = mapping.age(row);
                (packed, error)
            }
            Ok(mapping) => mapping.pack(origin, row),
            Err(error) => (Mapping::incomplete(origin, known.id_column, row), Some(error.clone())),
        };
        Ok(self.compose_event(index, row, due_later, (position, commit_time)))
    }

    /// Refuses the final values of a row whose event was returned with earlier ones, so that they become a dead letter.
    #[cold]
    fn handle_late_update(&mut self, table: Oid, row: &Tuple) -> Result<AssemblerStep, Fault> {
        let (position, commit_time) = self.next_ordinal("an Update")?;
        let Some(Some(known)) = self.tables.get(&table) else {
            return Err(protocol_violation(&format!("an Update of relation {table} before its Relation")));
        };
        if !record_if_new(&mut self.last_returned, position) {
            return Ok(AssemblerStep::Seen);
        }
        let (index, origin) = (known.origin, &self.composer.origins[known.origin]);
        let lacks_values = row.iter().any(|value| value == ColumnValue::UnchangedToast);
        let incomplete = Mapping::incomplete(origin, known.id_column, row);
        let (packed, is_incomplete) = match known.mapping.as_ref().map(|mapping| mapping.pack(origin, row)) {
            Ok((packed, error)) => (packed, error.is_some() && lacks_values),
            Err(_) => (incomplete.clone(), true),
        };
        // A row that a rule drops is no event, whatever its values are.
        if let Ok(ComposeOutcome::Dropped(_)) = self.composer.compose(&packed, position, commit_time, SubjectBy::Route)
        {
            return Ok(AssemblerStep::Ignored(Operation::Update));
        }
        // Keep only the id. Otherwise a retry would publish NULL for a value that the server has omitted.
        let packed = if is_incomplete { incomplete } else { packed };
        Ok(self.compose_event(index, (packed, Some(EventError::UpdatedLate)), None, (position, commit_time)))
    }

    /// Handles a logical message. A transactional one counts as a change; any other belongs to no transaction.
    fn handle_logical_message(
        &mut self,
        transactional: bool,
        prefix: &Bytes,
        content: &Bytes,
    ) -> Result<AssemblerStep, Fault> {
        let is_event = self.prefix.as_ref().is_some_and(|event_prefix| event_prefix == prefix);
        if !transactional {
            return Ok(if is_event { AssemblerStep::Ignored(Operation::Message) } else { AssemblerStep::Nothing });
        }
        let (position, commit_time) = self.next_ordinal("a transactional message")?;
        let Some(index) = self.composer.index.messages.filter(|_| is_event) else { return Ok(AssemblerStep::Nothing) };
        if let Some(open) = &mut self.open {
            // The server sends messages whatever the publication contains, so they count only if there are no tables.
            open.has_events |= index == 0;
        }
        if !record_if_new(&mut self.last_returned, position) {
            return Ok(AssemblerStep::Seen);
        }
        self.known.record_commit(position.commit_lsn, commit_time);
        let row = logical_message::parse(content, &self.composer.origins[index]);
        Ok(self.compose_event(index, row, None, (position, commit_time)))
    }

    /// Creates the message of an event from its row. If the row comes with an error, the event is refused.
    /// `due_later` refuses it too, unless a rule drops it.
    fn compose_event(
        &mut self,
        origin: usize,
        (row, error): (PackedRow, Option<EventError>),
        due_later: Option<EventError>,
        (position, commit_time): (Position, Timestamp),
    ) -> AssemblerStep {
        let received = std::mem::take(&mut self.received);
        let made = match error {
            None => self.composer.compose(&row, position, commit_time, SubjectBy::Route),
            Some(error) => Err(error),
        };
        let made = match (made, due_later) {
            (Ok(ComposeOutcome::Message(_)), Some(error)) => Err(error),
            (made, _) => made,
        };
        match made {
            Ok(ComposeOutcome::Message(composed)) => {
                AssemblerStep::Event(Arc::new(composed.into_message(row, position, commit_time, received)))
            }
            Ok(ComposeOutcome::Dropped(id)) => AssemblerStep::Dropped(id),
            Err(error) => {
                let fault = unpublishable_event(&self.composer.origins[origin], position, error);
                AssemblerStep::Refused(Box::new(RefusedEvent { position, commit_time, raw: row.into(), fault }))
            }
        }
    }

    /// Counts one change of the open transaction, and returns its position and commit time. `what` names the change in
    /// the error.
    fn next_ordinal(&mut self, what: &str) -> Result<(Position, Timestamp), Fault> {
        let Some(open) = &mut self.open else {
            return Err(protocol_violation(&format!("{what} outside a transaction")));
        };
        let position = Position { history: self.history, commit_lsn: open.commit_lsn, ordinal: open.ordinal };
        open.ordinal += 1;
        Ok((position, open.commit_time))
    }
}

impl OutboxRelation {
    fn has_partitions(&self) -> bool {
        self.moves != Moves::Never
    }

    /// Returns whether an UPDATE has moved a row to another partition: then its event was already published when it was
    /// written. If this is not certain, the row counts as a new event, because it may have been copied or restored, and
    /// one warning is logged.
    fn was_moved(&self, row: &Tuple, open: &mut OpenTransaction, origin: &EventOrigin, warned: &mut bool) -> bool {
        let Ok(mapping) = &self.mapping else { return false };
        let key = open.removed.take().filter(|(origin, _)| *origin == self.origin).map(|(_, key)| key);
        // A move arrives as a DELETE, directly followed by an INSERT with the same id. `has_same_id` is `None` if no
        // row was just deleted, or if the deleted key does not include the id.
        let has_same_id = key.as_ref().and_then(|key| mapping.has_id_of(row, key));
        if let (Some(key), Some(true)) = (&key, has_same_id) {
            // An application may also delete a row and insert a new one with the same id. The `xid` column tells the
            // two cases apart: a moved row still names the earlier transaction that wrote it.
            let writer = mapping.writer(row, open.xid);
            if writer != Writer::Unknown {
                return writer == Writer::Another;
            }
            // Without that column, compare the keys: a move changes the partition key, which is part of the primary
            // key.
            let changed = key.iter().zip(row.iter()).any(|(old, new)| old.as_bytes().is_some() && old != new);
            if changed && !std::mem::replace(warned, true) {
                let hint = "give each event a new id, or map outbox.columns.xid, so that the relay can tell the two \
                    cases apart";
                warn!(
                    table = origin.name,
                    hint,
                    "a row was moved to another partition, or deleted and inserted again with the same id: it is not \
                     published again"
                );
            }
            return changed;
        }
        // No deleted row with this id came first. That rules out a move if all deletes are sent and show the id.
        let is_deleted_id_unknown = key.is_some() && has_same_id.is_none();
        let is_certainly_new = self.moves == Moves::Whole && !is_deleted_id_unknown;
        if *warned || is_certainly_new {
            return false;
        }
        // The row is published either way. All that remains is to warn once that it may be a duplicate.
        let what = match mapping.writer(row, open.xid) {
            Writer::Itself => return false,
            Writer::Another => {
                "a row was inserted that another transaction wrote, and is published: if an UPDATE moved it to another \
                 partition, it is published twice"
            }
            Writer::Unknown => "a row that an UPDATE moves to another partition is published again",
        };
        *warned = true;
        let hint = "add deletes to the publication, so that the relay can detect rows that an UPDATE moves \
                    (publish = 'insert, delete'; the table needs a primary key with the event id). That does not help \
                    if rows are deleted and inserted later, as by pg_partman's partition_data_proc(): create \
                    partitions in advance, and do not move published rows";
        warn!(table = origin.name, hint, "{what}");
        false
    }
}

/// Advances `last_returned` to an event. Returns `false` if the event was already returned over an earlier connection.
fn record_if_new(last_returned: &mut Option<(Lsn, u64)>, position: Position) -> bool {
    let key = (position.commit_lsn, position.ordinal);
    let new = last_returned.is_none_or(|last| key > last);
    if new {
        *last_returned = Some(key);
    }
    new
}

/// The maximum memory that an event may keep alive in addition to its own data. Its values are slices of the socket's
/// read buffer. The rest of the buffer is charged to the next event, so that the window's size reflects real memory
/// use.
const MAX_BUFFER_OVERHEAD: usize = 64 * 1024;

fn protocol_violation(what: &str) -> Fault {
    Fault::new(error::PROTOCOL, format!("the replication stream contained {what}"))
        .hint("report this as a bug, with the PostgreSQL version; nothing after this point is confirmed")
}

fn unpublishable_event(origin: &EventOrigin, position: Position, error: EventError) -> Fault {
    let (code, hint) = (error.code(), error.hint());
    let message = format!("the event at {position} in {} cannot be published", origin.shown);
    Fault::new(code, message).hint(hint).cause(error)
}

#[cfg(test)]
pub(super) mod tests;
