//! Lists the machine's live processes, from `/proc` or else from `ps`.
//!
//! At shutdown, `waljet serve` has to find the real worker behind wrappers such as shell scripts, and send it SIGTERM.
//! This module collects the facts for that decision: the parent and group of each process, whether it is a shell, how
//! it handles SIGTERM, and what its standard input is.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use rustix::process::{RawPid, Signal};

const SHELLS: [&str; 7] = ["sh", "ash", "bash", "busybox", "dash", "ksh", "zsh"];

/// A process. Without `/proc`, as on macOS, only its ids and its name are known.
#[derive(Clone, Debug, Default)]
pub(super) struct ProcessInfo {
    pub(super) id: RawPid,
    pub(super) parent: RawPid,
    pub(super) group: RawPid,
    pub(super) name: String,
    pub(super) is_shell: bool,
    pub(super) sigterm: Disposition,
    pub(super) input: Input,
}

/// What a process does with a signal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Disposition {
    #[default]
    Ends,
    Catches,
    Ignores,
}

/// The standard input of a process, which shows how a shell has started it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Input {
    /// Inherited from the user's command, so open for reading and writing. A background job gets a read-only stdin.
    Inherited,
    Pipe,
    #[default]
    Other,
}

pub(super) fn read() -> Vec<ProcessInfo> {
    let directories = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all: Vec<_> = directories.filter_map(|directory| from_proc(&directory.path())).collect();
    if !all.is_empty() {
        return all;
    }
    let columns = ["pid=", "ppid=", "pgid=", "stat=", "comm="].into_iter().flat_map(|column| ["-o", column]);
    let output = Command::new("/bin/ps").arg("-A").args(columns).output().map(|output| output.stdout);
    String::from_utf8_lossy(&output.unwrap_or_default()).lines().filter_map(from_ps).collect()
}

/// Returns whether a process has a socket, or may have one because its files cannot be inspected. Its standard streams
/// do not count, since they are sockets under systemd.
pub(super) fn may_have_socket(id: RawPid) -> bool {
    let is_hidden = |error: io::Error| error.kind() != io::ErrorKind::NotFound;
    let is_socket = |link: &Path| {
        !["0", "1", "2"].iter().any(|stream| link.ends_with(stream))
            && fs::read_link(link).map_or_else(is_hidden, |target| target.to_string_lossy().starts_with("socket:"))
    };
    let files = fs::read_dir(format!("/proc/{id}/fd"));
    files.map_or_else(is_hidden, |files| files.flatten().any(|file| is_socket(&file.path())))
}

fn from_proc(directory: &Path) -> Option<ProcessInfo> {
    let id = directory.file_name()?.to_str()?.parse().ok()?;
    let process = from_stat(id, &String::from_utf8_lossy(&fs::read(directory.join("stat")).ok()?))?;
    // Look at the executable, not the name: a shell that runs a script has the name of that script.
    let is_shell =
        fs::read_link(directory.join("exe")).is_ok_and(|path| SHELLS.iter().any(|name| path.ends_with(name)));
    Some(ProcessInfo { is_shell, input: input(&directory.join("fd/0")), ..process })
}

/// Parses `/proc/PID/stat`. Field numbers are as in `man proc_pid_stat`.
fn from_stat(id: RawPid, line: &str) -> Option<ProcessInfo> {
    let (name, rest) = line.split_once('(')?.1.rsplit_once(')')?;
    // The text after the name begins with field 3.
    let field = |number: usize| rest.split_ascii_whitespace().nth(number - 3);
    // Fields 33 and 34 are the bit masks of the ignored and the caught signals.
    let has_sigterm = |number| Some(field(number)?.parse::<u64>().ok()? & (1 << (Signal::TERM.as_raw() - 1)) != 0);
    let sigterm = match (has_sigterm(33)?, has_sigterm(34)?) {
        (true, _) => Disposition::Ignores,
        (_, true) => Disposition::Catches,
        _ => Disposition::Ends,
    };
    let parent = field(4)?.parse().ok()?;
    let group = field(5)?.parse().ok()?;
    is_alive(field(3)?).then(|| ProcessInfo {
        id,
        parent,
        group,
        name: name.to_owned(),
        sigterm,
        ..ProcessInfo::default()
    })
}

/// Classifies a standard input by its link in `/proc/PID/fd`.
fn input(link: &Path) -> Input {
    if fs::read_link(link).is_ok_and(|target| target.to_string_lossy().starts_with("pipe:")) {
        Input::Pipe
    // The permissions of the link say how the file was opened: 0o700 means for both reading and writing.
    } else if fs::symlink_metadata(link).is_ok_and(|link| link.permissions().mode() & 0o777 == 0o700) {
        Input::Inherited
    } else {
        Input::Other
    }
}

fn from_ps(line: &str) -> Option<ProcessInfo> {
    let mut words = line.split_whitespace();
    let mut number = || words.next()?.parse().ok();
    let (id, parent, group) = (number()?, number()?, number()?);
    let (state, name) = (words.next()?, words.collect::<Vec<_>>().join(" "));
    is_alive(state).then(|| ProcessInfo { id, parent, group, name, ..ProcessInfo::default() })
}

/// Excludes zombies, which can stay forever if a container's PID 1 does not reap them.
fn is_alive(state: &str) -> bool {
    !state.starts_with(['Z', 'X'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sources_give_a_process_with_any_name_but_no_zombie() {
        let stat = |state| from_stat(7, &format!("7 (a) b) {state} 5 6 {}4096 16386 0", "0 ".repeat(27)));
        let ps = |state| from_ps(&format!("    7     5     6 {state}+   a) b"));
        for process in [stat("S").unwrap(), ps("S").unwrap()] {
            assert_eq!((process.id, process.parent, process.group, &*process.name), (7, 5, 6, "a) b"));
        }
        assert_eq!(stat("S").unwrap().sigterm, Disposition::Catches);
        assert!(stat("Z").is_none() && ps("Z").is_none());
    }
}
