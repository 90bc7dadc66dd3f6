//! Room for what TLS keeps in memory of the bytes that it reads.
//!
//! The other side decides how much that is, up to 64 KiB for each of thousands of connections. So a handshake or an
//! answer that is unusually large has to wait for a part of a fixed amount. All others need none, and never wait.

use std::fmt;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, SemaphorePermit};

/// What is read without room. The chains of public authorities have half of this.
pub(super) const USUAL: usize = 12 << 10;
/// The largest message of TLS.
pub(super) const LARGEST: usize = 64 << 10;
const ROOM_BYTES: usize = 12 << 20;

/// Two amounts, so that a connection never waits for the one of which it has a part.
pub(super) static FOR_CERTIFICATES: Semaphore = Semaphore::const_new(ROOM_BYTES);
pub(super) static FOR_ANSWERS: Semaphore = Semaphore::const_new(ROOM_BYTES);

/// The part of one handshake or one answer.
pub(super) struct Room {
    from: &'static Semaphore,
    asked: Option<BoxFuture<'static, Option<SemaphorePermit<'static>>>>,
    given: Option<SemaphorePermit<'static>>,
}

impl fmt::Debug for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Room").field("given", &self.given).finish_non_exhaustive()
    }
}

impl Room {
    pub(super) fn new(from: &'static Semaphore) -> Self {
        Self { from, asked: None, given: None }
    }

    /// Waits until more may be read after these bytes. It asks for all at once: nobody waits with half of a part.
    pub(super) fn poll_after(&mut self, read: usize, cx: &mut Context<'_>) -> Poll<()> {
        if read >= USUAL && self.given.is_none() {
            let ask = || self.from.acquire_many((LARGEST - USUAL) as u32).map(Result::ok).boxed();
            self.given = ready!(self.asked.get_or_insert_with(ask).as_mut().poll(cx));
            self.asked = None;
        }
        Poll::Ready(())
    }

    /// Gives back what these bytes have not needed.
    pub(super) fn shrink_to(&mut self, read: usize) {
        self.given = self.given.as_mut().and_then(|given| given.split(read.clamp(USUAL, LARGEST) - USUAL));
    }

    /// Returns whether it has a part that others may soon wait for.
    pub(super) fn is_wanted(&self) -> bool {
        self.given.is_some() && self.from.available_permits() < ROOM_BYTES / 4
    }
}
