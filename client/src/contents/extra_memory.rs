//! A process-wide budget of extra memory that readers and writers use to keep a cluster with many hosts busy
//! (ADR 0087). Readers and writers never wait for this memory.

use std::sync::LazyLock;

use tokio::sync::{Semaphore, SemaphorePermit};

/// The budget is `1 / HOST_SHARE` of the host's memory, up to `BYTES_MAX`.
const HOST_SHARE: u64 = 16;
/// Upper limit of the memory budget, which is the most that one reader can use even on the largest cluster.
const BYTES_MAX: u64 = 1 << 30;

static BYTES: LazyLock<u64> = LazyLock::new(|| BYTES_MAX.min(eggs_wire::memory::of_host() / HOST_SHARE));
static FREE: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*BYTES as usize));

/// A reservation from the budget, which is released on drop.
pub(crate) type ExtraMemory = SemaphorePermit<'static>;

pub(crate) fn take(bytes: u64) -> Option<ExtraMemory> {
    FREE.try_acquire_many(u32::try_from(bytes).ok()?).ok()
}

impl crate::internal::Internal<'_> {
    /// Returns how far one reader must fetch ahead to keep the cluster busy, limited by this host's memory
    /// budget.
    pub fn wide_ahead_bytes(self) -> u64 {
        self.0.shared.cached_map().width.ahead_bytes().min(*BYTES)
    }
}
