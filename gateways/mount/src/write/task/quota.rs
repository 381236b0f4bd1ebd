//! Rejects a write that would exceed a quota, before it is accepted. The cluster therefore refuses a
//! publication only if other writers have used up the quota in the meantime (ADR 0076).

use std::time::Duration;

use eggs_client::{Amount, Claim, Client};
use eggs_mount_core::Errno;
use eggs_proto::InodeId;
use tokio::time::Instant;

use super::WritableFileTask;
use crate::backend::errors::errno;

/// How often a growing file checks for new quotas. The check is usually answered from memory.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check while the cluster is not replying. This is longer because each check delays a write.
const RECHECK_INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// The quota claimed for data that is written but not yet published.
pub(super) struct QuotaGrowth {
    claim: Claim,
    /// The directory whose quotas were last looked up, and when that result expires.
    looked: Option<(InodeId, Instant)>,
}

impl QuotaGrowth {
    pub fn new(client: &Client) -> QuotaGrowth {
        QuotaGrowth { claim: Claim::none(client), looked: None }
    }
}

impl WritableFileTask {
    /// Returns how much larger a file of this size is than its published version.
    fn unpublished(&self, size: u64) -> u64 {
        size.saturating_sub(self.core.version().map_or(0, |version| version.size))
    }

    /// Claims quota for extending the file to at least `end`.
    pub(super) async fn admit(&mut self, end: u64) -> Result<(), Errno> {
        if end <= self.core.size() {
            return Ok(());
        }
        self.claim(self.place.directory, Amount { bytes: self.unpublished(end), entries: 0 }).await
    }

    /// Claims quota for an unnamed file that is getting a name in this directory.
    pub(super) async fn admit_name(&mut self, directory: InodeId) -> Result<(), Errno> {
        self.claim(directory, Amount::entry(self.core.size())).await
    }

    /// Releases the quota claimed for data that has been published or truncated.
    pub(super) fn shrink_claim(&mut self) {
        let rest = Amount { bytes: self.unpublished(self.core.size()), entries: 0 };
        self.growth.claim.shrink(rest);
    }

    async fn claim(&mut self, directory: InodeId, all: Amount) -> Result<(), Errno> {
        let QuotaGrowth { claim, looked } = &mut self.growth;
        if looked.is_none_or(|(there, until)| there != directory || until <= Instant::now()) {
            let found = self.shared.with_quotas(directory).await;
            let believed_for =
                if found.is_some() { RECHECK_INTERVAL } else { RECHECK_INTERVAL_AFTER_FAILURE };
            *looked = Some((directory, Instant::now() + believed_for));
            if let Some(found) = found {
                claim.move_to(&found);
            }
        }
        claim.grow(all, "").await.map_err(|error| errno(&error))
    }
}
