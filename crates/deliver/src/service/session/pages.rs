//! Passes pages of the stream to the scheduler. The *main reader* follows the stream for all targets (webhook
//! endpoints), and *scans* reread it for those that are behind. A page of the main reader is buffered until all changes
//! to targets that were committed before it are known.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use waljet_stream::reader::{Gap, Page};

use super::OwnerSession;
use crate::message::{MemoryGauge, WebhookMessage};
use crate::registry::Registry;
use crate::rules::{Arrival, Matched, Time};
use crate::stream::Scans;

/// The maximum number of buffered events, and of their payload bytes. A full buffer applies backpressure to the main
/// reader.
const MAX_PENDING_EVENTS: usize = 2048;
const MAX_PENDING_BYTES: usize = 2 << 20;

/// The pages of the main reader that wait for the changes to targets, each with its arrival time. One poll serves all
/// of them.
#[derive(Default)]
pub(super) struct PendingPages {
    pages: VecDeque<(Page, Instant)>,
    events: usize,
    bytes: usize,
}

impl PendingPages {
    pub(super) fn push(&mut self, page: Page) {
        self.events += page.events.len().max(1);
        self.bytes += payload_bytes(&page);
        self.pages.push_back((page, Instant::now()));
    }

    /// Removes the first page if it is empty, or if `is_known` says that the changes up to its arrival are known.
    fn pop_if(&mut self, is_known: impl Fn(Instant) -> bool) -> Option<Page> {
        let (first, arrived) = self.pages.front()?;
        if !first.events.is_empty() && !is_known(*arrived) {
            return None;
        }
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
    /// The open scans. Empty while a page is being read, because the future owns them.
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

impl OwnerSession {
    /// Returns whether the main reader's next page may be accepted now.
    pub(super) fn takes_page(&self) -> bool {
        let has_capacity = self.pending.events < MAX_PENDING_EVENTS
            && self.pending.bytes < MAX_PENDING_BYTES
            && !self.scheduler.has_read_enough();
        (has_capacity || self.pending.pages.is_empty()) && self.scheduler.reader_waits_until().is_none()
    }

    /// Passes the buffered pages to the scheduler as far as possible, and polls for the changes that the remaining
    /// pages wait for.
    ///
    /// A change to a target must apply to the events that are committed in the same transaction. That commit happened
    /// before the events arrived here, so a poll that is sent after their arrival finds the change.
    pub(super) fn release_pages(&mut self, now: Instant) {
        while let Some(page) = self.pending.pop_if(|arrived| self.saver.knows_changes_until(arrived)) {
            let messages = matched(&page, &mut self.registry, &self.sender.memory);
            self.scheduler.on_page(messages, page.to.sequence.cast_signed());
            self.head = page.to;
            // Messages that were removed from the page's range are a loss only if any target exists.
            self.has_loss |= page.removed.is_some() && self.registry.rows().next().is_some();
        }
        if self.poll_at().is_some_and(|at| at <= now) {
            self.saver.poll(self.applied.clone());
        }
    }

    /// Returns when to poll for changes to targets; `None` if no page waits, or no poll can start.
    pub(super) fn poll_at(&self) -> Option<Instant> {
        self.pending.pages.front().and(self.saver.poll_at())
    }

    /// Begins to read the page that the scheduler wants next, unless a page is being read.
    pub(super) fn start_scan(&mut self) {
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

    /// Handles the result of a scan. Expired old messages affect only the targets that are behind. Any other gap
    /// affects all targets, and is returned.
    pub(super) fn on_scan_page(&mut self, page: ScanResult) -> Result<(), Gap> {
        match page {
            Ok(page) => {
                if let Some((_, last)) = page.removed {
                    self.scheduler.removed(page.after.cast_signed(), last.cast_signed());
                }
                let messages = matched(&page, &mut self.registry, &self.sender.memory);
                self.scheduler.on_scan_page(page.after.cast_signed(), messages, page.to.sequence.cast_signed());
            }
            Err(Gap::Expired { to, .. }) => self.scheduler.expired(to.cast_signed()),
            Err(gap) => return Err(gap),
        }
        Ok(())
    }
}

/// Pairs each event of a page with the targets that want it. Its request body is built only on demand.
fn matched<'a>(
    page: &'a Page,
    registry: &mut Registry,
    memory: &'a MemoryGauge,
) -> impl Iterator<Item = Matched<Arc<WebhookMessage>, impl FnOnce() -> Arrival<Arc<WebhookMessage>> + use<'a>>> {
    page.events.iter().map(move |(position, event)| {
        let (sequence, stored_at) = (position.sequence.cast_signed(), Time(position.stored_at));
        let arrival = LazyCell::new(move || {
            let message = WebhookMessage::new(event, (sequence, stored_at), memory);
            Arrival { summary: message.summary.clone(), body: Some(Arc::new(message)) }
        });
        Matched { sequence, stored_at, targets: registry.matching(event, stored_at), memory: memory.used(), arrival }
    })
}
