//! Lets the steps of a command, or of the setup of a process, use one session after each other.
//!
//! A step that drops its `Control` leaves the session to the next one, unless it has left a lock, a request or a
//! transaction open. At most one session waits like this, and each login closes it first. So a command never has more
//! connections than if each step logged in. Running parts get no such session: they log in to find out which server
//! answers now.

use std::any::Any;
use std::cell::RefCell;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::connect::common::Common;

thread_local! {
    /// Each runtime has one thread, so this includes the tasks of a command, and no part on another thread.
    static CURRENT: RefCell<Weak<Steps>> = const { RefCell::new(Weak::new()) };
}

/// While it exists, the steps on its thread pass their session on. It must not outlive their runtime.
#[derive(Debug)]
pub struct Steps {
    /// A `Control`. That type is built on this module, so it cannot be named here.
    idle: Mutex<Option<Box<dyn Any + Send>>>,
    /// Short requests wait here for each other.
    pub(super) queue: Common<()>,
}

impl Steps {
    /// Begins with no session.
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

    pub(super) fn leave(&self, control: impl Any + Send) {
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(control));
    }
}
