//! The labels that the metrics of a store have in common, and the metrics that change with every turn.

use std::slice::Iter;
use std::sync::Arc;

use eggs_proto::StoreId;
use metrics::{Counter, Histogram, Label};

/// Several stores of one kind can run in one process, so the metrics of each have its id.
#[derive(Debug, Clone)]
pub(crate) struct Labels {
    /// "shard", "crossdir", "shuckle".
    pub(crate) kind: &'static str,
    labels: [Label; 3],
}

impl Labels {
    pub(crate) fn new(kind: &'static str, store: StoreId) -> Self {
        let id: Arc<str> = format!("{:016x}", store.0).into();
        // `host` has the kind, too: dashboards of earlier versions look for it there.
        let labels = [Label::new("host", kind), Label::new("kind", kind), Label::new("store", id)];
        Labels { kind, labels }
    }

    pub(crate) fn iter(&self) -> Iter<'_, Label> {
        self.labels.iter()
    }

    /// Of metrics about what the store sends to one other store, or gets from it.
    pub(crate) fn with_peer(&self, peer: String) -> Vec<Label> {
        self.iter().cloned().chain([Label::new("peer", peer)]).collect()
    }
}

/// These are looked up once, because each look-up copies and hashes the labels. So the recorder must be installed before.
#[derive(Debug)]
pub(crate) struct TurnMetrics {
    pub(crate) turns: Counter,
    pub(crate) commands: Counter,
    pub(crate) seconds: Histogram,
}

impl TurnMetrics {
    pub(crate) fn new(labels: &Labels) -> Self {
        TurnMetrics {
            turns: metrics::counter!("eggs_consensus_turns_total", labels.iter()),
            commands: metrics::counter!("eggs_consensus_commands_total", labels.iter()),
            seconds: metrics::histogram!("eggs_consensus_turn_seconds", labels.iter()),
        }
    }
}
