//! Rebuilds the message at any retained sequence of the stream, even if NATS no longer has it. The *journal*, an index
//! in PostgreSQL that is stored in *pages*, says which event the sequence had. The event's outbox row provides the
//! content.
//!
//! Replays use this reader, and so does a *refill*, which restores lost messages at their old sequences. Where a page
//! is missing or damaged, a refill stops. Other callers can fall back to the headers of the stream's messages.

use std::iter::Enumerate;
use std::ops::RangeInclusive;
use std::vec;

use waljet_fault::Fault;

use super::commit_order::CommitOrder;
use super::{Journal, JournalEntry, JournalPage, JournaledStream, Originals, PageSource, sequences};
use crate::OutboundMessage;

/// How many bytes of pages are read together: about 24,000 events, whose rows then take one query. A table without an
/// index on its ids is read once for each such part.
const PAGE_BYTES: usize = 512 * 1024;
/// How many sequences are read together from the stream.
const STREAM_STEP: u64 = 8192;

/// Reads the events of a range of sequences, in the stream's order and in bounded memory.
///
/// It also returns the events whose messages were [deleted](super::Head::deleted) from the stream, so that a replay can
/// publish them again. Its methods are not cancel-safe.
#[derive(Debug)]
pub struct JournalReader<'a> {
    journal: &'a dyn Journal,
    purpose: Purpose<'a>,
    /// The next sequence to read.
    next: u64,
    last: u64,
    /// How many of the sequences so far had an event that is no longer known.
    unknown: u64,
    /// The ranges of the last-read pages that were built by [reading the stream](PageSource::ReadBack).
    read_back: Vec<RangeInclusive<u64>>,
    /// The entries whose rows are being read.
    pending_entries: Enumerate<vec::IntoIter<JournalEntry>>,
    /// Set if the events are wanted in the order of their commits.
    commit_order: Option<CommitOrder>,
}

#[derive(Debug)]
enum Purpose<'a> {
    /// All events of this relay that the journal or the stream knows.
    Events(Option<&'a dyn JournaledStream>),
    /// For restoring lost messages: the entries of all relays, up to the first sequence that is neither in a page nor
    /// in this plan (the entries that were written before their messages were sent).
    Refill(Option<JournalPage>),
}

impl<'a> JournalReader<'a> {
    /// Prepares to read a range. Where the journal has no page, the headers of `stream` say which event a sequence has.
    #[must_use]
    pub fn new(journal: &'a dyn Journal, stream: Option<&'a dyn JournaledStream>, range: RangeInclusive<u64>) -> Self {
        let (next, last) = range.into_inner();
        let pending_entries = Vec::new().into_iter().enumerate();
        let purpose = Purpose::Events(stream);
        Self {
            journal,
            purpose,
            next: next.max(1),
            last,
            unknown: 0,
            read_back: Vec::new(),
            pending_entries,
            commit_order: None,
        }
    }

    /// Returns the events in the order of their commits, also where they have overtaken each other in `lanes` mode.
    #[must_use]
    pub fn in_commit_order(self) -> Self {
        Self { commit_order: Some(CommitOrder::default()), ..self }
    }

    /// Prepares to read a range for a refill.
    pub(crate) fn for_refill(journal: &'a dyn Journal, plan: Option<JournalPage>, range: RangeInclusive<u64>) -> Self {
        Self { purpose: Purpose::Refill(plan), ..Self::new(journal, None, range) }
    }

    /// Returns the next event that is `wanted`, with its message as its row is now. There is no message if the row is
    /// gone.
    ///
    /// # Errors
    ///
    /// Any fault of a server.
    pub async fn next_message(
        &mut self,
        originals: &mut impl Originals,
        wanted: &(dyn Fn(&JournalEntry) -> bool + Sync),
    ) -> Result<Option<(JournalEntry, Option<OutboundMessage>)>, Fault> {
        loop {
            if let Some((index, entry)) = self.pending_entries.next() {
                let message = originals.message(index, &entry).await?;
                return Ok(Some((entry, message)));
            }
            let Some(mut entries) = Box::pin(self.next_entries()).await? else { return Ok(None) };
            entries.retain(wanted);
            if !entries.is_empty() {
                Box::pin(originals.look_up(&entries)).await?;
            }
            self.pending_entries = entries.into_iter().enumerate();
        }
    }

    /// Returns the events of the next sequences, without reading their rows.
    ///
    /// # Errors
    ///
    /// Any fault of a server.
    pub async fn next_entries(&mut self) -> Result<Option<Vec<JournalEntry>>, Fault> {
        let next = self.read_pages().await?;
        Ok(match &mut self.commit_order {
            Some(order) => order.push(next),
            None => next,
        })
    }

    /// Reads the entries of the next pages.
    async fn read_pages(&mut self) -> Result<Option<Vec<JournalEntry>>, Fault> {
        let range = self.next..=self.last;
        if range.is_empty() {
            return Ok(None);
        }
        // Read only as many pages as the range needs, at 64 bytes per sequence. An entry is smaller, unless its id is
        // long.
        let bytes = usize::try_from((self.last - self.next).saturating_mul(64)).unwrap_or(usize::MAX);
        let mut pages = self.journal.pages(self.next, bytes.min(PAGE_BYTES)).await?;
        let mut entries = Vec::new();
        if let Purpose::Refill(plan) = &mut self.purpose
            && pages.is_empty()
        {
            pages.extend(plan.take());
        }
        self.read_back.clear();
        for page in pages.iter().take_while(|page| page.first() <= *range.end()) {
            // Stop where a page is missing or damaged.
            if !page.range.contains(&self.next) {
                break;
            }
            let Some(all) = page.entries() else { break };
            self.unknown += page.dropped(&all, &range);
            entries.extend(all.into_iter().filter(|entry| range.contains(&entry.sequence)));
            if page.source() == PageSource::ReadBack {
                self.read_back.push(page.range.clone());
            }
            self.next = page.last() + 1;
        }
        let has_page = self.next > *range.start();
        let Purpose::Events(stream) = self.purpose else { return Ok(has_page.then_some(entries)) };
        if !has_page {
            // Read from the stream to the end of the damaged page, or to the beginning of the next page.
            let damaged = pages.first().filter(|page| page.first() <= self.next).map(|page| page.last());
            let end = damaged.or_else(|| pages.first().map(|page| page.first() - 1));
            entries = self.read_from_stream(stream, end.unwrap_or(u64::MAX).min(self.last)).await?;
        }
        // An entry without an id is an event of another relay.
        entries.retain(|entry| !entry.id.is_empty());
        Ok(Some(entries))
    }

    /// Returns the last sequence that was read.
    #[must_use]
    pub fn reached(&self) -> u64 {
        (self.next - 1).min(self.last)
    }

    /// Returns whether the entry that was returned last comes from a page of sent messages, or from a read-back.
    pub(crate) fn source(&self, entry: &JournalEntry) -> PageSource {
        if sequences::contains(&self.read_back, entry.sequence) { PageSource::ReadBack } else { PageSource::Sent }
    }

    /// Returns how many of the sequences so far have an event that neither the journal nor the stream knows.
    #[must_use]
    pub fn unknown(&self) -> u64 {
        self.unknown
    }

    /// Reads the next sequences from the stream, at most up to `last`, because the journal has no page for them.
    /// Without a stream, they count as unknown.
    async fn read_from_stream(
        &mut self,
        stream: Option<&dyn JournaledStream>,
        last: u64,
    ) -> Result<Vec<JournalEntry>, Fault> {
        let first = self.next;
        let Some(stream) = stream else {
            self.next = last + 1;
            self.unknown += last + 1 - first;
            return Ok(Vec::new());
        };
        let last = last.min(first + STREAM_STEP - 1);
        let entries = stream.entries(first..=last).await?;
        // Read the state after the messages, so that one that has expired meanwhile counts as unknown.
        let state = stream.state().await?;
        let first_covered = entries.first().map_or(state.first, |(entry, _)| entry.sequence.min(state.first));
        // The stream still covers this many of the sequences. The others count as unknown.
        let in_stream = (last.min(state.last) + 1).saturating_sub(first.max(first_covered));
        self.next = last + 1;
        self.unknown += last + 1 - first - in_stream;
        Ok(entries.into_iter().map(|(entry, _)| entry).collect())
    }
}
