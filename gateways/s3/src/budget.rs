//! One budget for the memory of all requests (S3-5).
//!
//! A transfer waits only for the little that it needs. It gets more, which makes it faster, as long as half of the budget stays free. So a
//! few slow clients cannot stop the others.

use std::sync::Arc;
use std::time::Duration;

use eggs_client::Directory;
use parking_lot::Mutex;
use s3s::{S3Result, s3_error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A request may take this much without asking, so small ones never queue behind large ones. The number of connections bounds them.
const FREE_BYTES: u64 = 128 << 10;
/// SDKs give up after a minute without an answer, and ask again after `SlowDown`.
const WAIT_MAX: Duration = Duration::from_secs(45);
/// The spans of a new file while memory is scarce.
const SHORT_SPAN_BYTES: u64 = 8 << 20;

/// Lists that are read at the same time. Each holds a few pages of entries, and must not wait for long transfers.
const LISTS_MAX: usize = 32;

#[derive(Debug, Clone)]
pub struct Budget {
    lists: Arc<Semaphore>,
    /// In KiB.
    free: Arc<Semaphore>,
    all_kib: u32,
}

/// Memory that a request may use while it holds this.
#[derive(Debug, Default)]
pub struct Reserved(Mutex<Vec<OwnedSemaphorePermit>>);

impl Budget {
    pub fn new(mib: u32) -> Budget {
        Budget {
            lists: Arc::new(Semaphore::new(LISTS_MAX)),
            free: Arc::new(Semaphore::new((mib as usize) << 10)),
            all_kib: mib << 10,
        }
    }

    pub async fn turn_to_list(&self) -> S3Result<OwnedSemaphorePermit> {
        let turn = tokio::time::timeout(WAIT_MAX, Arc::clone(&self.lists).acquire_owned()).await;
        turn.ok().and_then(Result::ok).ok_or_else(|| s3_error!(SlowDown, "the gateway reads too many lists"))
    }

    /// Waits until `bytes` are free. A request that needs more than the budget gets all of it.
    pub async fn reserve(&self, bytes: u64) -> S3Result<Reserved> {
        let reserved = Reserved::default();
        if bytes <= FREE_BYTES {
            return Ok(reserved);
        }
        let kib = bytes.div_ceil(1 << 10).min(self.all_kib.into()) as u32;
        let Ok(Ok(permit)) =
            tokio::time::timeout(WAIT_MAX, Arc::clone(&self.free).acquire_many_owned(kib)).await
        else {
            return Err(s3_error!(SlowDown, "the gateway has no memory for more transfers"));
        };
        reserved.add(permit);
        Ok(reserved)
    }

    /// Reserves the memory for writing a file of this size, and `more` bytes. Also returns how long its spans may be.
    pub async fn for_writer(&self, directory: &Directory, size: u64, more: u64) -> S3Result<(Reserved, u64)> {
        let (short, long) = (directory.short_span_bytes(size, SHORT_SPAN_BYTES), directory.span_bytes_max());
        let [least, most] = [short, long].map(|span| directory.writer_bytes_max(size, span));
        let reserved = self.reserve(least + more).await?;
        let has_all = most <= least || self.spare(&reserved, most - least);
        Ok((reserved, if has_all { long } else { short }))
    }

    /// Adds `bytes` to a reservation if they can be spared now.
    pub fn spare(&self, reserved: &Reserved, bytes: u64) -> bool {
        let (kib, free) = (bytes.div_ceil(1 << 10), self.free.available_permits() as u64);
        let can_spare = kib <= free.saturating_sub((self.all_kib / 2).into());
        let permit = can_spare.then(|| Arc::clone(&self.free).try_acquire_many_owned(kib as u32).ok());
        permit.flatten().map(|permit| reserved.add(permit)).is_some()
    }
}

fn count(permit: &OwnedSemaphorePermit, sign: f64) {
    metrics::gauge!("eggs_s3_memory_bytes").increment(sign * 1024.0 * permit.num_permits() as f64);
}

impl Reserved {
    fn add(&self, permit: OwnedSemaphorePermit) {
        count(&permit, 1.0);
        self.0.lock().push(permit);
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.0.get_mut().iter().for_each(|permit| count(permit, -1.0));
    }
}
