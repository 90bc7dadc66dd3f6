//! Reassembles large transactions that the server streams before their commit (`streaming = on`) into the messages that
//! protocol version 1 would have sent.
//!
//! Such a transaction arrives in *blocks*, each between a Stream Start and a Stream Stop. Outbox changes are buffered
//! until the commit, up to a limit. Changes to other tables are only counted, because an event's position includes its
//! index among all changes of the transaction, and must be the same with and without streaming.
//!
//! The stream does not reliably report what a savepoint has undone, so the result of a commit lists the subtransactions
//! that the buffered changes depend on. If one of them was rolled back, or anything else makes the buffer unreliable,
//! the transaction is read again without streaming. That is called a *fallback*. See
//! `docs/contributing/decisions/0026`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use waljet_event::Lsn;
use waljet_pgoutput::{Begin, BlockMessage, Commit, DecodeError, Oid, PgOutputMessage, Relation, StreamMessage, Xid};

use crate::options::Messages;
use crate::source::replication::batch::{FRAME_OVERHEAD, Received};
use crate::source::replication::relations::Relations;

/// How many bytes are buffered for all open transactions together: enough for several thousand typical events.
const MAX_BUFFERED_BYTES: usize = 4 * 1024 * 1024;
/// How many savepoints are tracked for all open transactions together: enough for one around each buffered change.
const MAX_SAVEPOINTS: usize = MAX_BUFFERED_BYTES / (2 * FRAME_OVERHEAD);

/// The streamed transactions of one connection that have not ended.
#[derive(Debug, Default)]
pub(crate) struct InProgress {
    /// Which logical messages are events.
    messages: Messages,
    open: BTreeMap<Xid, StreamedTransaction>,
    /// The transaction whose block is being received.
    block: Option<Xid>,
    /// The highest position of a streamed message.
    highest_lsn: Lsn,
}

/// The result of processing a streamed message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StreamingOutcome {
    /// There is nothing to pass on yet.
    Nothing,
    /// A whole committed transaction, in protocol version 1.
    Committed(Vec<Received>),
    /// A committed transaction that is valid only if these subtransactions were committed. No further message may be
    /// used until their status is known.
    CommittedIf(BTreeSet<Xid>, Unverified),
    /// The transaction must be read again without streaming. No further message of this connection may be used.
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
    /// A position between the transaction's first change and its end. Once the commit LSN is known, this is the commit
    /// LSN.
    pub(crate) lsn: Lsn,
    pub(crate) reason: FallbackReason,
}

/// Why a transaction has to be read without streaming, for the log.
pub(crate) type FallbackReason = &'static str;

/// What has been received so far of one streamed transaction.
#[derive(Debug, Default)]
struct StreamedTransaction {
    /// The outbox changes and Relation messages so far, in protocol version 1.
    buffered: Vec<Received>,
    /// The memory that `buffered` counts towards the limit.
    bytes: usize,
    tables: BTreeMap<Oid, StreamedTable>,
    /// The number of changes to other tables since the last buffered change. They count towards the positions of later
    /// events.
    unrelated: u64,
    /// The subtransactions seen up to the last outbox change. If one of them is rolled back, that change may be undone,
    /// or have another position or other columns.
    required_savepoints: BTreeSet<Xid>,
    /// The other subtransactions. They only matter if another change of the outbox follows.
    later_savepoints: BTreeSet<Xid>,
    /// If set, a further outbox change causes a fallback for this reason, because its position or columns would be
    /// uncertain. Without such a change, the transaction is unaffected.
    uncertainty: Option<FallbackReason>,
    /// Why the transaction needs a fallback if it continues. A transaction that is rolled back completely needs none,
    /// but its rollback begins with a Stream Abort for each savepoint, even a released one.
    pending_fallback: Option<FallbackReason>,
    /// Whether another transaction has since sent a different Relation message for one of this transaction's tables.
    is_outdated: bool,
}

/// A table that a streamed transaction has described.
#[derive(Debug)]
struct StreamedTable {
    /// The last Relation message for the table.
    description: Bytes,
    /// Whether the table is not an outbox table.
    is_unrelated: bool,
}

impl InProgress {
    pub(crate) fn new(messages: Messages) -> Self {
        Self { messages, ..Self::default() }
    }

    /// Returns whether a message belongs to a streamed transaction, and so must go to [`Self::process`].
    #[inline]
    pub(crate) fn accepts(&self, data: &[u8]) -> bool {
        self.block.is_some() || StreamMessage::is_kind_of(data)
    }

    /// Processes a message of a streamed transaction.
    pub(crate) fn process(
        &mut self,
        wal_end: Lsn,
        data: Bytes,
        relations: &Relations,
    ) -> Result<StreamingOutcome, DecodeError> {
        self.highest_lsn = self.highest_lsn.max(wal_end);
        let (xid, outcome) = match self.block {
            Some(xid) => (xid, self.process_in_block(xid, data.len(), BlockMessage::decode(data)?, relations)),
            None => match StreamMessage::decode(data)? {
                StreamMessage::Start { xid, is_first } => {
                    // Discard leftovers of an earlier transaction with this id: one that ended in a crash may get no
                    // Stream Abort, and ids wrap around.
                    if is_first {
                        self.open.remove(&xid);
                    }
                    self.block = Some(xid);
                    // Another block shows that the transaction continues, so a pending fallback is now due.
                    let pending_fallback = self.open.entry(xid).or_default().pending_fallback;
                    (xid, pending_fallback.map_or(Ok(StreamingOutcome::Nothing), Err))
                }
                StreamMessage::Commit(xid, commit) => {
                    (xid, self.open.remove(&xid).unwrap_or_default().commit(xid, commit))
                }
                StreamMessage::Abort { xid, subxid } => {
                    self.abort(xid, subxid, relations);
                    return Ok(StreamingOutcome::Nothing);
                }
            },
        };
        Ok(outcome.unwrap_or_else(|reason| StreamingOutcome::Fallback(Fallback { xid, lsn: self.highest_lsn, reason })))
    }

    /// Notes that a Relation message is passed to the pipeline, and marks each open transaction that has buffered a
    /// different one for that table. Its commit would restore the old columns, and the server would not correct that.
    pub(crate) fn record_relation(&mut self, relation: &Relation) {
        for transaction in self.open.values_mut() {
            if let Some(table) = transaction.tables.get(&relation.oid) {
                let buffered = PgOutputMessage::decode(table.description.clone());
                transaction.is_outdated |=
                    !matches!(buffered, Ok(PgOutputMessage::Relation(buffered)) if buffered == *relation);
            }
        }
    }

    /// Stops dropping the changes of tables that have become outbox tables. Their copy has the earlier ones.
    pub(crate) fn adopt(&mut self, relations: &Relations) {
        for table in self.open.values_mut().flat_map(|transaction| transaction.tables.values_mut()) {
            if let Ok(PgOutputMessage::Relation(relation)) = PgOutputMessage::decode(table.description.clone()) {
                table.is_unrelated &= relations.is_unrelated(&relation);
            }
        }
    }

    /// Returns the transaction of an unfinished block, after the connection has failed.
    pub(crate) fn interrupted(&self) -> Option<Fallback> {
        self.block.map(|xid| Fallback { xid, lsn: self.highest_lsn, reason: "the server failed to stream it" })
    }

    /// Buffers or counts one message between Stream Start and Stream Stop. An error is the reason for a fallback.
    fn process_in_block(
        &mut self,
        xid: Xid,
        size: usize,
        message: BlockMessage,
        relations: &Relations,
    ) -> Result<StreamingOutcome, FallbackReason> {
        let BlockMessage::Change(subxid, message) = message else {
            self.block.take_if(|_| message == BlockMessage::Stop);
            return Ok(StreamingOutcome::Nothing);
        };
        if subxid != xid {
            self.record_savepoint(xid, subxid);
        }
        let has_capacity = self.open.values().map(|open| open.bytes).sum::<usize>() + size <= MAX_BUFFERED_BYTES;
        let transaction = self.open.entry(xid).or_default();
        match &message {
            PgOutputMessage::Type(_) => {}
            PgOutputMessage::Message(logical) if matches!(&self.messages, Messages::On(ours) if logical.prefix == *ours) =>
            {
                return Err("it has an event in a logical message");
            }
            // A logical message counts towards event positions, but does not identify its subtransaction.
            PgOutputMessage::Message(_) => {
                transaction.uncertainty = Some("it changes the outbox after a logical message");
            }
            change if transaction.is_unrelated(change) => transaction.unrelated += 1,
            _ if !has_capacity => return Err("it has too many changes of the outbox to keep them"),
            // Buffer Relation messages of all tables: after the commit, the server does not send them again, not even
            // for other transactions.
            PgOutputMessage::Relation(relation) => {
                let table = StreamedTable {
                    description: encode_owned(&message)?,
                    is_unrelated: relations.is_unrelated(relation),
                };
                if transaction.tables.get(&relation.oid).is_none_or(|known| known.description != table.description) {
                    transaction.buffer(table.description.clone());
                    transaction.tables.insert(relation.oid, table);
                }
            }
            change => transaction.buffer_outbox_change(change)?,
        }
        Ok(StreamingOutcome::Nothing)
    }

    /// Records a subtransaction. Exceeding [`MAX_SAVEPOINTS`] causes no fallback by itself, because most transactions
    /// with that many savepoints never change the outbox.
    fn record_savepoint(&mut self, xid: Xid, subxid: Xid) {
        let tracked_savepoints: usize =
            self.open.values().map(|open| open.required_savepoints.len() + open.later_savepoints.len()).sum();
        let transaction = self.open.entry(xid).or_default();
        if transaction.uncertainty.is_some() || transaction.required_savepoints.contains(&subxid) {
            return;
        }
        if transaction.later_savepoints.insert(subxid) && tracked_savepoints >= MAX_SAVEPOINTS {
            transaction.later_savepoints.clear();
            transaction.uncertainty = Some("it changes the outbox after too many savepoints");
        }
    }

    /// Handles a Stream Abort.
    ///
    /// When the server reaches a savepoint that is already rolled back, it drops the rest of the block, including
    /// catalog changes by other sessions. Later rows then lack new columns, and rows of a newly attached partition are
    /// not sent at all.
    fn abort(&mut self, xid: Xid, subxid: Xid, relations: &Relations) {
        // PostgreSQL 18 also reports savepoints of transactions that it has never streamed.
        let Some(transaction) = self.open.get_mut(&xid) else { return };
        transaction.uncertainty = Some("it changes the outbox after a rolled-back savepoint");
        if subxid == xid {
            self.open.remove(&xid);
        } else if transaction.required_savepoints.contains(&subxid) {
            transaction.pending_fallback = Some("it has rolled back a change of the outbox");
        } else if relations.has_partitions() {
            transaction.pending_fallback = Some("it has rolled back a savepoint, and the outbox has partitions");
        }
    }
}

impl StreamedTransaction {
    /// Returns whether a message changes only tables other than the outbox.
    fn is_unrelated(&self, message: &PgOutputMessage) -> bool {
        let is_unrelated = |oid: &Oid| self.tables.get(oid).is_some_and(|table| table.is_unrelated);
        match message {
            PgOutputMessage::Insert(insert) => is_unrelated(&insert.relation),
            PgOutputMessage::Update(update) => is_unrelated(&update.relation),
            PgOutputMessage::Delete(delete) => is_unrelated(&delete.relation),
            PgOutputMessage::Truncate(truncate) => truncate.relations.iter().all(is_unrelated),
            _ => false,
        }
    }

    fn buffer_outbox_change(&mut self, change: &PgOutputMessage) -> Result<(), FallbackReason> {
        if let Some(reason) = self.uncertainty {
            return Err(reason);
        }
        self.required_savepoints.extend(std::mem::take(&mut self.later_savepoints));
        self.buffer(encode_owned(change)?);
        Ok(())
    }

    fn buffer(&mut self, data: Bytes) {
        if self.unrelated > 0 {
            self.buffered.push(Received::Unrelated { count: std::mem::take(&mut self.unrelated) });
        }
        self.bytes += data.len() + 2 * FRAME_OVERHEAD;
        self.buffered.push(Received::Message { wal_end: Lsn::ZERO, data });
    }

    /// Wraps the buffered changes in Begin and Commit messages. An error is the reason for a fallback.
    fn commit(mut self, xid: Xid, commit: Commit) -> Result<StreamingOutcome, FallbackReason> {
        if let Some(reason) = self.pending_fallback {
            return Err(reason);
        }
        if self.is_outdated {
            return Err("one of its tables was altered meanwhile");
        }
        let commit_lsn = commit.commit_lsn;
        let begin = PgOutputMessage::Begin(Begin { final_lsn: commit_lsn, commit_time: commit.commit_time, xid });
        self.buffered.insert(0, Received::Message { wal_end: commit_lsn, data: encode_owned(&begin)? });
        self.buffered
            .push(Received::Message { wal_end: commit.end_lsn, data: encode_owned(&PgOutputMessage::Commit(commit))? });
        if self.required_savepoints.is_empty() {
            return Ok(StreamingOutcome::Committed(self.buffered));
        }
        Ok(StreamingOutcome::CommittedIf(
            self.required_savepoints,
            Unverified { xid, commit_lsn, frames: self.buffered },
        ))
    }
}

/// Encodes a message in protocol version 1, in an allocation of its own. A slice of the received bytes would keep the
/// whole receive buffer alive until the commit.
fn encode_owned(message: &PgOutputMessage) -> Result<Bytes, FallbackReason> {
    message
        .to_bytes()
        .map(|data| Bytes::copy_from_slice(&data))
        .map_err(|_| "one of its messages could not be encoded for buffering")
}

#[cfg(test)]
mod tests;
