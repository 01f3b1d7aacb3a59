//! Metrics whose values are read at each scrape. Counters that a component updates itself use `prometheus` directly.

use std::collections::{BTreeMap, HashMap};

use prometheus::core::{Collector, Desc};
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType, Summary};
use prometheus::{Registry, TextEncoder};

/// The media type of [`encode`]'s result.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The names and values of a sample's labels.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

/// The samples of one scrape.
#[derive(Default)]
pub struct Samples(BTreeMap<String, MetricFamily>);

impl Samples {
    pub fn gauge(&mut self, name: &str, help: &str, labels: Labels<'_>, value: f64) {
        let mut gauge = Gauge::default();
        gauge.set_value(value);
        self.add(name, help, MetricType::GAUGE, labels, |metric| metric.set_gauge(gauge));
    }

    /// Adds a gauge that is 1 or 0.
    pub fn flag(&mut self, name: &str, help: &str, labels: Labels<'_>, is_set: bool) {
        self.gauge(name, help, labels, is_set.into());
    }

    pub fn counter(&mut self, name: &str, help: &str, labels: Labels<'_>, value: f64) {
        let mut counter = Counter::default();
        counter.set_value(value);
        self.add(name, help, MetricType::COUNTER, labels, |metric| {
            metric.set_counter(counter)
        });
    }

    /// Adds a summary without quantiles.
    pub fn summary(&mut self, name: &str, help: &str, sum: f64, count: u64) {
        let mut summary = Summary::default();
        summary.set_sample_sum(sum);
        summary.set_sample_count(count);
        self.add(name, help, MetricType::SUMMARY, &[], |metric| {
            metric.set_summary(summary)
        });
    }

    /// Adds a histogram. Each bucket is an upper bound with the number of values up to it.
    pub fn histogram(&mut self, name: &str, help: &str, labels: Labels<'_>, buckets: &[(f64, u64)], total: (f64, u64)) {
        let to_bucket = |(bound, count): &(f64, u64)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(*bound);
            bucket.set_cumulative_count(*count);
            bucket
        };
        let (sum, count) = total;
        let mut histogram = Histogram::default();
        histogram.set_bucket(buckets.iter().map(to_bucket).collect());
        histogram.set_sample_sum(sum);
        histogram.set_sample_count(count);
        self.add(name, help, MetricType::HISTOGRAM, labels, |metric| {
            metric.set_histogram(histogram)
        });
    }

    pub fn into_families(self) -> Vec<MetricFamily> {
        self.0.into_values().collect()
    }

    fn add(&mut self, name: &str, help: &str, kind: MetricType, labels: Labels<'_>, fill: impl FnOnce(&mut Metric)) {
        let mut metric = Metric::from_label(labels.iter().map(label_pair).collect());
        fill(&mut metric);
        let family = self.0.entry(name.to_owned()).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            family
        });
        family.mut_metric().push(metric);
    }
}

fn label_pair((name, value): &(&str, &str)) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name((*name).to_owned());
    pair.set_value((*value).to_owned());
    pair
}

struct Sampler<F> {
    description: Desc,
    sample: F,
}

impl<F: Fn(&mut Samples) + Send + Sync> Collector for Sampler<F> {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.description]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut samples = Samples::default();
        (self.sample)(&mut samples);
        samples.into_families()
    }
}

/// Registers a function that adds a component's samples at each scrape.
///
/// # Errors
/// Fails if `component` is not a valid metric name, or is already registered.
pub fn register_sampler(
    registry: &Registry,
    component: &str,
    sample: impl Fn(&mut Samples) + Send + Sync + 'static,
) -> prometheus::Result<()> {
    let description = Desc::new(component.into(), component.into(), Vec::new(), HashMap::new())?;
    registry.register(Box::new(Sampler { description, sample }))
}

/// Returns metrics in the Prometheus text format.
///
/// # Errors
/// Fails if a family has no samples.
pub fn encode(families: &[MetricFamily]) -> prometheus::Result<String> {
    TextEncoder::new().encode_to_string(families)
}

/// Adds the resident memory of this process.
pub fn sample_memory(samples: &mut Samples) {
    if let Some(bytes) = resident_bytes() {
        samples.gauge(
            "process_resident_memory_bytes",
            "Resident memory of the manager.",
            &[],
            bytes as f64,
        );
    }
}

/// Returns the resident memory of this process, from the second field of `statm`, which counts 4 KiB pages.
pub fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split_whitespace().nth(1)?.parse().ok()?;
    Some(pages * 4096)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_several_components_share_one_page() {
        let registry = Registry::new();
        let nodes = |samples: &mut Samples| samples.flag("alive", "Alive.", &[("node", "a\"b")], true);
        register_sampler(&registry, "nodes", nodes).unwrap();
        register_sampler(&registry, "raft", |samples| {
            samples.summary("apply", "Applies.", 1.5, 2)
        })
        .unwrap();
        let page = encode(&registry.gather()).unwrap();
        let values: Vec<&str> = page.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(values, [r#"alive{node="a\"b"} 1"#, "apply_sum 1.5", "apply_count 2"]);
    }
}
