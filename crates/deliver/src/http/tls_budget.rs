//! A memory budget for the data that TLS buffers while it reads.
//!
//! The server decides how much is buffered, up to 64 KiB for each of thousands of connections. So an unusually large
//! handshake or response must first reserve memory from a fixed budget (a semaphore). All others need no reservation,
//! and never wait.

use std::fmt;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The number of bytes that can be read without a reservation. The certificate chains of public authorities are half
/// this size.
pub(super) const UNRESERVED_BYTES: usize = 12 << 10;
/// The size of the largest TLS message.
pub(super) const MAX_TLS_MESSAGE_BYTES: usize = 64 << 10;
const BUDGET_BYTES: usize = 12 << 20;

/// A connection keeps the reservation for its certificates while it reads responses. With a single budget, connections
/// could use it all up for certificates and then wait for each other forever, so responses have their own.
pub(super) static FOR_CERTIFICATES: Semaphore = Semaphore::const_new(BUDGET_BYTES);
pub(super) static FOR_RESPONSES: Semaphore = Semaphore::const_new(BUDGET_BYTES);

/// The memory reservation of one handshake or one response.
pub(super) struct TlsReservation {
    /// The budget from which the memory is reserved.
    budget: &'static Semaphore,
    /// The acquisition in progress.
    acquiring: Option<BoxFuture<'static, Option<SemaphorePermit<'static>>>>,
    /// The reserved memory, as one permit per byte.
    permits: Option<SemaphorePermit<'static>>,
}

impl fmt::Debug for TlsReservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsReservation").field("given", &self.permits).finish_non_exhaustive()
    }
}

impl TlsReservation {
    pub(super) fn new(budget: &'static Semaphore) -> Self {
        Self { budget, acquiring: None, permits: None }
    }

    /// Waits until more may be read, after `read` bytes so far. Past `UNRESERVED_BYTES`, it reserves enough for the
    /// largest message at once, so that no connection waits while it holds a partial reservation.
    pub(super) fn poll_after(&mut self, read: usize, cx: &mut Context<'_>) -> Poll<()> {
        if read >= UNRESERVED_BYTES && self.permits.is_none() {
            let ask =
                || self.budget.acquire_many((MAX_TLS_MESSAGE_BYTES - UNRESERVED_BYTES) as u32).map(Result::ok).boxed();
            self.permits = ready!(self.acquiring.get_or_insert_with(ask).as_mut().poll(cx));
            self.acquiring = None;
        }
        Poll::Ready(())
    }

    /// Releases the part of the reservation that `read` bytes did not need.
    pub(super) fn shrink_to(&mut self, read: usize) {
        let needed = read.clamp(UNRESERVED_BYTES, MAX_TLS_MESSAGE_BYTES) - UNRESERVED_BYTES;
        // `split` moves the needed permits into a new value. The assignment then drops the old value with the rest.
        self.permits = self.permits.as_mut().and_then(|permits| permits.split(needed));
    }

    /// Returns whether this reservation holds memory while the budget is running low.
    pub(super) fn holds_scarce_memory(&self) -> bool {
        self.permits.is_some() && self.budget.available_permits() < BUDGET_BYTES / 4
    }
}
