//! The metrics that are about the relay as a whole rather than about its pipeline.

use prometheus::{Error, IntCounter, IntGauge, IntGaugeVec, Opts, Registry};
use waljet_pipeline::KnownGauge;
use waljet_postgres::SlotState;

use crate::RelayOptions;
use crate::readers::Hold;

/// Gauges of the slot, of the build, and of which relay it is.
#[derive(Debug)]
pub(crate) struct RelayMetrics {
    retained: KnownGauge,
    catalog_age: KnownGauge,
    safe: KnownGauge,
    held: IntGaugeVec,
    /// Rows that the cleanup has deleted.
    pub deleted: IntCounter,
    /// The events in the holes of the stream.
    pub missing: IntGauge,
}

impl RelayMetrics {
    /// Makes the gauges and registers them.
    pub(crate) fn register(registry: &Registry, config: &RelayOptions) -> Result<Self, Error> {
        let info = |name, help, labels: &[(&str, &str)]| {
            let (names, values): (Vec<&str>, Vec<&str>) = labels.iter().copied().unzip();
            let info = IntGaugeVec::new(Opts::new(name, help), &names)?;
            info.with_label_values(&values).set(1);
            registry.register(Box::new(info))
        };
        info("waljet_build_info", "The version, always 1.", &[("version", env!("CARGO_PKG_VERSION"))])?;
        let database = format!("{}/{}", config.source.connect.addresses(), config.source.connect.dbname());
        info(
            "waljet_relay_info",
            "What the relay reads and writes, always 1; the same for relays that can replace each other.",
            &[("database", &database), ("slot", &config.source.slot), ("stream", &config.stream.stream)],
        )?;
        let deleted =
            IntCounter::new("waljet_outbox_deleted_total", "Rows that the cleanup has deleted from outbox tables.")?;
        registry.register(Box::new(deleted.clone()))?;
        let missing =
            IntGauge::new("waljet_stream_missing_events", "Events that the stream lacks without a known reason.")?;
        registry.register(Box::new(missing.clone()))?;
        let help = "The age of the oldest event that a consumer or a target keeps beyond the retention.";
        let held = IntGaugeVec::new(Opts::new("waljet_cleanup_held_seconds", help), &["kind", "name"])?;
        registry.register(Box::new(held.clone()))?;
        let gauge = |name, help| KnownGauge::register(registry, name, help);
        Ok(Self {
            deleted,
            missing,
            held,
            retained: gauge("waljet_slot_retained_bytes", "WAL that the server keeps for the slot.")?,
            catalog_age: gauge(
                "waljet_slot_catalog_age",
                "Transactions since the oldest state of the system catalogue that the slot still needs.",
            )?,
            safe: gauge(
                "waljet_slot_safe_bytes",
                "WAL that may still be written before the slot loses some; infinite without max_slot_wal_keep_size.",
            )?,
        })
    }

    /// Sets the gauges from the slot as it was last read.
    pub(crate) fn set(&self, slot: Option<&SlotState>) {
        self.retained.set(slot.and_then(|slot| slot.retained_bytes).map(|bytes| bytes as f64));
        self.catalog_age.set(slot.and_then(|slot| slot.catalog_age).map(f64::from));
        self.safe.set(slot.map(safe_bytes));
    }

    /// Gives a series to each reader that holds the cleanup back, and to no other.
    pub(crate) fn set_hold(&self, hold: Option<&Hold>) {
        self.held.reset();
        let Some(slowest) = hold else { return };
        for Hold { kind, name, age_seconds, .. } in slowest.others.iter().chain([slowest]) {
            self.held.with_label_values(&[kind.as_str(), name.as_str()]).set(age_seconds.cast_signed());
        }
    }
}

/// Returns how much WAL may be written before a slot loses what it needs.
fn safe_bytes(slot: &SlotState) -> f64 {
    match slot.safe_wal_size {
        // It goes below 0 until the next checkpoint removes the WAL.
        Some(safe) => safe.max(0) as f64,
        None if slot.invalidated().is_some() => 0.0,
        None => f64::INFINITY,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_is_safe_for_ever_without_a_limit_and_not_at_all_once_it_is_lost() {
        let slot = |safe_wal_size, status: &str| SlotState {
            safe_wal_size,
            wal_status: Some(status.to_owned()),
            ..SlotState::default()
        };
        assert_eq!(safe_bytes(&slot(Some(5), "extended")), 5.0);
        assert_eq!(safe_bytes(&slot(Some(-5), "unreserved")), 0.0);
        assert_eq!(safe_bytes(&slot(None, "reserved")), f64::INFINITY);
        assert_eq!(safe_bytes(&slot(None, "lost")), 0.0);
    }
}
