//! A writer for standard error that keeps lines of text and the progress bar from overwriting each other.

use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};

use indicatif::{ProgressBar, WeakProgressBar};

/// The bar that is on the terminal, if there is one.
static ACTIVE_BAR: Mutex<Option<WeakProgressBar>> = Mutex::new(None);

/// Registers a bar, so that lines do not overwrite it while it exists.
pub(crate) fn share_with(bar: &ProgressBar) {
    *ACTIVE_BAR.lock().unwrap_or_else(PoisonError::into_inner) = Some(bar.downgrade());
}

/// A writer to standard error that hides the progress bar during each write.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let shown =
            ACTIVE_BAR.lock().unwrap_or_else(PoisonError::into_inner).as_ref().and_then(WeakProgressBar::upgrade);
        match shown {
            Some(bar) => bar.suspend(|| io::stderr().write(text)),
            None => io::stderr().write(text),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
