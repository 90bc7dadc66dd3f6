//! A lazy connection: it is opened on first use, and reopened after a fault. Requests use it one at a time.
//!
//! A request takes the connection out of its cell with `acquire`, and puts it back with `keep_open`. A request that
//! fails or is cancelled never gets that far, so a connection in an unknown state is not left in the cell.
//!
//! The connection is one of three kinds. It is private; or it is the *common connection*, which all components of a
//! process share for short requests; or it is the one session that the successive steps of a CLI command pass on to
//! each other through [`Steps`].

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard};
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;

use crate::connect::common::{Common, ConnectionCell};
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::server_error::ServerError;
use crate::connect::steps::Steps;

/// A connection for one request at a time.
#[derive(Debug)]
pub(crate) struct LazyConnection {
    /// Keeps the requests in their order, also if the common connection is replaced while one of them runs.
    order: Mutex<()>,
    owner: ConnectionOwner,
}

/// Where the connection is kept between requests.
#[derive(Debug)]
enum ConnectionOwner {
    /// A private connection.
    Own(ConnectionCell<ControlConnection>),
    /// The session that the steps of a command share, if this runs within [`Steps`], and otherwise a private one.
    OfSteps(ConnectionCell<ControlConnection>),
    /// The connection that all components of the process share.
    Common(Arc<Common<ControlConnection>>),
}

/// Exclusive use of the connection for one request. The connection is closed unless the request ends with
/// [`keep_open`](Self::keep_open): after a fault or a cancelled call, a transaction may still be open, or the server
/// may have been replaced.
#[derive(Debug)]
pub(crate) struct ConnectionGuard<'a> {
    control: ControlConnection,
    /// Where `keep_open` puts the connection back. It is empty meanwhile.
    cell: OwnedMutexGuard<Option<ControlConnection>>,
    /// The lock on the queue of the [`Steps`]. It is released after `control` has been returned to them.
    queue: Option<OwnedMutexGuard<Option<()>>>,
    _order: Option<MutexGuard<'a, ()>>,
}

impl ConnectOptions {
    /// Lets all later clones of these options share one connection for their short requests. Call it in the
    /// runtime that ends last.
    pub fn use_common_connection(&mut self) {
        self.common = Some(Arc::new(Common::<ControlConnection>::new()));
    }

    /// Prepares the options for a command that only reads. All later clones share one connection, and neither require
    /// nor advise a privilege to write.
    pub fn use_for_reading(&mut self) {
        self.only_reads = true;
        self.use_one_connection();
    }

    /// Like [`use_common_connection`](Self::use_common_connection), for clones that all stay in one runtime.
    pub(crate) fn use_one_connection(&mut self) {
        self.common = Some(Arc::new(Common::<ControlConnection>::of_command()));
    }

    /// Returns whether the process should keep as few connections open as it can.
    #[must_use]
    pub fn has_common_connection(&self) -> bool {
        self.common.is_some()
    }

    /// Waits for the common connection. If these options have none, it uses that of the [`Steps`], or logs in.
    pub(crate) fn acquire(&self) -> BoxFuture<'_, Result<ConnectionGuard<'static>, Fault>> {
        Box::pin(async move {
            let connection = LazyConnection::common(self);
            let ConnectionGuard { control, cell, queue, .. } =
                connection.acquire(ControlConnection::connect(self)).await?;
            Ok(ConnectionGuard { control, cell, queue, _order: None })
        })
    }

    /// Acquires the connection, runs statements and returns their rows. `context` is a verb and its object, for errors.
    pub(crate) async fn rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.acquire().await?.finish(context, sql).await
    }
}

impl Default for LazyConnection {
    fn default() -> Self {
        Self { order: Mutex::default(), owner: ConnectionOwner::Own(ConnectionCell::default()) }
    }
}

impl LazyConnection {
    /// Uses the [common connection](ConnectOptions::use_common_connection) of the options, if they have one.
    pub(crate) fn common(options: &ConnectOptions) -> Self {
        let Some(common) = options.common.clone().and_then(|common| common.downcast().ok()) else {
            return Self { order: Mutex::default(), owner: ConnectionOwner::OfSteps(ConnectionCell::default()) };
        };
        Self { order: Mutex::default(), owner: ConnectionOwner::Common(common) }
    }

    /// Uses the common connection only in a read-only command. In a long-running process, these requests would block
    /// other components.
    pub(crate) fn common_for_reading(options: &ConnectOptions) -> Self {
        if options.only_reads { Self::common(options) } else { Self::default() }
    }

    /// Waits until no other request uses the connection. `open` runs only if there is none, or it is closed.
    pub(crate) async fn acquire(
        &self,
        open: impl Future<Output = Result<ControlConnection, Fault>>,
    ) -> Result<ConnectionGuard<'_>, Fault> {
        let order = self.order.lock().await;
        // Within `Steps`, also wait for the requests of other `LazyConnection`s, so that all reuse the one session.
        let steps = Steps::current().upgrade().filter(|_| matches!(self.owner, ConnectionOwner::OfSteps(_)));
        let queue = if let Some(steps) = steps { Some(steps.queue.lock().await) } else { None };
        let mut cell = self.cell().await;
        let control = match (cell.take().filter(|control| !control.is_closed()), &self.owner) {
            (Some(control), _) => control,
            (None, ConnectionOwner::Own(_) | ConnectionOwner::OfSteps(_)) => open.await?,
            (None, ConnectionOwner::Common(common)) => common.open(open).await?,
        };
        Ok(ConnectionGuard { control, cell, queue, _order: Some(order) })
    }

    /// Lets the next request open a new connection.
    pub(crate) async fn close(&self) {
        let _order = self.order.lock().await;
        if let Some(mut control) = self.cell().await.take() {
            // Detach it from the `Steps`, so that dropping closes it instead of keeping it for reuse.
            control.steps = Weak::new();
        }
    }

    async fn cell(&self) -> OwnedMutexGuard<Option<ControlConnection>> {
        match &self.owner {
            ConnectionOwner::Own(cell) | ConnectionOwner::OfSteps(cell) => Arc::clone(cell).lock_owned().await,
            ConnectionOwner::Common(common) => common.lock().await,
        }
    }
}

impl ConnectionGuard<'_> {
    /// Takes ownership of the connection.
    pub(crate) fn into_connection(self) -> ControlConnection {
        self.control
    }

    /// Ends the request with statements that leave no transaction open, and returns their rows.
    pub(crate) async fn finish(self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        let rows = self.rows(context, sql).await;
        // An invalid literal leaves the connection usable. That error is common in searches for text that a user
        // pasted.
        if rows.as_ref().err().is_none_or(ServerError::is_no_such_value) {
            self.keep_open();
        }
        rows
    }

    /// Leaves the connection open for the next request.
    pub(crate) fn keep_open(mut self) {
        // A session of the `Steps` is dropped instead, which returns it to them.
        *self.cell = self.queue.is_none().then_some(self.control);
    }
}

impl Deref for ConnectionGuard<'_> {
    type Target = ControlConnection;

    fn deref(&self) -> &ControlConnection {
        &self.control
    }
}

impl DerefMut for ConnectionGuard<'_> {
    fn deref_mut(&mut self) -> &mut ControlConnection {
        &mut self.control
    }
}
