//! Values that are read only when somebody asks for the metrics, in the form that the encoder needs.

use std::fmt::Error;

use mainstay_engine::log::SyncLatency;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

type Labels = Vec<(&'static str, String)>;

/// Adds values to a registry. Metrics without a sample are left out: an absent value is better than a wrong one.
#[derive(Debug)]
pub(super) struct SampleWriter<'a>(pub(super) &'a mut Registry);

impl SampleWriter<'_> {
    /// Adds a value that can go up and down.
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Into<Option<f64>>) {
        self.gauges(name, help, value.into().map(|v| (Vec::new(), v)));
    }

    pub(super) fn gauges(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (Labels, f64)>) {
        self.add(name, help, MetricType::Gauge, samples);
    }

    /// Adds a value that only increases while the node runs. The encoder adds `_total` to the name.
    pub(super) fn counter(&mut self, name: &str, help: &str, value: impl Into<Option<f64>>) {
        self.counters(name, help, value.into().map(|v| (Vec::new(), v)));
    }

    pub(super) fn counters(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (Labels, f64)>) {
        self.add(name, help, MetricType::Counter, samples);
    }

    pub(super) fn durations(
        &mut self,
        name: &str,
        help: &str,
        durations: impl IntoIterator<Item = (Labels, SyncLatency)>,
    ) {
        self.0.register(name, help, Durations(durations.into_iter().collect()));
    }

    fn add(&mut self, name: &str, help: &str, kind: MetricType, samples: impl IntoIterator<Item = (Labels, f64)>) {
        let samples: Vec<_> = samples.into_iter().collect();
        if !samples.is_empty() {
            self.0.register(name, help, Values { kind, samples });
        }
    }
}

#[derive(Debug)]
struct Values {
    kind: MetricType,
    samples: Vec<(Labels, f64)>,
}

impl EncodeMetric for Values {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), Error> {
        for (labels, value) in &self.samples {
            let one = |encoder: &mut MetricEncoder<'_>| match self.kind {
                MetricType::Counter => encoder.encode_counter::<NoLabelSet, f64, f64>(value, None),
                _ => encoder.encode_gauge(value),
            };
            if labels.is_empty() { one(&mut encoder)? } else { one(&mut encoder.encode_family(labels)?)? }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}

#[derive(Debug)]
struct Durations(Vec<(Labels, SyncLatency)>);

impl EncodeMetric for Durations {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), Error> {
        for (labels, latency) in &self.0 {
            if labels.is_empty() {
                encode_durations(latency, &mut encoder)?;
            } else {
                encode_durations(latency, &mut encoder.encode_family(labels)?)?;
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

fn encode_durations(latency: &SyncLatency, encoder: &mut MetricEncoder<'_>) -> Result<(), Error> {
    // Bounds from 64 µs to 8 s are enough. The first bucket includes all shorter durations.
    const FIRST: usize = 5;
    const LAST: usize = 22;
    let mut buckets = Vec::new();
    let mut shorter = 0;
    for (n, count) in latency.buckets.iter().enumerate().take(LAST + 1) {
        shorter += count;
        if n >= FIRST {
            buckets.push(((2u64 << n) as f64 / 1e6, std::mem::take(&mut shorter)));
        }
    }
    let count = latency.buckets.iter().sum();
    encoder.encode_histogram::<NoLabelSet>(latency.total_us as f64 / 1e6, count, &buckets, None)
}
