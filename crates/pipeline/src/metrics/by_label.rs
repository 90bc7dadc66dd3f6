//! Counts stored events by event type and tenant, if these Prometheus labels are configured.
//!
//! The label values come from outbox rows, so their cardinality has to be limited: once `max_series` combinations
//! exist, all new ones are counted as `other`.

use std::collections::HashMap;

use prometheus::{Error, IntCounter, IntCounterVec, Opts, Registry};

use super::registered::registered;
use crate::{PackedRow, RawEvent};

/// The label value for everything beyond the limit.
const OTHER: &str = "other";

/// The longest value that becomes a label, in bytes. Longer ones count as `other`: nobody reads such labels.
const MAX_LABEL_BYTES: usize = 100;

/// Separates the values: no text contains this byte.
const SEPARATOR: u8 = 0xff;

/// The additional labels of stored events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LabelOptions {
    /// The label `event_type`.
    pub event_type: bool,
    /// The label `tenant`.
    pub tenant: bool,
    /// How many different combinations of values are counted. All others count as `other`.
    pub max_series: usize,
}

impl LabelOptions {
    /// Returns whether any label is configured.
    #[must_use]
    pub(crate) fn is_on(&self) -> bool {
        self.event_type || self.tenant
    }
}

/// Counts stored events by their labels.
#[derive(Clone, Debug)]
pub(crate) struct ByLabel {
    options: LabelOptions,
    counters: IntCounterVec,
    /// The existing counters, by event type and tenant, joined with [`SEPARATOR`].
    known: HashMap<Vec<u8>, IntCounter>,
}

impl ByLabel {
    pub(super) fn register(registry: &Registry, options: LabelOptions) -> Result<Self, Error> {
        let names = [("event_type", options.event_type), ("tenant", options.tenant)];
        let names: Vec<&str> = names.into_iter().filter_map(|(name, on)| on.then_some(name)).collect();
        let opts = Opts::new(
            "waljet_stored_events_total",
            "Stored events, by the labels configured in [metrics]. Series beyond metrics.max_series are counted as \
             `other`.",
        );
        let counters = registered(registry, IntCounterVec::new(opts, &names)?)?;
        Ok(Self { options, counters, known: HashMap::new() })
    }

    /// Counts a stored event.
    pub(crate) fn count(&mut self, row: &PackedRow) {
        let LabelOptions { event_type: by_event_type, tenant: by_tenant, max_series } = self.options;
        let RawEvent { event_type, tenant_id, .. } = row.columns();
        // A label that is not configured counts as empty, so that it does not multiply the series.
        let values =
            [event_type.filter(|_| by_event_type), tenant_id.filter(|_| by_tenant)].map(Option::unwrap_or_default);
        let key = values.join(&SEPARATOR);
        if let Some(counter) = self.known.get(&key) {
            return counter.inc();
        }
        // This is a new combination. It counts as `other` if a value is not a short text, or the limit is reached.
        let texts = values.map(|value| std::str::from_utf8(value).ok().filter(|text| text.len() <= MAX_LABEL_BYTES));
        let counter = |texts: [&str; 2]| {
            let on = [by_event_type, by_tenant];
            let labels: Vec<&str> = texts.into_iter().zip(on).filter_map(|(text, on)| on.then_some(text)).collect();
            self.counters.with_label_values(&labels)
        };
        let [Some(event_type), Some(tenant)] = texts else { return counter([OTHER; 2]).inc() };
        if self.known.len() >= max_series {
            return counter([OTHER; 2]).inc();
        }
        let counter = counter([event_type, tenant]);
        counter.inc();
        self.known.insert(key, counter);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    fn event(event_type: &str, tenant: Option<&str>) -> PackedRow {
        let bytes = |text: &str| text.to_owned().into();
        (&RawEvent { event_type: Some(bytes(event_type)), tenant_id: tenant.map(bytes), ..RawEvent::default() }).into()
    }

    /// Counts events and returns the page.
    fn page(options: LabelOptions, events: &[PackedRow]) -> Vec<String> {
        let registry = Registry::new();
        let mut by_label = ByLabel::register(&registry, options).unwrap();
        for event in events {
            by_label.count(event);
        }
        let text = prometheus::TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        text.lines().filter_map(|line| line.strip_prefix("waljet_stored_events_total")).map(str::to_owned).collect()
    }

    #[test]
    fn events_are_counted_by_the_configured_labels() {
        let events = [event("a", Some("x")), event("a", Some("y")), event("b", None), event("a", Some("x"))];
        let both = LabelOptions { event_type: true, tenant: true, max_series: 9 };
        let expected =
            [r#"{event_type="a",tenant="x"} 2"#, r#"{event_type="a",tenant="y"} 1"#, r#"{event_type="b",tenant=""} 1"#];
        assert_eq!(page(both, &events), expected);
        let one = LabelOptions { tenant: false, ..both };
        assert_eq!(page(one, &events), [r#"{event_type="a"} 3"#, r#"{event_type="b"} 1"#]);
    }

    #[test]
    fn series_beyond_the_limit_count_as_other() {
        let mut events: Vec<_> = (0..1000).map(|number| event(&format!("type-{number}"), None)).collect();
        events.push(event("type-0", None));
        events.push(event(&"long".repeat(100), None));
        let options = LabelOptions { event_type: true, tenant: false, max_series: 2 };
        let expected = [r#"{event_type="other"} 999"#, r#"{event_type="type-0"} 2"#, r#"{event_type="type-1"} 1"#];
        assert_eq!(page(options, &events), expected);
    }
}
