//! A cache for the latest sample of a server's state, shared by the status, the metrics and the status page.
//!
//! It implements request coalescing (single flight): a background task does the read, so the server is queried once for
//! any number of callers. A caller that stops waiting does not cancel a read that the metrics still need.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use waljet_event::Timestamp;
use waljet_fault::{Fault, Hint};
use waljet_job::now;

use crate::problem::explain_read_failure;

/// How long a sample is served before the server is queried again.
const SAMPLE_TTL: Duration = Duration::from_millis(1500);
/// How long callers wait for a read, measured from the start of the read.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait before the next read, if a server has never responded and a second read has timed out. This is
/// probably permanent: NATS does not reply at all to a user that lacks a permission.
const NO_RESPONSE_BACKOFF: Duration = Duration::from_secs(30);
/// The connections are closed after this time without a caller.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads the value of one [`Cache`] from the servers, and keeps its connections between reads.
pub(crate) trait SampleReader: Send + 'static {
    type Value: Clone + Send + Sync + 'static;

    /// Connects if necessary, and reads the value. A read is never cancelled, so each request must have a timeout.
    fn read(&mut self) -> impl Future<Output = Result<Self::Value, Fault>> + Send;

    /// Returns whether the servers responded. `read` can return `Ok` with a value that only describes a timeout.
    fn is_response(&self, _value: &Self::Value) -> bool {
        true
    }
}

/// When a cache refreshes its sample.
#[derive(Clone, Copy)]
pub(crate) enum RefreshSchedule {
    /// Only when a caller requests the value.
    OnDemand,
    /// On request, and also after this interval without a request.
    Every(Duration),
}

/// The result of one read, with the time at which the read finished.
pub(crate) struct CachedSample<T> {
    pub(crate) result: Result<T, Fault>,
    pub(crate) at: Timestamp,
    /// The time of `at`, on the monotonic clock.
    finished_at: Instant,
    /// How long after `finished_at` the sample is served without a new read.
    fresh_for: Duration,
}

/// Holds the latest sample. Dropping the cache stops its background task.
pub(crate) struct Cache<T> {
    state: watch::Sender<CacheState<T>>,
    _task: JoinSet<()>,
}

struct CacheState<T> {
    last: Option<Arc<CachedSample<T>>>,
    /// When the read in progress was requested. [`refresh`] sets this field, and the background task clears it.
    requested_at: Option<Instant>,
}

impl<T: Clone + Send + Sync + 'static> Cache<T> {
    /// Starts the task on the caller's runtime. `new_reader` must not connect yet.
    pub(crate) fn start<R: SampleReader<Value = T>>(
        schedule: RefreshSchedule,
        new_reader: impl Fn() -> R + Send + 'static,
    ) -> Self {
        let (state, mut task) = (watch::Sender::new(CacheState { last: None, requested_at: None }), JoinSet::new());
        if let RefreshSchedule::Every(_) = schedule {
            refresh(&state);
        }
        task.spawn(read_on_request(state.clone(), schedule, new_reader));
        Self { state, _task: task }
    }

    /// Returns a fresh value, or the reason why none is available.
    ///
    /// The read starts with this call, not when the future is first polled. A caller can therefore start several reads
    /// concurrently, and then await them one by one.
    pub(crate) fn read(&self) -> impl Future<Output = Result<T, Hint>> + Send {
        self.refresh();
        let mut state = self.state.subscribe();
        let requested_at = state.borrow().requested_at;
        async move {
            let timeout_message = || format!("no response within {} s", READ_TIMEOUT.as_secs());
            if let Some(start) = requested_at {
                let has_ended = state.wait_for(|state| state.requested_at != requested_at);
                timeout_at(start + READ_TIMEOUT, has_ended).await.map(drop).map_err(|_| timeout_message())?;
            }
            self.last().ok_or_else(timeout_message)?.result.as_ref().cloned().map_err(explain_read_failure)
        }
    }

    /// Starts a read without waiting for it, unless the latest sample is still fresh.
    pub(crate) fn refresh(&self) {
        refresh(&self.state);
    }

    /// Returns the latest sample, regardless of its age.
    pub(crate) fn last(&self) -> Option<Arc<CachedSample<T>>> {
        self.state.borrow().last.clone()
    }
}

impl<T> CachedSample<T> {
    pub(crate) fn age(&self) -> Duration {
        self.finished_at.elapsed()
    }
}

/// Requests a read from the background task, unless the sample is fresh or a read is in progress.
fn refresh<T>(state: &watch::Sender<CacheState<T>>) {
    state.send_if_modified(|state| {
        let is_fresh = state.last.as_ref().is_some_and(|last| last.age() < last.fresh_for);
        let starts_read = !is_fresh && state.requested_at.is_none();
        if starts_read {
            state.requested_at = Some(Instant::now());
        }
        starts_read
    });
}

/// The background task: waits for a request or for the schedule, reads, and publishes the sample.
async fn read_on_request<R: SampleReader>(
    state: watch::Sender<CacheState<R::Value>>,
    schedule: RefreshSchedule,
    new_reader: impl Fn() -> R,
) {
    let (mut reader, mut changes) = (new_reader(), state.subscribe());
    let (mut is_first, mut has_responded) = (true, false);
    let pause = if let RefreshSchedule::Every(pause) = schedule { pause } else { IDLE_TIMEOUT };
    loop {
        let is_asked = timeout(pause, changes.wait_for(|state| state.requested_at.is_some())).await.is_ok();
        if !is_asked {
            match schedule {
                RefreshSchedule::Every(_) => refresh(&state),
                RefreshSchedule::OnDemand => {
                    // Drop the cached value too: it may share a connection with the reader.
                    reader = new_reader();
                    state.send_modify(|state| state.last = None);
                }
            }
            continue;
        }
        let start = Instant::now();
        let result = Box::pin(reader.read()).await;
        has_responded |= result.as_ref().is_ok_and(|value| reader.is_response(value));
        let backs_off = !has_responded && !is_first && start.elapsed() >= READ_TIMEOUT;
        is_first = false;
        let fresh_for = if backs_off { NO_RESPONSE_BACKOFF } else { SAMPLE_TTL };
        let sample = CachedSample { result, at: now(), finished_at: Instant::now(), fresh_for };
        state.send_replace(CacheState { last: Some(Arc::new(sample)), requested_at: None });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use tokio::time::sleep;
    use waljet_fault::Code;

    use super::*;

    /// The duration of a slow read, which exceeds [`READ_TIMEOUT`].
    const SLOW_READ_DELAY: Duration = Duration::from_secs(5);

    #[derive(Clone, Copy)]
    enum ReadBehavior {
        Quick,
        Slow,
        Silent,
        /// The reader returns 0 instead of an error.
        SilentAsValue,
    }
    use ReadBehavior::{Quick, Silent, SilentAsValue, Slow};

    /// Returns the number of each read, starting at 1. The first reads follow `behaviors`, and later ones are quick.
    #[derive(Clone, Default)]
    struct FakeServer {
        behaviors: &'static [ReadBehavior],
        read_count: Arc<AtomicU32>,
    }

    impl SampleReader for FakeServer {
        type Value = u32;

        async fn read(&mut self) -> Result<u32, Fault> {
            let before = self.read_count.fetch_add(1, Relaxed);
            let behavior = self.behaviors.get(before as usize).unwrap_or(&Quick);
            if !matches!(behavior, Quick) {
                sleep(SLOW_READ_DELAY).await;
            }
            match behavior {
                Silent => Err(Fault::new(Code::retry("silent"), "silent")),
                SilentAsValue => Ok(0),
                Quick | Slow => Ok(before + 1),
            }
        }

        fn is_response(&self, value: &u32) -> bool {
            *value > 0
        }
    }

    fn cache(schedule: RefreshSchedule, behaviors: &'static [ReadBehavior]) -> Cache<u32> {
        let server = FakeServer { behaviors, ..FakeServer::default() };
        Cache::start(schedule, move || server.clone())
    }

    fn last_value(cache: &Cache<u32>) -> Option<u32> {
        cache.last()?.result.as_ref().ok().copied()
    }

    #[tokio::test(start_paused = true)]
    async fn viewers_share_a_reading_while_it_is_fresh() {
        let cache = cache(RefreshSchedule::OnDemand, &[]);
        assert_eq!(tokio::join!(cache.read(), cache.read()), (Ok(1), Ok(1)));
        assert_eq!(cache.read().await, Ok(1));
        sleep(SAMPLE_TTL).await;
        assert_eq!(cache.read().await, Ok(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_schedule_reads_without_a_viewer_and_a_viewer_shares_that_reading() {
        let cache = cache(RefreshSchedule::Every(SLOW_READ_DELAY), &[]);
        sleep(SLOW_READ_DELAY + SAMPLE_TTL / 2).await;
        assert_eq!(last_value(&cache), Some(2));
        assert_eq!(cache.read().await, Ok(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reading_goes_on_when_its_viewer_gives_up() {
        let cache = cache(RefreshSchedule::OnDemand, &[Slow]);
        assert_eq!(cache.read().await.map_err(|why| why.plain()), Err("no response within 3 s".to_owned()));
        sleep(SLOW_READ_DELAY).await;
        assert_eq!(last_value(&cache), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unused_reader_is_dropped_with_its_connections() {
        let cache = Cache::start(RefreshSchedule::OnDemand, FakeServer::default);
        assert_eq!(cache.read().await, Ok(1));
        sleep(IDLE_TIMEOUT + SAMPLE_TTL).await;
        assert_eq!(last_value(&cache), None);
        assert_eq!(cache.read().await, Ok(1), "a new reader counts from 1");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_server_that_has_never_answered_is_left_alone() {
        // Each case has the behaviors of the first reads, and whether the next read reaches the server (no backoff).
        let cases: [(&[ReadBehavior], bool); 3] =
            [(&[Silent], true), (&[Quick, Silent, Silent], true), (&[Silent, Silent], false)];
        for (before, is_asked_again) in cases {
            let cache = cache(RefreshSchedule::OnDemand, before);
            for behavior in before {
                assert_eq!(cache.read().await.is_ok(), matches!(behavior, Quick));
                sleep(SLOW_READ_DELAY).await;
            }
            assert_eq!(cache.read().await.is_ok(), is_asked_again);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_is_also_left_alone_if_its_reader_returns_the_silence_as_a_value() {
        let cache = cache(RefreshSchedule::OnDemand, &[SilentAsValue, SilentAsValue]);
        for _ in 0..2 {
            assert!(cache.read().await.is_err());
            sleep(SLOW_READ_DELAY).await;
        }
        assert_eq!(cache.read().await, Ok(0));
    }
}
