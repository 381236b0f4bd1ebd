//! Searches a tree and its history for object locks, which are not indexed (ADR 0081).

use std::ops::ControlFlow;
use std::time::Duration;

use eggs_proto::{InodeId, pb};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{Result, if_found};
use crate::internal::Internal;
use crate::types::ListOptions;
use crate::upkeep::Upkeep;

/// Maximum number of pages that the registry searches before it allows a bucket to be removed.
const PAGES_MAX: usize = 512;
/// Time to wait for the registry's earlier permissions to set object locks to expire. Shards keep locking
/// files for 5 seconds based on such a permission.
const ALLOWED_FOR: Duration = Duration::from_secs(6);

impl Client {
    /// Returns whether the tree may contain a locked version. A tree that is too large to search counts as
    /// locked while any file in the cluster is locked.
    pub(crate) async fn may_have_locked_version(&self, top: InodeId) -> Result<bool> {
        let mut pages = 0;
        let mut is_locked = false;
        let mut look = |page: &[pb::Entry]| {
            pages += 1;
            is_locked = page.iter().any(|entry| entry.state().is_locked(Internal(self).lock_date()));
            if is_locked || pages == PAGES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        self.all_entries(top, &mut look).await?;
        Ok(is_locked || (pages == PAGES_MAX && Upkeep::new(self).pins().await?.objects_locked_until != 0))
    }

    async fn last_lock(&self) -> Result<u64> {
        let mut last = 0;
        let mut look = |page: &[pb::Entry]| {
            last = page.iter().map(|entry| entry.state().locked_until).fold(last, u64::max);
            ControlFlow::Continue(())
        };
        self.all_entries(InodeId::ROOT, &mut look).await?;
        Ok(last)
    }

    /// Visits all live and deleted entries below `top`. The deleted entries are read second, so an entry that
    /// is deleted in between is still found.
    async fn all_entries(
        &self,
        top: InodeId,
        look: &mut (dyn FnMut(&[pb::Entry]) -> ControlFlow<()> + Send),
    ) -> Result<()> {
        let mut waiting = vec![top];
        while let Some(directory) = waiting.pop() {
            for dead in [false, true] {
                let mut listing = self.list_inode(directory, ListOptions { dead, ..ListOptions::default() });
                while !listing.has_ended()
                    && let Some(page) = if_found(listing.next_entries().await)?
                {
                    let owned =
                        page.iter().filter(|entry| entry.owned || !dead).map(|entry| InodeId(entry.target));
                    waiting.extend(owned.filter(|target| target.is_directory()));
                    if look(&page).is_break() {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }
}

impl<'a> Internal<'a> {
    /// Lowers the recorded expiry of the cluster's last object lock, after locks were broken. Until that
    /// date, some commands need the cluster secret. This call lists the whole cluster, and itself needs the
    /// cluster secret.
    pub fn lower_last_lock(self) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let client = self.0;
            if Upkeep::new(client).pins().await?.objects_locked_until == 0
                || !client.shared.map().has_level_0_5_0
            {
                return Ok(());
            }
            let report = |search: pb::LockSearch, until| {
                client.shared.ask_registry(pb::AllowLock { directory: 0, until, search: search.into() })
            };
            report(pb::LockSearch::Begins, 0).await?;
            tokio::time::sleep(ALLOWED_FOR).await;
            report(pb::LockSearch::Ends, client.last_lock().await?).await.map(drop)
        })
    }
}
