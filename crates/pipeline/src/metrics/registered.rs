//! Adds metrics to a registry.

use prometheus::core::Collector;
use prometheus::{Error, Registry};

/// Registers a metric, and returns it.
pub(crate) fn registered<M: Collector + Clone + 'static>(registry: &Registry, metric: M) -> Result<M, Error> {
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}
