//! The graceful shutdown of the command of `waljet serve`, by the rules of [`Family`].

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::{Pid, RawPid, Signal, kill_process};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use waljet_job::Shutdown;

use super::child::{Change, Child};
use super::family::{Family, NOTICE};
use super::leftovers::Leftovers;
use super::process_table::may_have_socket;

/// The pause between two looks at the processes. Only a parent is told when a process ends.
const LOOK: Duration = Duration::from_millis(100);
/// A look reads all processes of the machine, so looks become rare during a long job.
const RARE_LOOK: Duration = Duration::from_millis(500);
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Waits until the command ends by itself, or until it and the worker behind it have ended after the `stop`.
pub(super) async fn wait_or_terminate(child: &mut Child, stop: &mut Shutdown) -> io::Result<ExitStatus> {
    let mut family = Family::new(child.id());
    loop {
        tokio::select! {
            () = stop.draining() => break,
            change = child.changed() => if change == Change::Ended {
                // A wrapper can end at a signal that has yet to reach us. After a crash, nothing may delay the restart.
                let status = child.ended().await?;
                if timeout(NOTICE, stop.draining()).await.is_err() && status.signal() != Some(Signal::TERM.as_raw()) {
                    return Ok(status);
                }
                break;
            } else {
                note_signal_to_all(child, &mut family);
            },
        }
    }
    tokio::select! {
        () = terminate(child, &mut family) => {}
        () = stop.aborting() => family.update(child.process_table(), Instant::now()),
    }
    family.awaited().for_each(|process| send(process.id, Signal::KILL));
    child.ended().await
}

async fn terminate(child: &mut Child, family: &mut Family) {
    let (mut reported, mut pause, mut leftovers) = (Instant::now(), LOOK, Leftovers::new(child.id()));
    loop {
        let now = Instant::now();
        family.update(child.process_table(), now);
        let awaited: Vec<_> = family.awaited().map(|process| process.id).collect();
        if awaited.is_empty() {
            return;
        }
        if leftovers.are_overdue(&awaited, may_have_socket, now) {
            return warn!(processes = names(family), "killing the processes that the worker has left behind");
        }
        family.take_due(now).into_iter().for_each(|id| send(id, Signal::TERM));
        if now >= reported + REPORT_EVERY {
            (reported, pause) = (now, RARE_LOOK);
            info!(processes = names(family), "waiting for the command to end");
        }
        tokio::select! {
            biased;
            change = child.changed() => if change == Change::AllSignalled {
                note_signal_to_all(child, family);
            },
            () = sleep(pause) => {}
        }
    }
}

fn names(family: &Family) -> String {
    family.awaited().map(|process| format!("{} ({})", process.name, process.id)).collect::<Vec<_>>().join(", ")
}

fn note_signal_to_all(child: &Child, family: &mut Family) {
    let now = Instant::now();
    family.update(child.process_table(), now);
    family.note_signal_to_all(now);
}

fn send(id: RawPid, signal: Signal) {
    if let Some(id) = Pid::from_raw(id) {
        // It may be ending at this moment.
        let _ = kill_process(id, signal);
    }
}
