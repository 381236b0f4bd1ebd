//! Checks purges for users with grants, who cannot see everything that depends on an entry (GC-13, ADR 0057),
//! and for all logins while a snapshot is locked (BK-7).
//!
//! The registry runs the client library's check, as a client with the cluster secret.

use eggs_client::ClientError;
use eggs_client::upkeep::Upkeep;
use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::{RegistryError, ServiceError, pb};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::directories::DirectoryResolver;

/// Maximum number of concurrent checks. Further checks are refused as busy.
const CHECKS_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct PurgeChecker {
    running: Semaphore,
}

impl PurgeChecker {
    pub fn new() -> PurgeChecker {
        PurgeChecker { running: Semaphore::new(CHECKS_MAX) }
    }

    /// Checks a purge. The reply names only the snapshots in `visible`.
    pub async fn check(
        &self,
        directories: &DirectoryResolver,
        op: &pb::CheckPurge,
        visible: &[pb::Pin],
    ) -> Result<pb::PurgeCheck, pb::Error> {
        let (upkeep, _running) = self.begin(directories, op).await?;
        upkeep.check_purge(op, visible).await.map_err(|error| failed(&error))
    }

    /// Determines which of the entries to purge are protected by the locked snapshots in `all`.
    pub async fn check_locks(
        &self,
        directories: &DirectoryResolver,
        op: &pb::CheckPurge,
        all: pb::ListPinsReply,
    ) -> Result<pb::PurgeCheck, pb::Error> {
        let (upkeep, _running) = self.begin(directories, op).await?;
        upkeep.check_locks(&op.entries, all).await.map_err(|error| failed(&error))
    }

    async fn begin(
        &self,
        directories: &DirectoryResolver,
        op: &pb::CheckPurge,
    ) -> Result<(Upkeep, SemaphorePermit<'_>), pb::Error> {
        if op.entries.len() > BATCH_OPS_MAX {
            return Err(RegistryError::Malformed.with(format_args!("{} entries", op.entries.len())));
        }
        let running = self.running.try_acquire().map_err(|_| RegistryError::Busy.with("too many purges"))?;
        Ok((Upkeep::new(directories.client().await?), running))
    }
}

/// Converts a client error. The details may name things that the user must not see, so they are only logged.
fn failed(error: &ClientError) -> pb::Error {
    tracing::info!(%error, "cannot check a purge");
    let code = if error.is_unreachable() { RegistryError::Busy } else { RegistryError::Malformed };
    code.with("cannot determine which data is still needed")
}
