//! The labels that the metrics of a store have in common, and the metrics that change with every event loop
//! iteration.

use std::slice::Iter;
use std::sync::Arc;

use eggs_proto::StoreId;
use metrics::{Counter, Histogram, Label};

/// The labels common to all metrics of a store. They include the store's id, because one process can run
/// several stores of the same kind.
#[derive(Debug, Clone)]
pub(crate) struct StoreLabels {
    /// The kind of store: "shard", "crossdir" or "shuckle".
    pub(crate) kind: &'static str,
    labels: [Label; 3],
}

impl StoreLabels {
    pub(crate) fn new(kind: &'static str, store: StoreId) -> Self {
        let id: Arc<str> = format!("{:016x}", store.0).into();
        // The `host` label also contains the kind, because dashboards for earlier versions expect it there.
        let labels = [Label::new("host", kind), Label::new("kind", kind), Label::new("store", id)];
        StoreLabels { kind, labels }
    }

    pub(crate) fn iter(&self) -> Iter<'_, Label> {
        self.labels.iter()
    }

    /// Returns the labels for metrics about the traffic between this store and one peer.
    pub(crate) fn with_peer(&self, peer: String) -> Vec<Label> {
        self.iter().cloned().chain([Label::new("peer", peer)]).collect()
    }
}

/// Handles for the metrics that every event loop iteration updates. They are looked up only once, because
/// each lookup copies and hashes the labels. The metrics recorder must therefore be installed first.
#[derive(Debug)]
pub(crate) struct TurnMetrics {
    pub(crate) turns: Counter,
    pub(crate) commands: Counter,
    pub(crate) seconds: Histogram,
}

impl TurnMetrics {
    pub(crate) fn new(labels: &StoreLabels) -> Self {
        TurnMetrics {
            turns: metrics::counter!("eggs_consensus_turns_total", labels.iter()),
            commands: metrics::counter!("eggs_consensus_commands_total", labels.iter()),
            seconds: metrics::histogram!("eggs_consensus_turn_seconds", labels.iter()),
        }
    }
}
