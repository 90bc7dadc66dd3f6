//! Sizes and measurements for the tests of bounded memory.

use std::time::Duration;

/// How long the relay may need for a backlog.
pub(crate) const LIMIT: Duration = Duration::from_secs(240);

/// Reads a size from the environment.
pub(crate) fn size(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// Reads a line of `/proc/<pid>/status` in KiB, such as `VmHWM`; none if there is no such file.
pub(crate) fn memory_kib(pid: u32, key: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    line.split_whitespace().next()?.parse().ok()
}

/// The most memory that a process has had, in KiB. Its code counts with at most 32 MiB, since the code of an unoptimized
/// program alone comes close to the limit. `code_before` is an earlier `RssFile`: the kernel may have reclaimed code
/// that was resident at the peak.
pub(crate) fn peak_kib(pid: u32, code_before: Option<u64>) -> Option<u64> {
    let code = memory_kib(pid, "RssFile").max(code_before)?;
    Some(memory_kib(pid, "VmHWM")? - code.saturating_sub(32 << 10))
}
