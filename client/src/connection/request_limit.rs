//! Limits the number of content reads and writes in flight.
//!
//! All blocks of a span count as one request, so waiting for the limit is never mistaken for a slow disk.
//! Reads and writes have separate limits, because a copy needs both.

use std::num::NonZeroU16;
use std::sync::OnceLock;

use tokio::sync::{Semaphore, SemaphorePermit};

#[derive(Debug, Default)]
pub(crate) struct RequestLimit(OnceLock<Semaphore>);

impl RequestLimit {
    pub fn set(&self, most: NonZeroU16) {
        self.0.get_or_init(|| Semaphore::new(most.get().into()));
    }

    pub async fn acquire(&self) -> Option<SemaphorePermit<'_>> {
        self.0.get()?.acquire().await.ok()
    }
}
