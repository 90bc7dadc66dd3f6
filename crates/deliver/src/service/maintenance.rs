//! The background tasks of the active deliverer, for which no delivery waits: logging attempts, copying waiting events
//! to the database, and maintaining the tables.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use waljet_fault::Fault;
use waljet_pipeline::log_fault;
use waljet_stream::reader::Position;

use super::attempt_lines::AttemptLines;
use super::attempt_table::AttemptTable;
use super::sender::Sender;
use crate::attempts::{AttemptLog, Logged, Unpublished};
use crate::registry::PreparedSettings;
use crate::store::{CopyCandidates, TargetRow};

/// How often the tables and the stream of attempts are maintained, unless a task is woken earlier.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(30);
/// How often attempts are published.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// After copying this many bytes, the database is asked again which targets have capacity for more copies.
const BYTES_AT_ONCE: usize = 4 << 20;

/// The handle of the background tasks, which end when the handle is dropped.
pub(super) struct Maintenance {
    /// The attempts that wait to be published to NATS.
    attempts: Unpublished,
    /// The writer of `waljet.target_attempt`, if that table can be used.
    table: Option<AttemptTable>,
    lines: AttemptLines,
    settings: watch::Receiver<Arc<PreparedSettings>>,
    publish_at: Instant,
    /// Passes batches of attempts to the `write_log` task.
    to_log: mpsc::Sender<Unpublished>,
    /// Wakes the `maintain` task.
    wake: Arc<Notify>,
    /// Wakes the task that copies failed events.
    copy: Arc<Notify>,
    tasks: JoinSet<()>,
}

impl Maintenance {
    pub(super) fn start(
        sender: Arc<Sender>,
        log: AttemptLog,
        table: Option<AttemptTable>,
        settings: watch::Receiver<Arc<PreparedSettings>>,
    ) -> Self {
        let (to_log, batches) = mpsc::channel(1);
        let wake = Arc::new(Notify::new());
        let mut tasks = JoinSet::new();
        tasks.spawn(write_log(log, batches));
        let copy = Arc::new(Notify::new());
        tasks.spawn(copy_waiting(sender.clone(), CopyCandidates::Failed, MAINTENANCE_INTERVAL, copy.clone()));
        if let Some(after) = settings.borrow().options.copy_after() {
            // No index finds these rows, so this task runs only on a timer, and no save wakes it.
            let every = after.clamp(PUBLISH_INTERVAL, MAINTENANCE_INTERVAL);
            tasks.spawn(copy_waiting(sender.clone(), CopyCandidates::For(every), every, Arc::default()));
        }
        tasks.spawn(maintain(sender, settings.clone(), wake.clone()));
        let now = Instant::now();
        let attempts = Unpublished::default();
        let lines = AttemptLines::new(now);
        Self { attempts, table, lines, settings, publish_at: now, to_log, wake, copy, tasks }
    }

    /// Writes an attempt to the process log, and queues it for the log of attempts in the database or in NATS.
    pub(super) fn record(&mut self, target: &TargetRow, logged: Logged) {
        let settings = self.settings.borrow();
        if logged.attempt.reason.is_some() || settings.options.log_successes {
            self.lines.write(target, &logged.attempt);
        }
        match self.table.as_ref().filter(|_| settings.options.keep_attempts.is_some()) {
            Some(table) => table.push(logged),
            None => self.attempts.push(target.id, logged.attempt),
        }
    }

    /// Deletes the attempts of removed targets. Call it after a target was removed.
    pub(super) fn forget_removed(&self) {
        self.table.iter().for_each(AttemptTable::forget_removed);
    }

    /// Wakes the task that copies failed events. Call it after an event has failed.
    pub(super) fn copy_events(&self) {
        self.copy.notify_one();
    }

    /// Wakes the task that maintains the tables, because a target in the configuration may have no row.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Hands the buffered attempts to the publishing task, if they are due and the task has capacity.
    pub(super) fn publish_attempts(&mut self, now: Instant) {
        self.lines.advance(now);
        if (now >= self.publish_at || self.attempts.is_large())
            && !self.attempts.is_empty()
            && let Ok(slot) = self.to_log.try_reserve()
        {
            slot.send(std::mem::take(&mut self.attempts));
            self.publish_at = now + PUBLISH_INTERVAL;
        }
    }

    /// Publishes the last attempts, if that is possible soon.
    pub(super) async fn finish(self) {
        let Self { attempts, table, to_log, mut tasks, .. } = self;
        // Closing the channel makes `write_log` return after the last batch. The other tasks never end.
        let _ = to_log.try_send(attempts);
        drop(to_log);
        if let Some(table) = table {
            table.finish().await;
        }
        let _ = timeout(PUBLISH_INTERVAL / 2, tasks.join_next()).await;
    }
}

/// Publishes batches of attempts, and now and then creates or enlarges their stream.
async fn write_log(mut log: AttemptLog, mut attempts: mpsc::Receiver<Unpublished>) {
    let mut check_at = Instant::now();
    let mut has_failed = false;
    // Begin with an empty batch, so that the stream is created before the first attempt.
    let mut next = Some(Unpublished::default());
    while let Some(batch) = next {
        if Instant::now() >= check_at {
            log_first_failure(
                log.maintain().await,
                &mut has_failed,
                "attempts may not be logged; events are still delivered",
            );
            check_at = Instant::now() + MAINTENANCE_INTERVAL;
        }
        log.publish(batch).await;
        next = attempts.recv().await;
    }
}

/// Periodically adds missing rows for the targets in the configuration, and deletes old discarded events.
async fn maintain(sender: Arc<Sender>, settings: watch::Receiver<Arc<PreparedSettings>>, wake: Arc<Notify>) {
    let database = &sender.database;
    let mut has_failed = false;
    loop {
        let prepared = settings.borrow().clone();
        let done = async {
            let registered = database.register_missing(&prepared.options).await;
            database.forget_discarded(prepared.options.keep_discarded).await.and(registered)
        };
        log_first_failure(done.await, &mut has_failed, "the tables of webhooks cannot be maintained; retrying");
        let _ = timeout(if has_failed { PUBLISH_INTERVAL } else { MAINTENANCE_INTERVAL }, wake.notified()).await;
    }
}

/// Copies waiting events to the database. They may wait for days, and the stream could remove them first.
async fn copy_waiting(sender: Arc<Sender>, which: CopyCandidates, every: Duration, wake: Arc<Notify>) {
    let Sender { database, stream, .. } = &*sender;
    let mut has_failed = false;
    loop {
        let copied = async {
            let mut after = 0;
            loop {
                let events = database.without_copy(which, after).await?;
                if events.is_empty() {
                    return Ok(());
                }
                let mut bytes = 0;
                for (number, sequence, stored_at) in events {
                    let event = stream.event(Position::new(sequence, stored_at.0)).await?;
                    database.store_copy(number, event.as_ref()).await?;
                    after = number;
                    bytes += event.map_or(0, |event| event.payload().len());
                    if bytes >= BYTES_AT_ONCE {
                        break;
                    }
                }
            }
        };
        log_first_failure(copied.await, &mut has_failed, "waiting events cannot be copied; retrying");
        let _ = timeout(if has_failed { PUBLISH_INTERVAL } else { every }, wake.notified()).await;
    }
}

/// Logs a failure, unless the previous result was one too. `has_failed` remembers that between calls.
fn log_first_failure(result: Result<(), Fault>, has_failed: &mut bool, consequence: &str) {
    let had_failed = std::mem::replace(has_failed, result.is_err());
    if !had_failed && let Err(fault) = result {
        log_fault!(warn, fault, "{consequence}");
    }
}
