//! Renders Prometheus metrics that are read from a database on each scrape, so removed consumers and targets disappear.
//!
//! They are written as text directly: a registry needs several hundred bytes for each series, and there may be 80,000.

use std::fmt::Write;

/// A metric's name, help text, and value function. A name that ends with `_total` denotes a counter.
pub type Metric<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

/// The series of some metrics, in Prometheus' text format.
pub struct Families<'a, T> {
    metrics: &'a [Metric<T>],
    series: Vec<String>,
}

impl<'a, T> Families<'a, T> {
    /// Creates metric families without any series.
    pub fn new(metrics: &'a [Metric<T>]) -> Self {
        Self { metrics, series: vec![String::new(); metrics.len()] }
    }

    /// Adds one series to each metric that has a value for `object`.
    pub fn add(&mut self, labels: &[(&str, &str)], object: &T) {
        let labels = label_text(labels);
        for ((name, _, value), series) in self.metrics.iter().zip(&mut self.series) {
            if let Some(value) = value(object) {
                let _ = writeln!(series, "{name}{{{labels}}} {value}");
            }
        }
    }

    /// Appends the metrics to `text`. A metric without series gets only its `HELP` and `TYPE` lines.
    pub fn write(self, text: &mut String) {
        for ((name, help, _), series) in self.metrics.iter().zip(self.series) {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{series}");
        }
    }
}

/// The series of one histogram.
pub struct Histogram {
    name: &'static str,
    text: String,
}

impl Histogram {
    /// Creates a histogram without any series.
    pub fn new(name: &'static str, help: &str) -> Self {
        Self { name, text: format!("# HELP {name} {help}\n# TYPE {name} histogram\n") }
    }

    /// Adds the series of one object. Each bucket is an upper bound with its cumulative count.
    pub fn add(
        &mut self,
        labels: &[(&str, &str)],
        buckets: impl IntoIterator<Item = (u32, u64)>,
        (count, sum): (u64, u64),
    ) {
        let (Self { name, text }, labels) = (self, label_text(labels));
        for (end, values) in buckets {
            let _ = writeln!(text, "{name}_bucket{{{labels},le=\"{end}\"}} {values}");
        }
        let _ = writeln!(text, "{name}_bucket{{{labels},le=\"+Inf\"}} {count}");
        let _ = writeln!(text, "{name}_sum{{{labels}}} {sum}\n{name}_count{{{labels}}} {count}");
    }

    /// Appends the histogram.
    pub fn write(self, text: &mut String) {
        text.push_str(&self.text);
    }
}

fn label_text(labels: &[(&str, &str)]) -> String {
    let escaped = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect::<Vec<_>>().join(",")
}
