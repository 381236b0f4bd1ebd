//! A memory budget for transfers (S3-5).
//!
//! A transfer waits only for the minimum that it needs. It gets extra memory, which makes it faster, as long
//! as half of the budget stays free. A few slow clients therefore cannot block the others.

use std::sync::Arc;
use std::time::Duration;

use eggs_client::Directory;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::{Error, Result};

/// A request may use this much memory without a reservation, so small requests never queue behind large ones.
/// The port's limits on connections and streams bound the total of this unreserved memory.
const FREE_BYTES: u64 = 128 << 10;
/// The span length of a new file while memory is scarce.
const SHORT_SPAN_BYTES: u64 = 8 << 20;

/// Memory that transfers reserve in first-come, first-served order. Clones share the same budget.
#[derive(Debug, Clone)]
pub struct HttpTransferBudget {
    free_kib: Arc<Semaphore>,
    all_kib: u32,
    wait_max: Duration,
    gauge: Option<&'static str>,
}

/// A memory reservation for a request, which is released when this value is dropped.
#[derive(Debug, Default)]
pub struct Reserved {
    permits: Mutex<Vec<OwnedSemaphorePermit>>,
    gauge: Option<&'static str>,
}

impl HttpTransferBudget {
    /// A budget of `mib` MiB. A request that has waited for `wait_max` fails with [`Error::Busy`].
    pub fn new(mib: u32, wait_max: Duration) -> HttpTransferBudget {
        let free_kib = Arc::new(Semaphore::new((mib as usize) << 10));
        HttpTransferBudget { free_kib, all_kib: mib << 10, wait_max, gauge: None }
    }

    /// Reports the reserved bytes in the metric of this name.
    #[must_use]
    pub fn with_gauge(self, name: &'static str) -> HttpTransferBudget {
        HttpTransferBudget { gauge: Some(name), ..self }
    }

    /// Waits until `bytes` are free. A request that needs more than the budget gets all of it.
    pub async fn reserve(&self, bytes: u64) -> Result<Reserved> {
        let reserved = Reserved { permits: Mutex::default(), gauge: self.gauge };
        if bytes <= FREE_BYTES {
            return Ok(reserved);
        }
        let kib = bytes.div_ceil(1 << 10).min(self.all_kib.into()) as u32;
        let acquired = Arc::clone(&self.free_kib).acquire_many_owned(kib);
        let Ok(Ok(permit)) = timeout(self.wait_max, acquired).await else { return Err(Error::Busy) };
        reserved.add(permit);
        Ok(reserved)
    }

    /// Reserves the memory for writing a file of `size` bytes, plus `more` bytes. Also returns the maximum
    /// span length.
    pub async fn for_writer(&self, directory: &Directory, size: u64, more: u64) -> Result<(Reserved, u64)> {
        let short = directory.short_span_bytes(size, SHORT_SPAN_BYTES);
        let long = directory.span_bytes_max();
        let least = directory.writer_bytes_max(size, short);
        let most = directory.writer_bytes_max(size, long);
        let reserved = self.reserve(least + more).await?;
        let has_all = most <= least || self.spare(&reserved, most - least);
        Ok((reserved, if has_all { long } else { short }))
    }

    /// Adds `bytes` to a reservation if they can be spared now.
    pub(crate) fn spare(&self, reserved: &Reserved, bytes: u64) -> bool {
        let kib = bytes.div_ceil(1 << 10);
        let free_kib = self.free_kib.available_permits() as u64;
        if kib > free_kib.saturating_sub((self.all_kib / 2).into()) {
            return false;
        }
        let Ok(permit) = Arc::clone(&self.free_kib).try_acquire_many_owned(kib as u32) else { return false };
        reserved.add(permit);
        true
    }
}

impl Reserved {
    fn add(&self, permit: OwnedSemaphorePermit) {
        if let Some(name) = self.gauge {
            metrics::gauge!(name).increment(bytes_of(&permit));
        }
        self.permits.lock().push(permit);
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        let Some(name) = self.gauge else { return };
        for permit in self.permits.get_mut().iter() {
            metrics::gauge!(name).decrement(bytes_of(permit));
        }
    }
}

fn bytes_of(permit: &OwnedSemaphorePermit) -> f64 {
    1024.0 * permit.num_permits() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn growing_transfer_leaves_half_of_the_budget_free() {
        let budget = HttpTransferBudget::new(8, Duration::ZERO);
        let slow = budget.reserve(MIB).await.unwrap();
        assert!(budget.spare(&slow, 3 * MIB));
        assert!(!budget.spare(&slow, 1));
        budget.reserve(4 * MIB).await.unwrap();
    }

    #[tokio::test]
    async fn exhausted_budget_admits_only_small_requests() {
        let budget = HttpTransferBudget::new(8, Duration::ZERO);
        let all = budget.reserve(u64::MAX).await.unwrap();
        budget.reserve(FREE_BYTES).await.unwrap();
        assert!(matches!(budget.reserve(FREE_BYTES + 1).await, Err(Error::Busy)));
        drop(all);
        budget.reserve(8 * MIB).await.unwrap();
    }
}
