//! Turns transactions that the server streams before their commit into what protocol version 1 would have sent.
//!
//! Most of them have nothing for the outbox. Changes of the outbox are kept until the commit, within a limit. The
//! stream does not say reliably what a savepoint has undone, so the commit names the savepoints on which they depend.
//! If one of these was rolled back, the transaction is read again without streaming.
//! See `docs/contributing/decisions/0026`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use waljet_event::Lsn;
use waljet_pgoutput::{Begin, BlockMessage, Commit, DecodeError, Message, Oid, Relation, StreamMessage, Xid};

use crate::options::Messages;
use crate::source::replication::batch::{FRAME_OVERHEAD, Received};
use crate::source::replication::relations::Relations;

/// How many bytes are kept for all open transactions together: several thousand usual events.
const MAX_KEPT: usize = 4 * 1024 * 1024;
/// How many savepoints are noted for all open transactions together: enough for one around each kept change.
const MAX_SAVEPOINTS: usize = MAX_KEPT / (2 * FRAME_OVERHEAD);

/// The streamed transactions of one connection that have not ended.
#[derive(Debug, Default)]
pub(crate) struct InProgress {
    messages: Messages,
    open: BTreeMap<Xid, Transaction>,
    /// The transaction whose block is being received.
    block: Option<Xid>,
    /// The highest position of a streamed message.
    reached: Lsn,
}

/// What follows from a streamed message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Nothing,
    /// A whole committed transaction, in protocol version 1.
    Committed(Vec<Received>),
    /// The same, but only if these subtransactions were committed. No further message may be used until that is known.
    CommittedIf(BTreeSet<Xid>, Unverified),
    /// No further message of this connection may be used.
    Fallback(Fallback),
}

/// A committed transaction whose frames may include changes that a savepoint has undone.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unverified {
    pub(crate) xid: Xid,
    pub(crate) commit_lsn: Lsn,
    pub(crate) frames: Vec<Received>,
}

/// A transaction that has to be read without streaming.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fallback {
    pub(crate) xid: Xid,
    /// A position between its first change and its end: that of its commit, once it is known.
    pub(crate) lsn: Lsn,
    pub(crate) reason: Reason,
}

/// Why a transaction has to be read without streaming, for the log.
pub(crate) type Reason = &'static str;

#[derive(Debug, Default)]
struct Transaction {
    kept: Vec<Received>,
    bytes: usize,
    tables: BTreeMap<Oid, Table>,
    /// The number of other tables' changes since the last kept one. They count for the positions of later events.
    unrelated: u64,
    /// The subtransactions up to the last change of the outbox. Its row, position or columns depend on each of them.
    required_savepoints: BTreeSet<Xid>,
    /// The other subtransactions. They only matter if another change of the outbox follows.
    later_savepoints: BTreeSet<Xid>,
    /// Why the position or the columns of a further event would be uncertain.
    uncertainty: Option<Reason>,
    /// Why it needs a fallback if it goes on. The rollback of a whole transaction needs none, but it begins with a
    /// Stream Abort for each savepoint, even a released one.
    damage: Option<Reason>,
    /// Whether another transaction has described one of its tables differently since.
    is_outdated: bool,
}

#[derive(Debug)]
struct Table {
    /// Its last Relation message.
    description: Bytes,
    is_unrelated: bool,
}

impl InProgress {
    pub(crate) fn new(messages: Messages) -> Self {
        Self { messages, ..Self::default() }
    }

    /// Returns whether a message is one for [`take`](Self::take).
    #[inline]
    pub(crate) fn takes(&self, data: &[u8]) -> bool {
        self.block.is_some() || StreamMessage::is_kind_of(data)
    }

    /// Takes a message of a streamed transaction.
    pub(crate) fn take(&mut self, wal_end: Lsn, data: Bytes, relations: &Relations) -> Result<Outcome, DecodeError> {
        self.reached = self.reached.max(wal_end);
        let (xid, outcome) = match self.block {
            Some(xid) => (xid, self.take_in_block(xid, data.len(), BlockMessage::decode(data)?, relations)),
            None => match StreamMessage::decode(data)? {
                StreamMessage::Start { xid, is_first } => {
                    // A transaction that a crash has ended may get no Stream Abort, and ids wrap around.
                    if is_first {
                        self.open.remove(&xid);
                    }
                    self.block = Some(xid);
                    (xid, self.open.entry(xid).or_default().damage.map_or(Ok(Outcome::Nothing), Err))
                }
                StreamMessage::Commit(xid, commit) => {
                    (xid, self.open.remove(&xid).unwrap_or_default().commit(xid, commit))
                }
                StreamMessage::Abort { xid, subxid } => {
                    self.abort(xid, subxid, relations);
                    return Ok(Outcome::Nothing);
                }
            },
        };
        Ok(outcome.unwrap_or_else(|reason| Outcome::Fallback(Fallback { xid, lsn: self.reached, reason })))
    }

    /// Notes the description of a table that the pipeline gets. The server does not repeat it, so a later commit must
    /// not replace it by an older one.
    pub(crate) fn described(&mut self, relation: &Relation) {
        for transaction in self.open.values_mut() {
            if let Some(table) = transaction.tables.get(&relation.oid) {
                let kept = Message::decode(table.description.clone());
                transaction.is_outdated |= !matches!(kept, Ok(Message::Relation(kept)) if kept == *relation);
            }
        }
    }

    /// Returns the transaction of an unfinished block, after the connection has failed.
    pub(crate) fn interrupted(&self) -> Option<Fallback> {
        self.block.map(|xid| Fallback { xid, lsn: self.reached, reason: "the server failed to stream it" })
    }

    fn take_in_block(
        &mut self,
        xid: Xid,
        size: usize,
        message: BlockMessage,
        relations: &Relations,
    ) -> Result<Outcome, Reason> {
        let BlockMessage::Change(subxid, message) = message else {
            self.block.take_if(|_| message == BlockMessage::Stop);
            return Ok(Outcome::Nothing);
        };
        if subxid != xid {
            self.note_savepoint(xid, subxid);
        }
        let has_room = self.open.values().map(|open| open.bytes).sum::<usize>() + size <= MAX_KEPT;
        let transaction = self.open.entry(xid).or_default();
        match &message {
            Message::Type(_) => {}
            Message::Message(logical) if matches!(&self.messages, Messages::On(ours) if logical.prefix == *ours) => {
                return Err("it has an event in a logical message");
            }
            // It counts for positions, but does not name its savepoint.
            Message::Message(_) => transaction.uncertainty = Some("it changes the outbox after a logical message"),
            change if transaction.is_unrelated(change) => transaction.unrelated += 1,
            _ if !has_room => return Err("it has too many changes of the outbox to keep them"),
            // After the commit, the server assumes that the table is known, also in other transactions.
            Message::Relation(relation) => {
                let table = Table { description: copy(&message)?, is_unrelated: relations.is_unrelated(relation) };
                if transaction.tables.get(&relation.oid).is_none_or(|known| known.description != table.description) {
                    transaction.keep(table.description.clone());
                    transaction.tables.insert(relation.oid, table);
                }
            }
            change => transaction.keep_outbox_change(change)?,
        }
        Ok(Outcome::Nothing)
    }

    /// Too many savepoints cause no fallback by themselves: most such transactions never change the outbox.
    fn note_savepoint(&mut self, xid: Xid, subxid: Xid) {
        let noted: usize =
            self.open.values().map(|open| open.required_savepoints.len() + open.later_savepoints.len()).sum();
        let transaction = self.open.entry(xid).or_default();
        if transaction.uncertainty.is_some() || transaction.required_savepoints.contains(&subxid) {
            return;
        }
        if transaction.later_savepoints.insert(subxid) && noted >= MAX_SAVEPOINTS {
            transaction.later_savepoints.clear();
            transaction.uncertainty = Some("it changes the outbox after too many savepoints");
        }
    }

    /// When the server meets a savepoint that is already rolled back, it drops the rest of the block, including what
    /// other sessions have changed in the catalogue. Later rows then lack new columns, and those of a newly attached
    /// partition are not sent at all.
    fn abort(&mut self, xid: Xid, subxid: Xid, relations: &Relations) {
        // PostgreSQL 18 also reports savepoints of transactions that it has never streamed.
        let Some(transaction) = self.open.get_mut(&xid) else { return };
        transaction.uncertainty = Some("it changes the outbox after a rolled-back savepoint");
        if subxid == xid {
            self.open.remove(&xid);
        } else if transaction.required_savepoints.contains(&subxid) {
            transaction.damage = Some("it has rolled back a change of the outbox");
        } else if relations.has_partitions() {
            transaction.damage = Some("it has rolled back a savepoint, and the outbox has partitions");
        }
    }
}

impl Transaction {
    /// Returns whether a message changes only rows of tables that are no outbox.
    fn is_unrelated(&self, message: &Message) -> bool {
        let is_unrelated = |oid: &Oid| self.tables.get(oid).is_some_and(|table| table.is_unrelated);
        match message {
            Message::Insert(insert) => is_unrelated(&insert.relation),
            Message::Update(update) => is_unrelated(&update.relation),
            Message::Delete(delete) => is_unrelated(&delete.relation),
            Message::Truncate(truncate) => truncate.relations.iter().all(is_unrelated),
            _ => false,
        }
    }

    fn keep_outbox_change(&mut self, change: &Message) -> Result<(), Reason> {
        if let Some(reason) = self.uncertainty {
            return Err(reason);
        }
        self.required_savepoints.extend(std::mem::take(&mut self.later_savepoints));
        self.keep(copy(change)?);
        Ok(())
    }

    fn keep(&mut self, data: Bytes) {
        if self.unrelated > 0 {
            self.kept.push(Received::Unrelated { count: std::mem::take(&mut self.unrelated) });
        }
        self.bytes += data.len() + 2 * FRAME_OVERHEAD;
        self.kept.push(Received::Message { wal_end: Lsn::ZERO, data });
    }

    /// Without events, the result moves no position: only a keepalive does that, after its proof.
    fn commit(mut self, xid: Xid, commit: Commit) -> Result<Outcome, Reason> {
        if let Some(reason) = self.damage {
            return Err(reason);
        }
        if self.is_outdated {
            return Err("one of its tables was altered meanwhile");
        }
        let commit_lsn = commit.commit_lsn;
        let begin = Message::Begin(Begin { final_lsn: commit_lsn, commit_time: commit.commit_time, xid });
        self.kept.insert(0, Received::Message { wal_end: commit_lsn, data: copy(&begin)? });
        self.kept.push(Received::Message { wal_end: commit.end_lsn, data: copy(&Message::Commit(commit))? });
        if self.required_savepoints.is_empty() {
            return Ok(Outcome::Committed(self.kept));
        }
        Ok(Outcome::CommittedIf(self.required_savepoints, Unverified { xid, commit_lsn, frames: self.kept }))
    }
}

/// Returns a message in protocol version 1, without spare capacity. A slice would keep its whole receive buffer alive.
fn copy(message: &Message) -> Result<Bytes, Reason> {
    message.to_bytes().map(|data| Bytes::copy_from_slice(&data)).map_err(|_| "a message cannot be kept")
}

#[cfg(test)]
mod tests;
