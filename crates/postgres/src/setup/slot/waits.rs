//! Says for whom a step waits: the transactions that hold up a new slot, and the holders of the locks around it.
//!
//! Such a wait can last an hour, many calls below the code that has the probes or the terminal. So it is passed on
//! through the task.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::watch;
use waljet_fault::Fault;
use waljet_pipeline::log_fault;

/// A wait is reported after this time, and its cause is looked up as often.
pub(crate) const NOTICEABLE: Duration = Duration::from_secs(2);

tokio::task_local! {
    static OBSERVER: watch::Sender<Option<Fault>>;
}

/// Does some work, and calls `show` whenever it waits for somebody else, or with `None` when it continues.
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
    reported: Option<String>,
}

impl Wait {
    /// Tells the log and the observer, unless they know it already.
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

/// Says what ends a lock of waljet.
pub(crate) fn end_of_lock(pid: &str) -> String {
    format!(
        "its lock ends with its work or its session; if that process hangs, kill it, or \
         SELECT pg_terminate_backend({pid});"
    )
}
