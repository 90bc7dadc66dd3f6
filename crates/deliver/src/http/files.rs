//! How many connections the limit of open files allows.

use std::sync::LazyLock;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// For the servers, the listener and its clients, lookups, and second addresses that are being tried.
const OTHER_FILES: u64 = 256;
/// What a system allows that states no hard limit.
const WITHOUT_HARD_LIMIT: u64 = 10_240;

/// Returns how many requests can be in flight. As many connections can be idle beside them.
///
/// The first call raises the limit of this process, since the usual one of 1,024 is too low.
pub(crate) fn most_requests() -> usize {
    static MOST: LazyLock<usize> = LazyLock::new(|| {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let raised = current.map(|current| current.max(maximum.unwrap_or(WITHOUT_HARD_LIMIT)));
        let is_raised = setrlimit(Resource::Nofile, Rlimit { current: raised, maximum }).is_ok();
        let files = if is_raised { raised } else { current }.unwrap_or(u64::MAX).min(1 << 20);
        ((files - OTHER_FILES.min(files / 2)) / 2).max(1) as usize
    });
    *MOST
}
