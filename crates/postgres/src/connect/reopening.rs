//! A connection that is opened when it is needed, and again after a fault.

use std::ops::{Deref, DerefMut};

use tokio::sync::{Mutex, MutexGuard};
use waljet_fault::Fault;

use crate::connect::control::Control;

/// A connection for one request at a time.
#[derive(Debug, Default)]
pub(crate) struct Reopening(Mutex<Option<Control>>);

/// The connection during one request. It is closed unless the request ends with [`keep`](Self::keep): after a fault or
/// a cancelled call, a transaction may still be open, or the server may have been replaced.
#[derive(Debug)]
pub(crate) struct Turn<'a> {
    control: Control,
    place: MutexGuard<'a, Option<Control>>,
}

impl Reopening {
    /// Waits until no other request uses the connection. `open` runs only if there is none, or it is closed.
    pub(crate) async fn turn(&self, open: impl Future<Output = Result<Control, Fault>>) -> Result<Turn<'_>, Fault> {
        let mut place = self.0.lock().await;
        let control = match place.take().filter(|control| !control.is_closed()) {
            Some(control) => control,
            None => open.await?,
        };
        Ok(Turn { control, place })
    }

    /// Lets the next request open a new connection.
    pub(crate) async fn close(&self) {
        *self.0.lock().await = None;
    }
}

impl Turn<'_> {
    /// Takes the connection away.
    pub(crate) fn into_control(self) -> Control {
        self.control
    }

    /// Leaves the connection open for the next request.
    pub(crate) fn keep(mut self) {
        *self.place = Some(self.control);
    }
}

impl Deref for Turn<'_> {
    type Target = Control;

    fn deref(&self) -> &Control {
        &self.control
    }
}

impl DerefMut for Turn<'_> {
    fn deref_mut(&mut self) -> &mut Control {
        &mut self.control
    }
}
