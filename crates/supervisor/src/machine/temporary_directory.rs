//! Inspects the file system of the temporary directory: its free space, and whether it is backed by memory.

use std::env::temp_dir;

/// gVisor keeps its files in memory, and reports 8 EiB of free space. So 1 EiB or more is taken for such a file system.
const MORE_THAN_ANY_DISK: u64 = 1 << 60;

/// Returns the free bytes, if they are known.
pub(crate) fn free_space() -> Option<u64> {
    rustix::fs::statvfs(temp_dir()).ok().map(|found| found.f_bavail.saturating_mul(found.f_frsize))
}

/// Returns whether temporary files count against the memory of the machine or the container.
pub(crate) fn is_in_memory() -> bool {
    #[cfg(target_os = "linux")]
    {
        const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
        if rustix::fs::statfs(temp_dir()).is_ok_and(|found| found.f_type == TMPFS_MAGIC) {
            return true;
        }
    }
    free_space() >= Some(MORE_THAN_ANY_DISK)
}
