//! The graceful shutdown of the user's command (the program after `--`) under `waljet serve`.
//!
//! The command may be only a wrapper around the real worker, so it is not enough to signal the direct child and wait
//! for it. This module polls the process table, and sends SIGTERM to the descendants that [`ProcessTree`] selects. It
//! waits until they have exited, or until only *leftovers* remain, which are not workers and have had their grace
//! period. It then kills whatever is left. A second shutdown signal skips the wait.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::{Pid, RawPid, Signal, kill_process};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use waljet_job::Shutdown;

use super::child::{Child, ChildEvent};
use super::leftovers::Leftovers;
use super::process_table::may_have_socket;
use super::process_tree::{ProcessTree, SIGNAL_DELAY};

/// How often to poll the process table. Polling is needed because only a parent is notified when a process exits.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Each poll reads all of the machine's processes, so polling slows down during a long job.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until the command ends by itself, or until it and the worker behind it have ended after the `stop`.
pub(super) async fn wait_or_terminate(child: &mut Child, stop: &mut Shutdown) -> io::Result<ExitStatus> {
    let mut process_tree = ProcessTree::new(child.id());
    loop {
        tokio::select! {
            () = stop.draining() => break,
            change = child.changed() => if change == ChildEvent::Ended {
                // A wrapper may have died from a signal that has yet to reach us, so wait briefly for that. If none
                // comes, the command has ended by itself: return at once, so that nothing delays a restart.
                let status = child.ended().await?;
                let is_stopping = timeout(SIGNAL_DELAY, stop.draining()).await.is_ok();
                if !is_stopping && status.signal() != Some(Signal::TERM.as_raw()) {
                    return Ok(status);
                }
                break;
            } else {
                note_signal_to_all(child, &mut process_tree);
            },
        }
    }
    tokio::select! {
        () = terminate(child, &mut process_tree) => {}
        () = stop.aborting() => process_tree.update(child.process_table(), Instant::now()),
    }
    process_tree.awaited().for_each(|process| send(process.id, Signal::KILL));
    child.ended().await
}

/// Sends SIGTERM to the processes as they become due, until all have ended or only overdue leftovers remain.
async fn terminate(child: &mut Child, process_tree: &mut ProcessTree) {
    let (mut reported_at, mut poll_interval, mut leftovers) =
        (Instant::now(), PROCESS_POLL_INTERVAL, Leftovers::new(child.id()));
    loop {
        let now = Instant::now();
        process_tree.update(child.process_table(), now);
        let awaited: Vec<_> = process_tree.awaited().map(|process| process.id).collect();
        if awaited.is_empty() {
            return;
        }
        if leftovers.are_overdue(&awaited, may_have_socket, now) {
            return warn!(processes = names(process_tree), "killing the processes that the worker has left behind");
        }
        process_tree.take_due(now).into_iter().for_each(|id| send(id, Signal::TERM));
        if now >= reported_at + REPORT_INTERVAL {
            (reported_at, poll_interval) = (now, SLOW_POLL_INTERVAL);
            info!(processes = names(process_tree), "waiting for the command to end");
        }
        tokio::select! {
            biased;
            change = child.changed() => if change == ChildEvent::AllSignalled {
                note_signal_to_all(child, process_tree);
            },
            () = sleep(poll_interval) => {}
        }
    }
}

fn names(process_tree: &ProcessTree) -> String {
    process_tree.awaited().map(|process| format!("{} ({})", process.name, process.id)).collect::<Vec<_>>().join(", ")
}

/// Records that somebody else, such as systemd, has sent SIGTERM to every process, so that none gets a second one.
fn note_signal_to_all(child: &Child, process_tree: &mut ProcessTree) {
    let now = Instant::now();
    process_tree.update(child.process_table(), now);
    process_tree.note_signal_to_all(now);
}

fn send(id: RawPid, signal: Signal) {
    if let Some(id) = Pid::from_raw(id) {
        // Ignore a failure: the process may be ending at this moment.
        let _ = kill_process(id, signal);
    }
}
