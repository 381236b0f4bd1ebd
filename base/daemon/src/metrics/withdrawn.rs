//! Gauges can be withdrawn. A process that no longer knows a figure must not go on showing the last one.
//!
//! The exporter cannot remove a gauge. So one that is not known has the value NaN, and is left out of the page until it is set again.

use std::collections::BTreeMap;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::PrometheusRecorder;
use parking_lot::Mutex;

/// All gauges of the process.
static GAUGES: Mutex<BTreeMap<Key, Gauge>> = Mutex::new(BTreeMap::new());

/// Takes the gauges with these names off the page, whatever their labels.
pub fn withdraw(is_withdrawn: impl Fn(&str) -> bool) {
    let gauges = GAUGES.lock();
    gauges.iter().filter(|(key, _)| is_withdrawn(key.name())).for_each(|(_, gauge)| gauge.set(f64::NAN));
}

/// The page without the gauges that are not known.
pub(super) fn without_unknown(page: &str) -> String {
    page.split_inclusive('\n').filter(|line| !line.ends_with(" NaN\n")).collect()
}

/// The exporter's recorder, which here also lists its gauges in [`GAUGES`].
pub(super) struct Listing(pub PrometheusRecorder);

impl Recorder for Listing {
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
