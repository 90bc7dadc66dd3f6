//! Passes the pages of the stream to the rules.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use waljet_stream::reader::{Gap, Page};

use super::Session;
use crate::message::{Memory, Message};
use crate::registry::Registry;
use crate::rules::{Arrival, Matched, Time};
use crate::stream::Scans;

/// The most events, and the most bytes of their payloads, that wait for the changes of targets.
const HELD: (usize, usize) = (2048, 2 << 20);

/// The pages of the main reader that wait for the changes of targets, each with the time of its arrival. One question
/// serves all of them.
#[derive(Default)]
pub(super) struct Held {
    pages: VecDeque<(Page, Instant)>,
    events: usize,
    bytes: usize,
}

impl Held {
    pub(super) fn push(&mut self, page: Page) {
        self.events += page.events.len().max(1);
        self.bytes += payload_bytes(&page);
        self.pages.push_back((page, Instant::now()));
    }

    fn pop_if(&mut self, is_known: impl Fn(Instant) -> bool) -> Option<Page> {
        self.pages.front().filter(|(page, at)| page.events.is_empty() || is_known(*at))?;
        let (page, _) = self.pages.pop_front()?;
        self.events -= page.events.len().max(1);
        self.bytes -= payload_bytes(&page);
        Some(page)
    }
}

fn payload_bytes(page: &Page) -> usize {
    page.events.iter().map(|(_, event)| event.payload().len()).sum()
}

type ScanResult = Result<Arc<Page>, Gap>;

/// Reads one page at a time for the targets that are behind.
#[derive(Default)]
pub(super) struct Scanner {
    /// Empty while a page is being read: the future has them.
    scans: Scans,
    under_way: Option<BoxFuture<'static, (Scans, ScanResult)>>,
}

impl Scanner {
    /// Waits for the page, or for ever if none is being read.
    ///
    /// # Cancel safety
    ///
    /// Can be cancelled and called again.
    pub(super) async fn page(&mut self) -> ScanResult {
        let Some(under_way) = &mut self.under_way else { return std::future::pending().await };
        let (scans, page) = under_way.await;
        *self = Self { scans, under_way: None };
        page
    }

    pub(super) fn close_unused(&mut self) {
        self.scans.close_unused();
    }
}

impl Session {
    pub(super) fn takes_page(&self) -> bool {
        let has_room = self.held.events < HELD.0 && self.held.bytes < HELD.1 && !self.scheduler.has_read_enough();
        (has_room || self.held.pages.is_empty()) && self.scheduler.reader_waits_until().is_none()
    }

    /// Passes the pages of the main reader to the rules, and asks for the changes that others wait for.
    ///
    /// A change of a target applies to the events that are committed with it. It was committed before they arrived
    /// here, so a question after their arrival finds it.
    pub(super) fn read(&mut self, now: Instant) {
        while let Some(page) = self.held.pop_if(|arrived| self.saver.knows_changes_until(arrived)) {
            let messages = matched(&page, &mut self.registry, &self.sender.memory);
            self.scheduler.read(messages, page.to.sequence.cast_signed());
            self.head = page.to;
            self.has_loss |= page.removed.is_some() && self.registry.rows().next().is_some();
        }
        if self.poll_at().is_some_and(|at| at <= now) {
            self.saver.poll(self.applied.clone());
        }
    }

    pub(super) fn poll_at(&self) -> Option<Instant> {
        self.held.pages.front().and(self.saver.poll_at())
    }

    /// Begins to read the page that the rules want next.
    pub(super) fn scan(&mut self) {
        if self.scanner.under_way.is_none()
            && let Some(after) = self.scheduler.next_scan()
        {
            let (mut scans, sender) = (std::mem::take(&mut self.scanner.scans), self.sender.clone());
            self.scanner.under_way = Some(Box::pin(async move {
                let page = scans.page(&sender.stream, after.cast_unsigned()).await;
                (scans, page)
            }));
        }
    }

    /// Old messages that have expired concern only the targets that are behind. Any other gap concerns all.
    pub(super) fn scanned(&mut self, page: ScanResult) -> Result<(), Gap> {
        match page {
            Ok(page) => {
                if let Some((_, last)) = page.removed {
                    self.scheduler.removed(page.after.cast_signed(), last.cast_signed());
                }
                let messages = matched(&page, &mut self.registry, &self.sender.memory);
                self.scheduler.scanned(page.after.cast_signed(), messages, page.to.sequence.cast_signed());
            }
            Err(Gap::Expired { to, .. }) => self.scheduler.expired(to.cast_signed()),
            Err(gap) => return Err(gap),
        }
        Ok(())
    }
}

fn matched<'a>(
    page: &'a Page,
    registry: &mut Registry,
    memory: &'a Memory,
) -> impl Iterator<Item = Matched<Arc<Message>, impl FnOnce() -> Arrival<Arc<Message>> + use<'a>>> {
    page.events.iter().map(move |(position, event)| {
        let (sequence, stored_at) = (position.sequence.cast_signed(), Time(position.stored_at));
        let arrival = LazyCell::new(move || {
            let message = Message::new(event, (sequence, stored_at), memory);
            Arrival { summary: message.summary.clone(), body: Some(Arc::new(message)) }
        });
        Matched { sequence, stored_at, targets: registry.matching(event, stored_at), memory: memory.used(), arrival }
    })
}
