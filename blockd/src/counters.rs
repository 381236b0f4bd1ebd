//! Increments the change counters of modified disks before each heartbeat, and reports the final values
//! before shutdown (BL-15).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{Notify, watch};

use crate::service::Service;

/// Maximum time that a heartbeat waits for the disks' change counters to be incremented. An increment that
/// takes longer is reported by the next heartbeat.
const RAISE_MAX: Duration = Duration::from_millis(200);
/// Maximum time that a shutdown waits for the registry to accept the final values of the disks' change
/// counters.
const LAST_REPORT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct LastReport {
    /// Requests an early heartbeat.
    pub wanted: Notify,
    /// The change counters that the registry last accepted, by disk. `None` before the registry's first
    /// reply.
    pub accepted: watch::Sender<Option<Vec<(u64, u64)>>>,
}

impl Service {
    pub(crate) async fn raise_counters(&self) {
        let changed = self.disks().iter().filter(|disk| disk.has_uncounted_changes()).map(Arc::clone);
        let raised = changed.map(|disk| tokio::task::spawn_blocking(move || disk.raise_counter()));
        let _ = tokio::time::timeout(RAISE_MAX, join_all(raised)).await;
    }

    /// Returns the id and the change counter of each open disk.
    pub(crate) fn counters(&self) -> Vec<(u64, u64)> {
        let stores = self.disks().iter().filter_map(|disk| disk.store().ok());
        stores.filter_map(|store| Some((store.identity().service.0, store.counter()?.value))).collect()
    }

    /// Records that the registry has accepted a heartbeat with these [`Service::counters`].
    pub(crate) fn accept_counters(&self, accepted: Vec<(u64, u64)>) {
        let stores = self.disks().iter().filter_map(|disk| disk.store().ok());
        for store in stores.filter(|store| accepted.contains(&(store.identity().service.0, 0))) {
            store.start_counter();
        }
        self.last_report().accepted.send_replace(Some(accepted));
    }

    /// Waits briefly until the registry knows about all changes to the disks. Call this before stopping the
    /// registration or the registry. Otherwise a copy of a disk that lacks only the last second of changes
    /// would be accepted as the original.
    pub async fn report_last_changes(&self) {
        let report = self.last_report();
        let mut accepted = report.accepted.subscribe();
        let reported = async {
            loop {
                let is_uncounted = self.disks().iter().any(|disk| disk.has_uncounted_changes());
                let is_known =
                    |known: &Vec<(u64, u64)>| self.counters().iter().all(|counter| known.contains(counter));
                if accepted.borrow_and_update().as_ref().is_none_or(|known| !is_uncounted && is_known(known))
                {
                    return;
                }
                report.wanted.notify_one();
                let _ = accepted.changed().await;
            }
        };
        let _ = tokio::time::timeout(LAST_REPORT_MAX, reported).await;
    }
}
