//! Decides which descendants of the user's command get SIGTERM when `waljet serve` shuts down, and when. This is pure
//! logic without I/O: the caller polls the process table, passes it to `update`, and signals what `take_due` returns.
//!
//! The command is often a *wrapper*, such as a shell script or `npm start`, and the real *worker* is one of its
//! descendants. Some wrappers forward the signal, while others just exit. Signalling the whole process group would also
//! kill the subprocesses of running handlers, and many programs abort their shutdown at a second signal. So the
//! tree is signalled from the top down: each process gets at most one signal from us, and only when its parent can no
//! longer forward one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rustix::process::RawPid;

use super::process_table::{Disposition, Input, ProcessInfo};

/// How long to wait for a signal sent by someone else to become visible. A platform signals processes one at a time.
pub(super) const SIGNAL_DELAY: Duration = Duration::from_millis(200);

/// The command, and the processes that it has started.
pub(super) struct ProcessTree {
    command: RawPid,
    members: BTreeMap<RawPid, Member>,
}

struct Member {
    process: ProcessInfo,
    first_seen: Instant,
    /// What it did with SIGTERM when it was first seen. A process that catches it is taken for a worker.
    first_disposition: Disposition,
    /// Whether it had no parent in the tree from the beginning, like a process that a handler has left running.
    is_stray: bool,
    signal_state: SignalState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SignalState {
    /// Not to be signalled yet.
    Later,
    /// To be signalled after `SIGNAL_DELAY`, unless somebody else does it first.
    DueSince(Instant),
    SignalledAt(Instant),
}

impl ProcessTree {
    /// Takes the id of the command, which is also that of its process group.
    pub(super) fn new(command: RawPid) -> Self {
        Self { command, members: BTreeMap::new() }
    }

    /// Updates the tree from the machine's current process table.
    pub(super) fn update(&mut self, mut table: Vec<ProcessInfo>, now: Instant) {
        // Refresh the known members, and forget those that have exited.
        self.members.retain(|id, member| {
            let Some(index) = table.iter().position(|process| process.id == *id) else { return false };
            member.process = table.swap_remove(index);
            // Many programs remove their handler at the first signal. So a process that no longer catches
            // SIGTERM has already got one from somebody else.
            if member.first_disposition == Disposition::Catches && member.process.sigterm != Disposition::Catches {
                member.note_signal(now);
            }
            true
        });
        // Add the new members one at a time, because each can make its own children eligible.
        while let Some(index) = table.iter().position(|process| self.admits(process)) {
            let process = table.swap_remove(index);
            let has_parent = self.members.contains_key(&process.parent)
                || table.iter().any(|other| other.id == process.parent && other.group == self.command);
            let is_stray = process.id != self.command && !has_parent;
            let member = Member {
                first_seen: now,
                first_disposition: process.sigterm,
                is_stray,
                signal_state: SignalState::Later,
                process,
            };
            self.members.insert(member.process.id, member);
        }
    }

    /// Notes that somebody else has sent SIGTERM to all processes.
    pub(super) fn note_signal_to_all(&mut self, now: Instant) {
        self.members.values_mut().for_each(|member| member.note_signal(now));
    }

    /// Returns the processes that are to get SIGTERM now, and records them as signalled. A process is returned only
    /// `SIGNAL_DELAY` after it first qualified, in case somebody else signals it meanwhile.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<RawPid> {
        // Strays and processes that read a pipe (such as `tee` for the worker's log) may still be needed by the worker.
        // So they are signalled only when no other process is left to signal.
        let (deferred, immediate): (Vec<_>, Vec<_>) = (self.members.values())
            .filter(|member| self.is_awaited(member) && self.needs_direct_signal(member))
            .partition(|member| member.is_stray || member.process.input == Input::Pipe);
        let chosen: Vec<_> =
            if immediate.is_empty() { deferred } else { immediate }.iter().map(|member| member.process.id).collect();
        let mut due = Vec::new();
        for (id, member) in self.members.iter_mut().filter(|(id, _)| chosen.contains(id)) {
            match member.signal_state {
                SignalState::Later => member.signal_state = SignalState::DueSince(now),
                SignalState::DueSince(since) if now >= since + SIGNAL_DELAY => {
                    member.note_signal(now);
                    due.push(*id);
                }
                SignalState::DueSince(_) | SignalState::SignalledAt(_) => {}
            }
        }
        due
    }

    /// Returns the processes that have yet to end.
    pub(super) fn awaited(&self) -> impl Iterator<Item = &ProcessInfo> {
        self.members.values().filter(|member| self.is_awaited(member)).map(|member| &member.process)
    }

    /// Returns whether a process belongs to the tree: it is in the command's group, or is the child of a member.
    ///
    /// A child in a new process group belongs to the tree only if its parent is a wrapper, such as a shell or `setsid`.
    /// A worker (a process that catches SIGTERM) starts a new group only for a child that is meant to outlive it.
    fn admits(&self, process: &ProcessInfo) -> bool {
        let is_inherited = |parent: &Member| {
            process.group == parent.process.group
                || parent.process.is_shell
                || parent.first_disposition != Disposition::Catches
        };
        process.group == self.command || self.members.get(&process.parent).is_some_and(is_inherited)
    }

    /// Returns whether the shutdown waits for a process. Apart from the command, those that ignore SIGTERM do not
    /// count.
    fn is_awaited(&self, member: &Member) -> bool {
        member.process.id == self.command || member.first_disposition != Disposition::Ignores
    }

    /// Returns whether no parent will pass the signal on.
    fn needs_direct_signal(&self, member: &Member) -> bool {
        let Some(parent) = self.members.get(&member.process.parent) else { return true };
        // A parent that ignores SIGTERM forwards nothing, so the child takes its place.
        if !self.is_awaited(parent) {
            return self.needs_direct_signal(parent);
        }
        // A signalled shell runs its trap only after its foreground command has ended, so that command needs a signal
        // of its own. Commands that started after the signal belong to the trap, and are left alone.
        parent.process.is_shell
            && member.process.input == Input::Inherited
            && matches!(parent.signal_state, SignalState::SignalledAt(at) if member.first_seen <= at)
    }
}

impl Member {
    fn note_signal(&mut self, now: Instant) {
        if !matches!(self.signal_state, SignalState::SignalledAt(_)) {
            self.signal_state = SignalState::SignalledAt(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMAND: RawPid = 10;

    /// A process in the command's group that dies at SIGTERM.
    fn plain(id: RawPid, parent: RawPid) -> ProcessInfo {
        ProcessInfo { id, parent, group: COMMAND, input: Input::Inherited, ..ProcessInfo::default() }
    }

    /// Like `plain`, but with a handler for SIGTERM.
    fn catching(id: RawPid, parent: RawPid) -> ProcessInfo {
        ProcessInfo { sigterm: Disposition::Catches, ..plain(id, parent) }
    }

    /// Presents each process table for a while, and returns the processes signalled during each period.
    fn signals(process_tree: &mut ProcessTree, tables: &[&[ProcessInfo]]) -> Vec<Vec<RawPid>> {
        let mut now = Instant::now();
        let mut poll = |table: &[ProcessInfo]| {
            now += SIGNAL_DELAY;
            process_tree.update(table.to_vec(), now);
            process_tree.take_due(now)
        };
        tables.iter().map(|table| (0..8).flat_map(|_| poll(table)).collect()).collect()
    }

    #[test]
    fn the_worker_is_signalled_when_its_wrappers_have_ended_and_what_it_may_need_comes_after_it() {
        // The worker 12 runs behind the wrappers 10 and 11, and has a subprocess 13. 14 is its `tee`, and 15 a stray.
        // In the second table, the wrappers have ended. In the third, the worker and its subprocess have too.
        let tee = ProcessInfo { input: Input::Pipe, ..plain(14, 11) };
        let stranger = ProcessInfo { group: 2, ..plain(2, 1) };
        let all = [catching(10, 9), plain(11, 10), catching(12, 11), plain(13, 12), tee, plain(15, 1), stranger];
        let sent = signals(&mut ProcessTree::new(COMMAND), &[&all, &all[2..], &all[4..]]);
        assert_eq!(sent, [vec![10], vec![12], vec![14, 15]]);
    }

    #[test]
    fn a_worker_that_has_the_signal_from_somebody_else_gets_no_second_one() {
        // The wrapper 10 forwards the signal, which shows in that the worker 11 no longer catches SIGTERM.
        let all = [catching(10, 9), catching(11, 10)];
        assert_eq!(signals(&mut ProcessTree::new(COMMAND), &[&all, &[plain(11, 1)]]), [vec![10], vec![]]);

        // The platform has signalled all processes.
        let mut process_tree = ProcessTree::new(COMMAND);
        process_tree.update(all.to_vec(), Instant::now());
        process_tree.note_signal_to_all(Instant::now());
        assert!(signals(&mut process_tree, &[&all, &all[1..]]).concat().is_empty());
        assert_eq!(process_tree.awaited().count(), 1);
    }

    #[test]
    fn a_shell_with_a_trap_is_passed_only_for_the_command_that_delays_the_trap() {
        // 11 is the shell's foreground command, 12 a background job, and 13 a command of the trap.
        let shell = ProcessInfo { is_shell: true, ..catching(10, 9) };
        let before = [shell.clone(), catching(11, 10), ProcessInfo { input: Input::Other, ..catching(12, 10) }];
        assert_eq!(
            signals(&mut ProcessTree::new(COMMAND), &[&before, &[shell, plain(13, 10)]]),
            [vec![10, 11], vec![]]
        );
    }

    #[test]
    fn nobody_waits_for_a_leftover_that_is_detached_or_ignores_the_signal() {
        // 11 ignores SIGTERM, and the worker has started 12 in a group of its own.
        let deaf = ProcessInfo { sigterm: Disposition::Ignores, ..plain(11, 10) };
        let all = [catching(10, 9), deaf, ProcessInfo { group: 12, ..plain(12, 10) }];
        let mut process_tree = ProcessTree::new(COMMAND);
        assert_eq!(signals(&mut process_tree, &[&all, &all[1..]]), [vec![10], vec![]]);
        assert_eq!(process_tree.awaited().count(), 0);
    }
}
