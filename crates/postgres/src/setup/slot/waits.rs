//! Reports what a step is blocked by: a transaction that delays a new slot, or the holder of one of waljet's locks.
//!
//! A wait can last an hour, and happens many calls below the code that owns the health probes or the terminal. So the
//! reports are passed through a task-local channel.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::watch;
use waljet_fault::Fault;
use waljet_pipeline::log_fault;

/// A wait is reported after this time, and its cause is looked up again at this interval.
pub(crate) const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(2);

tokio::task_local! {
    static OBSERVER: watch::Sender<Option<Fault>>;
}

/// Runs `work`, and calls `show` with the cause whenever the work is blocked by another session, or with `None` when it
/// resumes.
pub async fn observe<T>(work: impl Future<Output = T>, mut show: impl FnMut(Option<&Fault>)) -> T {
    let (sender, mut changes) = watch::channel(None);
    let mut work = pin!(OBSERVER.scope(sender, work));
    loop {
        tokio::select! {
            biased;
            output = &mut work => return output,
            Ok(()) = changes.changed() => show(changes.borrow_and_update().as_ref()),
        }
    }
}

/// One wait. It ends when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Wait {
    /// The message that was reported last.
    reported: Option<String>,
}

impl Wait {
    /// Reports the cause to the log and the observer, unless it is unchanged.
    pub(crate) fn report(&mut self, cause: Fault) {
        if self.reported.replace(cause.message.clone()).as_ref() != Some(&cause.message) {
            log_fault!(warn, cause, "waiting for another session");
            let _ = OBSERVER.try_with(|observer| observer.send_replace(Some(cause)));
        }
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        if self.reported.is_some() {
            let _ = OBSERVER.try_with(|observer| observer.send_replace(None));
        }
    }
}

/// Returns an expression such as `pid 7 (waljet) at 10.0.0.2`, for a column that is qualified with its table. The
/// address of another role's session needs `pg_read_all_stats`.
pub(crate) fn session_name(pid: &str) -> String {
    format!(
        "'pid ' || {pid} || coalesce((SELECT concat(' (' || nullif(application_name, '') || ')', \
         ' at ' || host(client_addr)) FROM pg_stat_get_activity({pid}) LIMIT 1), '')"
    )
}

/// Returns the query for the `pid` and the `name` of the session that has an advisory lock with a key of 64 bits.
pub(crate) fn holder_query(key: &str) -> String {
    format!(
        "SELECT held.pid, {} AS name FROM pg_locks held WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' \
         AND granted AND objsubid = 1 AND (classid::bigint << 32 | objid::bigint) = {key} \
         AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
        session_name("held.pid")
    )
}

/// Returns the hint that says how one of waljet's locks is released.
pub(crate) fn end_of_lock(pid: &str) -> String {
    format!(
        "the lock is released when that process finishes or disconnects; if it hangs, kill it, or \
         SELECT pg_terminate_backend({pid});"
    )
}
