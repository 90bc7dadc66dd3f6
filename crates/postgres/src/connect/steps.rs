//! Reuses one session across the successive steps of a command, or of a process's startup, to save logins.
//!
//! A step that drops its `ControlConnection` leaves the session to the next step, unless a lock, a request or a
//! transaction is still open. At most one session is kept idle, and each login closes it first. So a command never has
//! more connections than if each step logged in. Long-running components never reuse a session: they log in to find out
//! which server currently responds.

use std::any::Any;
use std::cell::RefCell;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::connect::common::Common;

thread_local! {
    /// Each runtime has one thread, so this covers the tasks of a command, but no component on another thread.
    static CURRENT: RefCell<Weak<Steps>> = const { RefCell::new(Weak::new()) };
}

/// A scope in which the steps on the current thread reuse one session. It must not outlive their runtime.
#[derive(Debug)]
pub struct Steps {
    /// The idle `ControlConnection`, type-erased to avoid a dependency cycle between the two modules.
    idle: Mutex<Option<Box<dyn Any + Send>>>,
    /// Serializes short requests, so that they reuse the one session. It holds no connection itself.
    pub(super) queue: Common<()>,
}

impl Steps {
    /// Opens the scope, without a session.
    #[must_use]
    pub fn begin() -> Arc<Self> {
        let steps = Arc::new(Self { idle: Mutex::default(), queue: Common::of_command() });
        CURRENT.set(Arc::downgrade(&steps));
        steps
    }

    pub(super) fn current() -> Weak<Self> {
        CURRENT.with_borrow(Weak::clone)
    }

    pub(super) fn take_idle() -> Option<Box<dyn Any + Send>> {
        Self::current().upgrade()?.idle.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(super) fn put_idle(&self, control: impl Any + Send) {
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(control));
    }
}
