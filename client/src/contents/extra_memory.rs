//! The memory with which readers and writers of this process keep a wide cluster busy (ADR 0087). None of them waits for it.

use std::sync::LazyLock;

use tokio::sync::{Semaphore, SemaphorePermit};

/// It is this part of the host's memory …
const HOST_SHARE: u64 = 16;
/// … and at most what one reader of the widest cluster can use.
const BYTES_MAX: u64 = 1 << 30;

static BYTES: LazyLock<u64> = LazyLock::new(|| BYTES_MAX.min(eggs_wire::memory::of_host() / HOST_SHARE));
static FREE: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*BYTES as usize));

/// A part of that memory, until it is dropped.
pub(crate) type ExtraMemory = SemaphorePermit<'static>;

pub(crate) fn take(bytes: u64) -> Option<ExtraMemory> {
    FREE.try_acquire_many(u32::try_from(bytes).ok()?).ok()
}

impl crate::internal::Internal<'_> {
    /// How far one reader must fetch ahead to keep the cluster busy, as far as this host has the memory.
    pub fn wide_ahead_bytes(self) -> u64 {
        self.0.shared.map_at_hand().width.ahead_bytes().min(*BYTES)
    }
}
