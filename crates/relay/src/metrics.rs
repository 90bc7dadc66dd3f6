//! The metrics that are about the relay as a whole rather than about its pipeline.

use prometheus::{Error, IntCounter, IntGauge, IntGaugeVec, Opts, Registry};
use waljet_pipeline::KnownGauge;
use waljet_postgres::SlotState;

use crate::RelayOptions;
use crate::readers::CleanupBlocker;

/// Metrics for the slot, the cleanup, the build and the relay's identity.
#[derive(Debug)]
pub(crate) struct RelayMetrics {
    /// The WAL that PostgreSQL retains for the slot, in bytes.
    retained: KnownGauge,
    /// The age of the oldest catalog rows that the slot needs, in transactions.
    catalog_age: KnownGauge,
    /// The WAL that can be written before the slot is invalidated, in bytes.
    safe: KnownGauge,
    /// For each consumer or webhook endpoint that blocks the cleanup, the age of the oldest event that it needs.
    held: IntGaugeVec,
    /// Rows that the cleanup has deleted.
    pub deleted: IntCounter,
    /// The events that NATS has lost from the middle of the stream.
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
        info(
            "waljet_build_info",
            "The waljet version, as a label. Always 1.",
            &[("version", env!("CARGO_PKG_VERSION"))],
        )?;
        let database = format!("{}/{}", config.source.connect.addresses(), config.source.connect.dbname());
        info(
            "waljet_relay_info",
            "The relay's database, slot and stream, as labels. Always 1. Relays that can replace each other have the \
             same labels.",
            &[("database", &database), ("slot", &config.source.slot), ("stream", &config.stream.stream)],
        )?;
        let deleted =
            IntCounter::new("waljet_outbox_deleted_total", "Rows that the cleanup has deleted from outbox tables.")?;
        registry.register(Box::new(deleted.clone()))?;
        let missing = IntGauge::new(
            "waljet_stream_missing_events",
            "Events that are missing from the stream for no known reason.",
        )?;
        registry.register(Box::new(missing.clone()))?;
        let help =
            "The age of the oldest event that is kept past retention.keep because a consumer or target needs it.";
        let held = IntGaugeVec::new(Opts::new("waljet_cleanup_held_seconds", help), &["kind", "name"])?;
        registry.register(Box::new(held.clone()))?;
        let gauge = |name, help| KnownGauge::register(registry, name, help);
        Ok(Self {
            deleted,
            missing,
            held,
            retained: gauge("waljet_slot_retained_bytes", "WAL that PostgreSQL retains for the slot.")?,
            catalog_age: gauge(
                "waljet_slot_catalog_age",
                "The age, in transactions, of the oldest system catalog rows that the slot still needs.",
            )?,
            safe: gauge(
                "waljet_slot_safe_bytes",
                "WAL that can be written before the slot loses WAL it needs; infinite without max_slot_wal_keep_size.",
            )?,
        })
    }

    /// Sets the gauges from the slot as it was last read.
    pub(crate) fn set(&self, slot: Option<&SlotState>) {
        self.retained.set(slot.and_then(|slot| slot.retained_bytes).map(|bytes| bytes as f64));
        self.catalog_age.set(slot.and_then(|slot| slot.catalog_age).map(f64::from));
        self.safe.set(slot.map(safe_bytes));
    }

    /// Exports one series for each reader that blocks the cleanup, and removes all other series.
    pub(crate) fn set_cleanup_blocker(&self, blocker: Option<&CleanupBlocker>) {
        self.held.reset();
        let Some(slowest) = blocker else { return };
        for CleanupBlocker { kind, name, age_seconds, .. } in slowest.others.iter().chain([slowest]) {
            self.held.with_label_values(&[kind.as_str(), name.as_str()]).set(age_seconds.cast_signed());
        }
    }
}

/// Returns how much WAL may be written before a slot loses what it needs.
fn safe_bytes(slot: &SlotState) -> f64 {
    match slot.safe_wal_size {
        // The value is negative from when the limit is passed until PostgreSQL's next checkpoint removes the WAL.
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
