//! The last reading of a server, shared by all who want it: the status, the metrics and each viewer of the page.
//!
//! A task of its own does the reading. So the server is asked once for any number of viewers, and a viewer that stops
//! waiting does not cancel the reading that the metrics need.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use waljet_event::Timestamp;
use waljet_fault::{Fault, Hint};
use waljet_job::now;

use crate::problem::why_unread;

/// How long a reading is shown before the server is asked again.
const FRESH: Duration = Duration::from_millis(1500);
/// How long viewers wait for a reading, from its start.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long a server is left alone that is silent again, and has never answered. NATS does not answer a user that
/// lacks a permission.
const AFTER_SILENCE: Duration = Duration::from_secs(30);
/// After this time without a viewer, the connections are closed.
const UNUSED: Duration = Duration::from_secs(60);

/// Reads one thing from its servers, and keeps the connections for the next time.
pub(crate) trait Reader: Send + 'static {
    type Value: Clone + Send + Sync + 'static;

    /// Connects if necessary, and reads. Nothing cancels it, so each wait for a server must have a time limit.
    fn read(&mut self) -> impl Future<Output = Result<Self::Value, Fault>> + Send;

    /// Returns whether a value shows that the servers have answered. A value may also describe their silence.
    fn is_an_answer(&self, _value: &Self::Value) -> bool {
        true
    }
}

/// When a cache reads.
#[derive(Clone, Copy)]
pub(crate) enum Schedule {
    /// Only for a viewer.
    OnDemand,
    /// For a viewer, and also after a pause of this length without one.
    Every(Duration),
}

/// What a reader has returned, and when.
pub(crate) struct Reading<T> {
    pub(crate) result: Result<T, Fault>,
    pub(crate) at: Timestamp,
    ended: Instant,
    fresh_for: Duration,
}

/// Has the last reading. Its task ends when it is dropped.
pub(crate) struct Cache<T> {
    state: watch::Sender<State<T>>,
    _task: JoinSet<()>,
}

struct State<T> {
    last: Option<Arc<Reading<T>>>,
    /// When the reading was asked for that is under way. [`refresh`] sets it, and the task clears it.
    asked_at: Option<Instant>,
}

impl<T: Clone + Send + Sync + 'static> Cache<T> {
    /// Starts the task on the caller's runtime. `new_reader` must not connect yet.
    pub(crate) fn start<R: Reader<Value = T>>(schedule: Schedule, new_reader: impl Fn() -> R + Send + 'static) -> Self {
        let (state, mut task) = (watch::Sender::new(State { last: None, asked_at: None }), JoinSet::new());
        if let Schedule::Every(_) = schedule {
            refresh(&state);
        }
        task.spawn(read_when_asked(state.clone(), schedule, new_reader));
        Self { state, _task: task }
    }

    /// Returns a fresh value, or why there is none.
    ///
    /// The reading starts with this call, not with the first poll. So a caller can start several, and then wait for
    /// one after the other.
    pub(crate) fn read(&self) -> impl Future<Output = Result<T, Hint>> + Send {
        self.refresh();
        let mut state = self.state.subscribe();
        let asked_at = state.borrow().asked_at;
        async move {
            let silent = || format!("no answer within {} s", PATIENCE.as_secs());
            if let Some(start) = asked_at {
                let has_ended = state.wait_for(|state| state.asked_at != asked_at);
                timeout_at(start + PATIENCE, has_ended).await.map(drop).map_err(|_| silent())?;
            }
            self.last().ok_or_else(silent)?.result.as_ref().cloned().map_err(why_unread)
        }
    }

    /// Starts a reading, unless the last one is fresh. It does not wait.
    pub(crate) fn refresh(&self) {
        refresh(&self.state);
    }

    /// Returns the last reading, however old it is.
    pub(crate) fn last(&self) -> Option<Arc<Reading<T>>> {
        self.state.borrow().last.clone()
    }
}

impl<T> Reading<T> {
    pub(crate) fn age(&self) -> Duration {
        self.ended.elapsed()
    }
}

fn refresh<T>(state: &watch::Sender<State<T>>) {
    state.send_if_modified(|state| {
        let is_fresh = state.last.as_ref().is_some_and(|last| last.age() < last.fresh_for);
        let starts = !is_fresh && state.asked_at.is_none();
        if starts {
            state.asked_at = Some(Instant::now());
        }
        starts
    });
}

async fn read_when_asked<R: Reader>(
    state: watch::Sender<State<R::Value>>,
    schedule: Schedule,
    new_reader: impl Fn() -> R,
) {
    let (mut reader, mut changes) = (new_reader(), state.subscribe());
    let (mut is_first, mut has_answered) = (true, false);
    let pause = if let Schedule::Every(pause) = schedule { pause } else { UNUSED };
    loop {
        let is_asked = timeout(pause, changes.wait_for(|state| state.asked_at.is_some())).await.is_ok();
        if !is_asked {
            match schedule {
                Schedule::Every(_) => refresh(&state),
                Schedule::OnDemand => {
                    // The last value goes, too: it may share a connection with the reader.
                    reader = new_reader();
                    state.send_modify(|state| state.last = None);
                }
            }
            continue;
        }
        let start = Instant::now();
        let result = Box::pin(reader.read()).await;
        has_answered |= result.as_ref().is_ok_and(|value| reader.is_an_answer(value));
        let is_left_alone = !has_answered && !is_first && start.elapsed() >= PATIENCE;
        is_first = false;
        let fresh_for = if is_left_alone { AFTER_SILENCE } else { FRESH };
        let reading = Reading { result, at: now(), ended: Instant::now(), fresh_for };
        state.send_replace(State { last: Some(Arc::new(reading)), asked_at: None });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use tokio::time::sleep;
    use waljet_fault::Code;

    use super::*;

    /// Longer than viewers wait.
    const LONG: Duration = Duration::from_secs(5);

    #[derive(Clone, Copy)]
    enum Manner {
        Quick,
        Slow,
        Silent,
        /// The reader returns 0 instead of an error.
        SilentAsValue,
    }
    use Manner::{Quick, Silent, SilentAsValue, Slow};

    /// Answers each reading with its number, from 1 on: first in the given manners, and then quickly.
    #[derive(Clone, Default)]
    struct Server {
        manners: &'static [Manner],
        readings: Arc<AtomicU32>,
    }

    impl Reader for Server {
        type Value = u32;

        async fn read(&mut self) -> Result<u32, Fault> {
            let before = self.readings.fetch_add(1, Relaxed);
            let manner = self.manners.get(before as usize).unwrap_or(&Quick);
            if !matches!(manner, Quick) {
                sleep(LONG).await;
            }
            match manner {
                Silent => Err(Fault::new(Code::retry("silent"), "silent")),
                SilentAsValue => Ok(0),
                Quick | Slow => Ok(before + 1),
            }
        }

        fn is_an_answer(&self, value: &u32) -> bool {
            *value > 0
        }
    }

    fn cache(schedule: Schedule, manners: &'static [Manner]) -> Cache<u32> {
        let server = Server { manners, ..Server::default() };
        Cache::start(schedule, move || server.clone())
    }

    fn last_value(cache: &Cache<u32>) -> Option<u32> {
        cache.last()?.result.as_ref().ok().copied()
    }

    #[tokio::test(start_paused = true)]
    async fn viewers_share_a_reading_while_it_is_fresh() {
        let cache = cache(Schedule::OnDemand, &[]);
        assert_eq!(tokio::join!(cache.read(), cache.read()), (Ok(1), Ok(1)));
        assert_eq!(cache.read().await, Ok(1));
        sleep(FRESH).await;
        assert_eq!(cache.read().await, Ok(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_schedule_reads_without_a_viewer_and_a_viewer_shares_that_reading() {
        let cache = cache(Schedule::Every(LONG), &[]);
        sleep(LONG + FRESH / 2).await;
        assert_eq!(last_value(&cache), Some(2));
        assert_eq!(cache.read().await, Ok(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reading_goes_on_when_its_viewer_gives_up() {
        let cache = cache(Schedule::OnDemand, &[Slow]);
        assert_eq!(cache.read().await.map_err(|why| why.plain()), Err("no answer within 3 s".to_owned()));
        sleep(LONG).await;
        assert_eq!(last_value(&cache), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unused_reader_is_dropped_with_its_connections() {
        let cache = Cache::start(Schedule::OnDemand, Server::default);
        assert_eq!(cache.read().await, Ok(1));
        sleep(UNUSED + FRESH).await;
        assert_eq!(last_value(&cache), None);
        assert_eq!(cache.read().await, Ok(1), "a new reader counts from 1");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_server_that_has_never_answered_is_left_alone() {
        let cases: [(&[Manner], bool); 3] =
            [(&[Silent], true), (&[Quick, Silent, Silent], true), (&[Silent, Silent], false)];
        for (before, is_asked_again) in cases {
            let cache = cache(Schedule::OnDemand, before);
            for manner in before {
                assert_eq!(cache.read().await.is_ok(), matches!(manner, Quick));
                sleep(LONG).await;
            }
            assert_eq!(cache.read().await.is_ok(), is_asked_again);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_is_also_left_alone_if_its_reader_returns_the_silence_as_a_value() {
        let cache = cache(Schedule::OnDemand, &[SilentAsValue, SilentAsValue]);
        for _ in 0..2 {
            assert!(cache.read().await.is_err());
            sleep(LONG).await;
        }
        assert_eq!(cache.read().await, Ok(0));
    }
}
