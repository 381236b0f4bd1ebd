//! Withdrawal of gauges, so that a process does not keep reporting the last value of a figure that it no
//! longer knows.
//!
//! The exporter cannot remove a gauge. A gauge with an unknown value is therefore set to NaN, and is omitted
//! from the page until it is set again.

use std::collections::BTreeMap;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::PrometheusRecorder;
use parking_lot::Mutex;

/// All gauges of the process.
static GAUGES: Mutex<BTreeMap<Key, Gauge>> = Mutex::new(BTreeMap::new());

/// Hides every gauge whose name satisfies `is_withdrawn` from the page, regardless of its labels.
pub fn withdraw(is_withdrawn: impl Fn(&str) -> bool) {
    let gauges = GAUGES.lock();
    gauges.iter().filter(|(key, _)| is_withdrawn(key.name())).for_each(|(_, gauge)| gauge.set(f64::NAN));
}

/// Returns `page` without the gauges whose value is unknown.
pub(super) fn without_unknown(page: &str) -> String {
    page.split_inclusive('\n').filter(|line| !line.ends_with(" NaN\n")).collect()
}

/// Wraps the exporter's recorder, and also records every gauge in [`GAUGES`].
pub(super) struct GaugeTrackingRecorder(pub PrometheusRecorder);

impl Recorder for GaugeTrackingRecorder {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, meaning: SharedString) {
        self.0.describe_counter(name, unit, meaning);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, meaning: SharedString) {
        self.0.describe_gauge(name, unit, meaning);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, meaning: SharedString) {
        self.0.describe_histogram(name, unit, meaning);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.0.register_counter(key, metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        let mut gauges = GAUGES.lock();
        gauges.entry(key.clone()).or_insert_with(|| self.0.register_gauge(key, metadata)).clone()
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.0.register_histogram(key, metadata)
    }
}
