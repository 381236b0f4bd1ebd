//! Invalidates the names that the kernel has cached, after the cluster has granted a lock (MT-14).
//!
//! A kernel with `FUSE_HAS_EXPIRE_ONLY` is told to look each name up again. An older kernel can only forget a
//! name, which would detach the mounts on it, and take a directory away from the programs in it. On such a
//! kernel, the mount looks the names up itself, and the kernel forgets only those that no longer lead to their
//! nodes. The kernel's own lookup would have done the same to them.

use std::time::Duration;

use eggs_mount_core::View;
use eggs_mount_core::names::{BelievedName, Doubted};
use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use crate::backend::errors::{MountCallError, is_transient};
use crate::dispatch::RunningMount;
use crate::kernel::notices::Invalidation;

/// The number of names that are looked up concurrently.
const LOOKUPS_MAX: usize = 32;

impl RunningMount {
    /// Makes the kernel look names up again. A busy directory can delay this call, but for no longer than the
    /// kernel caches names anyway (MT-8).
    pub(super) async fn expire_names(&self) -> Result<(), MountCallError> {
        let _turn = self.locks().expiring.lock().await;
        let (invalidations, to_check, believed) = self.doubt_names();
        let deadline = Instant::now() + believed.min(self.locks().grace);
        self.invalidate(invalidations, deadline).await;
        let lookups = stream::iter(to_check).map(|name| self.check_name(name));
        let mut checked = lookups.buffer_unordered(LOOKUPS_MAX).ready_chunks(LOOKUPS_MAX);
        while let Ok(Some(results)) = timeout_at(deadline, checked.next()).await {
            // Send the other invalidations despite an error, because a retry would not find their names again.
            self.invalidate(results.iter().flatten().cloned().collect(), deadline).await;
            results.into_iter().try_for_each(|result| result.map(drop))?;
        }
        Ok(())
    }

    /// Returns the invalidations that can be sent immediately, the names that must be looked up first, and how
    /// long the kernel caches names.
    fn doubt_names(&self) -> (Vec<Invalidation>, Vec<BelievedName>, Duration) {
        let mut names = self.names();
        let (all, believed) = names.doubt_all();
        let mut invalidations = Vec::new();
        let mut to_check = Vec::new();
        for doubted in all {
            if self.notices.can_expire_names() {
                let Doubted { parent, name, .. } = doubted;
                invalidations.push(Invalidation::Expire { parent, name });
            } else {
                to_check.extend(names.keep_believing(&doubted));
            }
        }
        (invalidations, to_check, believed)
    }

    async fn check_name(&self, name: BelievedName) -> Result<Invalidation, MountCallError> {
        let found = match self.find(View::Now, &name.place).await {
            Err(MountCallError::Cluster(error)) if is_transient(&error) => return Err(error.into()),
            found => found.ok(),
        };
        if self.names().confirm_name(&name, found) {
            return Ok(Invalidation::Attributes(name.node));
        }
        Ok(Invalidation::Forget { parent: name.parent, name: name.place.name })
    }

    async fn invalidate(&self, invalidations: Vec<Invalidation>, deadline: Instant) {
        self.notices.invalidate(invalidations, deadline.saturating_duration_since(Instant::now())).await;
    }
}
