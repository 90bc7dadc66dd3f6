//! A running server process: signals, waiting for its end, and a guard that ends it if this process ends.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result};

use crate::spawn::ServerCommand;
use crate::wait::poll;

/// How long a process may take to stop after SIGSTOP.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);

/// A server process. Dropping this kills it.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    child: Child,
    /// Ends the server when this process ends, on systems whose kernel does not do it.
    _guard: Option<Guard>,
    /// While the server is frozen: lets it continue when this process ends, so that it can end, too.
    thaw_guard: Option<Guard>,
}

impl ServerProcess {
    /// Starts a server.
    ///
    /// `mark` is a text in its command line that is in no other command line.
    pub(crate) fn start(command: ServerCommand, mark: &Path) -> Result<ServerProcess> {
        let signal = command.death_signal;
        let child = command.spawn()?;
        let guard = if cfg!(target_os = "linux") { None } else { Some(Guard::end(child.id(), mark, signal)?) };
        Ok(ServerProcess { child, _guard: guard, thaw_guard: None })
    }

    /// Returns the process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. The process is our child and was not waited for yet, so no other process can have its id.
    pub(crate) fn signal(&self, signal: i32) -> Result<()> {
        send(self.pid(), signal).with_context(|| format!("send signal {signal} to process {}", self.pid()))
    }

    /// Returns how the process ended, if it has.
    pub(crate) fn ended(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("read the state of the server process")
    }

    /// Waits until the process has ended.
    pub(crate) fn wait(&mut self, what: &str, limit: Duration) -> Result<ExitStatus> {
        poll(what, limit, || self.ended())
    }

    /// Ends the process at once.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.child.kill().context("kill the server process")?;
        self.child.wait().context("wait for the killed server process")?;
        Ok(())
    }

    /// Stops the process and `others` that belong to it, without ending them.
    pub(crate) fn freeze(&mut self, others: impl FnOnce(u32) -> Vec<u32>) -> Result<()> {
        // The parent first, so that it cannot start another process.
        freeze(self.pid())?;
        let others = others(self.pid());
        for pid in &others {
            // It may have ended in the meantime.
            let _ = freeze(*pid);
        }
        self.thaw_guard = Some(Guard::thaw(others.into_iter().chain([self.pid()]))?);
        Ok(())
    }

    /// Lets the process and `others` that belong to it continue. Has no effect on running ones.
    pub(crate) fn thaw(&mut self, others: impl FnOnce(u32) -> Vec<u32>) -> Result<()> {
        for pid in others(self.pid()) {
            let _ = send(pid, libc::SIGCONT);
        }
        self.thaw_guard = None;
        self.signal(libc::SIGCONT)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(Some(_))) {
            let _ = self.kill();
        }
    }
}

/// A shell that sends a signal when this process has ended. It detects that by a pipe that only this process holds.
#[derive(Debug)]
pub(crate) struct Guard(Child);

impl Guard {
    /// Ends a server, if the process with this id still has `mark` in its command line.
    fn end(pid: u32, mark: &Path, signal: i32) -> Result<Guard> {
        let script = r#"read -r _; ps -p "$1" -o args= | grep -qF -- "$2" && kill "-$3" "$1""#;
        Guard::start(script, &[&pid.to_string(), &mark.to_string_lossy(), &signal.to_string()])
    }

    /// Lets processes continue. Has no effect on running ones.
    fn thaw(pids: impl Iterator<Item = u32>) -> Result<Guard> {
        let pids: Vec<String> = pids.map(|pid| pid.to_string()).collect();
        let pids: Vec<&str> = pids.iter().map(String::as_str).collect();
        Guard::start(r#"read -r _; kill -CONT "$@""#, &pids)
    }

    fn start(script: &str, args: &[&str]) -> Result<Guard> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script, "waljet-guard"]).args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        Ok(Guard(command.spawn().context("start the guard of a server")?))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends a signal to a process.
pub(crate) fn send(pid: u32, signal: i32) -> io::Result<()> {
    // SAFETY: the call takes two numbers.
    if unsafe { libc::kill(pid as i32, signal) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Stops a process with SIGSTOP, and waits until it has stopped, which may take a moment.
pub(crate) fn freeze(pid: u32) -> Result<()> {
    send(pid, libc::SIGSTOP).with_context(|| format!("freeze process {pid}"))?;
    let is_stopped = || if cfg!(target_os = "linux") { !matches!(stat(pid), Some(('R' | 'S' | 'D', _))) } else { true };
    poll("a process to stop", FREEZE_TIMEOUT, || Ok(is_stopped().then_some(())))
}

/// Returns the children of a process that have not ended.
pub(crate) fn children(parent: u32) -> Vec<u32> {
    if cfg!(target_os = "linux") {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        return pids.filter(|pid| stat(*pid).is_some_and(|(state, of)| state != 'Z' && of == parent)).collect();
    }
    let output = Command::new("pgrep").args(["-P", &parent.to_string()]).output();
    let output = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    output.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// Reads the state and the parent of a process from `/proc`.
fn stat(pid: u32) -> Option<(char, u32)> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is a name in parentheses, which may contain blanks and parentheses.
    let mut fields = text.rsplit_once(") ")?.1.split(' ');
    Some((fields.next()?.chars().next()?, fields.next()?.parse().ok()?))
}

/// Locks a mutex even if a thread panicked while it held it: otherwise, a server might not be stopped.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn children_are_found_and_only_those() {
        let mut sleeper = Command::new("sleep").arg("60").spawn().unwrap();
        assert!(children(std::process::id()).contains(&sleeper.id()));
        assert!(!children(sleeper.id()).contains(&sleeper.id()));
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
        assert!(!children(std::process::id()).contains(&sleeper.id()));
    }

    /// This guard is only needed on other systems, but tested here: closing its pipe has the same effect as the end of
    /// this process.
    #[test]
    fn a_guard_ends_the_process_it_was_given_and_no_other() {
        for (mark, ends) in [("60.25", true), ("something else", false)] {
            let mut sleeper = Command::new("sleep").arg("60.25").spawn().unwrap();
            let mut guard = Guard::end(sleeper.id(), Path::new(mark), libc::SIGTERM).unwrap();
            drop(guard.0.stdin.take());
            guard.0.wait().unwrap();
            if !ends {
                sleeper.kill().unwrap();
            }
            // A process that nobody ends is over after a minute, without a signal.
            let signal = sleeper.wait().unwrap().signal();
            assert_eq!(signal, Some(if ends { libc::SIGTERM } else { libc::SIGKILL }), "{mark}");
        }
    }
}
