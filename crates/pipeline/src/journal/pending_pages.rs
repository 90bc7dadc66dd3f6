//! The write buffer of a *journal*, the index in PostgreSQL of which event has which stream sequence. It holds the
//! entries that NATS has acknowledged, in *pages* of consecutive sequences, until the recorder writes them.

use std::collections::VecDeque;

use waljet_event::Timestamp;

use super::{JournalEntry, JournalPage, PageSource, PageWriter};

/// The maximum number of sequences in a page. A full page is written at once, which bounds memory in long transactions.
pub(super) const PAGE: u64 = 4096;
/// The maximum size of a page, not counting its last entry. Ids can be long.
const PAGE_BYTES: usize = 256 * 1024;
/// The maximum number of buffered pages. While the database is down, further events are dropped from the buffer, and
/// are read from the stream later.
pub(super) const MAX_PENDING_PAGES: usize = 32;

/// The entries that are not written yet.
#[derive(Debug, Default)]
pub(super) struct PendingPages(VecDeque<PageWriter>);

/// Where the next page comes from.
pub(super) enum NextPage {
    Buffered(JournalPage),
    /// It has to be read from the stream, up to this sequence.
    InStream(u64),
}

impl PendingPages {
    /// Adds entries. With `stay_together`, no page ends among them because it is full. Returns whether a page has
    /// ended.
    pub(super) fn extend(
        &mut self,
        entries: impl Iterator<Item = (JournalEntry, Option<Timestamp>)>,
        stay_together: bool,
    ) -> bool {
        let mut has_ended_page = false;
        for (index, (entry, row_time)) in entries.enumerate() {
            let has_space = |page: &JournalPage| !is_full(page) || stay_together && index > 0;
            let continues = |page: &JournalPage| page.last() + 1 == entry.sequence && has_space(page);
            if !self.0.back().is_some_and(|writer| continues(writer.page())) {
                has_ended_page |= !self.0.is_empty();
                if self.0.len() == MAX_PENDING_PAGES {
                    break;
                }
                self.0.push_back(PageWriter::new(entry.sequence, PageSource::Sent));
            }
            if let Some(writer) = self.0.back_mut() {
                writer.push(&entry, row_time);
            }
        }
        has_ended_page
    }

    /// Returns the page that begins at `first`, for a caller that writes up to the sequence `wanted`.
    pub(super) fn next(&mut self, first: u64, wanted: u64) -> NextPage {
        self.0.retain(|writer| writer.page().first() >= first);
        let limit = wanted.min(first + PAGE - 1);
        let Some(page) = self.pages().next().filter(|page| page.first() == first).cloned() else {
            // Read the stream up to the next long buffered page, and ignore short ones. With another publisher, there
            // are many short pages, and one long read is faster than a read for each space between them.
            let long = self.pages().find(|page| is_full(page) || page.last() >= wanted);
            return NextPage::InStream(long.map_or(limit, |long| limit.min(long.first() - 1)));
        };
        // The page stays buffered until it is written. Begin a new one, so that it does not grow meanwhile.
        if self.0.len() == 1 {
            self.0.push_back(PageWriter::new(page.last() + 1, PageSource::Sent));
        }
        if page.range.is_empty() { NextPage::InStream(limit) } else { NextPage::Buffered(page) }
    }

    pub(super) fn drop_up_to(&mut self, sequence: u64) {
        self.0.retain(|writer| writer.page().last() > sequence);
    }

    /// Returns the last buffered sequence.
    pub(super) fn end(&self) -> Option<u64> {
        self.pages().next_back().map(JournalPage::last)
    }

    pub(super) fn end_of_full_pages(&self) -> Option<u64> {
        self.pages().rfind(|page| is_full(page)).map(JournalPage::last)
    }

    fn pages(&self) -> impl DoubleEndedIterator<Item = &JournalPage> {
        self.0.iter().map(PageWriter::page)
    }
}

pub(super) fn is_full(page: &JournalPage) -> bool {
    page.last() + 1 - page.first() >= PAGE || page.bytes.len() >= PAGE_BYTES
}
