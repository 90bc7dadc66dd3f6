//! Rebuilds published messages from the WAL that `replay.window` retains. Only the WAL has logical messages, and events
//! whose rows were deleted.

use std::collections::VecDeque;
use std::sync::Arc;

use waljet_event::{History, Lsn, Position};
use waljet_fault::Fault;
use waljet_pipeline::journal::{EntryOrigin, JournalEntry};
use waljet_pipeline::{Assembler, AssemblerStep, ChangeSource, Frame, OutboundMessage};
use waljet_postgres::error::PUBLICATION_MISSING;
use waljet_postgres::{ReplaySource, slot};

use crate::RelayOptions;

/// How many bytes of passed events are kept. In `lanes` mode, the journal's order differs a little from the WAL's, and
/// going back any further means reading the WAL from its beginning.
const RECENT_BYTES: usize = 8 << 20;

/// The WAL of the relay's slot, read forwards through a temporary copy of the slot.
pub(super) struct RetainedWal<'a> {
    config: &'a RelayOptions,
    /// The position of the slot.
    start: Lsn,
    /// Opened for the first event without a row.
    reader: Option<Box<Reader>>,
}

struct Reader {
    source: ReplaySource,
    assembler: Assembler,
    history: History,
    /// The events that were read last, and their size.
    recent: (VecDeque<Arc<OutboundMessage>>, usize),
    /// Events before this commit LSN and ordinal are neither in `recent`, nor still to be read.
    oldest: (Lsn, u64),
    /// All events before this commit LSN and ordinal were read.
    next: (Lsn, u64),
}

impl<'a> RetainedWal<'a> {
    /// Finds where the retained WAL begins. `None` without a replay window, or without a usable slot.
    pub(super) async fn find(config: &'a RelayOptions) -> Result<Option<Self>, Fault> {
        if config.polls() || config.replay_window.age.is_zero() {
            return Ok(None);
        }
        let slot = slot::show(&config.source.connect, &config.source.slot).await?;
        let start = slot.filter(|slot| slot.invalidated().is_none()).and_then(|slot| slot.confirmed_flush);
        Ok(start.map(|start| Self { config, start, reader: None }))
    }

    /// Returns whether the slot can send the event of an entry again.
    pub(super) fn has(&self, JournalEntry { position, origin, .. }: &JournalEntry) -> bool {
        let is_from_wal = *origin == EntryOrigin::Row && !position.is_from_table() && !position.is_polled();
        is_from_wal && position.commit_lsn >= self.start
    }

    /// Rebuilds the message of an entry, if the WAL has its event.
    pub(super) async fn message(&mut self, entry: &JournalEntry) -> Result<Option<OutboundMessage>, Fault> {
        if !self.has(entry) {
            return Ok(None);
        }
        let position = entry.position;
        let is_ahead = |reader: &Reader| reader.history == position.history && reader.oldest <= place(&position);
        let reader = match self.reader.take().filter(|reader| is_ahead(reader)) {
            Some(reader) => Some(reader),
            None => Reader::open(self.config, position).await?,
        };
        let Some(mut reader) = reader else { return Ok(None) };
        match reader.read_past(place(&position)).await {
            // No server can decode WAL from a time when the publication did not exist.
            Err(fault) if fault.code == PUBLICATION_MISSING => return Ok(None),
            read => read?,
        }
        let found = reader.recent.0.iter().rfind(|message| message.position == position && message.id == entry.id);
        let found = found.map(|message| OutboundMessage::clone(message));
        self.reader = Some(reader);
        Ok(found)
    }
}

impl Reader {
    /// Starts at the transaction of an event. `None` if the server's WAL has no such position.
    async fn open(config: &RelayOptions, at: Position) -> Result<Option<Box<Self>>, Fault> {
        let mut source = ReplaySource::new(config.source.clone(), Some(at.commit_lsn), Lsn(u64::MAX));
        if !source.connect(None).await?.covers(&at) {
            return Ok(None);
        }
        let options = config.message_options();
        let mut assembler = Assembler::new(&options.outbox, options.route, options.headers);
        // The messages keep the timeline on which they were first published.
        assembler.begin_connection(at.history);
        let (history, start) = (at.history, (at.commit_lsn, 0));
        Ok(Some(Box::new(Self { source, assembler, history, recent: Default::default(), oldest: start, next: start })))
    }

    async fn read_past(&mut self, wanted: (Lsn, u64)) -> Result<(), Fault> {
        while self.next <= wanted {
            match self.source.next().await? {
                Frame::Keepalive { wal_end } if !self.assembler.in_transaction() => {
                    self.next = self.next.max((wal_end, 0));
                }
                Frame::Change { change, size, .. } => {
                    if let AssemblerStep::Event(message) = self.assembler.handle_change(change, size)? {
                        self.keep(message);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn keep(&mut self, message: Arc<OutboundMessage>) {
        let (messages, bytes) = &mut self.recent;
        while *bytes > RECENT_BYTES
            && let Some(dropped) = messages.pop_front()
        {
            *bytes -= dropped.size();
            self.oldest = (dropped.position.commit_lsn, dropped.position.ordinal + 1);
        }
        self.next = (message.position.commit_lsn, message.position.ordinal + 1);
        *bytes += message.size();
        messages.push_back(message);
    }
}

fn place(position: &Position) -> (Lsn, u64) {
    (position.commit_lsn, position.ordinal)
}
