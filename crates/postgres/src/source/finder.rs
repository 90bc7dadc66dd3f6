//! How a source learns that outbox tables have come or gone.

use std::fmt::Debug;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::{Notify, watch};
use waljet_fault::Fault;
use waljet_pipeline::OutboxOptions;

use crate::options::SourceOptions;

/// The tables that can be read at some moment.
#[derive(Debug)]
pub struct FoundTables {
    /// The source's options for these tables.
    pub source: Arc<SourceOptions>,
    /// What their messages are made of.
    pub outbox: Arc<OutboxOptions>,
}

/// Compares the configured tables with the catalog and with the [records](crate::installation::coverage).
pub trait TableFinder: Debug + Send + Sync {
    /// Compares them now.
    fn find(&self) -> BoxFuture<'_, Result<Arc<FoundTables>, Fault>>;

    /// Returns the result of each comparison, whoever has asked for it.
    fn watch(&self) -> watch::Receiver<Arc<FoundTables>>;

    /// Is notified when a copy waits for the source to reach the end of the WAL.
    fn position_wanted(&self) -> &Notify;
}
