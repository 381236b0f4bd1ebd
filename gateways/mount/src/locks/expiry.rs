//! Invalidates the names that the kernel has cached, after the cluster has granted a lock (MT-14).
//!
//! A kernel with `FUSE_HAS_EXPIRE_ONLY` is told to look each name up again. An older kernel can only forget a
//! name, which would take a directory away from the programs and mounts in it. On such a kernel, the mount
//! looks the directories up itself, and the kernel forgets only the ones that have lost their names. The
//! kernel's own lookup would have done the same to them.

use std::time::Duration;

use eggs_mount_core::names::{BelievedDirectory, Doubted};
use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use crate::backend::errors::{MountCallError, is_transient};
use crate::dispatch::RunningMount;
use crate::kernel::notices::Invalidation;

/// The number of directories that are looked up concurrently.
const LOOKUPS_MAX: usize = 32;

impl RunningMount {
    /// Makes the kernel look names up again. A busy directory can delay this call, but for no longer than the
    /// kernel caches names anyway (MT-8).
    pub(super) async fn expire_names(&self) -> Result<(), MountCallError> {
        let _turn = self.locks().expiring.lock().await;
        let (invalidations, directories, believed) = self.doubt_names();
        let deadline = Instant::now() + believed.min(self.locks().grace);
        self.invalidate(invalidations, deadline).await;
        let lookups = stream::iter(directories).map(|directory| self.check_directory(directory));
        let mut checked = lookups.buffer_unordered(LOOKUPS_MAX).ready_chunks(LOOKUPS_MAX);
        while let Ok(Some(results)) = timeout_at(deadline, checked.next()).await {
            self.invalidate(results.into_iter().collect::<Result<_, _>>()?, deadline).await;
        }
        Ok(())
    }

    /// Returns the invalidations that can be sent immediately, the directories that must be looked up first,
    /// and how long the kernel caches names.
    fn doubt_names(&self) -> (Vec<Invalidation>, Vec<BelievedDirectory>, Duration) {
        let mut names = self.names();
        let (all, believed) = names.doubt_all();
        let mut invalidations = Vec::new();
        let mut directories = Vec::new();
        for doubted in all {
            match doubted {
                Doubted { parent, name, .. } if self.notices.can_expire_names() => {
                    invalidations.push(Invalidation::Expire { parent, name });
                }
                Doubted { parent, name, is_directory: false } => {
                    invalidations.push(Invalidation::Forget { parent, name });
                }
                directory => directories.extend(names.keep_believing(&directory)),
            }
        }
        (invalidations, directories, believed)
    }

    async fn check_directory(&self, directory: BelievedDirectory) -> Result<Invalidation, MountCallError> {
        let place = &directory.place;
        let has_name = match self.cluster.directory(place.directory)?.lookup(&place.name).await {
            Err(error) if is_transient(&error) => return Err(error.into()),
            found => found.is_ok_and(|found| found.inode == directory.inode),
        };
        // Invalidate only the attributes if this mount has meanwhile learned that the directory lost its
        // name. The kernel may then have a valid directory under that name.
        if has_name || !self.names().is_still_believed(&directory) {
            return Ok(Invalidation::Attributes(directory.node));
        }
        Ok(Invalidation::Forget { parent: directory.parent, name: directory.place.name })
    }

    async fn invalidate(&self, invalidations: Vec<Invalidation>, deadline: Instant) {
        self.notices.invalidate(invalidations, deadline.saturating_duration_since(Instant::now())).await;
    }
}
