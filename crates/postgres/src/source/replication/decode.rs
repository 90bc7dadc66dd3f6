//! Decodes `pgoutput` messages into the typed changes of a [`Source`](waljet_pipeline::ChangeSource).
//!
//! Messages are decoded when the pipeline takes them, not when they arrive. So the decoded values are still in the
//! CPU's cache when they are used. Rows are slices of the received buffer. They wait in `FinalRows` for the end of
//! their transaction, which may still update them.
//!
//! With `streaming = on`, the server also sends large transactions before their commit. `InProgress` buffers those
//! messages, and returns them as an ordinary transaction at the commit. If that is not possible, the transaction is
//! read again without streaming, which is called a *fallback*.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pgoutput::{BlockMessage, DecodeError, Insert, Oid, OldTuple, PgOutputMessage, Relation};
use waljet_pipeline::error::{OUTBOX_RENAMED, TABLES_CHANGED, UNDECODABLE};
use waljet_pipeline::{Frame, SourceChange};

use crate::domains::Domains;
use crate::source::replication::final_rows::FinalRows;
use crate::source::replication::in_progress::{Fallback, InProgress, StreamingOutcome};
use crate::source::replication::relations::Relations;
use crate::source::replication::state::InvisibleTransaction;

/// Decodes the messages of one session.
#[derive(Debug, Default)]
pub(crate) struct ChangeDecoder {
    relations: Relations,
    domains: Domains,
    /// The decoded changes that were not returned yet. Take those that are released before decoding another message.
    pub(crate) final_rows: FinalRows,
    /// The commit LSN of the current transaction.
    commit_lsn: Lsn,
    /// A watermark: all transactions that were committed before this position have been returned to the pipeline.
    pub(crate) returned: Lsn,
    /// The buffers for large transactions that are streamed before their commit. `None` without streaming.
    pub(crate) in_progress: Option<InProgress>,
    /// The transaction that has to be read again without streaming.
    pub(crate) fallback: Option<Fallback>,
    /// `None` unless the session [follows](super::follower) its tables.
    pub(crate) descriptions: Option<Box<Descriptions>>,
    /// The id of the current transaction.
    xid: u32,
}

/// The Relation messages of a session whose tables come and go. The server sends each only once.
#[derive(Debug, Default)]
pub(crate) struct Descriptions {
    /// The last message for each relation, with the commit LSN of its transaction and its outbox table.
    last: BTreeMap<Oid, (Relation, Lsn, Option<String>)>,
    /// The messages that are decoded again before any other, each with the commit LSN of an earlier transaction.
    due: VecDeque<(Relation, Option<Lsn>)>,
    /// The message that cannot be decoded before the tables are compared.
    unknown: Option<Relation>,
    /// The relations whose transaction was visible at a comparison, so that they are certainly gone if it missed them.
    compared: BTreeSet<Oid>,
}

impl ChangeDecoder {
    /// Creates a decoder for a stream that begins at `start`.
    pub(crate) fn new(relations: Relations, start: Lsn) -> Self {
        Self { relations, returned: start, ..Self::default() }
    }

    /// Returns whether a transaction was returned only in part.
    pub(crate) fn in_transaction(&self) -> bool {
        // Begin sets `commit_lsn`, and only Commit moves `returned` past it.
        self.commit_lsn >= self.returned
    }

    /// Returns the transaction that has described an unknown table. No further message may be decoded then.
    #[inline]
    pub(crate) fn waits_for_tables(&self) -> Option<InvisibleTransaction> {
        self.descriptions.as_ref()?.unknown.as_ref()?;
        Some(InvisibleTransaction { xid: self.xid, commit_lsn: self.commit_lsn })
    }

    /// Continues with other tables. `is_answer` says that they were compared after the unknown table's transaction.
    pub(crate) fn adopt(&mut self, relations: Relations, is_answer: bool) {
        if let Some(in_progress) = &mut self.in_progress {
            in_progress.adopt(&relations);
        }
        self.relations = relations;
        let Some(descriptions) = &mut self.descriptions else { return };
        let unknown = descriptions.unknown.take_if(|_| is_answer);
        for (relation, commit_lsn, outbox) in descriptions.last.values() {
            if self.relations.layout(relation, *commit_lsn).is_ok_and(|layout| layout.outbox != *outbox) {
                descriptions.due.push_back((relation.clone(), Some(*commit_lsn)));
            }
        }
        descriptions.compared.extend(unknown.as_ref().map(|relation| relation.oid));
        descriptions.due.extend(unknown.map(|relation| (relation, None)));
    }

    /// Returns whether [`describe_again`](Self::describe_again) has to come before the next message.
    #[inline]
    pub(crate) fn has_due_description(&self) -> bool {
        self.descriptions.as_ref().is_some_and(|descriptions| !descriptions.due.is_empty())
    }

    /// Decodes an earlier Relation message with the present tables, like [`decode`](Self::decode).
    #[cold]
    pub(crate) fn describe_again(&mut self) -> Option<Result<Frame, Fault>> {
        let (relation, earlier) = self.descriptions.as_mut()?.due.pop_front()?;
        let layout = self.describe(relation, earlier).transpose()?;
        layout.map(|layout| self.final_rows.push(Lsn::ZERO, 0, layout)).transpose()
    }

    /// Converts a Relation message of the current transaction, or one that an `earlier` call has converted. Returns
    /// `None` if the tables have to be compared first.
    fn describe(&mut self, relation: Relation, earlier: Option<Lsn>) -> Result<Option<SourceChange>, Fault> {
        let commit_lsn = earlier.unwrap_or(self.commit_lsn);
        let layout = self.relations.layout(&relation, commit_lsn);
        if let Some(descriptions) = self.descriptions.as_mut().filter(|_| earlier.is_none()) {
            let is_new = layout.as_ref().is_err_and(|fault| [TABLES_CHANGED, OUTBOX_RENAMED].contains(&fault.code));
            let is_unsure = self.relations.seems_gone(&relation) && !descriptions.compared.contains(&relation.oid);
            if is_new || is_unsure || self.relations.may_be_readable(&relation, commit_lsn) {
                descriptions.unknown = Some(relation);
                return Ok(None);
            }
        }
        let layout = self.domains.resolve(layout?);
        self.final_rows.describe(relation.oid, self.relations.row_key(&relation, &layout));
        if let Some(descriptions) = &mut self.descriptions {
            descriptions.last.insert(relation.oid, (relation, commit_lsn, layout.outbox.clone()));
        }
        Ok(Some(SourceChange::Layout(Box::new(layout))))
    }

    /// Processes a message of a streamed, in-progress transaction. Returns `None` for any other message, which the
    /// caller must pass to `decode`.
    #[inline]
    pub(crate) fn process_streamed(&mut self, wal_end: Lsn, data: &Bytes) -> Option<Result<StreamingOutcome, Fault>> {
        let Some(in_progress) = &mut self.in_progress else {
            // Even without streaming, PostgreSQL 18 sends a Stream Abort (`A`) for the savepoints of a large
            // transaction that was rolled back. Ignore it: the server has sent none of their changes.
            return (data.first() == Some(&b'A')).then_some(StreamingOutcome::Nothing).map(Ok);
        };
        if !in_progress.accepts(data) {
            return None;
        }
        // Record a Type message (`Y`) at once. The base type of a domain never changes, so the message stays true even
        // if its transaction is rolled back.
        if data.first() == Some(&b'Y')
            && let Ok(BlockMessage::Change(_, PgOutputMessage::Type(message))) = BlockMessage::decode(data.clone())
        {
            self.domains.record(&message);
        }
        Some(in_progress.process(wal_end, data.clone(), &self.relations).map_err(undecodable))
    }

    /// Decodes a message of a committed transaction. Returns `None` if it does not change rows or tables, or if
    /// the change went into [`final_rows`](Self::final_rows).
    ///
    /// # Errors
    ///
    /// The message cannot be decoded, or is about an outbox table that was renamed. Do not read further messages then.
    #[inline]
    pub(crate) fn decode(&mut self, wal_end: Lsn, data: Bytes) -> Option<Result<Frame, Fault>> {
        let size = data.len();
        let change = match PgOutputMessage::decode(data) {
            // Nearly all messages are new rows. Returning this one directly saves a copy.
            Ok(PgOutputMessage::Insert(Insert { relation, new })) => {
                let change = SourceChange::Insert { table: relation, row: new };
                return self.final_rows.push(wal_end, size, change).map(Ok);
            }
            Ok(PgOutputMessage::Update(update)) => return self.final_rows.push_update(wal_end, size, &update).map(Ok),
            Ok(message) => self.convert_message(message),
            Err(error) => Err(undecodable(error)),
        };
        change.transpose()?.map(|change| self.final_rows.push(wal_end, size, change)).transpose()
    }

    /// Converts all messages except new and updated rows.
    fn convert_message(&mut self, message: PgOutputMessage) -> Result<Option<SourceChange>, Fault> {
        Ok(Some(match message {
            PgOutputMessage::Insert(insert) => SourceChange::Insert { table: insert.relation, row: insert.new },
            PgOutputMessage::Begin(begin) => {
                (self.commit_lsn, self.xid) = (begin.final_lsn, begin.xid.0);
                if let Some(fallback) = self.fallback.as_mut().filter(|fallback| fallback.xid == begin.xid) {
                    fallback.lsn = begin.final_lsn;
                }
                SourceChange::Begin { commit_lsn: begin.final_lsn, commit_time: begin.commit_time, xid: begin.xid }
            }
            PgOutputMessage::Commit(commit) => {
                self.returned = self.returned.max(commit.end_lsn);
                SourceChange::Commit { commit_lsn: commit.commit_lsn, end_lsn: commit.end_lsn }
            }
            PgOutputMessage::Relation(relation) => {
                if let Some(in_progress) = &mut self.in_progress {
                    in_progress.record_relation(&relation);
                }
                return self.describe(relation, None);
            }
            PgOutputMessage::Update(update) => SourceChange::Update { table: update.relation },
            PgOutputMessage::Delete(delete) => {
                let (OldTuple::Key(key) | OldTuple::Full(key)) = delete.old;
                SourceChange::Delete { table: delete.relation, key }
            }
            PgOutputMessage::Truncate(truncate) => SourceChange::Truncate { tables: truncate.relations },
            PgOutputMessage::Message(message) => SourceChange::Message {
                transactional: message.transactional,
                prefix: message.prefix,
                content: message.content,
            },
            PgOutputMessage::Type(message) => {
                self.domains.record(&message);
                return Ok(None);
            }
            PgOutputMessage::Origin(_) => return Ok(None),
        }))
    }
}

const BUG_HINT: &str =
    "report this bug with the version of PostgreSQL; waljet confirms no later position until it is fixed";

#[cold]
fn undecodable(error: DecodeError) -> Fault {
    Fault::new(UNDECODABLE, "a message of the replication stream could not be decoded").hint(BUG_HINT).cause(error)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing value fails the test")]
mod tests {
    use waljet_event::Timestamp;
    use waljet_pgoutput::{Begin, ColumnValue, ReplicationOrigin, Tuple, Xid};

    use super::*;

    fn decoded(data: Bytes) -> Result<Option<SourceChange>, Fault> {
        match ChangeDecoder::default().decode(Lsn(1), data).transpose()? {
            Some(Frame::Change { change, .. }) => Ok(Some(change)),
            _ => Ok(None),
        }
    }

    fn round_trip(message: &PgOutputMessage) -> Result<Option<SourceChange>, Fault> {
        decoded(message.to_bytes().unwrap())
    }

    #[test]
    fn a_row_is_a_slice_of_what_was_received() {
        let new = Tuple::from_iter([ColumnValue::Text(b"1"), ColumnValue::Null]);
        let data = PgOutputMessage::Insert(Insert { relation: Oid(7), new: new.clone() }).to_bytes().unwrap();
        let Some(SourceChange::Insert { table, row }) = decoded(data.clone()).unwrap() else {
            unreachable!("an insert")
        };
        assert_eq!((table, row.data().as_ptr()), (Oid(7), data.as_ptr()));
        assert_eq!(row, new);
    }

    #[test]
    fn what_says_nothing_of_rows_is_ignored_and_what_is_not_committed_is_refused() {
        let begin = Begin { final_lsn: Lsn(9), commit_time: Timestamp(3), xid: Xid(1) };
        let begun = SourceChange::Begin { commit_lsn: Lsn(9), commit_time: Timestamp(3), xid: Xid(1) };
        assert_eq!(round_trip(&PgOutputMessage::Begin(begin)).unwrap(), Some(begun));
        let origin = ReplicationOrigin { commit_lsn: Lsn(1), name: "other".into() };
        assert_eq!(round_trip(&PgOutputMessage::Origin(origin)).unwrap(), None);
        // A prepared transaction, which only version 3 sends.
        assert_eq!(decoded(Bytes::from_static(b"P")).unwrap_err().code, UNDECODABLE);
        assert_eq!(decoded(Bytes::from_static(b"?")).unwrap_err().code, UNDECODABLE);
    }
}
