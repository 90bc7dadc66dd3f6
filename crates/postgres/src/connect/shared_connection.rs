//! Shares one control connection (an ordinary SQL session) between the components of a relay.
//!
//! The startup checks leave their connection here. The source, which reads the events, and the checkpoint store, which
//! records the relay's position, then use the same one, and replace it after a fault.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;

/// The control connection that the source and the checkpoint store share, so that a relay has only one.
#[derive(Clone, Debug, Default)]
pub struct SharedControlConnection(Arc<Mutex<SharedConnectionState>>);

#[derive(Debug, Default)]
struct SharedConnectionState {
    current: Option<Arc<ControlConnection>>,
    /// Whether `current` was stored by `put_unused`, and `take_unused` has not returned it yet.
    unused: bool,
    /// The connection on which the checks of a starting relay have just passed.
    startup_connection: Option<ControlConnection>,
}

impl SharedControlConnection {
    /// Keeps the connection of the startup checks for reuse. Its backend has already cached the catalog, and loading
    /// the catalog takes most of the startup time.
    pub(crate) fn put_checked(&self, control: ControlConnection) {
        self.lock().startup_connection = Some(control);
    }

    /// Takes the connection of the checks, if it is still there.
    pub(crate) fn take_checked(&self) -> Option<ControlConnection> {
        self.lock().startup_connection.take().filter(|control| !control.is_closed())
    }

    /// Returns the connection of the startup checks if it is still there, and otherwise logs in.
    pub(crate) async fn connect(&self, options: &ConnectOptions) -> Result<ControlConnection, Fault> {
        match self.take_checked() {
            Some(control) => Ok(control),
            None => ControlConnection::log_in(options).await,
        }
    }

    /// Replaces the connection.
    pub(crate) fn put(&self, control: Arc<ControlConnection>) {
        *self.lock() = SharedConnectionState { current: Some(control), unused: false, startup_connection: None };
    }

    /// Replaces the connection by a new one. The next call of [`take_unused`](Self::take_unused) returns it.
    pub(crate) fn put_unused(&self, control: Arc<ControlConnection>) {
        *self.lock() = SharedConnectionState { current: Some(control), unused: true, startup_connection: None };
    }

    /// Returns the connection, unless it is closed.
    pub(crate) fn current(&self) -> Option<Arc<ControlConnection>> {
        self.lock().current.clone().filter(|control| !control.is_closed())
    }

    /// Returns the connection, or else one that only the caller has.
    pub(crate) async fn current_or_new(&self, options: &ConnectOptions) -> Result<Arc<ControlConnection>, Fault> {
        match self.current() {
            Some(control) => Ok(control),
            None => ControlConnection::connect(options).await.map(Arc::new),
        }
    }

    /// Returns the connection that `put_unused` has just stored, once, so that the source need not log in again after
    /// the checkpoint store has.
    pub(crate) fn take_unused(&self) -> Option<Arc<ControlConnection>> {
        let mut shared = self.lock();
        let unused = std::mem::take(&mut shared.unused);
        shared.current.clone().filter(|control| unused && !control.is_closed())
    }

    fn lock(&self) -> MutexGuard<'_, SharedConnectionState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
