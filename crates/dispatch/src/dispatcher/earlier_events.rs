//! A second stream reader for events that the main reader has already passed. It runs the searches of backfills (which
//! deliver earlier events of a newly declared type), and checks whether events of such types were skipped.
//!
//! The event loop calls `run` to start a background read, `next` to await it, and `next_change` for the database change
//! that results. After that change, it passes the new subscription (which events the consumer gets) to `follow`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};
use waljet_engine::database::{Backfill, CheckedType, CoverageChange, Subscription};
use waljet_engine::ready;
use waljet_engine::service::ConsumerService;
use waljet_fault::{Fault, hint};
use waljet_stream::Event;
use waljet_stream::reader::Stream;

use super::rules::Backfills;
use crate::backfill::{BackfillBatch, BackfillSearch, Scan, backfill_command, find_skipped, repair_command};

/// A batch is stored after this time, even if it is empty, so that the next owner need not search that part again.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a retry after the stream could not be read.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A search is stalled when it has made no progress for this long.
const STALL_THRESHOLD: Duration = Duration::from_secs(20);

/// Runs at most one background read at a time, and turns its results into database changes.
pub(super) struct EarlierEvents {
    reader: Arc<EarlierEventReader>,
    /// The subscription for which `read_task` was started.
    subscription: Arc<Subscription>,
    /// Whether any type has a backfill or needs a check. Cached, because it is needed for each event.
    has_work: bool,
    /// The running background read. It yields `None` after an error.
    read_task: Option<BoxFuture<'static, Option<ReadResult>>>,
    /// The state of the search between two batches. It continues from here once its last batch is stored.
    paused_search: Option<Box<SearchState>>,
    /// The result of the check for skipped events, by pattern, until it is stored.
    check_result: Option<Vec<CheckedType>>,
    /// Whether a database change is in progress, so that the subscription is outdated.
    is_changing: bool,
    /// Since when the search has been running without progress.
    searching_since: Option<Instant>,
}

/// The part of the state that the background reads share.
struct EarlierEventReader {
    consumer: String,
    stream: Stream,
}

/// The search of the backfills, and the stream scan that feeds it.
struct SearchState {
    search: BackfillSearch<Event>,
    scan: Scan,
}

/// The result of a background read.
enum ReadResult {
    /// The next batch of the backfills, and the search state from which to continue.
    Batch(BackfillBatch<Event>, Box<SearchState>),
    /// The skipped events, if any, of each checked pattern.
    Skipped(Vec<CheckedType>),
}

impl EarlierEvents {
    pub(super) fn new(service: &ConsumerService, created: i64) -> Self {
        let stream = Stream::of(service.broker.clone(), created).waiting_at_holes(&service.replays);
        Self {
            reader: Arc::new(EarlierEventReader { consumer: service.name.clone(), stream }),
            subscription: Arc::default(),
            has_work: false,
            read_task: None,
            paused_search: None,
            check_result: None,
            is_changing: false,
            searching_since: None,
        }
    }

    /// Applies a new subscription. `late_types` are the types whose older events the owner has just filtered out.
    pub(super) fn follow(&mut self, subscription: &Arc<Subscription>, late_types: Vec<String>) {
        self.is_changing = false;
        // A running read or an unstored result belongs to the old subscription, so discard it.
        if self.subscription != *subscription {
            self.log_backfills(subscription);
            self.has_work = subscription.types.iter().any(|own| own.backfill.is_some() || own.needs_check);
            self.subscription = subscription.clone();
            self.read_task = None;
            self.check_result = None;
        }
        if !subscription.backfills().any(Backfill::is_searching) {
            self.searching_since =
                self.searching_since.filter(|_| subscription.types.iter().any(|own| own.needs_check));
            self.paused_search = None;
        }
        for pattern in late_types {
            let consumer = &self.reader.consumer;
            let hint = hint!("to count the skipped events: {}", backfill_command(consumer, &pattern, ""));
            tracing::info!(
                consumer,
                pattern,
                hint = %hint.printed(),
                "skipping events that are older than their type's declaration"
            );
        }
    }

    fn log_backfills(&self, new: &Subscription) {
        let patterns = |subscription: &Subscription| {
            subscription.backfills().map(|one| one.wanted.pattern.clone()).collect::<Vec<_>>()
        };
        let before = patterns(&self.subscription);
        let now = patterns(new);
        let consumer = &self.reader.consumer;
        for pattern in now.iter().filter(|pattern| !before.contains(pattern)) {
            tracing::info!(
                consumer,
                pattern,
                "a backfill has started to search the stream for earlier events of this type"
            );
        }
        for pattern in before.iter().filter(|pattern| !now.contains(pattern)) {
            tracing::info!(consumer, pattern, "the backfill has ended");
        }
    }

    /// Starts the background read that is needed now, unless one is running.
    pub(super) fn run(&mut self, backfills: &Backfills<Event>) {
        if !self.has_work || self.read_task.is_some() || self.check_result.is_some() || self.is_changing {
            return;
        }
        let (reader, subscription) = (self.reader.clone(), self.subscription.clone());
        if backfills.wants_check() {
            self.read_task = Some(Box::pin(async move {
                let result = find_skipped(&reader.stream, &subscription).await;
                reader.ok_or_back_off(result.map(ReadResult::Skipped)).await
            }));
        } else if backfills.wants_batch() {
            self.searching_since.get_or_insert_with(Instant::now);
            // Continue the paused search only if the database has exactly the progress that the search has reached.
            let paused_search =
                self.paused_search.take().filter(|paused| paused.search.backfills().eq(subscription.backfills()));
            self.read_task = Some(Box::pin(async move {
                let result = reader.search(&subscription, paused_search).await;
                reader.ok_or_back_off(result).await
            }));
        }
    }

    /// Returns whether a check or the search of the backfills keeps failing, or the search hangs.
    pub(super) fn is_stalled(&self) -> bool {
        self.searching_since.is_some_and(|since| since.elapsed() >= STALL_THRESHOLD)
    }

    /// Waits for the background read to end, and returns its batch if it has one. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<BackfillBatch<Event>> {
        let found = ready(self.read_task.as_mut()).await;
        self.read_task = None;
        if found.is_none() {
            // A check reports no progress, so only its failures show that it is stalled.
            self.searching_since.get_or_insert_with(Instant::now);
        }
        match found? {
            ReadResult::Batch(batch, search) => {
                if batch.old != batch.new {
                    // The backfills have advanced, so the search is not stalled.
                    self.searching_since = None;
                }
                self.paused_search = Some(search);
                Some(batch)
            }
            ReadResult::Skipped(check_result) => {
                self.searching_since = None;
                self.check_result = Some(check_result);
                None
            }
        }
    }

    /// Returns the database change that the rules want, or else one of this reader's. Afterwards, call
    /// [`EarlierEvents::follow`].
    pub(super) fn next_change(&mut self, from_rules: Option<CoverageChange<Event>>) -> Option<CoverageChange<Event>> {
        let change = from_rules.or_else(|| self.own_change())?;
        self.is_changing = true;
        Some(change)
    }

    /// Returns the change that stores the result of the last check, and logs what needs an operator.
    fn own_change(&mut self) -> Option<CoverageChange<Event>> {
        let check_result = self.check_result.take()?;
        let consumer = &self.reader.consumer;
        for CheckedType { pattern, skipped, .. } in &check_result {
            let Some(skipped) = *skipped else { continue };
            let hint = repair_command(consumer, pattern, skipped);
            tracing::warn!(
                consumer,
                pattern,
                hint = %hint.printed(),
                "the first events of this type were published before its handler was deployed, and were skipped"
            );
        }
        Some(CoverageChange::Checked(check_result))
    }
}

impl EarlierEventReader {
    /// Continues `paused_search`, or starts a new one, until a batch is full or `BATCH_INTERVAL` has passed.
    async fn search(
        &self,
        subscription: &Subscription,
        paused_search: Option<Box<SearchState>>,
    ) -> Result<ReadResult, Fault> {
        let mut running = match paused_search {
            Some(paused_search) => paused_search,
            None => {
                let wanted: Vec<_> =
                    subscription.backfills().filter(|one| one.is_searching()).map(|one| one.wanted.clone()).collect();
                let search = BackfillSearch::new(subscription.clone());
                let scan = Scan::open(&self.stream, subscription, &wanted, search.positions()).await?;
                Box::new(SearchState { search, scan })
            }
        };
        let SearchState { search, scan } = &mut *running;
        let began = Instant::now();
        while !search.has_full_batch()
            && began.elapsed() < BATCH_INTERVAL
            && let Some(events) = scan.next().await?
        {
            events.into_iter().for_each(|event| search.read(event));
        }
        // Removed messages matter only if they lie in the range that the backfills still have to search.
        if let Some((from, to)) = scan.missed.take().filter(|(_, to)| *to > search.positions().start) {
            tracing::warn!(
                consumer = self.consumer,
                from,
                to,
                "the backfill omits messages that the stream no longer retains"
            );
        }
        Ok(ReadResult::Batch(search.take_batch(scan.read_to()), running))
    }

    /// Returns the result. After an error, logs it, waits for `RETRY_DELAY`, and returns `None`.
    async fn ok_or_back_off(&self, found: Result<ReadResult, Fault>) -> Option<ReadResult> {
        if let Err(fault) = &found {
            let (consumer, error) = (&self.consumer, fault.summary());
            tracing::warn!(consumer, code = %fault.code, error, "could not read earlier events, retrying");
            sleep(RETRY_DELAY).await;
        }
        found.ok()
    }
}
