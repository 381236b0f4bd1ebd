//! A limit on the reads and writes of contents that are in flight.
//!
//! It counts a span's blocks as one request, so waiting never looks like a slow disk. Reads and writes have a limit each, because a
//! copy needs both.

use std::num::NonZeroU16;
use std::sync::OnceLock;

use tokio::sync::{Semaphore, SemaphorePermit};

#[derive(Debug, Default)]
pub(crate) struct RequestLimit(OnceLock<Semaphore>);

impl RequestLimit {
    pub fn set(&self, most: NonZeroU16) {
        self.0.get_or_init(|| Semaphore::new(most.get().into()));
    }

    pub async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        self.0.get()?.acquire().await.ok()
    }
}
