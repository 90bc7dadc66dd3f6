//! A connection that is opened when it is needed, and again after a fault.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard};
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;

use crate::connect::common::{Common, Place};
use crate::connect::control::Control;
use crate::connect::options::ConnectOptions;
use crate::connect::server_error::ServerError;
use crate::connect::steps::Steps;

/// A connection for one request at a time.
#[derive(Debug)]
pub(crate) struct Reopening {
    /// Keeps the requests in their order, also if the common connection is replaced while one of them runs.
    order: Mutex<()>,
    kept: Kept,
}

#[derive(Debug)]
enum Kept {
    Own(Place<Control>),
    /// The session of the [`Steps`] while there are any, and otherwise an own one.
    OfSteps(Place<Control>),
    Common(Arc<Common<Control>>),
}

/// The connection during one request. It is dropped unless the request ends with [`keep`](Self::keep): after a fault or
/// a cancelled call, a transaction may still be open, or the server may have been replaced.
#[derive(Debug)]
pub(crate) struct Turn<'a> {
    control: Control,
    place: OwnedMutexGuard<Option<Control>>,
    /// Its turn among the [`Steps`]. It ends after `control` has gone back to them.
    queue: Option<OwnedMutexGuard<Option<()>>>,
    _order: Option<MutexGuard<'a, ()>>,
}

impl ConnectOptions {
    /// Lets all later clones of these options share one connection for their short requests. Call it in the
    /// runtime that ends last.
    pub fn use_common_connection(&mut self) {
        self.common = Some(Arc::new(Common::<Control>::new()));
    }

    /// Prepares the options for a command that only reads. All later clones share one connection, and neither require
    /// nor advise a privilege to write.
    pub fn use_for_reading(&mut self) {
        self.only_reads = true;
        self.use_one_connection();
    }

    /// Like [`use_common_connection`](Self::use_common_connection), for clones that all stay in one runtime.
    pub(crate) fn use_one_connection(&mut self) {
        self.common = Some(Arc::new(Common::<Control>::of_command()));
    }

    /// Returns whether the process should keep as few connections open as it can.
    #[must_use]
    pub fn has_common_connection(&self) -> bool {
        self.common.is_some()
    }

    /// Waits for the common connection. If these options have none, it uses that of the [`Steps`], or logs in.
    pub(crate) fn turn(&self) -> BoxFuture<'_, Result<Turn<'static>, Fault>> {
        Box::pin(async move {
            let connection = Reopening::common(self);
            let Turn { control, place, queue, .. } = connection.turn(Control::connect(self)).await?;
            Ok(Turn { control, place, queue, _order: None })
        })
    }

    /// Runs statements in one [`turn`](Self::turn), and returns their rows. `context` is a verb and its object.
    pub(crate) async fn rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.turn().await?.finish(context, sql).await
    }
}

impl Default for Reopening {
    fn default() -> Self {
        Self { order: Mutex::default(), kept: Kept::Own(Place::default()) }
    }
}

impl Reopening {
    /// Uses the [common connection](ConnectOptions::use_common_connection) of the options, if they have one.
    pub(crate) fn common(options: &ConnectOptions) -> Self {
        let Some(common) = options.common.clone().and_then(|common| common.downcast().ok()) else {
            return Self { order: Mutex::default(), kept: Kept::OfSteps(Place::default()) };
        };
        Self { order: Mutex::default(), kept: Kept::Common(common) }
    }

    /// Uses the connection of a command that only reads. In a process, these requests would hold up the other parts.
    pub(crate) fn common_for_reading(options: &ConnectOptions) -> Self {
        if options.only_reads { Self::common(options) } else { Self::default() }
    }

    /// Waits until no other request uses the connection. `open` runs only if there is none, or it is closed.
    pub(crate) async fn turn(&self, open: impl Future<Output = Result<Control, Fault>>) -> Result<Turn<'_>, Fault> {
        let order = self.order.lock().await;
        let steps = Steps::current().upgrade().filter(|_| matches!(self.kept, Kept::OfSteps(_)));
        let queue = if let Some(steps) = steps { Some(steps.queue.lock().await) } else { None };
        let mut place = self.place().await;
        let control = match (place.take().filter(|control| !control.is_closed()), &self.kept) {
            (Some(control), _) => control,
            (None, Kept::Own(_) | Kept::OfSteps(_)) => open.await?,
            (None, Kept::Common(common)) => common.open(open).await?,
        };
        Ok(Turn { control, place, queue, _order: Some(order) })
    }

    /// Lets the next request open a new connection.
    pub(crate) async fn close(&self) {
        let _order = self.order.lock().await;
        if let Some(mut control) = self.place().await.take() {
            control.steps = Weak::new();
        }
    }

    async fn place(&self) -> OwnedMutexGuard<Option<Control>> {
        match &self.kept {
            Kept::Own(place) | Kept::OfSteps(place) => Arc::clone(place).lock_owned().await,
            Kept::Common(common) => common.lock().await,
        }
    }
}

impl Turn<'_> {
    /// Takes the connection away.
    pub(crate) fn into_control(self) -> Control {
        self.control
    }

    /// Ends the request with statements that leave no transaction open, and returns their rows.
    pub(crate) async fn finish(self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        let rows = self.rows(context, sql).await;
        // A search for a pasted text often gets this answer, which says nothing against the connection.
        if rows.as_ref().err().is_none_or(ServerError::is_no_such_value) {
            self.keep();
        }
        rows
    }

    /// Leaves the connection open for the next request.
    pub(crate) fn keep(mut self) {
        *self.place = self.queue.is_none().then_some(self.control);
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
