//! Gives the message at any kept sequence, from the journal and the outbox.

use std::iter::Enumerate;
use std::ops::RangeInclusive;
use std::vec;

use waljet_fault::Fault;

use super::{Entry, Journal, JournaledStream, Originals};
use crate::OutboundMessage;

/// How many bytes of pages are read together: about 12,000 events, whose rows then take one query.
const PAGE_BYTES: usize = 256 * 1024;
/// How many sequences are read together from the stream.
const STREAM_STEP: u64 = 8192;

/// Reads the events of a range of sequences, in the stream's order and in bounded memory.
///
/// It also returns the events whose messages were [deleted](super::Head::deleted), since a replay repairs that. No call
/// may be cancelled.
#[derive(Debug)]
pub struct Reader<'a> {
    journal: &'a dyn Journal,
    stream: Option<&'a dyn JournaledStream>,
    next: u64,
    last: u64,
    unknown: u64,
    /// The entries whose rows are being read.
    looked_up: Enumerate<vec::IntoIter<Entry>>,
}

impl<'a> Reader<'a> {
    /// Prepares to read a range. Where the journal has no page, the headers of `stream` say which event a sequence has.
    #[must_use]
    pub fn new(journal: &'a dyn Journal, stream: Option<&'a dyn JournaledStream>, range: RangeInclusive<u64>) -> Self {
        let (next, last) = range.into_inner();
        Self { journal, stream, next: next.max(1), last, unknown: 0, looked_up: Vec::new().into_iter().enumerate() }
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
        wanted: &(dyn Fn(&Entry) -> bool + Sync),
    ) -> Result<Option<(Entry, Option<OutboundMessage>)>, Fault> {
        loop {
            if let Some((index, entry)) = self.looked_up.next() {
                let message = originals.message(index, &entry).await?;
                return Ok(Some((entry, message)));
            }
            let Some(mut entries) = Box::pin(self.next_entries()).await? else { return Ok(None) };
            entries.retain(wanted);
            if !entries.is_empty() {
                Box::pin(originals.look_up(&entries)).await?;
            }
            self.looked_up = entries.into_iter().enumerate();
        }
    }

    /// Returns the events of the next sequences, without reading their rows.
    ///
    /// # Errors
    ///
    /// Any fault of a server.
    pub async fn next_entries(&mut self) -> Result<Option<Vec<Entry>>, Fault> {
        let range = self.next..=self.last;
        if range.is_empty() {
            return Ok(None);
        }
        // A reader of a few sequences needs only a few pages. An entry has fewer bytes than this, unless its id is long.
        let bytes = usize::try_from((self.last - self.next).saturating_mul(64)).unwrap_or(usize::MAX);
        let (pages, mut entries) = (self.journal.pages(self.next, bytes.min(PAGE_BYTES)).await?, Vec::new());
        for page in pages.iter().take_while(|page| page.first() <= *range.end()) {
            let Some(all) = page.range.contains(&self.next).then(|| page.entries()).flatten() else { break };
            self.unknown += page.dropped(&all, &range);
            entries.extend(all);
            self.next = page.last() + 1;
        }
        if self.next == *range.start() {
            let damaged = pages.first().filter(|page| page.first() <= self.next).map(|page| page.last());
            let end = damaged.or_else(|| pages.first().map(|page| page.first() - 1));
            entries = self.without_page(end.unwrap_or(u64::MAX).min(self.last)).await?;
        }
        // An entry without an id is an event of another relay.
        entries.retain(|entry| range.contains(&entry.sequence) && !entry.id.is_empty());
        Ok(Some(entries))
    }

    /// Returns the last sequence that was read.
    #[must_use]
    pub fn reached(&self) -> u64 {
        (self.next - 1).min(self.last)
    }

    /// Returns how many sequences it has passed of which neither the journal nor the stream knows the event.
    #[must_use]
    pub fn unknown(&self) -> u64 {
        self.unknown
    }

    /// Reads the next sequences from the stream, at most up to `last`.
    async fn without_page(&mut self, last: u64) -> Result<Vec<Entry>, Fault> {
        let first = self.next;
        let Some(stream) = self.stream else {
            (self.next, self.unknown) = (last + 1, self.unknown + last + 1 - first);
            return Ok(Vec::new());
        };
        let last = last.min(first + STREAM_STEP - 1);
        let entries = stream.entries(first..=last).await?;
        // Afterwards, so that a message that has expired meanwhile is not overlooked.
        let state = stream.state().await?;
        let begins = entries.first().map_or(state.first, |(entry, _)| entry.sequence.min(state.first));
        let kept = (last.min(state.last) + 1).saturating_sub(first.max(begins));
        (self.next, self.unknown) = (last + 1, self.unknown + last + 1 - first - kept);
        Ok(entries.into_iter().map(|(entry, _)| entry).collect())
    }
}
