//! Per-operation costs of a run, derived from the cluster's own counters.

use anyhow::Result;

use super::cluster::Cluster;
use super::report::Sample;

const FSYNCS: &str = "eggs_consensus_fsyncs_total";
const TRANSACTIONS: &str = "eggs_crossdir_request_seconds_count";

/// The counters at one moment.
#[derive(Debug, Clone, Copy)]
pub struct CounterSnapshot {
    fsyncs: f64,
    transactions: f64,
}

impl CounterSnapshot {
    pub fn now(cluster: &Cluster) -> Result<CounterSnapshot> {
        Ok(CounterSnapshot { fsyncs: cluster.counter(FSYNCS)?, transactions: cluster.counter(TRANSACTIONS)? })
    }

    /// Returns the number of consensus log fsyncs per operation since the earlier snapshot.
    pub fn fsyncs(self, since: CounterSnapshot, operations: u64) -> Sample {
        ((self.fsyncs - since.fsyncs) / operations.max(1) as f64).into()
    }

    /// Returns the percentage of operations since the earlier snapshot that did not involve the coordinator.
    pub fn alone(self, since: CounterSnapshot, operations: u64) -> Sample {
        let asked = (self.transactions - since.transactions) / operations.max(1) as f64;
        (100.0 * (1.0 - asked).clamp(0.0, 1.0)).into()
    }
}
