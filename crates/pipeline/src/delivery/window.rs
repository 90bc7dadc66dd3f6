//! The sliding window of events that are not yet known to be stored, in commit order.
//!
//! [`Window`] tracks the position below which everything is stored, and which may be confirmed.
//! [`WindowBudget`] bounds the window by events and bytes, and so applies backpressure to the source task.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use tokio::time::Instant;
use waljet_event::{Lsn, OrderingKey, Position, Timestamp};
use waljet_fault::Fault;

use crate::dead_letter::Admission;
use crate::{LastCommit, OutboundMessage, RawEvent, RefusedEvent};

/// The default limit of unacknowledged events. NATS pauses between two batches, so this value is an eighth faster than
/// 1,024 on a local connection. Over a network, the limit must be at least the event rate times the round-trip time.
pub const DEFAULT_MAX_EVENTS: usize = 4096;

/// The default limit of unacknowledged bytes: a full window of events of 2 KiB.
pub(crate) const DEFAULT_MAX_BYTES: usize = 8 * 1024 * 1024;

/// How much may be unacknowledged at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowOptions {
    /// Events, at least 1.
    pub max_events: usize,
    /// The bytes that events keep in memory: received data, subjects and headers. A single larger event is allowed if
    /// the window is empty.
    pub max_bytes: usize,
}

impl Default for WindowOptions {
    fn default() -> Self {
        Self { max_events: DEFAULT_MAX_EVENTS, max_bytes: DEFAULT_MAX_BYTES }
    }
}

/// One event of the window.
#[derive(Debug)]
pub(crate) struct WindowEntry {
    /// The position of the event.
    pub(crate) position: Position,
    /// The event's ordering key, if it has one.
    pub(crate) key: Option<OrderingKey>,
    /// The message to publish; `None` if the event can never be published.
    pub(crate) message: Option<Arc<OutboundMessage>>,
    /// The columns of a row that cannot become a message.
    pub(crate) raw: Option<Box<RawEvent>>,
    /// When its transaction was committed.
    pub(crate) commit_time: Timestamp,
    /// Set if it is a dead letter that has returned to the window.
    pub(crate) dead_letter: Option<Admission>,
    /// Whether it is on its way to the dead-letter store, and must not be sent.
    pub(crate) to_dead_letters: bool,
    /// Whether it leaves the window without being stored, such as an event that is a dead letter already.
    pub(crate) is_omitted: bool,
    /// Why it cannot be sent.
    pub(crate) refusal: Option<Box<EntryRejection>>,
    /// When it was received.
    pub(crate) received_at: Instant,
    /// When it was last passed to the connection.
    pub(crate) sent_at: Option<Instant>,
    /// How often it was passed to the connection.
    pub(crate) attempts: u32,
    /// Whether it is stored. It stays in the window while an earlier entry is not.
    pub(crate) done: bool,
    /// Set if NATS reported a duplicate at the last attempt: it already knew the id. The stream then has either this
    /// event, or another one with the same id.
    pub(crate) known_id: Option<KnownId>,
    /// The bytes that the entry has reserved in the budget.
    size: usize,
}

impl WindowEntry {
    fn new(position: Position, commit_time: Timestamp, now: Instant) -> Self {
        Self {
            position,
            key: None,
            message: None,
            raw: None,
            commit_time,
            dead_letter: None,
            to_dead_letters: false,
            is_omitted: false,
            refusal: None,
            received_at: now,
            sent_at: None,
            attempts: 0,
            done: false,
            known_id: None,
            size: 0,
        }
    }
}

/// Which id NATS reported as a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KnownId {
    /// The id of this event, which the message at this sequence has.
    Its(u64),
    /// The id of any event in its batch.
    OneOfBatch,
}

/// Why an event is not sent.
#[derive(Debug)]
pub(crate) struct EntryRejection {
    pub(crate) fault: Fault,
    /// When to try again: a limit of NATS may have been the reason.
    pub(crate) retry_at: Instant,
}

/// The events that are waiting to be sent or acknowledged, in commit order.
///
/// Entries are numbered from 0 in the order in which they are added, for the whole life of the window. Marks are
/// between entries: when all entries before a mark are stored, its position may be confirmed.
#[derive(Debug, Default)]
pub(crate) struct Window {
    entries: VecDeque<WindowEntry>,
    /// The number of the front entry.
    front: u64,
    marks: VecDeque<CommitMark>,
    /// The commit LSN of the last added event, until its transaction has ended.
    unfinished: Option<Lsn>,
    /// The transaction of the last event that left the window, not counting retried dead letters.
    last_departed: Option<LastCommit>,
    confirmed: Option<Lsn>,
    bytes: usize,
}

/// A position that may be confirmed once the entries before it are stored.
#[derive(Debug)]
struct CommitMark {
    /// Entries with a lower number are before the mark.
    before: u64,
    lsn: Lsn,
}

impl Window {
    /// Adds a message at the end.
    pub(crate) fn admit(&mut self, message: Arc<OutboundMessage>, now: Instant) {
        let position = message.position;
        let (size, commit_time, key) = (message.size(), message.commit_time, Some(message.key));
        self.push(WindowEntry { key, message: Some(message), size, ..WindowEntry::new(position, commit_time, now) });
    }

    /// Adds an event at the end that can never be published.
    pub(crate) fn admit_refused(&mut self, event: RefusedEvent, now: Instant) {
        let RefusedEvent { position, commit_time, raw, fault } = event;
        let refusal = Some(Box::new(EntryRejection { fault, retry_at: now }));
        let (size, key) = (raw.size(), raw.key());
        self.push(WindowEntry {
            key,
            raw: Some(Box::new(raw)),
            refusal,
            size,
            ..WindowEntry::new(position, commit_time, now)
        });
    }

    /// Adds a dead letter at the end, as if it had been committed at `position`.
    pub(crate) fn admit_dead_letter(
        &mut self,
        message: Arc<OutboundMessage>,
        position: Position,
        admission: Admission,
        now: Instant,
    ) {
        let (size, commit_time, key) = (message.size(), message.commit_time, Some(message.key));
        self.push(WindowEntry {
            key,
            message: Some(message),
            size,
            dead_letter: Some(admission),
            ..WindowEntry::new(position, commit_time, now)
        });
    }

    /// Adds a mark after all entries: `lsn` may be confirmed once they are stored.
    pub(crate) fn add_mark(&mut self, lsn: Lsn) {
        self.unfinished = self.unfinished.filter(|last| *last >= lsn);
        let before = self.end();
        match self.marks.back_mut() {
            // After a reconnect, the server resends earlier positions. Ignore them, since a later mark exists.
            Some(last) if last.lsn >= lsn => {}
            Some(last) if last.before == before => last.lsn = lsn,
            _ => self.marks.push_back(CommitMark { before, lsn }),
        }
        self.advance_confirmed();
    }

    /// Notes that an entry is stored. Returns how many entries and bytes leave the window.
    pub(crate) fn mark_done(&mut self, number: u64) -> (usize, usize) {
        if let Some(entry) = self.get_mut(number) {
            entry.done = true;
        }
        let (mut entries, mut bytes) = (0, 0);
        while self.entries.front().is_some_and(|entry| entry.done) {
            entries += 1;
            if let Some(entry) = self.entries.pop_front() {
                bytes += entry.size;
                let commit = LastCommit { lsn: entry.position.commit_lsn, at: entry.commit_time };
                self.last_departed = if entry.dead_letter.is_some() { self.last_departed } else { Some(commit) };
            }
        }
        self.front += entries as u64;
        self.bytes -= bytes;
        self.advance_confirmed();
        (entries, bytes)
    }

    /// Returns the last transaction with stored events.
    pub(crate) fn last_commit(&self) -> Option<LastCommit> {
        self.last_departed
    }

    /// Lowers the marks and the confirmed position when a connection starts at `from`, to at most `from` or just past
    /// the last event, whichever is later. Higher positions came from keepalives or commits of the old connection, and
    /// a restored database may have new events there. An intact server simply sends those positions again.
    pub(crate) fn forget_marks(&mut self, from: Lsn) {
        let newest =
            self.entries.iter().rev().find(|entry| entry.dead_letter.is_none()).map(|entry| entry.position.commit_lsn);
        let last = newest.max(self.last_departed.map(|commit| commit.lsn));
        let known = last.map_or(Lsn::ZERO, |last| Lsn(last.0 + 1)).max(from);
        for mark in &mut self.marks {
            mark.lsn = mark.lsn.min(known);
        }
        self.confirmed = self.confirmed.map(|confirmed| confirmed.min(known));
    }

    /// Removes all entries and marks. Returns the number of entries and bytes.
    pub(crate) fn clear(&mut self) -> (usize, usize) {
        let dropped = (self.entries.len(), self.bytes);
        self.front += dropped.0 as u64;
        self.entries.clear();
        self.marks.clear();
        self.unfinished = None;
        self.last_departed = None;
        // The next events may be before the confirmed position.
        self.confirmed = None;
        self.bytes = 0;
        dropped
    }

    /// Removes the last transaction, which begins at this number. Returns the number of entries and bytes.
    pub(crate) fn withdraw_from(&mut self, number: u64) -> (usize, usize) {
        // The transaction before it has ended, even if it has no mark.
        self.unfinished = None;
        let at = usize::try_from(number.saturating_sub(self.front)).unwrap_or(usize::MAX).min(self.entries.len());
        let (mut entries, mut bytes) = (0, 0);
        for entry in self.entries.drain(at..) {
            entries += 1;
            bytes += entry.size;
        }
        self.bytes -= bytes;
        (entries, bytes)
    }

    /// Returns whether earlier events of this transaction are, or were, in the window.
    pub(crate) fn continues_transaction(&self, number: u64, commit_lsn: Lsn) -> bool {
        if number <= self.front {
            return self.last_departed.is_some_and(|commit| commit.lsn == commit_lsn);
        }
        self.get(number - 1).is_some_and(|entry| entry.position.commit_lsn == commit_lsn)
    }

    /// Returns whether the next event begins a transaction.
    pub(crate) fn is_between_transactions(&self) -> bool {
        self.unfinished.is_none()
    }

    /// Returns the position up to which everything is stored: the end of a commit, or the position of a keepalive.
    pub(crate) fn confirmed(&self) -> Option<Lsn> {
        self.confirmed
    }

    /// Returns the highest position that was received, whether or not it is confirmed yet.
    pub(crate) fn last_mark(&self) -> Lsn {
        self.marks.back().map(|mark| mark.lsn).max(self.confirmed).unwrap_or(Lsn::ZERO)
    }

    pub(crate) fn get(&self, number: u64) -> Option<&WindowEntry> {
        self.entries.get(usize::try_from(number.checked_sub(self.front)?).ok()?)
    }

    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut WindowEntry> {
        self.entries.get_mut(usize::try_from(number.checked_sub(self.front)?).ok()?)
    }

    /// Returns the number of the oldest entry.
    pub(crate) fn front(&self) -> u64 {
        self.front
    }

    /// Returns the number of the next new entry.
    pub(crate) fn end(&self) -> u64 {
        self.front + self.entries.len() as u64
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn oldest(&self) -> Option<&WindowEntry> {
        self.entries.front()
    }

    /// Returns when the oldest event that is not stored was committed. Returned dead letters do not count.
    pub(crate) fn oldest_commit(&self) -> Option<Timestamp> {
        self.entries.iter().find(|entry| entry.dead_letter.is_none() && !entry.done).map(|entry| entry.commit_time)
    }

    pub(crate) fn newest(&self) -> Option<&WindowEntry> {
        self.entries.back()
    }

    fn push(&mut self, entry: WindowEntry) {
        if entry.dead_letter.is_none() {
            self.unfinished = Some(entry.position.commit_lsn);
        }
        self.bytes += entry.size;
        self.entries.push_back(entry);
    }

    /// Advances the confirmed position past each mark whose entries are all stored.
    fn advance_confirmed(&mut self) {
        while self.marks.front().is_some_and(|mark| mark.before <= self.front) {
            let lsn = self.marks.pop_front().map(|mark| mark.lsn);
            self.confirmed = self.confirmed.max(lsn);
        }
    }
}

/// Backpressure: a semaphore over the window's events and bytes. The source task reserves space, and the sink task
/// releases it.
///
/// An event that exceeds the limit of bytes is allowed if the window is empty.
#[derive(Debug)]
pub(crate) struct WindowBudget {
    options: WindowOptions,
    usage: Mutex<Usage>,
    released: Notify,
    became_full: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    events: usize,
    bytes: usize,
    /// The size of the event that waits for space.
    waiting: Option<usize>,
}

impl WindowBudget {
    pub(crate) fn new(options: WindowOptions) -> Self {
        Self { options, usage: Mutex::default(), released: Notify::new(), became_full: Notify::new() }
    }

    /// Waits until there is space for an event of this size, and reserves it. The caller must first have sent all
    /// events that it reserved space for: while it waits, the sink task assumes that no more will come.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call reserves nothing.
    pub(crate) async fn reserve(&self, size: usize) {
        if self.try_reserve(size) {
            return;
        }
        loop {
            let released = self.released.notified();
            if self.try_reserve(size) {
                return;
            }
            self.lock().waiting = Some(size);
            self.became_full.notify_one();
            released.await;
        }
    }

    /// Frees the space of entries that have left the window, and wakes the source task.
    pub(crate) fn release(&self, events: usize, bytes: usize) {
        {
            let mut usage = self.lock();
            usage.events = usage.events.saturating_sub(events);
            usage.bytes = usage.bytes.saturating_sub(bytes);
        }
        self.released.notify_waiters();
    }

    /// Reserves space for an event of this size, if there is enough.
    pub(crate) fn try_reserve(&self, size: usize) -> bool {
        let mut usage = self.lock();
        let fits = self.has_capacity(&usage, size);
        if fits {
            (usage.events, usage.bytes, usage.waiting) = (usage.events + 1, usage.bytes + size, None);
        }
        fits
    }

    /// Returns whether an event waits for space that only the current entries can free.
    pub(crate) fn is_full(&self) -> bool {
        let usage = self.lock();
        usage.waiting.is_some_and(|size| !self.has_capacity(&usage, size))
    }

    /// Reserves space for an event that cannot wait, even if there is not enough.
    pub(crate) fn force_reserve(&self, size: usize) {
        let mut usage = self.lock();
        (usage.events, usage.bytes) = (usage.events + 1, usage.bytes + size);
    }

    /// Waits until an event has to wait for space.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call misses nothing.
    pub(crate) async fn wait_until_full(&self) {
        self.became_full.notified().await;
    }

    fn has_capacity(&self, usage: &Usage, size: usize) -> bool {
        let WindowOptions { max_events, max_bytes } = self.options;
        usage.events == 0 || (usage.events < max_events && usage.bytes + size <= max_bytes)
    }

    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use waljet_event::History;

    use super::*;

    fn message(lsn: u64) -> Arc<OutboundMessage> {
        let history = History { system_id: 1, timeline: 1 };
        let position = Position { history, commit_lsn: Lsn(lsn), ordinal: 0 };
        Arc::new(crate::testing::message(position, &lsn.to_string()))
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_is_not_starving_while_reserved_events_are_still_to_be_handed_over() {
        let budget = WindowBudget::new(WindowOptions { max_events: 1, max_bytes: 100 });
        assert!(budget.try_reserve(10) && !budget.try_reserve(10));
        assert!(!budget.is_full());
        tokio::select! {
            () = budget.reserve(10) => panic!("there is no space"),
            () = budget.wait_until_full() => assert!(budget.is_full()),
        }
    }

    #[tokio::test]
    async fn a_transaction_without_a_mark_has_ended_if_the_next_one_was_withdrawn() {
        let mut window = Window::default();
        window.admit(message(10), Instant::now());
        window.admit(message(20), Instant::now());
        window.withdraw_from(1);
        assert!(window.is_between_transactions());
    }

    #[tokio::test]
    async fn a_mark_further_back_does_not_reopen_a_transaction_that_has_ended() {
        let mut window = Window::default();
        window.admit(message(10), Instant::now());
        window.add_mark(Lsn(11));
        window.admit(message(20), Instant::now());
        window.add_mark(Lsn(5));
        assert!(!window.is_between_transactions());
        window.withdraw_from(1);
        assert!(window.is_between_transactions());
        window.mark_done(0);
        assert_eq!(window.confirmed(), Some(Lsn(11)));
    }

    #[tokio::test]
    async fn a_position_is_confirmed_only_when_everything_before_its_mark_is_done() {
        let mut window = Window::default();
        let now = Instant::now();
        window.admit(message(10), now);
        window.admit(message(10), now);
        window.add_mark(Lsn(11));
        window.admit(message(20), now);
        window.add_mark(Lsn(21));
        assert_eq!(window.mark_done(1).0, 0);
        assert_eq!(window.mark_done(2).0, 0);
        assert_eq!(window.confirmed(), None);
        assert_eq!(window.mark_done(0).0, 3);
        assert_eq!(window.confirmed(), Some(Lsn(21)));
        assert_eq!((window.len(), window.bytes()), (0, 0));
    }

    #[tokio::test]
    async fn an_open_transaction_confirms_nothing_of_itself() {
        let mut window = Window::default();
        window.admit(message(10), Instant::now());
        assert_eq!(window.mark_done(0).0, 1);
        assert_eq!(window.confirmed(), None);
        window.add_mark(Lsn(11));
        assert_eq!(window.confirmed(), Some(Lsn(11)));
    }

    #[tokio::test]
    async fn a_new_connection_must_repeat_positions_without_later_events() {
        let mut window = Window::default();
        window.admit(message(10), Instant::now());
        window.add_mark(Lsn(15));
        window.mark_done(0);
        window.add_mark(Lsn(50));
        window.forget_marks(Lsn(30));
        assert_eq!(window.confirmed(), Some(Lsn(30)));
        // An event that was received proves that the server had the position.
        window.forget_marks(Lsn(5));
        assert_eq!(window.confirmed(), Some(Lsn(11)));
        // An entry that is not stored still holds back later marks.
        window.admit(message(40), Instant::now());
        window.add_mark(Lsn(60));
        window.forget_marks(Lsn(5));
        assert_eq!((window.mark_done(1).0, window.confirmed()), (1, Some(Lsn(41))));
    }

    #[tokio::test]
    async fn marks_without_entries_between_them_are_one() {
        let mut window = Window::default();
        window.admit(message(10), Instant::now());
        for lsn in 11..100_000 {
            window.add_mark(Lsn(lsn));
        }
        assert_eq!(window.marks.len(), 1);
        window.mark_done(0);
        assert_eq!(window.confirmed(), Some(Lsn(99_999)));
    }

    #[tokio::test]
    async fn an_event_larger_than_the_limit_is_allowed_alone() {
        let budget = WindowBudget::new(WindowOptions { max_events: 2, max_bytes: 10 });
        assert!(budget.try_reserve(100));
        assert!(!budget.try_reserve(1));
        budget.release(1, 100);
        assert!(budget.try_reserve(5) && budget.try_reserve(5) && !budget.try_reserve(0));
    }

    proptest! {
        #[test]
        fn acknowledgements_in_any_order_confirm_exactly_the_finished_prefix(
            sizes in proptest::collection::vec(0u64..4, 1..20),
            seed in any::<u64>(),
        ) {
            let mut window = Window::default();
            let now = std::time::Instant::now().into();
            let mut owner = Vec::new();
            for (transaction, events) in sizes.iter().enumerate() {
                for _ in 0..*events {
                    window.admit(message(transaction as u64), now);
                    owner.push(transaction);
                }
                window.add_mark(Lsn(transaction as u64 + 1));
            }
            let mut pending: Vec<usize> = (0..owner.len()).collect();
            let mut random = fastrand::Rng::with_seed(seed);
            loop {
                let first_open = pending.iter().map(|number| owner[*number]).min().unwrap_or(sizes.len());
                let expected = (first_open > 0).then_some(Lsn(first_open as u64));
                prop_assert_eq!(window.confirmed(), expected);
                if pending.is_empty() {
                    break;
                }
                let number = pending.swap_remove(random.usize(..pending.len()));
                window.mark_done(number as u64);
            }
            prop_assert_eq!(window.bytes(), 0);
        }
    }
}
