//! The reader of the stream that runs behind the flow: for backfills, and to look for the skipped events of new types.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};
use waljet_engine::database::{Backfill, CoverageChange, SkippedEvents, Subscription};
use waljet_engine::ready;
use waljet_engine::service::Service;
use waljet_fault::{Fault, hint};
use waljet_stream::Event;
use waljet_stream::reader::Stream;

use super::rules::Backfills;
use crate::backfill::{Batch, Scan, Search, backfill_command, find_skipped, repair_command};

/// A batch is stored after this time, even if it is empty, so that the next owner need not search that part again.
const BATCH_TIME: Duration = Duration::from_secs(1);
/// The pause after the stream could not be read.
const AFTER_FAILURE: Duration = Duration::from_secs(5);
/// A search is stalled when it has made no progress for so long.
const STALLED_AFTER: Duration = Duration::from_secs(20);

pub(super) struct EarlierEvents {
    source: Arc<Source>,
    /// The subscription for which `reading` was begun.
    subscription: Arc<Subscription>,
    /// Whether one of its types has a backfill, or needs a check. This is asked for each event.
    has_work: bool,
    reading: Option<BoxFuture<'static, Option<Found>>>,
    /// The search whose last batch is on its way into the database.
    paused: Option<Box<(Search<Event>, Scan)>>,
    checked: Option<Vec<(String, Option<SkippedEvents>)>>,
    to_check_again: Vec<String>,
    /// Whether a change is under way, so that the subscription is outdated.
    is_changing: bool,
    /// When the first search began after the last one that has made progress.
    searching_since: Option<Instant>,
}

struct Source {
    consumer: String,
    stream: Stream,
}

/// The result of a reading.
enum Found {
    Batch(Batch<Event>, Box<(Search<Event>, Scan)>),
    Skipped(Vec<(String, Option<SkippedEvents>)>),
}

impl EarlierEvents {
    pub(super) fn new(service: &Service, created: i64) -> Self {
        let stream = Stream::of(service.broker.clone(), created).waiting_at_holes(&service.replays);
        Self {
            source: Arc::new(Source { consumer: service.name.clone(), stream }),
            subscription: Arc::default(),
            has_work: false,
            reading: None,
            paused: None,
            checked: None,
            to_check_again: Vec::new(),
            is_changing: false,
            searching_since: None,
        }
    }

    /// Takes the subscription of a declaration, and the types whose older events the owner has just passed over.
    pub(super) fn follow(&mut self, subscription: &Arc<Subscription>, late_types: Vec<String>) {
        self.is_changing = false;
        if self.subscription != *subscription || !late_types.is_empty() {
            self.log_backfills(subscription);
            self.has_work = subscription.types.iter().any(|own| own.backfill.is_some() || own.needs_check);
            (self.subscription, self.reading, self.checked) = (subscription.clone(), None, None);
        }
        if !subscription.backfills().any(Backfill::is_searching) {
            (self.searching_since, self.paused) = (None, None);
        }
        for pattern in late_types {
            let consumer = &self.source.consumer;
            let hint = hint!("to count them: {}", backfill_command(consumer, &pattern, ""));
            tracing::info!(
                consumer,
                pattern,
                hint = %hint.printed(),
                "skipping events that are older than their type's declaration"
            );
            self.to_check_again.extend(subscription.has_record.then_some(pattern));
        }
    }

    fn log_backfills(&self, new: &Subscription) {
        let patterns = |of: &Subscription| of.backfills().map(|one| one.wanted.pattern.clone()).collect::<Vec<_>>();
        let (before, now, consumer) = (patterns(&self.subscription), patterns(new), &self.source.consumer);
        for pattern in now.iter().filter(|pattern| !before.contains(pattern)) {
            tracing::info!(consumer, pattern, "a backfill looks for the earlier events of a type");
        }
        for pattern in before.iter().filter(|pattern| !now.contains(pattern)) {
            tracing::info!(consumer, pattern, "the backfill has ended");
        }
    }

    /// Begins the reading that is needed now, unless one is under way.
    pub(super) fn run(&mut self, backfills: &Backfills<Event>) {
        if !self.has_work || self.reading.is_some() || self.checked.is_some() || self.is_changing {
            return;
        }
        let (source, subscription) = (self.source.clone(), self.subscription.clone());
        if backfills.wants_batch() {
            self.searching_since.get_or_insert_with(Instant::now);
            let paused = self.paused.take().filter(|paused| paused.0.backfills().eq(subscription.backfills()));
            self.reading =
                Some(Box::pin(async move { source.or_pause(source.search(&subscription, paused).await).await }));
        } else if backfills.all().next().is_none() && subscription.unnoticed_drops().is_empty() {
            self.reading = Some(Box::pin(async move {
                source.or_pause(find_skipped(&source.stream, &subscription).await.map(Found::Skipped)).await
            }));
        }
    }

    /// Returns whether the search of the backfills keeps failing, or hangs.
    pub(super) fn is_stalled(&self) -> bool {
        self.searching_since.is_some_and(|since| since.elapsed() >= STALLED_AFTER)
    }

    /// Waits for the end of the reading, and returns its batch if it has one. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Batch<Event>> {
        let found = ready(self.reading.as_mut()).await;
        self.reading = None;
        match found? {
            Found::Batch(batch, search) => {
                self.searching_since.take_if(|_| batch.old != batch.new);
                self.paused = Some(search);
                Some(batch)
            }
            Found::Skipped(checked) => {
                self.checked = Some(checked);
                None
            }
        }
    }

    /// Returns the change of the rules, or else one of its own. Answer with [`EarlierEvents::follow`].
    pub(super) fn next_change(&mut self, of_rules: Option<CoverageChange<Event>>) -> Option<CoverageChange<Event>> {
        of_rules.or_else(|| self.own_change()).inspect(|_| self.is_changing = true)
    }

    fn own_change(&mut self) -> Option<CoverageChange<Event>> {
        if !self.to_check_again.is_empty() {
            return Some(CoverageChange::CheckAgain(std::mem::take(&mut self.to_check_again)));
        }
        let (checked, consumer) = (self.checked.take()?, &self.source.consumer);
        for (pattern, skipped) in checked.iter().filter_map(|(pattern, skipped)| Some((pattern, (*skipped)?))) {
            let hint = repair_command(consumer, pattern, skipped);
            tracing::warn!(
                consumer,
                pattern,
                hint = %hint.printed(),
                "the first events of a type came before its handler, and were skipped"
            );
        }
        Some(CoverageChange::Checked(checked))
    }
}

impl Source {
    async fn search(&self, of: &Subscription, paused: Option<Box<(Search<Event>, Scan)>>) -> Result<Found, Fault> {
        let mut running = match paused {
            Some(paused) => paused,
            None => {
                let wanted: Vec<_> =
                    of.backfills().filter(|one| one.is_searching()).map(|one| one.wanted.clone()).collect();
                let search = Search::new(of.clone());
                let scan = Scan::open(&self.stream, of, &wanted, search.positions()).await?;
                Box::new((search, scan))
            }
        };
        let ((search, scan), began) = (&mut *running, Instant::now());
        while !search.has_full_batch()
            && began.elapsed() < BATCH_TIME
            && let Some(events) = scan.next().await?
        {
            events.into_iter().for_each(|event| search.read(event));
        }
        if let Some((from, to)) = scan.missed.take().filter(|(_, to)| *to > search.positions().start) {
            tracing::warn!(
                consumer = self.consumer,
                from,
                to,
                "a backfill leaves out messages that are no longer kept"
            );
        }
        Ok(Found::Batch(search.take_batch(scan.read_to()), running))
    }

    async fn or_pause(&self, found: Result<Found, Fault>) -> Option<Found> {
        if let Err(fault) = &found {
            let (consumer, error) = (&self.consumer, fault.summary());
            tracing::warn!(consumer, code = %fault.code, error, "could not read earlier events, trying again");
            sleep(AFTER_FAILURE).await;
        }
        found.ok()
    }
}
