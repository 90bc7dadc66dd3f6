//! A gauge that exists only while its value is known.

use prometheus::{Error, GaugeVec, Opts, Registry};

use super::registered::registered;

/// A gauge without labels. An unknown value is not 0: the metrics page then omits the gauge.
#[derive(Clone, Debug)]
pub struct KnownGauge(GaugeVec);

impl KnownGauge {
    /// Creates and registers the gauge.
    pub fn register(registry: &Registry, name: &str, help: &str) -> Result<Self, Error> {
        registered(registry, GaugeVec::new(Opts::new(name, help), &[])?).map(Self)
    }

    /// Sets the value, or removes the gauge from the page.
    pub fn set(&self, value: Option<f64>) {
        match value {
            Some(value) => self.0.with_label_values::<&str>(&[]).set(value),
            None => self.0.reset(),
        }
    }
}
