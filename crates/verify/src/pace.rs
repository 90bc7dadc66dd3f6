//! Throttles the comparison by sleeping very briefly, thousands of times a second, so that it does not delay commits.
//!
//! `verify` often runs on the database's machine. A commit wakes several threads, and the kernel may let each of them
//! wait on a busy core until the running thread has used its time slice: some milliseconds. A lower priority does not
//! prevent that, but a thread that sleeps does.

use std::cell::Cell;
use std::thread;
use std::time::{Duration, Instant};

/// How long the thread works without a pause. This is less than a commit takes.
const WORK_PERIOD: Duration = Duration::from_micros(400);
/// How long each pause lasts. Linux adds up to 50 µs of timer slack.
const SLEEP_PERIOD: Duration = Duration::from_micros(20);

thread_local! {
    /// When the last pause has ended. Nested steps of the comparison share it, so that their pauses do not add up.
    static RESUMED: Cell<Instant> = Cell::new(Instant::now());
}

/// Sleeps if a pause is due. Call it for each record.
///
/// It blocks the runtime on purpose: a timer of tokio takes at least a millisecond.
pub(super) fn step() {
    if RESUMED.get().elapsed() >= WORK_PERIOD {
        thread::sleep(SLEEP_PERIOD);
        RESUMED.set(Instant::now());
    }
}
