//! Derives the maximum number of concurrent requests from the limit on open files (`RLIMIT_NOFILE`).

use std::sync::LazyLock;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The file descriptors reserved for PostgreSQL and NATS, the listener and its clients, DNS lookups, and parallel
/// connection attempts.
const OTHER_FILES: u64 = 256;
/// The limit to assume on a system that reports no hard limit.
const WITHOUT_HARD_LIMIT: u64 = 10_240;

/// Returns how many requests can be in flight. As many connections can be idle beside them.
///
/// The first call raises the limit of this process, since the usual one of 1,024 is too low.
pub(crate) fn max_requests() -> usize {
    static MAX_REQUESTS: LazyLock<usize> = LazyLock::new(|| {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let raised = current.map(|current| current.max(maximum.unwrap_or(WITHOUT_HARD_LIMIT)));
        let is_raised = setrlimit(Resource::Nofile, Rlimit { current: raised, maximum }).is_ok();
        let files = if is_raised { raised } else { current }.unwrap_or(u64::MAX).min(1 << 20);
        // Reserve the other files (at most half of all), and leave half of the rest for idle connections.
        ((files - OTHER_FILES.min(files / 2)) / 2).max(1) as usize
    });
    *MAX_REQUESTS
}
