//! Limits how fast blocks move, and how many are in memory (JA-5, JA-6).

use std::time::{Duration, Instant};

use eggs_janitor_core::throttle::{Throttle, rest_after};
use eggs_proto::Time;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

const UNIT: u64 = 1 << 10;

#[derive(Debug)]
pub(crate) struct TransferBudget {
    throttle: Mutex<Throttle>,
    began: Instant,
    /// Available memory, with one permit per KiB.
    memory: Semaphore,
    memory_units: u32,
    disk_share: u32,
}

impl TransferBudget {
    /// Creates a budget. `rate` is in bytes per second, and 0 means no limit.
    pub fn new(rate: u64, disk_share: u32, memory_mib: u32) -> TransferBudget {
        let memory_units = memory_mib.saturating_mul(1 << 10);
        TransferBudget {
            throttle: Mutex::new(Throttle::new(rate)),
            began: Instant::now(),
            memory: Semaphore::new(memory_units as usize),
            memory_units,
            disk_share,
        }
    }

    pub fn set_rate(&self, rate: u64) {
        self.throttle.lock().set_rate(rate);
    }

    /// Waits until this many bytes may be moved.
    pub async fn take(&self, bytes: u64) {
        let now = Time(u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX));
        let wait = self.throttle.lock().take(bytes, now);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Refunds bytes that were taken but not moved.
    pub fn give_back(&self, bytes: u64) {
        self.throttle.lock().give_back(bytes);
    }

    /// Waits until enough memory is free. A request for more than the whole budget takes all of it.
    pub async fn memory(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        let units = u32::try_from(bytes.div_ceil(UNIT)).unwrap_or(u32::MAX).clamp(1, self.memory_units);
        // The semaphore is never closed.
        self.memory.acquire_many(units).await.ok()
    }

    /// Pauses after work, so that the disks have time for other requests.
    pub async fn rest(&self, busy: Duration) {
        let rest = rest_after(busy, self.disk_share);
        if !rest.is_zero() {
            tokio::time::sleep(rest).await;
        }
    }
}
