//! What a process used, by what the kernel counts.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

/// The kernel counts CPU time in hundredths of a second for all who ask.
const TICKS: f64 = 100.0;

/// CPU seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Cpu {
    pub(crate) user: f64,
    pub(crate) system: f64,
}

impl Cpu {
    /// What a process used, with its children: those that run and those that have ended.
    pub(crate) fn of(pid: u32) -> Result<Self> {
        let mut all = Self::default();
        for stat in fs::read_dir("/proc").context("list the processes")?.filter_map(|entry| {
            let entry = entry.ok()?;
            let id: u32 = entry.file_name().to_str()?.parse().ok()?;
            // One that ends meanwhile is counted by its parent.
            let stat = Stat::parse(&fs::read_to_string(entry.path().join("stat")).ok()?)?;
            (id == pid || stat.parent == pid).then_some(stat)
        }) {
            all.user += stat.user;
            all.system += stat.system;
        }
        Ok(all)
    }

    /// What came since an earlier look.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self { user: (self.user - earlier.user).max(0.0), system: (self.system - earlier.system).max(0.0) }
    }

    /// Both.
    pub(crate) fn total(self) -> f64 {
        self.user + self.system
    }
}

/// Returns how many cores the programs may use.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// A line of `/proc/PID/stat`.
struct Stat {
    parent: u32,
    user: f64,
    system: f64,
}

impl Stat {
    fn parse(line: &str) -> Option<Self> {
        // The name comes before and may hold anything.
        let fields: Vec<&str> = line.rsplit_once(')')?.1.split_whitespace().collect();
        let ticks = |index: usize| Some(fields.get(index)?.parse::<f64>().ok()? / TICKS);
        Some(Self {
            parent: fields.get(1)?.parse().ok()?,
            user: ticks(11)? + ticks(13)?,
            system: ticks(12)? + ticks(14)?,
        })
    }
}

/// Seconds that the threads of a process have run, to the nanosecond: for those that hardly do.
pub(crate) fn ran(pid: u32) -> Result<f64> {
    threads_ran(pid, |_| true)
}

/// Seconds that a thread of this process has run.
pub(crate) fn thread_ran(name: &str) -> Result<f64> {
    threads_ran(std::process::id(), |task| fs::read_to_string(task.join("comm")).is_ok_and(|own| own.trim() == name))
}

fn threads_ran(pid: u32, counts: impl Fn(&Path) -> bool) -> Result<f64> {
    let mut nanos = 0.0;
    for task in fs::read_dir(format!("/proc/{pid}/task")).context("list the threads of a process")? {
        let task = task?.path();
        if !counts(&task) {
            continue;
        }
        let stat = fs::read_to_string(task.join("schedstat")).context("read how long a thread ran")?;
        let ran = stat.split_whitespace().next().context("the kernel does not tell how long threads run")?;
        nanos += ran.parse::<f64>()?;
    }
    Ok(nanos / 1e9)
}

/// The most memory that a process had, in MiB.
pub(crate) fn peak_memory(pid: u32) -> Result<f64> {
    memory(pid, "VmHWM:")
}

/// The memory that a process has, in MiB.
pub(crate) fn present_memory(pid: u32) -> Result<f64> {
    memory(pid, "VmRSS:")
}

/// The memory that a process shares with no other, in MiB.
pub(crate) fn private_memory(pid: u32) -> Result<f64> {
    memory(pid, "RssAnon:")
}

fn memory(pid: u32, which: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).context("read the memory of a process")?;
    let line =
        status.lines().find_map(|line| line.strip_prefix(which)).context("the kernel does not tell of memory")?;
    let kilobytes: f64 = line.trim().trim_end_matches(" kB").parse().context("read the memory of a process")?;
    Ok(kilobytes / 1024.0)
}
